//! Log-probabilities of given tokens, for evaluations. They have the bits of the same tokens' log-probabilities in
//! sampling.

use crate::kernels::logprob::logprob_entropy;
use crate::kernels::math::max_or_nan;
use crate::par;
use starling_compute::EngineError;

/// Most logits at a time: 32 MiB of them.
const LOGITS_MAX: usize = 8 << 20;

/// A place in a sequence, with its token, if that is known, and its scores.
#[derive(Debug, Default)]
pub(super) struct TokenPosition {
    pub(super) token: Option<u32>,
    pub(super) logprob: f32,
    /// Number of most likely tokens to report.
    pub(super) wanted: usize,
    pub(super) top: Vec<(u32, f32)>,
}

/// Scores `places` from their rows of `residual [places, hidden]`; `logits_of` computes the logits of some rows. Runs
/// in the caller's pool. Returns `false` if a logit is NaN or infinite.
pub(super) fn score(
    residual: &[f32],
    vocab: usize,
    places: &mut [TokenPosition],
    mut logits_of: impl FnMut(&[f32], &mut Vec<f32>) -> Result<(), EngineError>,
) -> Result<bool, EngineError> {
    let Some(hidden) = residual.len().checked_div(places.len()) else { return Ok(true) };
    let rows = (LOGITS_MAX / vocab.max(1)).max(1);
    let mut logits = Vec::new();
    for (places, residual) in places.chunks_mut(rows).zip(residual.chunks(rows * hidden)) {
        logits_of(residual, &mut logits)?;
        let per_task = par::rows_per_chunk(places.len());
        par::chunks_mut(places, per_task, |i, places| {
            let logits = logits[i * per_task * vocab..].chunks_exact(vocab);
            places.iter_mut().zip(logits).for_each(|(place, logits)| place.fill(logits));
        });
        if places.iter().any(|p| p.logprob.is_nan()) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl TokenPosition {
    /// Scores the place from its logits. The log-probability is NaN if a logit is not finite.
    fn fill(&mut self, logits: &[f32]) {
        let max = max_or_nan(logits);
        if !max.is_finite() {
            self.logprob = f32::NAN;
            return;
        }
        // The likeliest token's distance to the maximum is exactly 0, so the sum's logarithm is exact.
        let best = logits.iter().position(|&x| x >= max).unwrap_or(0);
        let log_sum = -logprob_entropy(logits, best, 1.0).0;
        let logprob = |x: f32| x - max - log_sum;
        self.logprob = self.token.and_then(|t| logits.get(t as usize)).map_or(0.0, |&x| logprob(x));
        let n = self.wanted.min(logits.len());
        if n == 1 {
            self.top.push((id(best), logprob(max)));
        } else if n > 1 {
            for (i, &x) in logits.iter().enumerate() {
                if self.top.len() < n || x > self.top[n - 1].1 {
                    self.top.truncate(n - 1);
                    let at = self.top.partition_point(|t| t.1 >= x);
                    self.top.insert(at, (id(i), x));
                }
            }
            self.top.iter_mut().for_each(|t| t.1 = logprob(t.1));
        }
    }
}

/// A vocabulary index as a token id; vocabularies are below 2^24.
fn id(index: usize) -> u32 {
    u32::try_from(index).unwrap_or(u32::MAX)
}
