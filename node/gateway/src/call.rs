//! Model calls: from sampled tokens to text, and into the episode's tree.
//!
//! [`Calls`] are driven by the task that awaits them: when the HTTP connection goes away they are dropped, and with
//! them every [`crate::backend::GenerateStream`]. They reach the tree only when all their answers are complete,
//! together.

use crate::answer::{CompletionReader, Parsing};
use crate::api::error::Overlong;
use crate::api::{ApiError, CallPermit, IgnoredFields, new_id};
use crate::backend::{BackendError, CompletionEvent};
use crate::episode::{Episode, InFlight, Stage};
use crate::expansion::Expansions;
use crate::gateway::Inner;
use crate::learning::{Application, Learning};
use crate::message_log::LoggedPrompt;
use crate::request::{Prompt, Request};
use crate::room::Need;
use crate::settings::Settings;
use crate::target::{Prepared, Recording, Target};
use crate::text::ChatFormat;
use axum::Extension;
use axum::http::StatusCode;
use futures::{FutureExt, Stream};
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::job::Sampling;
use starling_protocol::reward::MAIN_AGENT;
use starling_protocol::rollout::FinishReason;
use starling_protocol::timeline::TurnInfo;
use starling_protocol::wire::Generate;
use starling_protocol::{EpisodeId, Hash, ModelName};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Instant;

/// The caller of a request.
#[derive(Clone, Debug)]
pub(crate) enum Caller {
    /// An agent of an episode, by its name: its calls are recorded.
    Episode(Arc<Episode>, String),
    /// A caller outside an episode: its calls are not recorded.
    Open,
    /// An application under `/learn`. It is answered like [`Caller::Open`], and its calls are recorded one by one.
    Application(Application),
}

impl Caller {
    /// The caller of a request that may have come under `/learn`.
    pub(crate) fn of(self, application: Option<Extension<Application>>) -> Self {
        match (self, application) {
            (Self::Open, Some(Extension(application))) => Self::Application(application),
            (caller, _) => caller,
        }
    }
}

/// A call that is being answered.
pub(crate) struct Call {
    pub(crate) inner: Arc<Inner>,
    recording: Option<Recording>,
    learning: Learning,
    waiting: Option<InFlight>,
    _images: Expansions,
    pub(crate) created: u64,
    pub(crate) model: ModelName,
    pub(crate) settings: Settings,
    pub(crate) sampling: Sampling,
    pub(crate) prompt_len: usize,
    pub(crate) answers: Vec<CompletionReader>,
    /// The limit that leaves less room than the caller asked for, if one does.
    pub(crate) shortened_by: Option<EpisodeEnd>,
    request: Generate,
    parsing: Parsing,
    started: Instant,
    /// Time of the engine's last frame.
    heard: tokio::time::Instant,
}

/// Result of [`Calls::advance`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// An answer may have new blocks.
    More,
    /// All answers are complete, and recorded if they belong to an episode.
    Done,
}

/// The calls of one request, one for each of its prompts; at least one.
pub(crate) struct Calls {
    pub(crate) list: Vec<Call>,
    _place: CallPermit,
}

impl Calls {
    /// Starts the only call of a request.
    pub(crate) async fn one(
        inner: Arc<Inner>,
        caller: Caller,
        mut request: Request<'_>,
        place: CallPermit,
        ignored_fields: &mut IgnoredFields,
    ) -> Result<Self, ApiError> {
        let target = Target::find(&inner, caller, &request.model).await?;
        let images = target.images(&inner, &mut request.prompt, ignored_fields).await?;
        let call = Call::begin(inner, &target, request.prompt, images, request.settings).await?;
        Ok(Self { list: vec![call], _place: place })
    }

    /// Starts a call for each prompt, all with the same settings.
    pub(crate) async fn of_prompts(
        inner: Arc<Inner>,
        caller: Caller,
        model: &str,
        prompts: Vec<Prompt<'_>>,
        settings: Settings,
        place: CallPermit,
    ) -> Result<Self, ApiError> {
        let target = Target::find(&inner, caller, model).await?;
        let mut list = Vec::with_capacity(prompts.len());
        for (i, prompt) in prompts.into_iter().enumerate() {
            let mut settings = settings.clone();
            // The seed belongs to the request, and its prompts must draw different tokens.
            settings.seed = settings.seed.map(|seed| if i == 0 { seed } else { mix(!seed, i as u64) });
            list.push(Call::begin(Arc::clone(&inner), &target, prompt, Expansions::default(), settings).await?);
        }
        if list.len() > 1 && target.application().is_some() {
            let refused = || Learning::Refused("a rating is for one completion, so there must be one prompt".into());
            list.iter_mut().for_each(|call| call.learning = refused());
        }
        Ok(Self { list, _place: place })
    }

    /// The id of the response. That of a recorded call is the one by which it is rated.
    pub(crate) fn id(&self, prefix: &str, warnings: &mut IgnoredFields) -> String {
        let recorded = self.list.first().and_then(|call| call.learning.id(call.request.temperature, warnings));
        recorded.map_or_else(|| new_id(prefix), |id| format!("{prefix}{id}"))
    }

    /// Waits for the next frame of any answer and takes it in. After the last answer's end, records them all.
    ///
    /// Cancel-safe: a frame is taken in as soon as it is there.
    pub(crate) async fn advance(&mut self) -> Result<Progress, ApiError> {
        let advanced = if let [call] = &mut self.list[..] {
            call.advance().await
        } else {
            let going = self.list.iter_mut().filter(|c| !c.is_complete());
            let any: Vec<_> = going.map(|call| call.advance().boxed()).collect();
            if any.is_empty() { Ok(()) } else { futures::future::select_all(any).await.0 }
        };
        if let Err(error) = advanced {
            // A stream has sent its status already, so no layer above sees this failure.
            let first = &self.list[0];
            if let Some(call) = first.recording.as_ref().map(|it| &it.in_flight).or(first.waiting.as_ref()) {
                call.episode().state().history.has_mesh_failed |= error.status.is_server_error();
            }
            return Err(error);
        }
        if !self.list.iter().all(Call::is_complete) {
            return Ok(Progress::More);
        }
        for call in &mut self.list {
            call.record()?;
        }
        Ok(Progress::Done)
    }

    /// Waits for all answers.
    pub(crate) async fn finish(&mut self) -> Result<(), ApiError> {
        while self.advance().await? == Progress::More {}
        Ok(())
    }

    /// Number of tokens in all prompts, and in all answers so far.
    pub(crate) fn usage(&self) -> (usize, usize) {
        let prompts = self.list.iter().map(|c| c.prompt_len).sum();
        let answers = self.list.iter().flat_map(|c| &c.answers);
        (prompts, answers.map(|a| a.completion_len).sum())
    }

    /// Number of thought tokens in the answers.
    pub(crate) fn reasoning_len(&self) -> usize {
        self.list.iter().flat_map(|c| &c.answers).map(CompletionReader::reasoning_len).sum()
    }

    /// Name of the version that answered: `starling-v<version>`.
    pub(crate) fn fingerprint(&self) -> Option<String> {
        let answers = self.list.iter().flat_map(|c| &c.answers);
        answers.filter_map(|a| a.version).max().map(|v| format!("starling-v{v}"))
    }

    /// The call and its answer, for APIs with one prompt and one answer a request.
    pub(crate) fn single(&self) -> (&Call, &CompletionReader) {
        let call = &self.list[0];
        (call, &call.answers[0])
    }
}

impl Call {
    /// Finds the known part of the prompt, and starts its answers.
    async fn begin(
        inner: Arc<Inner>,
        target: &Target,
        prompt: Prompt<'_>,
        images: Expansions,
        settings: Settings,
    ) -> Result<Self, ApiError> {
        let started = Instant::now();
        let parsing = Parsing::of(&prompt, &settings);
        let logged = target.application().and_then(|_| LoggedPrompt::of_prompt(&prompt));
        let Prepared { prompt, spans, recording } = target.prepare(&inner, prompt, &images)?;
        let grammar = settings.grammar(&parsing, &target.format, &prompt)?;
        let may_be_refused = grammar.is_some() || !spans.is_empty();
        let sampling = settings.sampling(&target.defaults, target.greedy);
        let mut call = Self {
            created: inner.backend.now().0 / 1000,
            model: target.model.clone(),
            prompt_len: prompt.len(),
            answers: Vec::with_capacity(settings.choices as usize),
            shortened_by: None,
            request: Generate {
                model: target.model.clone(),
                prompt,
                temperature: sampling.temperature,
                top_p: sampling.top_p,
                top_k: sampling.top_k,
                min_p: settings.min_p,
                penalties: settings.penalties,
                logit_bias: settings.logit_bias.clone(),
                grammar,
                seed: 0,
                drawn: 0,
                max_tokens: 0,
                stop_token_ids: target.format.stop_ids().to_vec(),
                top_logprobs: settings.top_logprobs,
                episode: recording.as_ref().map_or_else(EpisodeId::default, |r| r.in_flight.episode().id()),
                call: 0,
                lease: recording.as_ref().and_then(|r| r.in_flight.episode().assignment.signed_lease()).map(Box::new),
                oldest_version: Default::default(),
                can_move: false,
                priority: 0,
                images: spans,
                is_buffered: !settings.is_streamed,
            },
            parsing,
            inner,
            recording,
            learning: Learning::No,
            _images: images,
            waiting: target.waiting.clone().map(InFlight::new),
            sampling,
            settings,
            started,
            heard: tokio::time::Instant::now(),
        };
        call.limit(target)?;
        if let Some(application) = target.application() {
            call.learning =
                Learning::begin(&call.inner, application, (&mut call.request, call.settings.choices), logged);
        }
        call.start(&target.format).await?;
        call.heard = tokio::time::Instant::now();
        if may_be_refused {
            // A server refuses a grammar or an image at once, and the refusal then has its own status, also in a
            // stream. The first token may wait in a queue, so the stream begins before it, with signs of life.
            let first = tokio::time::timeout(call.inner.config.heartbeat, call.advance()).await;
            first.unwrap_or(Ok(()))?;
        }
        Ok(call)
    }

    /// Limits the call's length to the room in the context and in the episode.
    fn limit(&mut self, target: &Target) -> Result<(), ApiError> {
        let context = target.format.context_len().min(self.request.tokens_max());
        let room = context.saturating_sub(self.prompt_len);
        if self.prompt_len == 0 {
            let message = "the prompt has no tokens; a completion needs at least one";
            return Err(ApiError::field("context_length_exceeded", "messages", message));
        }
        if room == 0 {
            return Err(target.refuse(Overlong {
                prompt_len: self.prompt_len,
                is_estimate: false,
                context_len: context,
            }));
        }
        let room = u32::try_from(room).unwrap_or(u32::MAX);
        let asked = match (&self.recording, self.settings.max_tokens) {
            // Outside an episode there is no job with a default.
            (None, None) => self.settings.open_max_tokens.unwrap_or(room),
            _ => self.sampling.max_tokens,
        };
        let max_tokens = asked.min(room);
        self.request.max_tokens = match &mut self.recording {
            None => max_tokens,
            Some(recording) => {
                let Recording { in_flight, plan, new_prompt, .. } = recording;
                let need = Need {
                    answers: self.settings.choices as usize,
                    prompt_len: self.prompt_len,
                    new_prompt_len: new_prompt.len(),
                    grammar: self.request.stored_grammar(),
                    continues: plan.known_messages > 0 && plan.fork_cause.is_none(),
                    max_tokens,
                    temperature: self.request.temperature,
                };
                in_flight.reserve(need)?
            }
        };
        let limit = if self.request.max_tokens == room { EpisodeEnd::Context } else { EpisodeEnd::MaxTokens };
        self.shortened_by = (self.request.max_tokens < asked).then_some(limit);
        Ok(())
    }

    async fn start(&mut self, format: &Arc<ChatFormat>) -> Result<(), ApiError> {
        let choices = self.settings.choices;
        // Each answer of the episode has a number of its own.
        let episode = self.recording.as_ref().map(|recording| recording.in_flight.episode());
        let first = episode.as_ref().map(|episode| episode.calls.fetch_add(u64::from(choices), Ordering::Relaxed));
        let base = match (self.settings.seed, &episode, first) {
            (Some(seed), ..) => seed,
            (None, Some(episode), Some(first)) => mix(episode.assignment.seed, first),
            (None, ..) => rand::random(),
        };
        let backend = &self.inner.backend;
        let number = |i| u32::try_from(first.unwrap_or_default().saturating_add(i)).unwrap_or(u32::MAX);
        let request =
            |i| Generate { seed: if i == 0 { base } else { mix(base, i) }, call: number(i), ..self.request.clone() };
        let streams = if choices == 1 {
            backend.generate(request(0)).await.map(|stream| vec![stream])
        } else {
            let all = (0..u64::from(choices)).map(|i| backend.generate(request(i)));
            futures::future::try_join_all(all).await
        };
        let streams = streams.map_err(|e| self.settings.engine_error(e))?;
        let parser = || self.parsing.parser(format, &self.request.prompt);
        let answer = |stream| CompletionReader::new(stream, Arc::clone(format), parser(), &self.settings);
        self.answers.extend(streams.into_iter().map(answer));
        Ok(())
    }

    /// The ids that the engine was sent.
    pub(crate) fn prompt(&self) -> &[u32] {
        &self.request.prompt
    }

    fn is_complete(&self) -> bool {
        self.answers.iter().all(|a| a.end.is_some())
    }

    /// Waits for the next frame of any answer and takes it in.
    async fn advance(&mut self) -> Result<(), ApiError> {
        if self.is_complete() {
            return Ok(());
        }
        let frame = next_frame(&mut self.answers);
        let timeout = self.inner.config.frame_timeout;
        // The timeout starts at the last frame, not now, as callers may wait in slices.
        let until = self.heard + timeout;
        let frame = async {
            tokio::time::timeout_at(until, frame).await.map_err(|_elapsed| {
                let message = format!("the engine was silent for {} s", timeout.as_secs());
                ApiError::new(StatusCode::GATEWAY_TIMEOUT, "engine_timeout", message)
            })
        };
        let (index, frame) = match &mut self.recording {
            None => frame.await?,
            Some(recording) => {
                let closed = async {
                    let _ = recording.closed.wait_for(|closed| *closed).await;
                };
                let over = tokio::select! {
                    biased;
                    frame = frame => Some(frame?),
                    _ = closed => None,
                };
                match over {
                    Some(frame) => frame,
                    None => {
                        let episode = &recording.in_flight.episode();
                        return refuse_closed(episode, &episode.state().stage);
                    }
                }
            }
        };
        self.heard = tokio::time::Instant::now();
        let answer = &mut self.answers[index];
        let cut = BackendError::Unavailable("the engine ended the completion without an end frame".into());
        match frame.unwrap_or(Err(cut)).map_err(|e| self.settings.engine_error(e))? {
            CompletionEvent::Tokens(tokens) => answer.tokens(tokens)?,
            CompletionEvent::Restart(tokens) => self.restart(index).tokens(tokens)?,
            CompletionEvent::Progress(_) => {}
            CompletionEvent::End { finish, receipt } => answer.end(finish, receipt),
        }
        Ok(())
    }

    /// Forgets all that was read of an answer.
    fn restart(&mut self, index: usize) -> &mut CompletionReader {
        let CompletionReader { stream, format, .. } = self.answers.remove(index);
        let parser = self.parsing.parser(&format, &self.request.prompt);
        self.answers.insert(index, CompletionReader::new(stream, format, parser, &self.settings));
        &mut self.answers[index]
    }

    /// Adds all answers to the episode's tree, or stores an application's call.
    fn record(&mut self) -> Result<(), ApiError> {
        let duration_ms = u32::try_from(self.started.elapsed().as_millis()).unwrap_or(u32::MAX);
        let temperature = self.request.temperature;
        let turn_of = |answer: &CompletionReader, agent: &str| {
            let (end, agent) = (answer.end.as_ref()?, agent.to_owned());
            Some(TurnInfo { finish: end.finish, temperature, duration_ms, receipt: end.receipt.clone(), agent })
        };
        if let (Learning::Recorded(_), [answer]) = (&self.learning, &mut self.answers[..])
            && let Some(info) = turn_of(answer, MAIN_AGENT)
        {
            self.learning.finish(&self.request, answer, info, self.inner.backend.now());
        }
        let Some(recording) = &mut self.recording else { return Ok(()) };
        recording.in_flight.note_answered();
        let episode = &recording.in_flight.episode();
        let now = self.inner.backend.now();
        let mut state = episode.state();
        // The episode may have ended while the model answered, and its sealed rollout must not change.
        refuse_closed(episode, &state.stage)?;
        let prompt = recording.logged.take().and_then(|prompt| state.log.add_prompt(prompt));
        for answer in &mut self.answers {
            let Some(info) = turn_of(answer, &recording.agent) else { continue };
            let cut_by = self.shortened_by.filter(|_| info.finish == FinishReason::Length);
            state.history.note_completion(answer.sampled.tokens.len(), cut_by);
            state.history.is_cut_by_job |= info.finish == FinishReason::Length
                && self.request.max_tokens == episode.assignment.sampling.max_tokens;
            let mut sampled = std::mem::take(&mut answer.sampled);
            sampled.grammar = self.request.stored_grammar();
            let message = answer.canonical();
            state.tree.end_call(&recording.plan, &recording.new_prompt, sampled, &message, info);
            state.log.add_turn(prompt.map(|prompt| (prompt, answer.logged())));
            if self.parsing.has_tools() {
                *state.history.unparsed_calls.get_or_insert(0) += answer.unparsed_calls();
            }
        }
        state.last_activity = now;
        Ok(())
    }
}

/// Refuses a call of an episode that is over, and says how it ended.
pub(crate) fn refuse_closed(episode: &Episode, stage: &Stage) -> Result<(), ApiError> {
    let id = episode.id();
    let conflict = |code, message| Err(ApiError::new(StatusCode::CONFLICT, code, message));
    match stage {
        Stage::Open => Ok(()),
        Stage::Ending | Stage::Ended(_) => conflict("episode_ended", format!("episode {id} has ended")),
        Stage::Aborted(cause) => conflict("episode_aborted", format!("episode {id} was aborted: {cause}")),
    }
}

/// The seed of the `i`-th part of something with the seed `seed`.
fn mix(seed: u64, i: u64) -> u64 {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    bytes[8..].copy_from_slice(&i.to_le_bytes());
    let mut out = [0; 8];
    out.copy_from_slice(&Hash::of(&bytes).0[..8]);
    u64::from_le_bytes(out)
}

/// The next frame of any answer.
async fn next_frame(answers: &mut [CompletionReader]) -> (usize, Option<Result<CompletionEvent, BackendError>>) {
    poll_fn(|cx| {
        for (i, answer) in answers.iter_mut().enumerate().filter(|(_, a)| a.end.is_none()) {
            if let Poll::Ready(frame) = Pin::new(&mut answer.stream).poll_next(cx) {
                return Poll::Ready((i, frame));
            }
        }
        Poll::Pending
    })
    .await
}
