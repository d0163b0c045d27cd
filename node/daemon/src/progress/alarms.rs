//! Picks the steps at which an alarm begins, since a step repeats an alarm for as long as its cause lasts.

use starling_api::step_notices::alarm;
use starling_protocol::step::StepMetrics;

/// An alarm is new only after this many steps without it, so a value near its threshold does not flood the owner.
const QUIET_STEPS: u8 = 20;

/// For each kind of alarm, the quiet steps that are still needed.
#[derive(Debug, Default)]
pub(super) struct Alarms([u8; 2]);

impl Alarms {
    /// The alarms that begin with `step`.
    pub(super) fn note(&mut self, step: &StepMetrics) -> Vec<String> {
        let raised = [alarm(step), step.reward_drop.as_ref().map(ToString::to_string)];
        let if_new = |(text, needed): (Option<String>, &mut u8)| {
            let is_new = *needed == 0;
            *needed = if text.is_some() { QUIET_STEPS } else { needed.saturating_sub(1) };
            text.filter(|_| is_new)
        };
        raised.into_iter().zip(&mut self.0).filter_map(if_new).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::alarm::MismatchAlarm;
    use starling_protocol::step::RewardDrop;

    #[test]
    fn an_alarm_that_lasts_or_flickers_begins_once() {
        let step = |n| StepMetrics {
            mismatch_alarm: matches!(n, 3..40 | 45 | 70).then_some(MismatchAlarm::Rising),
            reward_drop: (n >= 10).then(|| RewardDrop { set: "sums".into(), best: 0.9, recent: 0.1 }),
            ..StepMetrics::default()
        };
        let mut alarms = Alarms::default();
        assert_eq!((0..100).filter(|n| !alarms.note(&step(*n)).is_empty()).collect::<Vec<_>>(), [3, 10, 70]);
    }
}
