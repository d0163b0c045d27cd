//! Model FLOPs utilization: the work of a step, and the speed that it is compared with.

use super::to_f64;
use starling_checkpoint::LlamaConfig;

/// Floating-point operations of the forward and backward passes in which `computed` tokens went through the layers and
/// `predicted` ones through the output head. Looking up an embedding takes none. Attention scores, recomputed
/// activations and adapters are not counted.
pub(super) fn flops(cfg: &LlamaConfig, is_frozen: bool, computed: u64, predicted: u64) -> f64 {
    let head = cfg.vocab_size as u64 * cfg.hidden_size as u64;
    let layers = cfg.parameter_count() - if cfg.tie_word_embeddings { head } else { 2 * head };
    let per_parameter = if is_frozen { 4.0 } else { 6.0 };
    per_parameter * (to_f64(layers) * to_f64(computed) + to_f64(head) * to_f64(predicted))
}

/// The highest speed that the device has shown, in floating-point operations a second.
///
/// One measurement is not enough: it takes some milliseconds at the start of a job, when the same device samples the
/// first episodes and the trainer's threads yield to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peak {
    flops_per_s: f64,
    steps: u64,
}

impl Peak {
    pub(super) fn new(flops_per_s: f64) -> Self {
        Self { flops_per_s, steps: 0 }
    }

    /// The share of the peak that a step reached. The peak is measured again after steps 1, 2, 4 and so on, and after a
    /// step that was faster.
    pub(super) fn share(&mut self, reached: f64, measure: impl FnOnce() -> Option<f64>) -> f64 {
        self.steps += 1;
        if self.steps.is_power_of_two() || reached > self.flops_per_s {
            self.flops_per_s = self.flops_per_s.max(reached).max(measure().unwrap_or_default());
        }
        reached / self.flops_per_s
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_checkpoint::examples::tiny_config;

    #[test]
    fn the_head_counts_for_predicted_tokens_only_and_the_embedding_never() {
        // Two layers of 7,744 parameters and the last norm; the head has 64 × 32.
        let (layers, head) = (2.0 * 7744.0 + 32.0, 2048.0);
        for tie_word_embeddings in [true, false] {
            let cfg = LlamaConfig { tie_word_embeddings, ..tiny_config() };
            let got = [false, true].map(|is_frozen| flops(&cfg, is_frozen, 100, 7).to_bits());
            assert_eq!(got, [6.0f64, 4.0].map(|n| (n * (layers * 100.0 + head * 7.0)).to_bits()));
        }
    }

    #[test]
    fn a_peak_that_was_measured_under_load_is_corrected() {
        let mut peak = Peak::new(25.0);
        let steps = [(20.0, 20.0), (20.0, 40.0), (48.0, 96.0), (48.0, 10.0), (48.0, 1000.0)];
        let shares = steps.map(|(reached, measured)| peak.share(reached, || Some(measured)).to_bits());
        assert_eq!(shares, [0.8f64, 0.5, 0.5, 0.5, 0.5].map(f64::to_bits));
    }
}
