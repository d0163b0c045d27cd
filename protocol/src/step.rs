//! What a model's log keeps of each optimizer step and each evaluation.

mod advice;
mod episodes;
mod equal_rewards;
mod grammar;
mod images;
mod left_out;
mod reward_drop;
mod stats;
mod unused;

pub use advice::{Advice, AdviceWatch};
pub use episodes::{EndCounts, EpisodeStats};
pub(crate) use episodes::{EpisodeSummary, rewards_of};
pub use equal_rewards::EqualRewardsCause;
pub use grammar::{ReplayFailure, StepGrammar};
pub use images::StepImages;
pub use left_out::LeftOutSamples;
pub use reward_drop::{RewardDrop, RewardWatch};
pub use stats::{NAMES_MAX, RolloutFigures, RolloutStats, most_frequent};
pub use unused::UnusedEpisodes;

use crate::alarm::MismatchAlarm;
use crate::assignment::EvalPhase;
use crate::deployment::{BundleId, Trained};
use crate::difficulty::GroupOutcome;
use crate::ids::{GroupId, Hash, JobId, NodeId, PolicyVersion, RolloutId, Term};
use crate::judge::Scores;
use crate::ledger::Bottleneck;
use crate::manifest::{DeltaManifest, Manifest};
use crate::mix::SetProgress;
use crate::not_finite;
use crate::run::Run;
use crate::shared_step::{ServerShare, Unshared};
use crate::time::Timestamp;
use crate::volunteers::Contribution;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Figures of a step, for people and plots. Only `lowest_rewards`, `accepted_volunteers` and `rate_factor` have an
/// effect on training.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct StepMetrics {
    /// Mean reward of the consumed episodes, per task set.
    #[serde(deserialize_with = "not_finite::numbers")]
    #[schemars(with = "BTreeMap<String, Option<f64>>")]
    pub reward: BTreeMap<String, f64>,
    /// Episodes consumed, per task set.
    pub episodes: BTreeMap<String, u64>,
    /// Mean score of the consumed episodes, per judge.
    #[serde(deserialize_with = "not_finite::numbers")]
    #[schemars(with = "BTreeMap<String, Option<f64>>")]
    pub judges: BTreeMap<String, f64>,
    /// The consumed episodes of each deployed agent.
    pub agents: BTreeMap<BundleId, Trained>,
    /// Groups whose rewards were all equal.
    pub groups_uninformative: u64,
    /// Tokens that trained.
    pub trained_tokens: u64,
    /// Mean loss per trained token, each minibatch under the weights it met.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub loss: f64,
    /// Gradient norm before clipping.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub grad_norm: f64,
    /// Learning rate of the step.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub learning_rate: f64,
    /// Share of trained tokens whose gradient a clip cut off or down.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub clip_fraction: f64,
    /// Share of trained tokens that a correction or the outlier guard dropped.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub masked_fraction: f64,
    /// Mean weight of the correction over trained tokens; 1 without one.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub correction_weight: f64,
    /// Trained tokens with a log-ratio beyond ±20, which was cut there.
    pub ratios_out_of_range: u64,
    /// KL divergence of the trained policy from the one that sampled, over the token and all others, nats a token.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub mismatch_kl: f64,
    /// What the alarm says of `mismatch_kl`, if it was raised.
    pub mismatch_alarm: Option<MismatchAlarm>,
    /// The job's own estimate of the KL divergence from the reference policy, nats a token; 0 without one.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub reference_kl: f64,
    /// Entropy of the policy, nats a token.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub entropy: f64,
    /// Largest staleness among the consumed episodes, in versions.
    pub staleness_max: u64,
    /// Mean staleness of the consumed episodes' trained tokens, in versions.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub staleness_mean: f64,
    /// Timelines of the consumed episodes: one for each, and one more for nearly every fork.
    pub timelines: u64,
    /// Turns of the consumed episodes that did not go on from the end of an earlier timeline, by cause.
    pub fork_causes: BTreeMap<String, u64>,
    /// Tokens of the trained timelines, prompts included.
    pub tokens: u64,
    /// Tokens that would have trained besides if every call were a sequence of its own, instead of timelines.
    pub tokens_saved: u64,
    /// Part of [`StepMetrics::tokens`] that was not computed, as a sequence beside it has the same prefix.
    pub tokens_shared: u64,
    /// Model FLOPs utilization: the operations of the forward and backward passes per second, as a share of what the
    /// same threads reach in a large matrix multiplication; 0 where it was not measured.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub mfu: f64,
    /// Time until the batch was complete, milliseconds.
    pub collect_ms: u64,
    /// Time of forward, backward and optimizer, milliseconds.
    pub train_ms: u64,
    /// Time until a second node held the new weights, milliseconds.
    pub replicate_ms: u64,
    /// Completion lengths and agents' metrics of the consumed episodes.
    pub rollout_stats: Option<RolloutStats>,
    /// The cause that most of the groups with equal rewards share, if one is known.
    pub equal_rewards_cause: Option<EqualRewardsCause>,
    /// Samples that did not fit into the trainer's memory, if there were any.
    pub left_out: Option<LeftOutSamples>,
    /// The engines that made the step.
    pub engines: Option<StepEngines>,
    /// Estimate of the reverse KL divergence from the job's teacher, nats a token; null without a teacher.
    pub teacher_kl: Option<f64>,
    /// The tokens of each volunteer, in a job with `strangers = "checked"`.
    #[serde(default)]
    pub volunteers: BTreeMap<NodeId, Contribution>,
    /// What limited the steps just before this one; null in a leader's first two steps, in a job without episodes.
    pub bottleneck: Option<Bottleneck>,
    /// The episodes that did not train, since the step before; null in a job without episodes.
    pub unused: Option<UnusedEpisodes>,
    /// Null if no sample has an image.
    pub images: Option<StepImages>,
    /// Null if no completion had a grammar.
    pub grammar: Option<StepGrammar>,
    /// How the consumed episodes ended, and how many failed since the step before; null in a job without episodes.
    pub episode_stats: Option<EpisodeStats>,
    /// The lowest reward so far of each task set that has had a negative one, unless the job sets `episode.limit_reward`.
    #[serde(default)]
    pub lowest_rewards: BTreeMap<String, f32>,
    /// A task set whose reward stays far below its earlier best, if there is one.
    pub reward_drop: Option<RewardDrop>,
    /// The names of those `volunteers` that have one.
    #[serde(default)]
    pub volunteer_names: BTreeMap<NodeId, String>,
    /// The volunteers that have passed their trial, for a leader that hears of them from no other node.
    #[serde(default)]
    pub accepted_volunteers: Vec<NodeId>,
    /// The mean of each named line of the job's loss formula, over the trained tokens.
    #[serde(default, deserialize_with = "not_finite::numbers")]
    #[schemars(with = "BTreeMap<String, Option<f64>>")]
    pub loss_formula: BTreeMap<String, f64>,
    /// The mean of each named line of the job's advantage formulas, over the scored episodes.
    #[serde(default, deserialize_with = "not_finite::numbers")]
    #[schemars(with = "BTreeMap<String, Option<f64>>")]
    pub advantage_formula: BTreeMap<String, f64>,
    /// What each invited server did for the step; empty if there is only one.
    #[serde(default)]
    pub servers: BTreeMap<NodeId, ServerShare>,
    /// Why the leader shares no steps with the other `servers`, if it does not.
    pub unshared: Option<Unshared>,
    /// The groups whose `limit_reward` was not the one that follows from the job and `lowest_rewards`.
    #[serde(default)]
    pub limit_rewards: Vec<LimitReward>,
    /// KL divergence between the policies before and after the update, in the same terms as `mismatch_kl`; null if the step
    /// did not measure it.
    pub update_kl: Option<f64>,
    /// The factor of the learning rate in the following steps, if this step has steered it.
    pub rate_factor: Option<f64>,
    /// A setting that would make the job learn faster, in the step that found it.
    pub advice: Option<Advice>,
}

/// The reward of a group's episodes that reached a limit and got none from their agent.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct LimitReward {
    /// The group of the episodes.
    pub group: GroupId,
    /// The reward with which they trained.
    pub reward: f32,
}

impl StepMetrics {
    /// Every mean over the step's episodes with its group and its name, for curves.
    #[must_use]
    pub fn series(&self) -> Vec<(&'static str, String, f64)> {
        let of_grammars = self.grammar.iter().flat_map(StepGrammar::series);
        let mut all: Vec<_> = self.rollout_stats.iter().flat_map(RolloutStats::series).collect();
        all.extend(self.episode_stats.iter().flat_map(EpisodeStats::series));
        all.extend(of_grammars.map(|(name, value)| ("grammar", name.to_owned(), value)));
        for (group, means) in [("loss_formula", &self.loss_formula), ("advantage_formula", &self.advantage_formula)] {
            let finite = means.iter().filter(|(_, mean)| mean.is_finite());
            all.extend(finite.map(|(name, mean)| (group, name.clone(), *mean)));
        }
        all
    }

    /// Whether the step has a figure that release 0.2.0 did not know. The effect of stored steps depends on it, so a new
    /// figure does not belong here.
    pub(crate) fn is_after_release_0_2(&self) -> bool {
        self.engines.is_some()
            || self.rollout_stats.is_some()
            || self.equal_rewards_cause.is_some()
            || self.left_out.is_some()
            || !self.volunteers.is_empty()
            || self.bottleneck.is_some()
            || self.unused.is_some()
            || self.images.is_some()
            || self.grammar.is_some()
            || self.episode_stats.is_some()
            || !self.lowest_rewards.is_empty()
            || self.reward_drop.is_some()
            || !self.volunteer_names.is_empty()
            || !self.accepted_volunteers.is_empty()
            || !self.servers.is_empty()
            || self.unshared.is_some()
            || !self.loss_formula.is_empty()
            || !self.advantage_formula.is_empty()
            || !self.limit_rewards.is_empty()
            || self.update_kl.is_some()
            || self.rate_factor.is_some()
            || self.advice.is_some()
    }

    /// The tokens of all volunteers together; `None` if none took part.
    #[must_use]
    pub fn of_volunteers(&self) -> Option<Contribution> {
        self.volunteers.values().copied().reduce(|mut sum, more| {
            sum += more;
            sum
        })
    }
}

/// The engines behind a step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StepEngines {
    /// `builtin`, or the numeric class of an external trainer, such as `torch-2.14-cuda-bf16`.
    pub trainer: String,
    /// Completions of the batch by the numeric class in their receipts, such as `vllm-0.35-cuda-bf16`.
    pub samplers: BTreeMap<String, u64>,
}

/// A committed optimizer step: the only thing that moves a model's version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StepCommitted {
    /// The job whose batch was trained; must be the running one.
    pub job: JobId,
    /// Term of the leader that made it; must be the term of the log entry.
    pub term: Term,
    /// The version that was trained; must be the current one.
    pub parent: PolicyVersion,
    /// The new version; must follow the current one in the group's branch.
    pub version: PolicyVersion,
    /// The new weights.
    pub weights: Manifest,
    /// The way to `weights` from others: from the former ones, for nodes that have those, or from the job's first ones
    /// by its adapters. `weights` decides.
    pub weights_delta: Option<DeltaManifest>,
    /// The optimizer's state after the step, if it was kept before the step: [`ControlEntry::OptimizerStateKept`](crate::control::ControlEntry::OptimizerStateKept).
    pub optimizer_state: Option<Manifest>,
    /// Nodes that held the weights durably before the step was proposed.
    pub holders: Vec<NodeId>,
    /// Rollouts that this step consumed; no other step of the lineage may have them.
    pub consumed: Vec<RolloutId>,
    /// The judges' scores of each consumed rollout, in the same order; empty without judges.
    pub scores: Vec<Scores>,
    /// Where the next leader goes on in each of the job's task sets, followed by what [`crate::mix::untrained`] reads.
    pub sets: Vec<SetProgress>,
    /// When the leader proposed it, on its clock.
    pub at: Timestamp,
    /// Figures for people and plots.
    pub metrics: StepMetrics,
    /// In a job's first step: the weights that it began on, if it merged the previous job's adapters for that and the
    /// log does not name the result yet.
    pub merged: Option<Manifest>,
    /// One for each group, if the job draws its tasks by difficulty.
    #[serde(default)]
    pub outcomes: Vec<GroupOutcome>,
}

impl StepCommitted {
    /// Whether it is no job's step, but gave the model the weights from which a job starts.
    #[must_use]
    pub fn is_restart(&self) -> bool {
        self.job == JobId::default()
    }
}

/// A committed step for people and plots, without its manifests and lists.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct StepSummary {
    /// The job whose batch was trained. A resumed job keeps its id.
    pub job: JobId,
    /// The step's number in that job, from 1. A fork continues the numbers of its parent.
    pub step: u64,
    /// The version that was trained.
    pub parent: PolicyVersion,
    /// The version that the step made.
    pub version: PolicyVersion,
    /// Term of the leader that made it.
    pub term: Term,
    /// When the leader proposed it, on its clock.
    pub at: Timestamp,
    /// Number of rollouts that it consumed.
    pub consumed: u64,
    /// Nodes that held the weights durably before the step was proposed.
    pub holders: Vec<NodeId>,
    /// Hash of the new weights.
    pub weights: Hash,
    /// The step's figures.
    pub metrics: StepMetrics,
}

impl StepSummary {
    /// The summary of a step of `run`. Without that it belongs to no job, as a restart or a step of a deleted run.
    #[must_use]
    pub fn new(step: StepCommitted, run: Option<&Run<'_>>) -> Self {
        Self {
            job: run.map(Run::id).unwrap_or_default(),
            step: run.and_then(|run| run.step_of(step.version)).unwrap_or_default(),
            parent: step.parent,
            version: step.version,
            term: step.term,
            at: step.at,
            consumed: step.consumed.len() as u64,
            holders: step.holders,
            weights: step.weights.hash,
            metrics: step.metrics,
        }
    }
}

/// Rewards of one evaluation of one task set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EvalScore {
    /// Episodes sampled with the job's sampling.
    pub samples: u32,
    /// Mean reward of the sampled episodes, in which every task has the same weight.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub mean: f64,
    /// Half the width of the 95 % interval of the mean, from the spread of the tasks' means.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub ci95: f64,
    /// Episodes at temperature 0.
    pub greedy_samples: u32,
    /// Mean reward of the greedy episodes.
    #[serde(deserialize_with = "not_finite::number")]
    #[schemars(with = "Option<f64>")]
    pub greedy_mean: f64,
    /// pass@k by k, for k of 1, 2, 4 and so on up to the sampled episodes of each task: how likely one of k passes.
    #[serde(deserialize_with = "not_finite::numbers")]
    #[schemars(with = "BTreeMap<u32, Option<f64>>")]
    pub pass_at: BTreeMap<u32, f64>,
    /// Completion lengths and agents' metrics of the sampled episodes, or of the greedy ones if there are no others.
    pub rollout_stats: Option<RolloutStats>,
    /// Cross-entropy on the held-out transcripts of a supervised job, nats a token.
    pub loss: Option<f64>,
    /// Estimate of the reverse KL divergence from the job's teacher on the sampled episodes, nats a token.
    pub teacher_kl: Option<f64>,
    /// How the sampled episodes ended, or the greedy ones if there are no others.
    pub episode_stats: Option<EpisodeStats>,
    /// How the greedy episodes ended, if the evaluation has sampled ones too.
    pub greedy_episode_stats: Option<EpisodeStats>,
    /// pass^k for each k of `pass_at`: how likely all of k episodes pass.
    #[serde(default)]
    pub pass_all: BTreeMap<u32, f64>,
    /// The standard error of `mean`, over the tasks' means.
    pub stderr: Option<f64>,
    /// The reward that an episode got if its agent failed, or gave none at a limit.
    pub limit_reward: Option<f32>,
    /// Half the width of the 95 % interval of `greedy_mean`.
    pub greedy_ci95: Option<f64>,
    /// The mean by which versions are compared, in which each unscored episode has `limit_reward`. It is that of the greedy
    /// episodes if there are no others, and null in evaluations of releases up to 0.6.0.
    #[serde(default)]
    pub mean_with_unscored: Option<f64>,
}

impl EvalScore {
    /// What stands beside the mean reward for people: the loss, the KL divergence from the teacher, and the episodes that
    /// reached a limit, failed or got no score.
    pub fn remarks(&self) -> impl Iterator<Item = String> {
        let loss = self.loss.map(|loss| format!("loss {loss:.4}"));
        let teacher_kl = self.teacher_kl.map(|kl| format!("KL from the teacher {kl:.4}"));
        loss.into_iter().chain(teacher_kl).chain(self.remarks_on_ends())
    }

    /// The part of [`EvalScore::remarks`] that is about episodes.
    pub fn remarks_on_ends(&self) -> impl Iterator<Item = String> {
        let sampled = self.episode_stats.as_ref().and_then(EpisodeStats::remark);
        let greedy = self.greedy_episode_stats.as_ref().and_then(EpisodeStats::remark);
        sampled.into_iter().chain(greedy.map(|remark| format!("greedy: {remark}")))
    }

    /// Every mean over its episodes with its group and its name, for curves.
    #[must_use]
    pub fn series(&self) -> Vec<(&'static str, String, f64)> {
        let of_rollouts = self.rollout_stats.iter().flat_map(RolloutStats::series);
        of_rollouts.chain(self.episode_stats.iter().flat_map(EpisodeStats::series)).collect()
    }
}

/// A finished evaluation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EvaluationCompleted {
    /// The job whose held-out tasks were run.
    pub job: JobId,
    /// When in the job it took place.
    pub phase: EvalPhase,
    /// The version that answered its episodes.
    pub version: PolicyVersion,
    /// By the name of the task set.
    pub scores: BTreeMap<String, EvalScore>,
    /// The number of the step that made the version, or 0 for the version with which the job began.
    #[serde(default)]
    pub step: u64,
}
