//! Why steps train nothing.

use starling_protocol::step::{EqualRewardsCause, StepMetrics};
use starling_protocol::words::count;

/// The reasons why steps in a row trained nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Idle {
    why: Why,
    steps: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Why {
    NoScores,
    NoCalls,
    Masked,
    EqualRewards { groups: usize, cause: Option<EqualRewardsCause> },
}

impl Idle {
    /// The reasons after a step on so many groups; `before` is those of the step before.
    pub(crate) fn of(step: &StepMetrics, groups: usize, before: Option<Self>) -> Option<Self> {
        let why = if step.trained_tokens > 0 {
            return None;
        } else if step.reward.is_empty() && !step.episodes.is_empty() {
            Why::NoScores
        } else if step.timelines == 0 {
            Why::NoCalls
        } else if step.groups_uninformative == groups as u64 {
            Why::EqualRewards { groups, cause: step.equal_rewards_cause }
        } else if step.episode_stats.as_ref().is_some_and(|stats| stats.masked > 0) {
            Why::Masked
        } else {
            return None;
        };
        let is_same = |before: &Self| std::mem::discriminant(&before.why) == std::mem::discriminant(&why);
        let steps = before.filter(is_same).map_or(0, |before| before.steps) + 1;
        Some(Self { why, steps })
    }

    /// Whether the reason is worth a line in the log: it is new, or has come twice.
    pub(crate) fn is_news(&self) -> bool {
        self.steps <= 2
    }
}

impl std::fmt::Display for Idle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.why {
            Why::NoScores => f.write_str("the last step trained nothing: no episode was scored"),
            Why::Masked => f.write_str("the last step trained nothing: every episode with an advantage was masked"),
            Why::NoCalls => f.write_str("the last step trained nothing: the agent never asked the model"),
            Why::EqualRewards { groups, cause } => {
                write!(f, "{groups} of {} had equal rewards: nothing to learn from", count(groups, "group"))?;
                if let Some(cause) = cause {
                    return write!(f, "; {}", cause.advice());
                }
                if self.steps < 2 {
                    return Ok(());
                }
                write!(
                    f,
                    ", for {} steps in a row; mostly the tasks are too hard or too easy for the model, or the reward is the same \
                     whatever it answers",
                    self.steps
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_that_trained_nothing_has_a_reason() {
        let after = |before: Option<&Idle>, trained_tokens, timelines, groups_uninformative| {
            let step = StepMetrics { trained_tokens, timelines, groups_uninformative, ..StepMetrics::default() };
            Idle::of(&step, 4, before.cloned())
        };
        let silent = after(None, 0, 0, 0).expect("nothing trained");
        assert_eq!(silent.to_string(), "the last step trained nothing: the agent never asked the model");
        let first = after(Some(&silent), 0, 8, 4).expect("nothing trained");
        assert_eq!(first.to_string(), "4 of 4 groups had equal rewards: nothing to learn from");
        let second = after(Some(&first), 0, 8, 4).expect("nothing trained");
        let hint = "for 2 steps in a row; mostly the tasks are too hard or too easy";
        assert!(second.to_string().contains(hint) && second.is_news(), "{second}");
        assert!(!after(Some(&second), 0, 8, 4).expect("nothing trained").is_news(), "the log has said it");
        assert_eq!(after(Some(&second), 7, 8, 3), None);
    }
}
