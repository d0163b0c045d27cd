//! A learning rate that follows the size of the updates, for jobs with `trainer.update_kl_target`.

/// The steered rate stays within this factor of the scheduled one, in both directions.
pub const RATE_FACTOR_MAX: f64 = 16.0;
/// One measurement changes the rate by at most this factor.
const CHANGE_MAX: f64 = 2.0;

/// The factor of the learning rate after a step that was trained with `factor` and with the share `scheduled` of the peak
/// rate, and whose update had the divergence `update_kl`.
///
/// A divergence grows with the square of the rate, so the target follows the square of the schedule. The square root of
/// the ratio would meet the target at once, and its fourth root averages the noise of several steps.
#[must_use]
pub fn next_rate_factor(factor: f64, target: f64, scheduled: f64, update_kl: f64) -> f64 {
    let ratio = target * scheduled * scheduled / update_kl.max(f64::MIN_POSITIVE);
    let change = libm::sqrt(libm::sqrt(ratio)).clamp(1.0 / CHANGE_MAX, CHANGE_MAX);
    (factor * change).clamp(1.0 / RATE_FACTOR_MAX, RATE_FACTOR_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The factor after 30 steps of a model whose divergence is `at_peak` at the unsteered peak rate.
    fn settled(at_peak: f64, scheduled: f64) -> f64 {
        let update_kl = |factor: f64| at_peak * (factor * scheduled).powi(2);
        (0..30).fold(1.0, |factor, _| next_rate_factor(factor, 0.005, scheduled, update_kl(factor)))
    }

    #[test]
    fn the_rate_settles_at_the_target_and_does_not_undo_a_decay() {
        for scheduled in [1.0, 0.1] {
            assert!((settled(0.005 / 9.0, scheduled) - 3.0).abs() < 1e-6);
            assert!((settled(0.08, scheduled) - 0.25).abs() < 1e-6);
        }
    }

    #[test]
    fn the_rate_and_each_change_are_bounded() {
        assert_eq!((settled(0.0, 1.0), settled(1e9, 1.0)), (16.0, 1.0 / 16.0));
        let change = |update_kl| next_rate_factor(1.0, 0.005, 1.0, update_kl);
        assert_eq!((change(0.0), change(1e9)), (2.0, 0.5));
    }
}
