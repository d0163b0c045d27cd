//! A job's progress, as its model's log adds it up.

use crate::assignment::EvalPhase;
use crate::difficulty::{Difficulties, GroupOutcome};
use crate::ids::JobId;
use crate::job::JobSpec;
use crate::mix::SetProgress;
use crate::step::EvaluationCompleted;
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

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
    pub evaluations: Vec<EvaluationCompleted>,
    /// Cause of its end; `None` while it runs or waits.
    pub end: Option<JobEnd>,
    /// What its steps have shown of the tasks of each set, while it runs and [draws by that](JobSpec::draw_by_difficulty).
    #[serde(default)]
    pub difficulties: Vec<Difficulties>,
}

impl JobState {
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
