//! Advice on settings that keep a job from learning as fast as it could.

use super::StepMetrics;
use crate::algorithm::Objective;
use crate::job::JobSpec;
use crate::statistics::{mean, standard_error};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The share of clipped tokens that deserves advice, and the number of steps over which it is averaged.
const CLIPPED_MAX: f64 = 0.2;
const CLIPPING_STEPS: usize = 5;
/// The size of the updates is judged once, after so many steps of a run. Later, small updates may mean that it has converged.
const FIRST_STEPS: usize = 20;
/// Small models that learn well have updates of 0.001 to 0.02 nats a token.
const UPDATE_KL_MIN: f64 = 2e-4;

/// A cause of slow learning that a setting removes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Advice {
    /// Clipping removes the gradient of more than a fifth of the tokens.
    Clipping {
        /// The mean `clip_fraction` of the last five steps.
        share: f64,
    },
    /// The reward has not risen in the first 20 steps, and their updates were small.
    SmallUpdates {
        /// The median `update_kl` of those steps, scaled to the peak learning rate.
        update_kl: f64,
    },
}

impl std::fmt::Display for Advice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Clipping { share } => write!(
                f,
                "clipping removed the gradient of {:.0} % of the tokens in the last {CLIPPING_STEPS} steps, which slows \
                 learning: set `algorithm = \"dppo\"`, or lower `staleness_max`",
                100.0 * share
            ),
            Self::SmallUpdates { update_kl } => write!(
                f,
                "the reward has not risen in {FIRST_STEPS} steps, and the updates hardly change the model (`update_kl` \
                 {update_kl:.1e}): train for more steps, or set `trainer.update_kl_target = 0.005`, which raises the \
                 learning rate up to 16 times"
            ),
        }
    }
}

/// The figures of a job's steps from which its advice follows. A leader gives each advice once.
#[derive(Debug, Default)]
pub struct AdviceWatch {
    clipped: Vec<f64>,
    has_advised_on_clipping: bool,
    first_rewards: Vec<f64>,
    first_update_kls: Vec<f64>,
}

impl AdviceWatch {
    /// Takes the metrics of the step that follows `done_steps` steps of the run.
    pub fn observe(&mut self, spec: &JobSpec, done_steps: u64, step: &StepMetrics) -> Option<Advice> {
        self.small_updates(spec, done_steps, step).or_else(|| self.clipping(spec, step))
    }

    fn clipping(&mut self, spec: &JobSpec, step: &StepMetrics) -> Option<Advice> {
        // GSPO clips many tokens by design, and CISPO keeps the gradient of those that it clips.
        let removes_gradient = matches!(spec.trainer.algorithm.objective, Objective::Clip { .. });
        if self.has_advised_on_clipping || !removes_gradient || step.trained_tokens == 0 {
            return None;
        }
        self.clipped.insert(0, step.clip_fraction);
        self.clipped.truncate(CLIPPING_STEPS);
        let share = mean(&self.clipped);
        self.has_advised_on_clipping = self.clipped.len() == CLIPPING_STEPS && share > CLIPPED_MAX;
        self.has_advised_on_clipping.then_some(Advice::Clipping { share })
    }

    fn small_updates(&mut self, spec: &JobSpec, done_steps: u64, step: &StepMetrics) -> Option<Advice> {
        let learns_from_rewards = !spec.supervised && spec.teacher.is_none() && !step.reward.is_empty();
        if done_steps >= FIRST_STEPS as u64 || !learns_from_rewards || spec.trainer.update_kl_target.is_some() {
            return None;
        }
        let scheduled = spec.trainer.schedule.factor(done_steps, spec.planned_steps());
        self.first_update_kls.extend(step.update_kl.map(|update_kl| update_kl / (scheduled * scheduled)));
        self.first_rewards.push(step.reward.values().sum::<f64>() / step.reward.len() as f64);
        if self.first_rewards.len() < FIRST_STEPS {
            return None;
        }
        let (before, after) = self.first_rewards.split_at(FIRST_STEPS / 2);
        let has_risen = mean(after) - mean(before) > 2.0 * libm::hypot(standard_error(before), standard_error(after));
        self.first_update_kls.sort_by(f64::total_cmp);
        let update_kl = *self.first_update_kls.get(self.first_update_kls.len() / 2)?;
        (!has_risen && update_kl < UPDATE_KL_MIN).then_some(Advice::SmallUpdates { update_kl })
    }
}
