//! Who has the memory for keys and values. Remembered prompts count as free, since they give way at once.
//!
//! When running sequences outgrow the memory, the youngest is set aside: it gives its memory back, and is computed
//! again once there is room. Its tokens are the same as if it had run through.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::scoring::Scoring;
use super::{Runner, Running, Scheduler};
use crate::kernels::attention::BLOCK;

/// Blocks for `tokens` tokens and one more.
pub(super) fn blocks_for(tokens: usize) -> usize {
    (tokens + 1).div_ceil(BLOCK)
}

impl Scheduler {
    /// Blocks that answers and scores have, or are known to need; a shared one counts once.
    pub(super) fn blocks_taken(&self) -> usize {
        let answers = self.running.iter().map(|r| blocks_for(r.tokens.len()));
        let shared = match &self.runner {
            Runner::Cpu(r) => r.slots.shared(),
            Runner::Gpu(_, r) => r.slots.shared(),
            Runner::Device(_) => 0,
        };
        answers.chain(self.scoring.iter().map(Scoring::blocks)).sum::<usize>() - shared
    }

    /// Whether a sequence of `tokens` may join, which can share at most the first `shared_max` with others. An eighth of
    /// the memory stays free, so that no running sequence has to be set aside soon.
    pub(super) fn has_room(&self, tokens: &[u32], shared_max: usize) -> bool {
        let in_use = match &self.runner {
            Runner::Cpu(r) => r.slots.in_use(tokens),
            Runner::Gpu(_, r) => r.slots.in_use(tokens),
            Runner::Device(_) => 0,
        };
        let blocks = blocks_for(tokens.len()) - in_use.min(shared_max / BLOCK);
        let is_alone = self.running.is_empty() && self.scoring.is_empty();
        is_alone || self.blocks_taken() + blocks <= self.blocks_max - self.blocks_max / 8
    }

    /// Frees memory until the running sequences fit: first that of scores, then that of the youngest answers. One
    /// sequence always runs: a GPU has room for the longest, and main memory has no fixed bound.
    pub(super) fn set_the_youngest_aside(&mut self) {
        if self.blocks_taken() > self.blocks_max && !self.running.is_empty() {
            let shared = Arc::clone(&self.shared);
            self.put_scores_back(&mut shared.lock().scoring, self.blocks_max);
        }
        while self.blocks_taken() > self.blocks_max
            && self.running.len() > 1
            && let Some(r) = self.running.pop()
        {
            self.put_aside(r);
        }
        self.shared.set_aside.store(self.set_aside.len(), Ordering::Relaxed);
    }

    /// Takes their keys and values from the sequences that must not keep those of the old weights.
    pub(super) fn set_aside_for_swap(&mut self) {
        let exact: Vec<_> = self.running.extract_if(.., |r| r.sampler.params().recomputes_after_swap).collect();
        exact.into_iter().rev().for_each(|r| self.put_aside(r));
    }

    fn put_aside(&mut self, mut r: Running) {
        self.close(r.slot);
        (r.computed, r.planned, r.held) = (0, 0, None);
        self.set_aside.push(r);
    }
}
