//! What is wrong with a step, in the same words for the command line and for scripts.

use starling_protocol::alarm::MismatchAlarm;
use starling_protocol::step::StepMetrics;
use starling_protocol::teacher::UNSCORED_METRIC;

/// The source from which a step learned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Learned {
    /// Groups with different rewards.
    FromGroups,
    /// Nothing, as the rewards of every group were equal.
    AllEqual,
    /// Nothing, as no agent called the model.
    NoCalls,
    /// Nothing, as every episode with an advantage was masked.
    Masked,
    /// Nothing, though there were rewards that differed: the trainer could not take the batch.
    LeftOut,
}

impl Learned {
    #[must_use]
    pub fn of(step: &StepMetrics, group_size: Option<u64>) -> Self {
        let groups = groups(step, group_size);
        match step.trained_tokens {
            1.. => Self::FromGroups,
            0 if step.timelines == 0 => Self::NoCalls,
            0 if step.groups_uninformative > 0 && groups.is_none_or(|all| all <= step.groups_uninformative) => {
                Self::AllEqual
            }
            0 if step.episode_stats.as_ref().is_some_and(|stats| stats.masked > 0) => Self::Masked,
            0 => Self::LeftOut,
        }
    }
}

/// The number of a step's groups, if their size is known.
#[must_use]
pub fn groups(step: &StepMetrics, group_size: Option<u64>) -> Option<u64> {
    group_size.filter(|size| *size > 0).map(|size| step.episodes.values().sum::<u64>().div_ceil(size))
}

/// Why the step, or a part of its batch, did not train.
#[must_use]
pub fn warnings(step: &StepMetrics, group_size: Option<u64>) -> Vec<String> {
    let cause = step.equal_rewards_cause.filter(|_| Learned::of(step, group_size) == Learned::AllEqual);
    let unscored = step.rollout_stats.as_ref().and_then(|stats| stats.metrics.get(UNSCORED_METRIC));
    let all = [
        nothing(step, group_size),
        cause.map(|cause| format!("({})", cause.advice())),
        step.left_out.map(|left_out| left_out.to_string()),
        step.images.as_ref().and_then(|images| images.warning()),
        step.grammar.as_ref().and_then(|grammar| grammar.warning()),
        step.reward_drop.as_ref().map(ToString::to_string),
        step.advice.map(|advice| advice.to_string()),
        unscored.map(|share| {
            format!(
                "the teacher did not score {:.0} % of the sequences, which may exceed its context",
                (100.0 * share).ceil()
            )
        }),
    ];
    all.into_iter().flatten().collect()
}

/// Why a step trained nothing, if it did not train.
fn nothing(step: &StepMetrics, group_size: Option<u64>) -> Option<String> {
    let why = match Learned::of(step, group_size) {
        Learned::FromGroups => return None,
        Learned::AllEqual | Learned::NoCalls if step.reward.is_empty() && !step.episodes.is_empty() => {
            "no episode was scored".into()
        }
        Learned::AllEqual => match groups(step, group_size) {
            Some(all) => format!("{all} of {all} groups had equal rewards"),
            None => "all groups had equal rewards".into(),
        },
        Learned::NoCalls => "the agent never asked the model".into(),
        Learned::Masked => "every episode with an advantage was masked".into(),
        Learned::LeftOut => "the trainer could not take the batch".into(),
    };
    Some(format!("{why}: nothing trained"))
}

/// The alarm on the mismatch in words. Without an alarm the number tells a person nothing.
#[must_use]
pub fn alarm(step: &StepMetrics) -> Option<String> {
    let kl = step.mismatch_kl;
    let kl = if kl.is_finite() { format!("{kl:.2}") } else { "no number".into() };
    let what = match step.mismatch_alarm? {
        MismatchAlarm::Rising => format!("is drifting away from the one that sampled (mismatch KL {kl})"),
        MismatchAlarm::AboveLimit => {
            format!("is far from the one that sampled (mismatch KL {kl}, above the job's limit)")
        }
    };
    Some(format!("alarm: the trained model {what}"))
}
