//! Questions about a model's runs, which members of its group answer.

use crate::ids::JobId;
use crate::job::JobSpec;
use crate::manifest::Manifest;
use crate::resume::ResumePoint;
use crate::run::{NamedVersion, VersionError};
use crate::status::JobStatus;
use serde::{Deserialize, Serialize};

/// A question about a model's runs. The model may have been dropped.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HistoryCall {
    /// Which jobs does it have, behind this many?
    Jobs(usize),
    /// Which jobs does its status have?
    Recent,
    /// What is the run to which this job belongs?
    Job(JobId),
    /// Which version is this? See [`ModelState::version_named`](crate::control::ModelState::version_named).
    Version {
        /// The run, if it is not the one that the model serves.
        job: Option<JobId>,
        /// The version's name.
        name: Option<String>,
        /// Whether training is to go on from there.
        resumes: bool,
    },
}

/// The reply to a [`HistoryCall`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum HistoryReply {
    /// The leader is still saving an optimizer state, so the caller asks again.
    #[default]
    NotYet,
    /// As many jobs as fit into a message, and whether there are more.
    Jobs(Vec<JobStatus>, bool),
    /// `None` if the model has no such job.
    Job(Option<Box<RunDetails>>),
    /// The version, or why the name means none.
    Version(Result<Box<FoundVersion>, VersionError>),
}

/// A run with its settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunDetails {
    /// Its progress.
    pub status: JobStatus,
    /// The settings of its current job.
    pub spec: JobSpec,
    /// The blob with its steps, if it is a [`CarriedRun`](crate::run::CarriedRun).
    pub carried_steps: Option<Manifest>,
}

/// A version with what is known of its training.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FoundVersion {
    /// The version. It has no weights only if the member has no record of its step.
    pub named: NamedVersion,
    /// Whether the model's state keeps its weights.
    pub is_kept: bool,
    /// The nearest steps before and after it whose weights its run keeps.
    pub nearest_kept: Vec<u64>,
    /// The settings of the job that trained it.
    pub spec: Option<JobSpec>,
    /// The runs of this model that led to it, the oldest first, each with the last of its steps that did.
    pub ancestors: Vec<(JobStatus, u64)>,
    /// What is kept of its training, if that was asked for.
    pub point: Option<ResumePoint>,
    /// Its held-out score, if a job with a gate has evaluated it.
    pub score: Option<crate::promotion::HeldOutScore>,
}
