//! A job's progress, as its model's log adds it up.

use crate::assignment::EvalPhase;
use crate::difficulty::{Difficulties, GroupOutcome};
use crate::evaluations::Evaluations;
use crate::gate::GateHistory;
use crate::ids::{JobId, NodeId};
use crate::job::JobSpec;
use crate::mix::SetProgress;
use crate::run::JobStart;
use crate::step::EvaluationCompleted;
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use std::collections::BTreeMap;

/// Why a job is over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobEnd {
    /// All steps committed and evaluated.
    Finished,
    /// Someone stopped the job; its steps so far stay committed.
    Stopped,
}

impl std::fmt::Display for JobEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Finished => "finished",
            Self::Stopped => "stopped",
        })
    }
}

/// A job with its progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobState {
    /// The id that its rollouts and steps carry.
    pub job: JobId,
    /// The settings with which it was submitted.
    pub spec: JobSpec,
    /// Time of submission, on the submitting node's clock.
    pub at: Timestamp,
    /// Steps that were committed of `spec.steps`.
    pub steps: u64,
    /// Progress in each task set as of the last step, which may say more behind them: [`crate::step::StepCommitted::sets`].
    pub sets: Vec<SetProgress>,
    /// Finished evaluations.
    pub evaluations: Evaluations,
    /// Cause of its end; `None` while it runs or waits.
    pub end: Option<JobEnd>,
    /// What its steps have shown of the tasks of each set, if it [draws by that](JobSpec::draw_by_difficulty).
    #[serde(default)]
    pub difficulties: Vec<Difficulties>,
    /// The lowest reward so far of each task set that has had a negative one.
    #[serde(default)]
    pub lowest_rewards: BTreeMap<String, f32>,
    /// Why its leader has stopped it, if it has.
    #[serde(default)]
    pub failure: Option<String>,
    /// The node at which somebody stopped it.
    #[serde(default)]
    pub stopped_by: Option<NodeId>,
    /// The factor of its learning rate, if steps have [steered](crate::steering) it.
    #[serde(default)]
    pub rate_factor: Option<f64>,
    /// `None` while it waits, and in jobs of release 0.6.0.
    #[serde(default)]
    pub started: Option<JobStart>,
    /// Whether its run was deleted, which leaves it without tasks and scores.
    #[serde(default)]
    pub is_deleted: bool,
    /// The decisions of its gate, if it trains on rated calls.
    #[serde(default)]
    pub gate: GateHistory,
}

impl JobState {
    /// A job that has just been submitted.
    #[must_use]
    pub fn new(job: JobId, spec: JobSpec, at: Timestamp) -> Self {
        Self {
            job,
            sets: vec![SetProgress::default(); spec.tasks.len()],
            spec,
            at,
            steps: 0,
            evaluations: Evaluations::default(),
            end: None,
            difficulties: Vec::new(),
            lowest_rewards: BTreeMap::new(),
            failure: None,
            stopped_by: None,
            rate_factor: None,
            started: None,
            is_deleted: false,
            gate: GateHistory::default(),
        }
    }

    /// The reward of an episode of this task set that reached a limit and got no reward from its agent.
    #[must_use]
    pub fn limit_reward(&self, set: &str) -> f32 {
        self.spec.episode.limit_reward_of(set, &self.lowest_rewards)
    }

    /// Lowers the default of [`JobState::limit_reward`] to `reward`, if that is lower.
    pub(crate) fn note_reward(&mut self, set: &str, reward: f32) {
        if self.spec.episode.limit_reward.is_none() && reward < self.limit_reward(set) {
            self.lowest_rewards.insert(set.to_owned(), reward);
        }
    }

    pub(crate) fn add_evaluation(&mut self, evaluation: EvaluationCompleted) {
        for (set, score) in &evaluation.scores {
            self.note_reward(set, score.limit_reward.unwrap_or(0.0));
        }
        self.evaluations.to_mut().push(evaluation);
    }

    /// Adds the outcomes of a step's groups to [`JobState::difficulties`].
    pub fn note_outcomes(&mut self, outcomes: &[GroupOutcome]) {
        for outcome in outcomes.iter().filter(|outcome| outcome.set < self.spec.tasks.len()) {
            self.difficulties.resize_with(self.spec.tasks.len(), Difficulties::default);
            self.difficulties[outcome.set].note(*outcome);
        }
    }

    /// The evaluation of `phase`, if done.
    #[must_use]
    pub fn evaluation(&self, phase: EvalPhase) -> Option<&EvaluationCompleted> {
        self.evaluations.iter().find(|e| e.phase == phase)
    }
}
