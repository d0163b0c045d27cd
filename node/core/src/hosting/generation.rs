//! Answers generation streams with the engine's tokens and a receipt for them.

use super::{Hosting, strangers, until_paused};
use crate::pause::PAUSED;
use crate::services::Services;
use starling_compute::{
    ComputeError, EngineError, FinishReason as EngineFinish, GenerateRequest, PromptImages, SampledToken,
    SamplingParams, TokenSink,
};
use starling_protocol::codec::{decode, encode};
use starling_protocol::image::{ImageSpan, check_spans};
use starling_protocol::rollout::{Draw, FinishReason, GrammarPosition, Receipt, Sampled};
use starling_protocol::roster::Level;
use starling_protocol::signed::Signer;
use starling_protocol::wire::{Delay, Generate, GenerateControl, GenerateFrame, TokenFrame};
use starling_protocol::{EpisodeId, ModelName, NodeId, PolicyVersion};
use starling_transport::{FrameRecv, FrameSend};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// How long after the last token a caller may still cut the turn short.
const STOP_AFTER_END: Duration = Duration::from_secs(5);
/// Shortest silence before a report of progress.
const PROGRESS_AFTER: Duration = Duration::from_secs(1);
/// Most alternatives reported for one token.
const TOP_LOGPROBS_MAX: u8 = 20;
pub(super) const NO_VISION: &str = "this server's engine takes no images";

impl Hosting {
    /// Serves the generation stream of `from`, which began with `req`, to its end.
    ///
    /// # Errors
    /// The frame that tells the caller why the stream ends early.
    pub(crate) async fn generate(
        &self,
        from: NodeId,
        mut req: Generate,
        (send, recv): (&mut dyn FrameSend, &mut dyn FrameRecv),
    ) -> Result<(), GenerateFrame> {
        let services = &self.services;
        let refuse = |retryable, reason: String| GenerateFrame::Failed { retryable, reason };
        let _place = match strangers::limit(services, from, &mut req).await? {
            true => match reporting(self.places.take(from), Delay::RequesterLimit, (send, recv)).await {
                None => return Ok(()),
                place => place,
            },
            false => None,
        };
        // A training episode may outlast its job, and must not keep the model from making room then.
        if req.priority == 0 {
            let is_served = self.get(&req.model).is_some();
            self.note_request(&req.model, is_served).await;
        }
        if req.priority > 0 && req.can_move && self.competes_with_trainer(&req.model) {
            let _caller_is_gone = send.send(encode(&GenerateFrame::Progress(Delay::SharedDevice)).into()).await;
        }
        let mut images = Vec::new();
        if !req.images.is_empty() {
            let Some(fetched) = reporting(fetch_images(services, from, &req), Delay::Queued, (send, recv)).await else {
                return Ok(());
            };
            images = fetched?;
        }
        if self.await_version(&req, send, recv).await.is_none() {
            return Ok(());
        }
        let hosted = self.get(&req.model).ok_or_else(|| refuse(true, self.not_served(&req.model)))?;
        let constraint = hosted.constraints.of(&req, &services.blobs).await?;
        let mut turn = TurnSoFar::new(&req, hosted.engine.numeric_class());
        let (tokens, mut sampled) = mpsc::channel(req.max_tokens.clamp(1, 1024) as usize + 1);
        let (delays, mut delayed) = mpsc::channel(1);
        let priority = match hosted.engine.shares_queue() {
            true => relative_priority(req.priority, hosted.version),
            false => req.priority,
        };
        let sampling = SamplingParams {
            temperature: req.temperature,
            top_p: req.top_p,
            top_k: req.top_k,
            min_p: req.min_p,
            penalties: req.penalties,
            logit_bias: req.logit_bias,
            seed: req.seed,
            drawn: req.drawn,
            max_tokens: req.max_tokens,
            stop_token_ids: req.stop_token_ids,
            top_logprobs: req.top_logprobs.min(TOP_LOGPROBS_MAX),
            priority,
            recomputes_after_swap: services.models.get(&req.model).is_some_and(|announced| announced.checks_strangers)
                && services.groups.level_for(&req.model, services.node()) < Level::Invited,
        };
        let (request, sink) =
            (GenerateRequest { prompt: req.prompt, sampling, constraint }, Box::new(Sink { tokens, delays }));
        let queued = match hosted.engine.vision() {
            _ if images.is_empty() => hosted.engine.generate(request, sink),
            Some(vision) => vision.generate_with(request, images, sink),
            None => return Err(refuse(true, NO_VISION.into())),
        };
        drop(hosted);
        // The refusal sends the caller to another server. If all are full, this report lets it wait as long as in a queue.
        if matches!(queued, Err(EngineError::Busy { .. })) {
            let _caller_is_gone = send.send(encode(&GenerateFrame::Progress(Delay::Queued)).into()).await;
        }
        queued.map_err(|e| refuse(e.is_retryable(), e.to_string()))?;
        let mut paused = pin!(until_paused(self.paused.receiver()));
        let mut last_frame = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = &mut paused => {
                    if !req.can_move || turn.tokens.is_empty() {
                        return Err(refuse(true, PAUSED.into()));
                    }
                    drop(sampled);
                    let receipt = turn.receipt(&*self.signer, turn.tokens.len());
                    let _ = send.send(encode(&GenerateFrame::Interrupted(receipt)).into()).await;
                    break;
                }
                control = recv.recv() => {
                    // Without a frame the caller is gone: dropping `sampled` stops the engine.
                    let Ok(Some(frame)) = control else { return Ok(()) };
                    drop(sampled);
                    return self.stop(&turn, &frame, send).await;
                }
                event = sampled.recv() => {
                    last_frame = Instant::now();
                    let mut frame = Vec::new();
                    let mut finished = None;
                    let mut event = event;
                    // All waiting tokens go into one frame: few at a time while the engine is slow, many when the
                    // network is.
                    loop {
                        match event {
                            Some(Event::Token(t)) => frame.push(turn.push(t)),
                            Some(Event::Finished(f)) => finished = Some(f),
                            None => finished = Some(Err(Box::new(ComputeError::EngineStopped))),
                        }
                        match (&finished, sampled.try_recv()) {
                            (None, Ok(next)) => event = Some(next),
                            _ => break,
                        }
                    }
                    if !frame.is_empty() && send.send(encode(&GenerateFrame::Tokens(frame)).into()).await.is_err() {
                        return Ok(());
                    }
                    match finished {
                        None => {}
                        Some(Ok(finish)) => {
                            let end = turn.end(&*self.signer, usize::MAX, finish);
                            let _ = send.send(encode(&end).into()).await;
                            // The next version may wait for this engine's last completion.
                            if self.get(&req.model).is_none() {
                                self.note_change(&req.model).await;
                            }
                            break;
                        }
                        Some(Err(error)) => {
                            if let ComputeError::Engine(EngineError::Image { reason }) = *error {
                                return Err(GenerateFrame::ImageRefused(reason));
                            }
                            self.note_change(&req.model).await;
                            return Err(refuse(true, error.to_string()));
                        }
                    }
                }
                Some(delay) = delayed.recv() => {
                    if last_frame.elapsed() >= PROGRESS_AFTER {
                        last_frame = Instant::now();
                        if send.send(encode(&GenerateFrame::Progress(delay)).into()).await.is_err() {
                            return Ok(());
                        }
                    }
                }
            }
        }
        // A stop text may lie in the last tokens: until the caller closes the stream, it may still ask for a receipt
        // over fewer.
        match tokio::time::timeout(STOP_AFTER_END, recv.recv()).await {
            Ok(Ok(Some(frame))) => self.stop(&turn, &frame, send).await,
            _ => Ok(()),
        }
    }

    /// Waits while the served version is too old for the request. `None` if the caller goes away first.
    async fn await_version(&self, req: &Generate, send: &mut dyn FrameSend, recv: &mut dyn FrameRecv) -> Option<()> {
        let mut changes = self.watch();
        while self.get(&req.model).is_some_and(|hosted| hosted.version.steps() < req.oldest_version.steps()) {
            tokio::select! {
                biased;
                _gone = recv.recv() => return None,
                changed = changes.changed() => changed.ok()?,
                () = sleep(PROGRESS_AFTER) => {
                    send.send(encode(&GenerateFrame::Progress(Delay::Loading)).into()).await.ok()?;
                }
            }
        }
        Some(())
    }

    async fn stop(&self, turn: &TurnSoFar, frame: &[u8], send: &mut dyn FrameSend) -> Result<(), GenerateFrame> {
        let GenerateControl::Stop { keep } = decode("generate control", frame, 64)
            .map_err(|e| GenerateFrame::Failed { retryable: false, reason: e.to_string() })?;
        let end = turn.end(&*self.signer, keep as usize, FinishReason::Stop);
        let _ = send.send(encode(&end).into()).await;
        Ok(())
    }
}

/// [`Generate::priority`] counted from the `served` version, so that the youngest job does not always go first.
fn relative_priority(priority: u32, served: PolicyVersion) -> u32 {
    let served = u32::try_from(served.steps()).unwrap_or(u32::MAX);
    if priority == 0 { 0 } else { priority.saturating_sub(served).max(1) }
}

/// Awaits `work`, and tells the caller of the `delay` meanwhile. `None` if the caller goes away first.
async fn reporting<T>(
    work: impl Future<Output = T>,
    delay: Delay,
    (send, recv): (&mut dyn FrameSend, &mut dyn FrameRecv),
) -> Option<T> {
    let sending = tokio::sync::Mutex::new(());
    // A caller that does not read blocks the reports, and `work` may hold permits that others wait for.
    let report = async {
        loop {
            sleep(PROGRESS_AFTER).await;
            let _sending = sending.lock().await;
            if send.send(encode(&GenerateFrame::Progress(delay)).into()).await.is_err() {
                return;
            }
        }
    };
    let work = async {
        let done = work.await;
        // A frame must not be cut short.
        drop(sending.lock().await);
        done
    };
    tokio::select! {
        biased;
        _gone = recv.recv() => None,
        done = work => Some(done),
        () = report => None,
    }
}

async fn fetch_images(services: &Services, from: NodeId, req: &Generate) -> Result<PromptImages, GenerateFrame> {
    let wrong =
        |(expected, got)| GenerateFrame::ImageRefused(format!("field `images`: expected {expected}, got {got}"));
    check_spans(&req.images, req.prompt.len().saturating_sub(req.drawn as usize)).map_err(wrong)?;
    let fetched = services.rollouts.images_from(from, req.images.iter().map(|span| span.image).collect()).await;
    let fetched = fetched.map_err(|e| GenerateFrame::Failed { retryable: true, reason: e.to_string() })?;
    Ok(req.images.iter().map(|span| (*span, fetched[&span.image].clone())).collect())
}

enum Event {
    Token(SampledToken),
    /// The error is boxed because every queued token would otherwise take its size.
    Finished(Result<FinishReason, Box<ComputeError>>),
}

struct Sink {
    tokens: mpsc::Sender<Event>,
    /// Apart from the tokens, so that reports take none of their room.
    delays: mpsc::Sender<Delay>,
}

impl TokenSink for Sink {
    fn token(&mut self, t: SampledToken) -> bool {
        // A full queue means that the caller reads slower than the engine samples for 1024 tokens: the engine
        // must not wait for it, so the turn ends.
        self.tokens.try_send(Event::Token(t)).is_ok()
    }
    fn progress(&mut self, delay: Delay) -> bool {
        let _ = self.delays.try_send(delay);
        !self.tokens.is_closed()
    }
    fn finish(self: Box<Self>, r: Result<EngineFinish, EngineError>) {
        let r = r.map_err(|e| Box::new(e.into())).map(|f| match f {
            EngineFinish::Stop => FinishReason::Stop,
            EngineFinish::Length => FinishReason::Length,
        });
        let _ = self.tokens.try_send(Event::Finished(r));
    }
}

/// The tokens that a turn's receipt will cover.
struct TurnSoFar {
    model: ModelName,
    episode: EpisodeId,
    draw: Draw,
    prompt: Vec<u32>,
    images: Vec<ImageSpan>,
    tokens: Vec<u32>,
    logprobs: Vec<f32>,
    tempered: Vec<f32>,
    grammar: Option<GrammarPosition>,
    masked: Vec<f32>,
    versions: Vec<PolicyVersion>,
}

impl TurnSoFar {
    fn new(request: &Generate, numeric_class: &str) -> Self {
        Self {
            model: request.model.clone(),
            episode: request.episode,
            draw: request.draw(numeric_class.to_owned()),
            prompt: request.prompt.clone(),
            images: request.images.clone(),
            tokens: Vec::new(),
            logprobs: Vec::new(),
            tempered: Vec::new(),
            grammar: request.grammar_position(0),
            masked: Vec::new(),
            versions: Vec::new(),
        }
    }

    fn push(&mut self, t: SampledToken) -> TokenFrame {
        let version = PolicyVersion(t.policy_version);
        self.tokens.push(t.id);
        self.logprobs.push(t.logprob);
        self.tempered.push(t.sampling_logprob);
        self.masked.extend(t.masked_logprob);
        self.versions.push(version);
        TokenFrame { id: t.id, logprob: t.logprob, version, forced: t.forced, top: t.top }
    }

    fn end(&self, signer: &dyn Signer, keep: usize, finish: FinishReason) -> GenerateFrame {
        let n = keep.min(self.tokens.len());
        GenerateFrame::End { finish, tokens: u32::try_from(n).unwrap_or(u32::MAX), receipt: self.receipt(signer, n) }
    }

    /// Signs for the first `n` tokens.
    fn receipt(&self, signer: &dyn Signer, n: usize) -> Receipt {
        let sampled = Sampled {
            model: &self.model,
            prompt: &self.prompt,
            images: &self.images,
            tokens: &self.tokens[..n],
            logprobs: &self.logprobs[..n],
            versions: &self.versions[..n],
        };
        let mut receipt =
            Receipt::with_tempered(signer, self.episode, self.draw.clone(), &sampled, &self.tempered[..n]);
        if let Some((start, logprobs)) = self.grammar.zip(self.masked.get(..n)) {
            receipt.sign_masked(signer, self.episode, &sampled, start, logprobs);
        }
        receipt
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_of_any_age_have_equal_priorities_and_their_steps_keep_their_order() {
        assert_eq!(relative_priority(22, PolicyVersion(20)), relative_priority(902, PolicyVersion(900)));
        let priorities = [0, 4, 5, 9, 300].map(|priority| relative_priority(priority, PolicyVersion(3)));
        assert!(priorities.is_sorted_by(|a, b| a < b), "{priorities:?}");
    }
}
