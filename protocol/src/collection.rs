//! When a step's batch is complete, and its progress, as the leader of a job with callers' tasks reports it:
//! [`crate::ledger::Ledger::collection`].

use crate::ids::{EpisodeId, JobId, PolicyVersion, TaskRef};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The task set that callers' tasks count as, in metrics and in task references.
pub const CALLERS_SET: &str = "callers";

/// The task of a lease whose caller brings the task.
#[must_use]
pub fn no_task() -> TaskRef {
    TaskRef { set: CALLERS_SET.into(), index: 0, id: String::new() }
}

/// Most episodes that are listed one by one: 8192 × (16 bytes id, 5 reward, up to 128 task and 256 client) = 3.2 MiB,
/// below the longest answer.
pub const EPISODES_TOLD_MAX: usize = 8192;

/// When a step's batch is complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CollectionRule {
    /// `groups_per_step` whole groups, whatever their rewards.
    #[default]
    Groups,
    /// `groups_per_step` whole groups whose rewards differ (dynamic sampling, DAPO, arXiv:2503.14476 §3.2); groups with
    /// equal rewards are replaced, consumed along with them and reported, but neither counted nor trained on.
    InformativeGroups,
    /// `groups_per_step · group_size` episodes, of whichever tasks. This one and those below are for callers' tasks,
    /// whose groups need not become whole.
    Episodes,
    /// Every waiting episode, once one client that has episodes among them agrees.
    AnyClientAgrees,
    /// Every waiting episode, once all clients that have episodes among them agree; a client that is silent for 10
    /// minutes is not waited for.
    AllClientsAgree,
}

impl CollectionRule {
    /// Whether groups may train before they are whole, which only jobs with callers' tasks allow.
    #[must_use]
    pub fn needs_callers_tasks(self) -> bool {
        matches!(self, Self::Episodes | Self::AnyClientAgrees | Self::AllClientsAgree)
    }
}

/// An episode that waits to be trained on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EpisodeResult {
    /// The episode that ended.
    pub episode: EpisodeId,
    /// The agent's reward as one number, [`crate::reward::Reward::value`].
    pub reward: f32,
    /// The client that ran it: its place in [`CollectionStatus::clients`].
    pub client: u32,
}

/// The episodes of one task that wait to be trained on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskProgress {
    /// The task's id, as its callers have it.
    pub task: String,
    /// At least one.
    pub episodes: Vec<EpisodeResult>,
}

/// A client whose episodes wait to be trained on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientBacklog {
    /// The client's name in its rollouts ([`crate::rollout::Rollout::agent`]).
    pub name: String,
    /// Whether a step that waits for agreement waits for this client's.
    pub must_agree: bool,
    /// Whether it agrees that the next step begins.
    pub agrees: bool,
}

/// Progress of the next step's batch.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CollectionStatus {
    /// The running job.
    pub job: JobId,
    /// The version that the next step trains.
    pub version: PolicyVersion,
    /// When the batch is complete.
    pub rule: CollectionRule,
    /// Groups that a step trains on.
    pub groups_per_step: u32,
    /// Episodes in a group.
    pub group_size: u32,
    /// Most versions between the weights trained and those that sampled; older episodes are dropped.
    pub staleness_max: u32,
    /// Whether a step is being trained; the episodes below then go into the step after it.
    pub training: bool,
    /// Episodes leased now.
    pub running: u64,
    /// Episodes that wait to be trained on.
    pub episodes: u64,
    /// Tasks with at least `group_size` waiting episodes.
    pub whole_groups: u64,
    /// Whole groups whose rewards differ, which the informative rule counts.
    pub informative_groups: u64,
    /// Clients with waiting episodes.
    pub clients: Vec<ClientBacklog>,
    /// Task by task, oldest first; cut after [`EPISODES_TOLD_MAX`] episodes, where the counts above go on.
    pub tasks: Vec<TaskProgress>,
}
