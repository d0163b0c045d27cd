//! Chunked prefill: how many tokens of each prompt a pass computes, so that it takes about a second on any device.
//!
//! The *work* of a token is 1 for its matrix products, and grows with its position for attention. The device's work a
//! second is measured on the passes themselves. No bit of a result depends on the chunks.

use std::ops::Range;
use std::time::Duration;

use starling_checkpoint::LlamaConfig;

use crate::params::attention_shape;

/// Fewest tokens of prompts in a pass. With fewer, reading the weights would take longer than computing with them.
const TOKENS_MIN: usize = 16;

/// The measured speed of one kind of pass.
#[derive(Debug)]
pub(super) struct Chunking {
    /// The position at which a token's attention costs as much as its matrix products.
    break_even: f64,
    /// Zero until a pass was measured.
    work_per_s: f64,
}

/// What is left of a pass.
#[derive(Clone, Copy)]
struct Budget {
    work: f64,
    /// Tokens that are computed whatever their work.
    least: usize,
    most: usize,
}

impl Chunking {
    pub(super) fn new(cfg: &LlamaConfig) -> Self {
        let shape = attention_shape(cfg);
        let products = cfg.hidden_size * (shape.qkv_len() + shape.q_len() + 3 * cfg.intermediate_size);
        Self { break_even: products as f64 / (2 * shape.q_len()) as f64, work_per_s: 0.0 }
    }

    fn work(&self, tokens: &Range<usize>) -> f64 {
        tokens.len() as f64 * (1.0 + (tokens.start + tokens.end) as f64 / 2.0 / self.break_even)
    }

    /// Takes as many of the first `tokens` as the budget has room for.
    fn take(&self, tokens: Range<usize>, budget: &mut Budget) -> usize {
        // The inverse of `work`.
        let start = self.break_even + tokens.start as f64;
        let fit = (start * start + 2.0 * self.break_even * budget.work.max(0.0)).sqrt() - start;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounded down, and it saturates")]
        let taken = (fit as usize).max(budget.least).min(budget.most).min(tokens.len());
        budget.work -= self.work(&(tokens.start..tokens.start + taken));
        budget.least = budget.least.saturating_sub(taken);
        budget.most -= taken;
        taken
    }

    /// The number of tokens that a pass of `1 / share` seconds computes of each prompt, `most` in all. `left` has the
    /// positions that are not computed yet, of the oldest prompt first.
    ///
    /// The oldest gets half, so that it ends whatever else arrives. The other half goes to those that are closest to
    /// their first token, so that short requests pass long ones.
    pub(super) fn plan(&self, left: &[Range<usize>], most: usize, share: usize) -> Vec<usize> {
        let mut planned = vec![0; left.len()];
        let Some(oldest) = left.first() else { return planned };
        let work = self.work_per_s / share as f64 / 2.0;
        let mut budget = Budget { work, least: TOKENS_MIN / 2, most: most.div_ceil(2) };
        planned[0] = self.take(oldest.clone(), &mut budget);
        budget = Budget { work: budget.work + work, least: budget.least + TOKENS_MIN / 2, most: most - planned[0] };
        let mut order: Vec<usize> = (0..left.len()).collect();
        order.sort_by(|a, b| self.work(&left[*a]).total_cmp(&self.work(&left[*b])));
        for i in order {
            planned[i] += self.take(left[i].start + planned[i]..left[i].end, &mut budget);
        }
        planned
    }

    /// Notes the time of a pass over these positions of its sequences.
    pub(super) fn note(&mut self, computed: impl Iterator<Item = Range<usize>>, took: Duration) {
        let took = took.as_secs_f64().max(1e-6);
        let rate = computed.map(|tokens| self.work(&tokens)).sum::<f64>() / took;
        // A short pass uses a device badly, so it only shows what the device does at least.
        self.work_per_s = if took < 1.0 { self.work_per_s.max(rate) } else { rate };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As for Qwen3-0.6B.
    fn chunking() -> Chunking {
        Chunking { break_even: 3840.0, work_per_s: 0.0 }
    }

    /// The seconds of each pass over a prompt of 32,000 tokens, on a device that takes `fixed` seconds a pass and
    /// computes `rate(position)` tokens a second. Its attention is half as fast as its products.
    fn passes(fixed: f64, rate: impl Fn(usize) -> f64) -> Vec<f64> {
        let (mut chunking, mut at, mut times) = (chunking(), 0, Vec::new());
        while at < 32_000 {
            let end = at + chunking.plan(std::slice::from_ref(&(at..32_000)), 8192, 1)[0];
            let took = fixed + (at..end).map(|p| (1.0 + p as f64 / 1920.0) / rate(at)).sum::<f64>();
            chunking.note(std::iter::once(at..end), Duration::from_secs_f64(took));
            times.push(took);
            at = end;
        }
        times
    }

    #[test]
    fn a_pass_takes_about_a_second_on_any_device_and_at_any_position() {
        for (fixed, rate) in [(0.1, 400.0), (0.02, 3000.0), (0.01, 20_000.0)] {
            let times = passes(fixed, |_| rate);
            assert!(times.iter().all(|t| *t < 1.5), "{rate}: {times:?}");
            assert!(times[3..times.len() - 1].iter().all(|t| *t > 0.8), "{rate}: {times:?}");
        }
    }

    #[test]
    fn a_device_that_becomes_slower_has_one_long_pass() {
        let times = passes(0.02, |at| if at < 10_000 { 3000.0 } else { 1000.0 });
        assert_eq!(times.iter().filter(|t| **t > 1.5).count(), 1, "{times:?}");
    }

    #[test]
    fn short_prompts_pass_and_the_oldest_goes_on() {
        let chunking = Chunking { work_per_s: 100.0, ..chunking() };
        assert_eq!(chunking.plan(&[0..8000, 0..5000, 0..30], 8192, 1), [49, 20, 30]);
        assert_eq!(chunking.plan(&[0..8000, 0..5000, 0..30], 9, 1), [5, 0, 4]);
        let slow = Chunking { work_per_s: 0.1, ..chunking };
        assert_eq!(slow.plan(&[0..8000, 0..5000, 0..3], 8192, 1), [8, 5, 3]);
    }
}
