//! Learning from live traffic: the settings of such a job.
//!
//! ```text
//! call ─▶ Recording on the gateway's disk ─▶ Rating ─▶ lease ─▶ Rollout ─▶ step of the trained model
//! served model ◀─ Promotion ◀─ gate ◀─ held-out evaluation
//! ```

mod counts;
mod recording;

pub use counts::{ApplicationCounts, CallCounts, DropCause, Forgotten, RefusedRatings, VersionRatings};
pub use recording::{
    CallState, CallTokens, IDS_MAX, Rater, Rating, RatingError, RecordedCall, Recording, RecordingId, user_hash,
};

use crate::algorithm::Objective;
use crate::collection::CollectionRule;
use crate::field::{JobError, need};
use crate::ids::ModelName;
use crate::job::JobSpec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The task set that rated calls count as. A call's task is its application.
pub const FEEDBACK_SET: &str = "feedback";
/// The name of the only task set that such a job can have.
pub const HELDOUT_SET: &str = "heldout";
/// The application of calls without a named key.
pub const DEFAULT_APPLICATION: &str = "(default)";

const KEEP_MS_MAX: u64 = 366 * 86_400_000;

/// The settings of a job that trains on the rated calls of another model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct FeedbackSpec {
    /// The model that applications call. It gets the versions that pass the gate.
    pub served: ModelName,
    /// A version passes if its held-out score is at most this much below the best one.
    pub margin: f64,
    /// How long a call is kept after its answer, and its rollout after it was sealed, in milliseconds.
    pub keep_ms: u64,
    /// How long a rating can be changed at least, in milliseconds.
    pub settle_ms: u64,
    /// With `unrated`, the age at which every call is sealed, in milliseconds.
    pub wait_ms: u64,
    /// The reward of calls without a rating. If it is null, they do not train.
    pub unrated: Option<f32>,
}

impl FeedbackSpec {
    /// The default settings.
    #[must_use]
    pub fn new(served: ModelName) -> Self {
        Self { served, margin: 0.02, keep_ms: 7 * 86_400_000, settle_ms: 60_000, wait_ms: 3_600_000, unrated: None }
    }

    /// See [`FeedbackSpec::keep_ms`].
    #[must_use]
    pub fn keep(&self) -> Duration {
        Duration::from_millis(self.keep_ms)
    }

    pub(crate) fn validate(&self, job: &JobSpec) -> Result<(), JobError> {
        let seconds = |ms: u64| format!("{} s", ms as f64 / 1e3);
        let expected = "another name than the trained model's, whose every step would reach the users";
        need(self.served != job.model, "serve.as", expected, &self.served)?;
        need(self.margin >= 0.0, "serve.margin", "a number of at least 0", self.margin)?;
        need(self.margin.is_finite(), "serve.margin", "a finite number", self.margin)?;
        need((1000..=KEEP_MS_MAX).contains(&self.keep_ms), "feedback.keep", "1 s to 366 days", seconds(self.keep_ms))?;
        let in_time = "less than `feedback.keep`, after which a call is deleted";
        need(self.settle_ms < self.keep_ms, "feedback.settle", in_time, seconds(self.settle_ms))?;
        if let Some(unrated) = self.unrated {
            need(unrated.is_finite(), "feedback.unrated", "a finite number", unrated)?;
            need(self.wait_ms < self.keep_ms, "feedback.wait", in_time, seconds(self.wait_ms))?;
        }
        let algorithm = &job.trainer.algorithm;
        need(
            !algorithm.ignores_sampler() && algorithm.objective != Objective::Supervised,
            "algorithm",
            "an objective with a ratio to the recorded log-probabilities, as rated calls come from older versions",
            "one without",
        )?;
        let collection = format!("{:?}", job.collection);
        need(job.collection == CollectionRule::Episodes, "collection", "`episodes` for rated calls", collection)?;
        need(!job.strangers.may_serve(), "strangers", "\"off\", as rated calls hold users' data", "another value")?;
        need(job.teacher.is_none(), "teacher", "none in a job on rated calls", "one")?;
        need(job.roles.is_empty(), "roles", "none in a job on rated calls", job.roles.len())?;
        need(!job.supervised, "transcripts", "none in a job on rated calls", "some")?;
        let is_held_out =
            job.tasks.len() <= 1 && job.tasks.iter().all(|set| set.name == HELDOUT_SET && set.heldout.is_some());
        need(job.steps > 0, "steps", "at least 1 in a job on rated calls", job.steps)?;
        need(is_held_out, "tasks", "only the held-out tasks of `evaluate.heldout`", job.tasks.len())?;
        let evaluate = &job.evaluate;
        let has_gate = !job.tasks.is_empty();
        need(has_gate || !evaluate.is_some(), "evaluate.heldout", "held-out tasks, since the job evaluates", "none")?;
        let expected = "true, as the gate compares each version with the first";
        need(!has_gate || evaluate.at_start, "evaluate.at_start", expected, false)
    }
}
