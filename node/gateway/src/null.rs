//! A backend with endless work that samples nothing: for `starling bench` and for tests.
//!
//! It gives the same answer to every call at once, with valid receipts, and seals for real, so a measurement shows the
//! gateway itself.

use crate::backend::{
    Backend, BackendError, ClaimError, ClaimRequest, CompletionEvent, GenerateStream, ModelInfo, SealError,
};
use crate::text::{ChatFormat, FormatError, ModelFiles, RenderProgram, byte_model};
use async_trait::async_trait;
use futures::Stream;
use parking_lot::Mutex;
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::job::Sampling;
use starling_protocol::rollout::{FinishReason, Receipt, Rollout, Sampled, SealedRollout, TurnReceipt};
use starling_protocol::signed::Signer;
use starling_protocol::timeline::HistoryRule;
use starling_protocol::wire::{Generate, Scores, TokenFrame};
use starling_protocol::{
    EpisodeId, GroupId, JobId, ModelName, NodeId, PolicyVersion, RolloutId, TaskRef, Term, Timestamp,
};
use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Sleep;

/// Most rollouts kept for [`NullBackend::sealed`].
const SEALED_KEPT: usize = 64;

/// Episodes in a group.
const GROUP_SIZE: usize = 4;

type Responder = dyn Fn(&Generate) -> Vec<u32> + Send + Sync;

/// The backend, see the module's documentation.
pub struct NullBackend {
    signer: Arc<dyn Signer>,
    model: ModelName,
    format: Arc<ChatFormat>,
    answer: Box<Responder>,
    tokens_per_frame: usize,
    pause: Duration,
    purpose: Purpose,
    sampling: Sampling,
    task_line: String,
    claimed: AtomicU64,
    sealed: Mutex<VecDeque<SealedRollout>>,
}

impl fmt::Debug for NullBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NullBackend").field("model", &self.model).finish_non_exhaustive()
    }
}

/// The chat format of Starling's byte-level model, with a context of `context_len` tokens.
///
/// # Errors
/// [`FormatError`] if the files of [`byte_model`] do not fit together: a bug.
pub fn byte_format(context_len: u32) -> Result<ChatFormat, FormatError> {
    byte_format_by(None, context_len)
}

/// [`byte_format`] with templates rendered by `program`, if there is one, as in a node.
///
/// # Errors
/// As [`byte_format`], and when the program does not run.
pub fn byte_format_by(program: Option<RenderProgram>, context_len: u32) -> Result<ChatFormat, FormatError> {
    let (tokenizer, tokenizer_config) = (byte_model::tokenizer_json(), byte_model::tokenizer_config_json());
    let config = format!("{{\"max_position_embeddings\": {context_len}}}");
    let files = ModelFiles {
        tokenizer: tokenizer.as_bytes(),
        tokenizer_config: Some(tokenizer_config.as_bytes()),
        chat_template: Some(byte_model::chat_template().as_bytes()),
        config: config.as_bytes(),
        generation_config: None,
        image_token: None,
    };
    program.map_or_else(|| ChatFormat::new(&files), |program| ChatFormat::apart(program, &files))
}

impl NullBackend {
    /// Hosts `model` and answers every call with `answer`, signed by `signer`.
    #[must_use]
    pub fn new(signer: Arc<dyn Signer>, model: ModelName, format: Arc<ChatFormat>, answer: Vec<u32>) -> Self {
        Self {
            signer,
            model,
            format,
            answer: Box::new(move |_| answer.clone()),
            tokens_per_frame: 1,
            pause: Duration::ZERO,
            purpose: Purpose::Train,
            sampling: Sampling::default(),
            task_line: r#"{"id":"null","prompt":"Say something."}"#.into(),
            claimed: AtomicU64::new(0),
            sealed: Mutex::default(),
        }
    }

    /// Replaces the answer by the result of `answer` for each call.
    #[must_use]
    pub fn answering(mut self, answer: impl Fn(&Generate) -> Vec<u32> + Send + Sync + 'static) -> Self {
        self.answer = Box::new(answer);
        self
    }

    /// Sets the number of tokens in a frame, at least 1.
    #[must_use]
    pub fn tokens_per_frame(mut self, n: usize) -> Self {
        self.tokens_per_frame = n.max(1);
        self
    }

    /// Sets a pause between the first frame of an answer and the next.
    #[must_use]
    pub fn pausing(mut self, pause: Duration) -> Self {
        self.pause = pause;
        self
    }

    /// Sets purpose and sampling of its assignments.
    #[must_use]
    pub fn assigning(mut self, purpose: Purpose, sampling: Sampling) -> Self {
        self.purpose = purpose;
        self.sampling = sampling;
        self
    }

    /// The last 64 sealed rollouts, oldest first.
    #[must_use]
    pub fn sealed(&self) -> Vec<SealedRollout> {
        self.sealed.lock().iter().cloned().collect()
    }
}

#[async_trait]
impl Backend for NullBackend {
    fn node(&self) -> NodeId {
        self.signer.node_id()
    }

    fn now(&self) -> Timestamp {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp(0) + since
    }

    async fn claim(&self, filter: ClaimRequest) -> Result<Assignment, ClaimError> {
        if let Some(other) = filter.model.filter(|m| *m != self.model) {
            return Err(ClaimError::NoModel(other));
        }
        if let Some(other) = filter.job.filter(|j| *j != JobId::default()) {
            return Err(ClaimError::NoJob(other));
        }
        let i = self.claimed.fetch_add(1, Ordering::Relaxed);
        let mut episode = [0; 16];
        episode[..8].copy_from_slice(&i.to_be_bytes());
        Ok(Assignment {
            job: JobId::default(),
            model: self.model.clone(),
            episode: EpisodeId(episode),
            group: GroupId { term: Term(1), seq: i / 8 },
            attempt: 0,
            task: TaskRef { set: "null".into(), index: 0, id: if filter.brings_task { "" } else { "null" }.into() },
            task_line: self.task_line.clone(),
            purpose: self.purpose,
            policy_version: PolicyVersion(1),
            term: Term(1),
            seed: i,
            sampling: self.sampling,
            timelines: HistoryRule::default(),
            lease_expires: self.now() + Duration::from_secs(3600),
            lease_ttl_ms: 3_600_000,
            replication: 1,
            bundle: None,
            roles: Default::default(),
            signature: None,
            task_len_bytes: 0,
            oldest_version: Default::default(),
            has_teacher: false,
            budget: Default::default(),
            environment_seed: None,
            due_after_steps: 0,
        })
    }

    async fn group_size(&self, _: &ModelName) -> Result<usize, ClaimError> {
        Ok(GROUP_SIZE)
    }

    async fn generate(&self, request: Generate) -> Result<GenerateStream, BackendError> {
        if request.model != self.model {
            return Err(BackendError::NoModel(request.model));
        }
        let mut tokens = (self.answer)(&request);
        let max = request.max_tokens as usize;
        let stops = tokens.last().is_some_and(|t| request.stop_token_ids.contains(t));
        let finish = if tokens.len() > max || !stops { FinishReason::Length } else { FinishReason::Stop };
        tokens.truncate(max);
        let keep = Arc::new(AtomicU32::new(u32::MAX));
        let frames = NullFrames {
            signer: Arc::clone(&self.signer),
            request,
            tokens,
            finish,
            sent: 0,
            per_frame: self.tokens_per_frame,
            pause: (!self.pause.is_zero()).then(|| Box::pin(tokio::time::sleep(self.pause))),
            keep: Arc::clone(&keep),
            over: false,
        };
        Ok(GenerateStream::new(frames, move |n| keep.store(n, Ordering::Relaxed)))
    }

    async fn score(&self, model: &ModelName, tokens: &[u32], top: u8) -> Result<Scores, BackendError> {
        if *model != self.model {
            return Err(BackendError::NoModel(model.clone()));
        }
        // The first of the likeliest tokens has the log-probability of every sampled token.
        let likeliest =
            |first: u32| (0..u32::from(top)).map(move |i| (first + i, if i == 0 { NULL_LOGPROB } else { -1.0 }));
        let mut logprobs = vec![NULL_LOGPROB; tokens.len()];
        logprobs[..tokens.len().min(1)].fill(0.0);
        let top = tokens.iter().flat_map(|&id| likeliest(id)).collect();
        Ok(Scores { version: PolicyVersion(1), logprobs, top, next: likeliest(0).collect() })
    }

    async fn seal(&self, rollouts: Vec<Rollout>) -> Result<Vec<RolloutId>, SealError> {
        let sealed = rollouts.iter().map(|r| r.seal(&*self.signer)).collect::<Result<Vec<_>, _>>()?;
        let ids = sealed.iter().map(|s| s.id).collect();
        let mut kept = self.sealed.lock();
        kept.extend(sealed);
        let surplus = kept.len().saturating_sub(SEALED_KEPT);
        kept.drain(..surplus);
        Ok(ids)
    }

    async fn abort(&self, _: &Assignment, _: String) {}

    fn still_leased(&self, _: EpisodeId) -> bool {
        true
    }

    fn models(&self) -> Vec<ModelInfo> {
        vec![ModelInfo { name: self.model.clone(), version: PolicyVersion(1), created: Timestamp(0) }]
    }

    async fn chat_format(&self, model: &ModelName) -> Result<Arc<ChatFormat>, BackendError> {
        if *model == self.model { Ok(Arc::clone(&self.format)) } else { Err(BackendError::NoModel(model.clone())) }
    }
}

struct NullFrames {
    signer: Arc<dyn Signer>,
    request: Generate,
    tokens: Vec<u32>,
    finish: FinishReason,
    sent: usize,
    per_frame: usize,
    /// Pause before the second frame.
    pause: Option<Pin<Box<Sleep>>>,
    keep: Arc<AtomicU32>,
    over: bool,
}

const NULL_LOGPROB: f32 = -0.5;

impl Stream for NullFrames {
    type Item = Result<CompletionEvent, BackendError>;
    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.over {
            return Poll::Ready(None);
        }
        if let Some(pause) = this.pause.as_mut().filter(|_| this.sent > 0) {
            ready!(pause.as_mut().poll(cx));
            this.pause = None;
        }
        let keep = this.keep.load(Ordering::Relaxed) as usize;
        if this.sent < this.tokens.len() && keep > this.sent {
            let to = (this.sent + this.per_frame).min(this.tokens.len());
            let top: Vec<(u32, f32)> = (0..u32::from(this.request.top_logprobs)).map(|i| (i, -1.0)).collect();
            let frame = |&id: &u32| TokenFrame {
                id,
                logprob: NULL_LOGPROB,
                version: PolicyVersion(1),
                forced: false,
                top: top.clone(),
            };
            let frames = this.tokens[this.sent..to].iter().map(frame).collect();
            this.sent = to;
            return Poll::Ready(Some(Ok(CompletionEvent::Tokens(frames))));
        }
        this.over = true;
        let n = this.tokens.len().min(keep);
        let finish = if keep < usize::MAX && n == keep { FinishReason::Stop } else { this.finish };
        let (logprobs, versions) = (vec![NULL_LOGPROB; n], vec![PolicyVersion(1); n]);
        let sampled = Sampled {
            model: &this.request.model,
            prompt: &this.request.prompt,
            tokens: &this.tokens[..n],
            logprobs: &logprobs,
            versions: &versions,
            images: &this.request.images,
        };
        let draw = this.request.draw(String::new());
        let mut receipt = Receipt::with_tempered(&*this.signer, this.request.episode, draw, &sampled, &logprobs);
        if let Some(start) = this.request.grammar_position(0) {
            receipt.sign_masked(&*this.signer, this.request.episode, &sampled, start, &logprobs);
        }
        let receipt = Some(TurnReceipt { unreceipted_len: 0, earlier: Vec::new(), receipt });
        Poll::Ready(Some(Ok(CompletionEvent::End { finish, receipt })))
    }
}
