//! Completions and scores, from their place in the queue to their end.
//!
//! Before vLLM reloads its weights or sleeps, each request hangs up, and afterwards it asks again with the tokens that
//! it has. vLLM's own way to keep requests would compute them again too, but it would leave in doubt which weights drew
//! a token, and it would continue before the probe.

use super::SamplerError;
use super::client::{GENERATE, Generate, Output};
use super::draw::{Draw, Draws, Grammar, Params, is_finite, likeliest};
use super::images::{ContentPart, collapsed};
use super::server::{Route, Server, TICK};
use super::tenant::{State, Tenant};
use parking_lot::Mutex;
use starling_compute::{
    Constraint, EngineError, FinishReason, PromptImages, SampledToken, ScoreRequest, ScoreSink, TokenScores, TokenSink,
};
use starling_protocol::image::Image;
use starling_protocol::wire::Delay;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::block_in_place;

/// Requests that may wait for each running one, as in the built-in engine.
const WAITING_PER_SLOT: usize = 16;

/// The requests of one model.
#[derive(Debug)]
pub(super) struct Requests {
    server: Arc<Server>,
    pub(super) tenant: Arc<Tenant>,
    /// A permit for each request that runs or waits.
    places: Arc<Semaphore>,
    /// Those that vLLM has now.
    pub(super) running: AtomicUsize,
    max_batch: usize,
    pass_tokens: usize,
    /// The placeholder of an image, if vLLM takes any.
    pub(super) image_token: Option<u32>,
    /// The file with the bytes of each token, which the first grammar writes.
    vocabulary: PathBuf,
    pub(super) generated_tokens: AtomicU64,
}

/// A completion as far as it is drawn.
#[derive(Debug)]
pub(super) struct Completion {
    /// The prompt and the drawn tokens.
    pub(super) tokens: Vec<u32>,
    pub(super) images: PromptImages,
    /// The length of `tokens` at which it ends.
    pub(super) end: usize,
    /// Whether it ends there for want of memory, so that another server can continue it.
    pub(super) is_cramped: bool,
    pub(super) draws: Draws,
    pub(super) constraint: Option<Constraint>,
}

/// Why an attempt gave no result.
enum Break {
    CallerGone,
    Request(EngineError),
    Server(SamplerError),
}

impl From<SamplerError> for Break {
    fn from(error: SamplerError) -> Self {
        Self::Server(error)
    }
}

impl Break {
    /// A damaged image must not count as a failure of the engine.
    fn of_images(error: SamplerError) -> Self {
        match error {
            SamplerError::BadRequest { what, .. } => {
                Self::Request(EngineError::Image { reason: format!("vLLM refuses an image: {what}") })
            }
            other => Self::Server(other),
        }
    }
}

fn malformed(what: &str) -> SamplerError {
    SamplerError::Call { route: GENERATE, what: format!("its response lacks {what}") }
}

/// Holds a sink, and ends it as stopped if its task is dropped with the sampler.
pub(super) struct Caller<S: ?Sized> {
    sink: Mutex<Option<Box<S>>>,
    stop: fn(Box<S>),
    stage: Mutex<Stage>,
    _place: OwnedSemaphorePermit,
}

#[derive(Clone, Copy)]
enum Stage {
    /// It waits for a slot, or has had no token since the last tick.
    Waiting,
    /// vLLM has a prompt of this length.
    Prefill(usize),
    Decoding,
}

impl<S: ?Sized> Caller<S> {
    fn with(&self, call: impl FnOnce(&mut S) -> bool) -> bool {
        self.sink.lock().as_deref_mut().is_some_and(call)
    }
}

impl<S: ?Sized> Drop for Caller<S> {
    fn drop(&mut self) {
        // A sink that has panicked is not called again.
        if let Some(sink) = self.sink.get_mut().take().filter(|_| !std::thread::panicking()) {
            (self.stop)(sink);
        }
    }
}

/// Counts a request while it lives.
struct Counted<'a>(&'a AtomicUsize);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Requests {
    pub(super) fn new(
        tenant: Arc<Tenant>,
        max_batch: usize,
        pass_tokens: usize,
        vocabulary: PathBuf,
        image_token: Option<u32>,
    ) -> Self {
        Self {
            server: tenant.server.clone(),
            tenant,
            places: Arc::new(Semaphore::new(max_batch * (1 + WAITING_PER_SLOT))),
            running: AtomicUsize::new(0),
            max_batch,
            pass_tokens,
            image_token,
            vocabulary,
            generated_tokens: AtomicU64::new(0),
        }
    }

    /// Requests that run or wait.
    pub(super) fn len(&self) -> usize {
        self.max_batch * (1 + WAITING_PER_SLOT) - self.places.available_permits()
    }

    /// Gives a request its place. `stop` tells its sink that the sampler is gone.
    pub(super) fn admit<S: ?Sized>(&self, sink: Box<S>, stop: fn(Box<S>)) -> Result<Caller<S>, EngineError> {
        if self.tenant.stopped.is_cancelled() {
            return Err(EngineError::Stopped);
        }
        let limit = self.max_batch * WAITING_PER_SLOT;
        let place = self.places.clone().try_acquire_owned().ok().ok_or(EngineError::Busy { waiting: limit, limit })?;
        Ok(Caller { sink: Mutex::new(Some(sink)), stop, stage: Mutex::new(Stage::Waiting), _place: place })
    }

    pub(super) async fn generate(&self, mut completion: Completion, caller: Caller<dyn TokenSink>) {
        let attempts = async {
            let _slot = self.tenant.stopped.run_until_cancelled(self.server.batch.acquire()).await;
            loop {
                let (route, version) = self.tenant.route().await.map_err(Some)?;
                if let Some(result) = self.attempt(&route, self.stream(&route, version, &mut completion, &caller)).await
                {
                    return result;
                }
            }
        };
        let result = tokio::select! {
            result = attempts => result,
            () = self.report_progress(&caller) => Err(None),
        };
        let sink = caller.sink.lock().take();
        drop(caller);
        if let Some((sink, result)) = sink.zip(result.map_or_else(|error| error.map(Err), |end| Some(Ok(end)))) {
            sink.finish(result);
        }
    }

    pub(super) async fn score(&self, request: ScoreRequest, top: usize, caller: Caller<dyn ScoreSink>) {
        let attempts = async {
            let _slot = self.tenant.stopped.run_until_cancelled(self.server.batch.acquire()).await;
            loop {
                let (route, policy_version) = self.tenant.route().await.map_err(Some)?;
                let attempt = async {
                    let output =
                        self.server.client.generate(&route.request(&request.tokens, Params::scoring(top))).await?;
                    let scores = read_scores(&self.server, &route, &request.tokens, top, &output)?;
                    self.tenant.heard();
                    let broken = Break::Request(EngineError::NonFiniteLogits { policy_version });
                    scores.map(|scores| TokenScores { policy_version, ..scores }).ok_or(broken)
                };
                if let Some(result) = self.attempt(&route, attempt).await {
                    return result;
                }
            }
        };
        let gone = async {
            while caller.with(|sink| sink.is_waiting()) {
                tokio::time::sleep(TICK).await;
            }
        };
        let result = tokio::select! {
            result = attempts => result,
            () = gone => Err(None),
        };
        let sink = caller.sink.lock().take();
        drop(caller);
        if let Some((sink, result)) = sink.zip(result.map_or_else(|error| error.map(Err), |scores| Some(Ok(scores)))) {
            sink.finish(result);
        }
    }

    /// The tokens of a prompt that has only this image. vLLM keeps its features for the request that follows.
    pub(super) async fn expand(&self, image: &Image) -> Result<Vec<u32>, EngineError> {
        let _slot = self.tenant.stopped.run_until_cancelled(self.server.batch.acquire()).await;
        loop {
            let (route, _) = self.tenant.route().await?;
            let attempt = async {
                let request = route.request(self.image_token.as_slice(), Params::one_token());
                let request = Generate { content_parts: &[ContentPart(image)], return_token_ids: true, ..request };
                let output = self.server.client.generate(&request).await.map_err(Break::of_images)?;
                self.tenant.heard();
                Ok(output.prompt_token_ids.ok_or_else(|| malformed("the prompt's tokens"))?)
            };
            if let Some(result) = self.attempt(&route, attempt).await {
                return result.map_err(|error| error.unwrap_or(EngineError::Stopped));
            }
        }
    }

    /// Runs a request on a route. `None` if the route was closed first, and no error if the caller is gone.
    async fn attempt<T>(
        &self,
        route: &Route,
        request: impl Future<Output = Result<T, Break>>,
    ) -> Option<Result<T, Option<EngineError>>> {
        let _slot = route.closed.run_until_cancelled(self.server.slot_for(route)).await?;
        let _running = [&self.running, &self.server.running].map(|count| {
            count.fetch_add(1, Relaxed);
            Counted(count)
        });
        let result = tokio::select! {
            biased;
            () = route.closed.cancelled() => return None,
            result = request => result,
        };
        match result {
            Ok(result) => Some(Ok(result)),
            Err(Break::CallerGone) => Some(Err(None)),
            Err(Break::Request(error)) => Some(Err(Some(error))),
            Err(Break::Server(_)) if route.closed.is_cancelled() => None,
            Err(Break::Server(error)) => Some(Err(Some(self.tenant.lost(&error)))),
        }
    }

    async fn stream(
        &self,
        route: &Route,
        policy_version: u64,
        completion: &mut Completion,
        caller: &Caller<dyn TokenSink>,
    ) -> Result<FinishReason, Break> {
        let Completion { tokens, images, end, is_cramped, draws, constraint } = completion;
        *caller.stage.lock() = Stage::Prefill(tokens.len());
        let grammar = constraint.as_ref().map(|constraint| self.grammar(constraint)).transpose()?;
        let prompt = collapsed(tokens, images, self.image_token.unwrap_or_default());
        let content_parts = &images.iter().map(|(_, image)| ContentPart(image)).collect::<Vec<_>>();
        let (request, mut awaits_prompt) =
            (route.request(&prompt, draws.params(*end - tokens.len(), grammar)), !images.is_empty());
        let priority = i32::try_from(draws.priority()).unwrap_or(i32::MAX);
        let request = Generate { stream: true, priority, content_parts, return_token_ids: awaits_prompt, ..request };
        let events = self.server.client.stream(&request).await;
        let mut events = if images.is_empty() { events? } else { events.map_err(Break::of_images)? };
        loop {
            let mut output = events.next().await?;
            if std::mem::take(&mut awaits_prompt) && output.prompt_token_ids.as_ref() != Some(tokens) {
                let (expected, got) = (tokens.len(), output.prompt_token_ids.map_or(0, |ids| ids.len()));
                let reason =
                    format!("expected the images to expand to the prompt's {expected} tokens, got {got} others");
                return Err(Break::Request(EngineError::Image { reason }));
            }
            let Some(choice) = output.choices.pop() else { continue };
            for token in choice.logprobs.iter().flat_map(|logprobs| &logprobs.content) {
                let (logprob, sampling_logprob, masked_logprob, top) = match draws.read(token) {
                    Draw::Token { logprob, sampling_logprob, masked_logprob, top } => {
                        (logprob, sampling_logprob, masked_logprob, top)
                    }
                    Draw::NotFinite => return Err(Break::Request(EngineError::NonFiniteLogits { policy_version })),
                    Draw::Malformed => return Err(malformed("a token with its log-probabilities").into()),
                };
                let id = token.token_id;
                let forced = constraint.as_ref().map_or(Ok(false), |constraint| is_forced(constraint, id))?;
                let is_stop = draws.stops_at(id);
                let is_last = is_stop || tokens.len() + 1 == *end;
                if is_last {
                    self.server.check_version(route, &choice)?;
                }
                tokens.push(id);
                self.tenant.heard();
                self.generated_tokens.fetch_add(1, Relaxed);
                *caller.stage.lock() = Stage::Decoding;
                let masked_logprob = constraint.is_some().then_some(masked_logprob);
                let token = SampledToken { id, logprob, sampling_logprob, masked_logprob, policy_version, forced, top };
                if !caller.with(|sink| sink.token(token)) {
                    return Err(Break::CallerGone);
                }
                match (is_last, is_stop) {
                    (true, true) => return Ok(FinishReason::Stop),
                    (true, false) if *is_cramped => return Err(Break::Request(EngineError::NoRoom { limit: *end })),
                    (true, false) => return Ok(FinishReason::Length),
                    (false, _) => {}
                }
                if let Some(constraint) = constraint {
                    // A mask may take milliseconds, in which other streams go on.
                    block_in_place(|| constraint.advance(id));
                }
            }
        }
    }

    fn grammar<'a>(&'a self, constraint: &'a Constraint) -> Result<Grammar<'a>, SamplerError> {
        block_in_place(|| {
            let mut is_written = self.server.has_vocabulary.lock();
            if !*is_written {
                let tokens: Vec<&[u8]> = constraint.vocabulary().collect();
                std::fs::write(&self.vocabulary, serde_json::to_vec(&tokens).map_err(std::io::Error::from)?)?;
                *is_written = true;
            }
            Ok(Grammar {
                vocabulary: &self.vocabulary,
                source: constraint.source(),
                stop_token_ids: constraint.stop_ids(),
            })
        })
    }

    /// Tells a caller without tokens why it waits, unless the engine may be stuck. Returns when the caller is gone.
    async fn report_progress(&self, caller: &Caller<dyn TokenSink>) {
        let (mut heartbeats, mut computed) = (self.server.heartbeats(), 0);
        loop {
            tokio::time::sleep(TICK).await;
            let has_worked = std::mem::replace(&mut heartbeats, self.server.heartbeats()) != heartbeats;
            let (state, stage) = (self.tenant.state.borrow().clone(), *caller.stage.lock());
            let delay = match (state, stage) {
                (_, Stage::Decoding) => {
                    *caller.stage.lock() = Stage::Waiting;
                    continue;
                }
                (State::Held(delay), _) => delay,
                _ if !has_worked => continue,
                (_, Stage::Waiting) => Delay::Queued,
                (_, Stage::Prefill(len)) => {
                    // An estimate: vLLM does not tell whose prompt a pass has computed.
                    computed = len.min(computed + self.pass_tokens);
                    Delay::Prefill { computed: u32::try_from(computed).unwrap_or(u32::MAX) }
                }
            };
            if !caller.with(|sink| sink.progress(delay)) {
                return;
            }
        }
    }
}

/// vLLM's process has another build of llguidance, so each token is checked.
fn is_forced(constraint: &Constraint, token: u32) -> Result<bool, Break> {
    let allowed = constraint.next().map_err(Break::Request)?;
    if (token as usize) < allowed.len() && allowed.is_allowed(token) {
        return Ok(constraint.forces(token));
    }
    let reason = format!("vLLM cannot follow this grammar: it drew token {token}, which the grammar forbids there");
    Err(Break::Request(EngineError::Grammar { reason }))
}

impl Route {
    pub(super) fn request<'a>(&'a self, token_ids: &'a [u32], sampling_params: Params<'a>) -> Generate<'a> {
        let (model, cache_salt) = (&self.model[..], &self.cache_salt[..]);
        Generate {
            model,
            cache_salt,
            token_ids,
            sampling_params,
            stream: false,
            priority: 0,
            content_parts: &[],
            return_token_ids: false,
        }
    }
}

/// The scores of `tokens` in a response, without their version; `None` if one is not finite.
pub(super) fn read_scores(
    server: &Server,
    route: &Route,
    tokens: &[u32],
    top: usize,
    output: &Output,
) -> Result<Option<TokenScores>, SamplerError> {
    let choice = output.choices.first();
    let next = choice.and_then(|choice| Some((choice, choice.logprobs.as_ref()?.content.first()?)));
    let (choice, next) = next.ok_or_else(|| malformed("the next token"))?;
    server.check_version(route, choice)?;
    server.heard();
    if !is_finite(next.logprob) {
        return Ok(None);
    }
    let next = likeliest(next.top_logprobs.iter().map(|t| (t.token_id, t.logprob)), top);
    let mut scores = TokenScores { logprobs: vec![0.0], top: vec![(0, 0.0); top], next, policy_version: 0 };
    for (at, token) in tokens.iter().enumerate().skip(1) {
        let place = output.prompt_logprobs.as_ref().and_then(|places| places.get(at)?.as_ref());
        let place = place.filter(|place| place.len() >= top && place.contains_key(token));
        let place = place.ok_or_else(|| malformed("the scores of a token"))?;
        let Some(logprob) = place[token].logprob else { return Ok(None) };
        scores.logprobs.push(logprob);
        scores.top.extend(likeliest(place.iter().map(|(id, p)| (*id, p.logprob.unwrap_or(f32::MIN))), top));
    }
    Ok(Some(scores))
}
