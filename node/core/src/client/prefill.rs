//! How long a server takes until the first token of a prompt that is new to it.

use std::time::Duration;

/// The weight that the measurements so far keep beside a new one.
const KEPT: f64 = 0.75;
/// The most of a measurement that is put down to the round trip and the first forward pass.
const FIXED_S_MAX: f64 = 0.5;

/// A fixed time, and a time for each token. Without the fixed part, short prompts would make a long one look far too
/// costly to move, and no later measurement would correct that.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PrefillTime {
    /// The shortest time that was measured.
    fixed_s: Option<f64>,
    /// Fading sums of the time beyond the fixed part and of the tokens, in which long prompts weigh most.
    further_s: f64,
    tokens: f64,
}

impl PrefillTime {
    #[cfg(test)]
    pub(super) fn of_tokens_per_s(tokens: f64) -> Self {
        Self { fixed_s: Some(0.0), further_s: 1.0, tokens }
    }

    pub(super) fn note(&mut self, took: Duration, tokens: usize) {
        let fixed_s = self.fixed_s.unwrap_or(FIXED_S_MAX).min(took.as_secs_f64());
        self.fixed_s = Some(fixed_s);
        self.further_s = KEPT * self.further_s + (took.as_secs_f64() - fixed_s);
        self.tokens = KEPT * self.tokens + tokens.max(1) as f64;
    }

    /// The expected time for a prompt of so many tokens; `None` before the first measurement.
    pub(super) fn of(&self, tokens: usize) -> Option<Duration> {
        Some(Duration::from_secs_f64(self.fixed_s? + self.further_s * tokens as f64 / self.tokens))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_round_trip_of_short_prompts_is_not_multiplied_by_the_length_of_a_long_one() {
        let true_time = |tokens: usize| Duration::from_secs_f64(0.15 + tokens as f64 / 10_000.0);
        let mut time = PrefillTime::default();
        assert_eq!(time.of(1), None);
        for tokens in [20, 50, 80] {
            time.note(true_time(tokens), tokens);
        }
        assert!((0.5..1.0).contains(&time.of(32_000).unwrap().div_duration_f64(true_time(32_000))));
        time.note(true_time(8000), 8000);
        assert!((0.98..1.0).contains(&time.of(32_000).unwrap().div_duration_f64(true_time(32_000))));
    }
}
