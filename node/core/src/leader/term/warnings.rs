//! What the last steps give reason to warn of, for the log and the status.

mod idle;
mod unlisted;

use super::{Attempt, Training};
use idle::Idle;
use starling_protocol::alarm::{MismatchAlarm, MismatchWatch};
use starling_protocol::control::EvaluationCompleted;
use starling_protocol::job::JobSpec;
use starling_protocol::step::{AdviceWatch, RewardDrop, RewardWatch, StepGrammar, StepImages, StepMetrics};
use std::collections::BTreeMap;
pub(super) use unlisted::Reported;

pub(super) struct StepWarnings {
    mismatch_limit: f64,
    /// The alarm's history of this term; it does not know the steps before.
    mismatch: MismatchWatch,
    /// The alarm of the last step, for the status.
    pub(super) alarm: Option<String>,
    /// The samples that the last step left out, for the status.
    left_out: Vec<String>,
    /// The reasons why the last steps trained nothing, if they did not.
    idle: Option<Idle>,
    advice: AdviceWatch,
    rewards: RewardWatch,
    reward_drop: Option<RewardDrop>,
    /// The metrics of the running evaluation's episodes, by task set.
    evaluated: BTreeMap<String, Reported>,
    /// The metrics that the last evaluation left out, for the status.
    unlisted: Vec<String>,
}

impl StepWarnings {
    pub(super) fn new(mismatch_limit: f64) -> Self {
        let mismatch = MismatchWatch::new(mismatch_limit);
        Self {
            mismatch_limit,
            mismatch,
            alarm: None,
            left_out: Vec::new(),
            idle: None,
            advice: AdviceWatch::default(),
            rewards: RewardWatch::default(),
            reward_drop: None,
            evaluated: BTreeMap::new(),
            unlisted: Vec::new(),
        }
    }

    /// Logs what is wrong with a step, and sets the alarm in its metrics.
    pub(super) fn observe(&mut self, spec: &JobSpec, done_steps: u64, t: &Training, metrics: &mut StepMetrics) {
        let (model, version) = (&spec.model, t.batch.next);
        if metrics.trained_tokens > 0 {
            metrics.mismatch_alarm = self.mismatch.observe(metrics.mismatch_kl, metrics.staleness_mean);
            self.alarm = metrics.mismatch_alarm.map(|alarm| {
                let limit = self.mismatch_limit;
                let (kl, what) =
                    (metrics.mismatch_kl, if alarm == MismatchAlarm::Rising { "rising" } else { "too high" });
                tracing::warn!(%model, %version, kl, limit, "mismatch of sampler and trainer is {what}");
                format!("mismatch KL {what}: {kl:.2e}, limit {limit}")
            });
        }
        if t.attempt != Attempt::Skip && !t.batch.groups.is_empty() {
            let idle = Idle::of(metrics, t.batch.groups.len(), self.idle.take());
            if let Some(idle) = idle.as_ref().filter(|idle| idle.is_news()) {
                tracing::warn!(%model, %version, "{idle}");
            }
            self.idle = idle;
        }
        metrics.advice = self.advice.observe(spec, done_steps, metrics);
        if let Some(advice) = metrics.advice {
            tracing::warn!(%model, %version, "{advice}");
        }
        metrics.reward_drop = self.rewards.observe(&metrics.reward);
        if let Some(dropped) = metrics.reward_drop.as_ref().filter(|_| self.reward_drop.is_none()) {
            tracing::warn!(%model, %version, "{dropped}");
        }
        self.reward_drop.clone_from(&metrics.reward_drop);
        let of_grammars = metrics.grammar.as_ref().and_then(StepGrammar::warning);
        let of_images = metrics.images.as_ref().and_then(StepImages::warning);
        self.left_out = metrics.left_out.iter().map(ToString::to_string).chain(of_images).chain(of_grammars).collect();
        let rollouts = t.batch.groups.iter().flat_map(|group| &group.rollouts).map(|accepted| &accepted.rollout);
        self.left_out.extend(Reported::of(rollouts).missing_in(metrics.rollout_stats.as_ref()));
        for left_out in &self.left_out {
            tracing::warn!(%model, %version, "{left_out}");
        }
    }

    pub(super) fn note_evaluated(&mut self, set: String, metrics: &Reported) {
        self.evaluated.entry(set).or_default().merge(metrics);
    }

    /// Logs the metrics that an evaluation leaves out.
    pub(super) fn observe_evaluation(&mut self, spec: &JobSpec, evaluation: &EvaluationCompleted) {
        let unlisted = std::mem::take(&mut self.evaluated).into_iter().filter_map(|(set, reported)| {
            let missing = reported.missing_in(evaluation.scores.get(&set)?.rollout_stats.as_ref())?;
            Some(format!("last evaluation of {set}: {missing}"))
        });
        self.unlisted = unlisted.inspect(|notice| tracing::warn!(model = %spec.model, "{notice}")).collect();
    }

    pub(super) fn notices(&self) -> impl Iterator<Item = String> {
        let left_out = self.left_out.iter().map(|left_out| format!("last step: {left_out}"));
        let left_out = left_out.chain(self.unlisted.iter().cloned());
        let dropped = self.reward_drop.iter().map(ToString::to_string);
        self.idle.iter().map(ToString::to_string).chain(self.alarm.clone()).chain(dropped).chain(left_out)
    }
}
