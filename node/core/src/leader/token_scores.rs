//! Log-probabilities that a leader gets from servers: the teacher's of sampled tokens, and the trained model's of
//! held-out transcripts.

use super::{BEAT, Leader};
use crate::client::{GenerationError, WeakClient};
use parking_lot::Mutex;
use starling_compute::Sample;
use starling_protocol::{ModelName, PolicyVersion};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Samples that are scored at a time, as many as a client has calls under way.
pub(super) const AT_ONCE: usize = 32;
/// Pause before a server that has not loaded the newest version yet is asked again.
const SWAP_PAUSE: Duration = Duration::from_millis(200);

/// A mean over tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct TokenMean {
    sum: f64,
    tokens: u64,
}

impl TokenMean {
    /// Of the tokens of `sample` that train; `value` gets a token's position.
    pub(super) fn of(sample: &Sample, value: impl Fn(usize) -> f32) -> Self {
        let trained = (0..sample.tokens.len()).filter(|at| sample.loss_mask[*at]);
        trained.fold(Self::default(), |mean, at| mean.with(Self { sum: value(at).into(), tokens: 1 }))
    }

    pub(super) fn with(self, other: Self) -> Self {
        Self { sum: self.sum + other.sum, tokens: self.tokens + other.tokens }
    }

    pub(super) fn get(self) -> Option<f64> {
        (self.tokens > 0).then(|| self.sum / self.tokens as f64)
    }
}

/// Asks invited servers for log-probabilities, and remembers what went wrong last. Clones share that.
#[derive(Clone)]
pub(super) struct Scorer {
    client: Arc<OnceLock<WeakClient>>,
    trouble: Arc<Mutex<Option<String>>>,
}

impl Scorer {
    pub(super) fn new(leader: &Leader) -> Self {
        Self { client: leader.context.client.clone(), trouble: Arc::default() }
    }

    /// The log-probability of each token under `model`, at `version` if one is named. Waits for as long as no server
    /// answers. `None` if the server refuses the tokens, as it does beyond its model's context.
    pub(super) async fn logprobs(
        &self,
        model: &ModelName,
        version: Option<PolicyVersion>,
        tokens: &[u32],
    ) -> Option<Vec<f32>> {
        loop {
            let scores = match self.client.get().and_then(WeakClient::upgrade) {
                Some(client) => client.score(model, tokens, 1).await,
                None => Err(GenerationError::NoModel(model.clone())),
            };
            match scores {
                Ok(scores) if version.is_none_or(|version| version == scores.version) => return Some(scores.logprobs),
                Ok(_) => tokio::time::sleep(SWAP_PAUSE).await,
                Err(GenerationError::Refused(why)) => {
                    let trouble = format!("{model} did not score a sequence of {} tokens: {why}", tokens.len());
                    if self.trouble.lock().replace(trouble.clone()).is_none() {
                        tracing::warn!("{trouble}");
                    }
                    return None;
                }
                Err(why) => {
                    *self.trouble.lock() = Some(why.to_string());
                    tokio::time::sleep(BEAT).await;
                    *self.trouble.lock() = None;
                }
            }
        }
    }

    pub(super) fn trouble(&self) -> Option<String> {
        self.trouble.lock().clone()
    }

    pub(super) fn forget_trouble(&self) {
        *self.trouble.lock() = None;
    }
}
