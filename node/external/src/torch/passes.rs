//! How samples are cut into padded passes that fit the memory.

use super::calls::{Activations, PassSamples};
use starling_engine::Sample;

/// Where the memory is not known, a pass whose activations exceed this is checkpointed.
const UNCHECKPOINTED_BYTES_MAX: u64 = 2 << 30;
/// Padding of a row that costs less than another pass would.
const FREE_PADDING: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(super) struct PassLimits {
    /// Most tokens of a pass with its padding, unless a single sample is longer.
    pub(super) tokens: usize,
    /// Memory for a pass, if it is known.
    pub(super) bytes: Option<u64>,
    pub(super) always_checkpoints: bool,
    pub(super) activations: Activations,
}

/// Samples that are computed together.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pass {
    /// The index of each in its batch, and the number of its trained tokens.
    pub(super) samples: Vec<(usize, usize)>,
    /// Tokens of each padded row.
    pub(super) width: usize,
}

impl PassLimits {
    pub(super) fn bytes_of(&self, rows: usize, width: usize, checkpointing: bool) -> u64 {
        let (of, tokens) = (&self.activations, (rows * width) as u64);
        let token = if checkpointing { of.checkpointed_token_bytes } else { of.token_bytes };
        let logits = tokens.saturating_mul(of.logits_token_bytes).min(of.logits_bytes_max);
        tokens.saturating_mul(token + of.pair_bytes * width as u64).saturating_add(logits)
    }

    pub(super) fn checkpoints(&self, pass: &Pass) -> bool {
        let bytes = self.bytes_of(pass.samples.len(), pass.width, false);
        self.always_checkpoints || bytes > self.bytes.unwrap_or(UNCHECKPOINTED_BYTES_MAX)
    }

    /// The passes over the samples that have trained tokens. The longest come first, so that little is padded, and
    /// so that a lack of memory shows at once.
    pub(super) fn cut(&self, batch: &[Sample]) -> Vec<Pass> {
        let mut lengths: Vec<_> = batch.iter().map(computed).enumerate().filter(|(_, len)| *len > 0).collect();
        lengths.sort_by_key(|(_, len)| std::cmp::Reverse(*len));
        let mut passes: Vec<Pass> = Vec::new();
        for (i, len) in lengths {
            let sample = (i, batch[i].loss_mask.iter().filter(|trains| **trains).count());
            match passes.last_mut().filter(|pass| self.has_room(pass, len)) {
                Some(pass) => pass.samples.push(sample),
                None => passes.push(Pass { samples: vec![sample], width: len }),
            }
        }
        passes
    }

    fn has_room(&self, pass: &Pass, len: usize) -> bool {
        let (rows, width) = (pass.samples.len() + 1, pass.width);
        let fits =
            rows * width <= self.tokens && self.bytes.is_none_or(|most| self.bytes_of(rows, width, true) <= most);
        fits && width - len <= FREE_PADDING.max(width / 4)
    }
}

impl Pass {
    pub(super) fn message<'a>(&self, batch: &'a [Sample]) -> PassSamples<'a> {
        let mut message = PassSamples::default();
        for (row, sample) in self.samples.iter().map(|(i, _)| &batch[*i]).enumerate() {
            message.rows.push(&sample.tokens[..computed(sample)]);
            for t in (1..sample.tokens.len()).filter(|t| sample.loss_mask[*t]) {
                message.places.push(row * self.width + t - 1);
                message.targets.push(sample.tokens[t]);
                message.temperatures.push(sample.temperatures.get(t).copied().unwrap_or(1.0));
            }
        }
        message
    }

    /// Each sample's index with its share of `rows`, which has two numbers for each trained token.
    pub(super) fn split<'a>(&'a self, mut rows: &'a [f32]) -> impl Iterator<Item = (usize, &'a [f32])> {
        self.samples.iter().map(move |(i, trained)| (*i, rows.split_off(..2 * trained).unwrap_or_default()))
    }
}

/// The tokens before a sample's last trained one, which is only predicted.
fn computed(sample: &Sample) -> usize {
    sample.loss_mask.iter().rposition(|trains| *trains).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_hold_samples_of_similar_lengths_within_tokens_and_memory() {
        let sample = |len: usize| Sample {
            tokens: vec![1; len + 1],
            loss_mask: (0..=len).map(|t| t > 0).collect(),
            ..Sample::default()
        };
        let batch = [100, 2000, 0, 400, 90, 390, 380].map(sample);
        let activations = Activations { token_bytes: 10, checkpointed_token_bytes: 1, ..Activations::default() };
        let cut = |tokens, bytes| {
            let limits = PassLimits { tokens, bytes, always_checkpoints: false, activations };
            let describe = |pass: &Pass| (pass.samples.iter().map(|s| s.0).collect(), limits.checkpoints(pass));
            limits.cut(&batch).iter().map(describe).collect::<Vec<(Vec<_>, _)>>()
        };
        assert_eq!(cut(9000, None), [(vec![1], false), (vec![3, 5, 6], false), (vec![0, 4], false)]);
        assert_eq!(cut(800, Some(5000)), [(vec![1], true), (vec![3, 5], true), (vec![6], false), (vec![0, 4], false)]);
        assert_eq!(cut(9000, Some(800))[1], (vec![3, 5], true));
    }
}
