//! Probabilities of given tokens, from any server of the model that computes them.
//!
//! Servers whose release cannot score are passed over; when there are no others the error says so.

use super::generation::GenerationError;
use super::images::VISION_ENGINE;
use super::servers::LoadCalls;
use super::{Client, Inner};
use crate::deadlines::Deadlines;
use starling_protocol::codec::{decode, encode};
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, SCORED_TOP_MAX, Scores, ScoringCall, ScoringReply, Service};
use starling_protocol::{ModelName, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// Calls of this node under way: half of those that one peer gets for everything that is not urgent, so that leases and
/// rollouts do not wait behind scores.
const AT_ONCE: usize = 32;
/// Time that a call gets for each token, as it reports no progress: a small CPU computes ten a second.
const PER_TOKEN: Duration = Duration::from_millis(100);
/// Pause before a server that failed is asked again.
const RETRY: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(2);

/// The limits of this node's calls.
#[derive(Debug)]
pub(super) struct Scorers {
    pub(super) places: Semaphore,
    deadlines: Deadlines,
}

impl Default for Scorers {
    fn default() -> Self {
        Self { places: Semaphore::new(AT_ONCE), deadlines: Deadlines::default() }
    }
}

/// A server gave no scores.
enum Miss {
    /// The server failed, and why; it may answer later.
    Failed(String),
    /// The server's queue is full, in its words.
    Full(String),
    /// The call is wrong, and why.
    Refused(String),
}

impl Client {
    /// The logprob of each of `tokens` given those before it, with the `top` most likely ones at each place, 1 to
    /// [`SCORED_TOP_MAX`]. Nothing is sampled. Dropping the future ends the computing.
    ///
    /// # Errors
    /// [`GenerationError`].
    pub async fn score(&self, model: &ModelName, tokens: &[u32], top: u8) -> Result<Scores, GenerationError> {
        let inner = &*self.0;
        if inner.core.models().get(model).is_none() {
            return Err(GenerationError::NoModel(model.clone()));
        }
        // Five bytes a token; the other fields fit into 4 KiB.
        if tokens.is_empty() || tokens.len() * 5 + 4096 > CALL_LEN_BYTES_MAX || !(1..=SCORED_TOP_MAX).contains(&top) {
            let reason = format!("{} tokens with {top} alternatives each cannot be scored", tokens.len());
            return Err(GenerationError::Refused(reason));
        }
        // The semaphore is never closed, so this cannot fail.
        let _place = inner.scorers.places.acquire().await;
        let mut all = inner.score_from(model, tokens, 0, top).await?;
        while all.logprobs.len() < tokens.len() {
            let more = inner.score_from(model, tokens, all.logprobs.len(), top).await?;
            if more.version == all.version {
                all.logprobs.extend(more.logprobs);
                all.top.extend(more.top);
            } else {
                // The weights changed meanwhile: all scores must be of one version.
                all = inner.score_from(model, tokens, 0, top).await?;
            }
        }
        Ok(all)
    }
}

impl Inner {
    /// The scores from one place on, as many as one answer has.
    async fn score_from(
        &self,
        model: &ModelName,
        tokens: &[u32],
        from: usize,
        top: u8,
    ) -> Result<Scores, GenerationError> {
        let from = u32::try_from(from).unwrap_or(u32::MAX);
        let call = ScoringCall::Score { model: model.clone(), tokens: tokens.to_vec(), from, top };
        let places = tokens.len() - from as usize;
        let read = |reply| match reply {
            ScoringReply::Scores(scores) if scores.are_for(places, top) => Some(scores),
            _ => None,
        };
        self.ask_any_server(model, &call, read).await
    }

    /// Asks one server after another until `read` accepts a reply.
    pub(super) async fn ask_any_server<T>(
        &self,
        model: &ModelName,
        call: &ScoringCall,
        read: impl Fn(ScoringReply) -> Option<T>,
    ) -> Result<T, GenerationError> {
        let (begun, has_image) = (Instant::now(), matches!(call, ScoringCall::ExpandImage { .. }));
        let mut failures = BTreeMap::new();
        let mut load_calls = LoadCalls::default();
        let mut wait_max = self.config.server_wait;
        let mut why = match has_image {
            true => format!("no live server of model {model} takes images: {VISION_ENGINE}"),
            false => format!("no live server has model {model} loaded"),
        };
        loop {
            let able = self.servers_of(model).into_iter().filter(|s| !has_image || self.takes_images(model, *s));
            let server = self.scoring_load.least_busy(able, &failures);
            if server.is_none() {
                self.ask_to_load(model, &mut load_calls);
            }
            if server.is_none_or(|s| failures.contains_key(&s)) {
                // Each call carries all its tokens, so a long wait asks less often.
                sleep((begun.elapsed() / 16).clamp(RETRY, RETRY_MAX)).await;
            }
            if let Some(server) = server {
                let wrong = || Miss::Failed(format!("{} sent scores that cannot be right", server.short()));
                match self.ask_scorer(server, call).await.and_then(|reply| read(reply).ok_or_else(wrong)) {
                    Ok(scores) => return Ok(scores),
                    Err(Miss::Refused(reason)) => return Err(GenerationError::Refused(reason)),
                    Err(Miss::Full(reason)) => {
                        // The server is there, and is waited for as long as a completion waits in a queue.
                        wait_max = begun.elapsed().min(self.config.progress_hedge) + self.config.server_wait;
                        *failures.entry(server).or_default() += 1;
                        why = reason;
                    }
                    Err(Miss::Failed(reason)) => {
                        tracing::info!(%model, server = %server.short(), %reason, "a server gave no scores");
                        *failures.entry(server).or_default() += 1;
                        why = reason;
                    }
                }
            }
            let waited = begun.elapsed();
            if self.is_restarting(model) {
                wait_max = wait_max.max(self.config.silence_max);
            }
            if waited >= wait_max {
                why += &self.describe_unserved(model);
                return Err(GenerationError::NoServer { model: model.clone(), waited, why });
            }
        }
    }

    async fn ask_scorer(&self, server: NodeId, call: &ScoringCall) -> Result<ScoringReply, Miss> {
        // Counted before the call, so that tasks that ask at the same time ask different servers.
        let _open = self.scoring_load.count_stream(server);
        let limit = match call {
            ScoringCall::Score { tokens, .. } => {
                self.config.silence_max + PER_TOKEN * u32::try_from(tokens.len()).unwrap_or(u32::MAX)
            }
            ScoringCall::ExpandImage { image, .. } => {
                self.core.rollouts().allow_images([*image], server);
                // A GPU that is used in turns answers after its step.
                self.config.progress_hedge
            }
        };
        let transport = &**self.core.transport();
        let body = self.scorers.deadlines.call(transport, server, Service::Scoring, encode(call).into(), limit).await;
        let body = body.map_err(|e| Miss::Failed(e.to_string()))?;
        match decode("scores", &body, CALL_LEN_BYTES_MAX).map_err(|e| Miss::Failed(e.to_string()))? {
            ScoringReply::Refused { retryable: false, reason, .. } => Err(Miss::Refused(reason)),
            ScoringReply::Refused { is_full: true, reason, .. } => {
                Err(Miss::Full(format!("{}: {reason}", server.short())))
            }
            ScoringReply::Refused { reason, .. } => Err(Miss::Failed(format!("{}: {reason}", server.short()))),
            reply => Ok(reply),
        }
    }
}
