//! Models, their Raft groups, and exports.

use crate::terminal::plain;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use starling_protocol::deployment::DeploymentsReport;
use starling_protocol::manifest::Manifest;
use starling_protocol::promotion::ServedVersion;
use starling_protocol::record::Fitness;
use starling_protocol::run::RunStep;
use starling_protocol::set_aside::SetAside;
use starling_protocol::status::{Activity, JobStatus, LedgerStatus, ModelStatus};
use starling_protocol::volunteers::{ExcludedCalls, VolunteerStatus};
use starling_protocol::words::count;
use starling_protocol::{Branch, JobId, ModelName, NodeId, PolicyVersion, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// The models of the mesh.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ModelList {
    pub models: Vec<ModelEntry>,
}

/// A model and its servers.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ModelEntry {
    pub model: ModelName,
    pub version: PolicyVersion,
    /// Null while the leader, or half of the voters, are down.
    pub leader: Option<NodeId>,
    /// Whether half of the voters or more are down, so that no leader can be elected.
    pub lost_quorum: bool,
    /// The running job.
    pub job: Option<JobId>,
    pub served_by: Vec<NodeId>,
    /// The servers that the model was moved to: empty for all servers, null if this node is not in the model's group.
    pub moved_to: Option<Vec<NodeId>>,
}

/// A model as one node sees it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "Value")]
pub struct ModelView {
    pub model: ModelName,
    /// Whether the node is in the model's Raft group. Otherwise only `version`, `term`, `leader`, `volunteers` and
    /// `excluded_calls` follow.
    pub member: bool,
    /// The newest committed version that the node knows.
    pub version: Option<PolicyVersion>,
    pub term: Option<Term>,
    pub leader: Option<NodeId>,
    /// The servers of a job with `strangers = "checked"` that have no invitation. The leader knows all, and a volunteer itself.
    #[serde(default)]
    pub volunteers: Vec<VolunteerStatus>,
    /// The calls of the running job that volunteers were not allowed to take, by reason. The leader and its volunteers
    /// count the ended episodes of all clients in this term, and any other node its own calls.
    #[serde(default)]
    pub excluded_calls: ExcludedCalls,
    #[serde(flatten)]
    pub replica: Option<Replica>,
}

// The reader that serde derives for a flattened `Option` turns every error into `None`, and cannot read the integer keys
// of `pass_at`.
impl TryFrom<Value> for ModelView {
    type Error = serde_json::Error;

    fn try_from(view: Value) -> Result<Self, Self::Error> {
        #[derive(Deserialize)]
        struct Common {
            model: ModelName,
            member: bool,
            version: Option<PolicyVersion>,
            term: Option<Term>,
            leader: Option<NodeId>,
            #[serde(default)]
            volunteers: Vec<VolunteerStatus>,
            #[serde(default)]
            excluded_calls: ExcludedCalls,
        }
        let Common { model, member, version, term, leader, volunteers, excluded_calls } = Common::deserialize(&view)?;
        let replica = member.then(|| Replica::deserialize(&view)).transpose()?;
        Ok(Self { model, member, version, term, leader, volunteers, excluded_calls, replica })
    }
}

/// The state of a model on a member of its Raft group.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Replica {
    /// The branch of the Raft history that the node is on.
    pub line: Branch,
    /// The versions at which later generations branched off.
    pub forks: Vec<PolicyVersion>,
    pub is_leader: bool,
    /// How well the node's device can train the model.
    pub fitness: Fitness,
    /// The reason why the group is waiting.
    pub wait: Option<String>,
    pub voters: Vec<NodeId>,
    /// The newest optimizer state and its version.
    pub optimizer_state: Option<(PolicyVersion, Manifest)>,
    /// The reference policy of the KL penalty, or the base weights under LoRA adapters.
    pub reference: Option<Manifest>,
    /// The number of rollouts that were trained on.
    pub consumed: u64,
    /// The terms in which a step was committed.
    pub terms: BTreeSet<Term>,
    pub agents: DeploymentsReport,
    pub activity: Activity,
    /// The episodes of the running job; null unless the node is the leader.
    pub ledger: Option<LedgerStatus>,
    /// The model's jobs in the order of submission.
    pub jobs: Vec<JobStatus>,
    /// The version that applications get, if a job has named the model in `serve`.
    #[serde(default)]
    pub promoted: Option<ServedVersion>,
    /// Whether a rollback keeps the gate from promoting.
    #[serde(default)]
    pub is_promotion_suspended: bool,
    /// The pinned versions by name.
    #[serde(default)]
    pub pins: BTreeMap<String, PolicyVersion>,
    /// The versions that are kept from branches that did not go on.
    #[serde(default)]
    pub set_aside: Vec<SetAsideVersion>,
    /// What a meeting with another branch is waiting for on this node.
    #[serde(default)]
    pub meeting: Option<String>,
    /// The version of a job that the model serves.
    pub served: Option<RunStep>,
}

/// A version of a branch that did not go on. It is kept until an owner deletes it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SetAsideVersion {
    /// Its name, which works wherever the name of a pin does.
    pub name: String,
    /// Its number in its own branch.
    pub version: PolicyVersion,
    /// The number of its steps that the model's history does not have.
    pub steps: u64,
}

impl SetAsideVersion {
    #[must_use]
    pub fn list(versions: &[SetAside]) -> Vec<Self> {
        versions.iter().map(|it| Self { name: it.name(), version: it.version, steps: it.steps }).collect()
    }

    /// What the version is, and the command that makes a model of it.
    #[must_use]
    pub fn describe(&self, model: &ModelName) -> String {
        let Self { name, version, steps } = self;
        let what = match steps {
            0 => "which another branch had pinned".to_owned(),
            _ => format!("with {} of a branch that did not go on", count(*steps, "step")),
        };
        format!("version {version}, {what}; `starling model copy {model}@{} NEW_NAME` makes a model of it", plain(name))
    }
}

impl ModelView {
    /// The status without the manifests of weights and files, which have one hash for each MiB.
    #[must_use]
    pub fn new(model: ModelName, status: ModelStatus) -> Self {
        let ModelStatus { member, version, term, leader, volunteers, excluded_calls, .. } = status;
        let replica = member.then_some(Replica {
            line: status.lineage.branch,
            forks: status.lineage.forks,
            is_leader: status.is_leader,
            fitness: status.fitness,
            wait: status.wait,
            voters: status.voters,
            optimizer_state: status.optimizer_state,
            reference: status.reference,
            consumed: status.consumed,
            terms: status.terms,
            agents: status.agents,
            activity: status.activity,
            ledger: status.ledger,
            jobs: status.jobs,
            pins: status.pins.iter().map(|(name, pin)| (name.clone(), pin.version)).collect(),
            set_aside: SetAsideVersion::list(&status.set_aside),
            meeting: status.meeting,
            served: status.served,
            promoted: status.promotions.current().cloned(),
            is_promotion_suspended: status.promotions.is_suspended,
        });
        Self { model, member, version, term, leader, volunteers, excluded_calls, replica }
    }

    /// The node's replica, if the node is the leader.
    #[must_use]
    pub fn led(&self) -> Option<&Replica> {
        self.replica.as_ref().filter(|replica| replica.is_leader)
    }

    /// The model's jobs; none on a node outside its group.
    #[must_use]
    pub fn jobs(&self) -> &[JobStatus] {
        self.replica.as_ref().map_or(&[], |replica| &replica.jobs)
    }
}

/// The sources of a model's details.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ModelQuery {
    /// With false the leader is not asked, so an unresponsive leader does not delay the response.
    #[serde(default = "ask_leader")]
    pub at_leader: bool,
}

fn ask_leader() -> bool {
    true
}

/// A model as this node sees it, with its leader's report.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ModelDetails {
    #[serde(flatten)]
    pub local: ModelView,
    /// Null if the leader was not asked or did not respond.
    pub at_leader: Option<LeaderReport>,
    /// Why the leader did not respond.
    pub at_leader_error: Option<String>,
    /// Whether the model was dropped.
    pub dropped: bool,
}

/// The leader's report of its work.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct LeaderReport {
    pub activity: Activity,
    pub ledger: Option<LedgerStatus>,
    #[serde(default)]
    pub volunteers: Vec<VolunteerStatus>,
    /// The versions that are kept from branches that did not go on.
    #[serde(default)]
    pub set_aside: Vec<SetAsideVersion>,
}

impl ModelDetails {
    /// The leader's activity if it responded, otherwise this node's.
    #[must_use]
    pub fn activity(&self) -> Option<&Activity> {
        let local = self.local.replica.as_ref().map(|replica| &replica.activity);
        self.at_leader.as_ref().map(|leader| &leader.activity).or(local)
    }

    /// The leader's episode counts if it responded, otherwise this node's.
    #[must_use]
    pub fn ledger(&self) -> Option<&LedgerStatus> {
        match &self.at_leader {
            Some(leader) => leader.ledger.as_ref(),
            None => self.local.replica.as_ref()?.ledger.as_ref(),
        }
    }
}

/// A change to a model.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ModelChange {
    /// Removes the model from the mesh.
    Drop,
    /// Moves the model to these servers, given by their ids or prefixes of them. An empty list means all servers.
    Move(Vec<String>),
    /// Creates a model from a version of this one.
    Copy {
        /// A committed version or a pin. Default: the newest.
        version: Option<String>,
        /// The new model's name.
        name: ModelName,
    },
    /// Keeps a version under a name.
    Pin {
        /// A committed version or a pin. Default: the newest.
        version: Option<String>,
        name: String,
    },
    /// Removes the pin of this name.
    Unpin(String),
    /// Has the model serve a kept version again.
    Use {
        /// Left out: the job's newest.
        version: Option<String>,
    },
    /// Gives a version to a served model, and lets the gate promote again after a rollback. Only an owner may.
    Promote {
        /// Left out: the newest.
        version: Option<String>,
        /// Left out: the model that the version's job names in `serve`.
        to: Option<ModelName>,
    },
    /// Gives a served model its previous weights again, and suspends promotion. Only an owner may.
    Rollback,
}

/// A model that was changed.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ModelChanged {
    pub model: ModelName,
    /// The version that was copied, pinned or unpinned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<PolicyVersion>,
    /// The job and the step of that version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<RunStep>,
    /// The seconds within which running nodes free the disk space of a model that was dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space_freed_within_s: Option<u64>,
}

/// The new generation of a model.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Reopened {
    pub model: ModelName,
    /// The new branch of the Raft history.
    pub line: Branch,
}

/// A request to export a checkpoint.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExportRequest {
    /// An absolute path on the node's machine.
    pub out: PathBuf,
    #[serde(flatten)]
    pub checkpoint: CheckpointQuery,
}

/// The checkpoint to export.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct CheckpointQuery {
    #[serde(default)]
    pub part: ExportPart,
    /// A committed version, such as `42` or `g1.42`, or a pin, such as `best`. Default: the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The data type of the weights. Default: `f32`, or `auto` for GGUF. Adapters alone are always f32.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dtype: Option<ExportDtype>,
    /// The format of the files. Default: `safetensors`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<ExportFormat>,
    /// Whether the model card thanks the volunteers that have a name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub thank_volunteers: bool,
}

/// The format of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ExportFormat {
    /// A directory for transformers, PEFT and vLLM.
    Safetensors,
    /// `model.gguf` or `adapter.gguf`, for llama.cpp.
    Gguf,
}

impl std::str::FromStr for ExportFormat {
    type Err = serde::de::value::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::deserialize(serde::de::value::StrDeserializer::new(text))
    }
}

/// The data type of exported weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ExportDtype {
    #[default]
    F32,
    /// Rounded to nearest even.
    Bf16,
    /// The type in which the version is stored.
    Auto,
}

impl std::str::FromStr for ExportDtype {
    type Err = serde::de::value::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::deserialize(serde::de::value::StrDeserializer::new(text))
    }
}

/// The weights to export.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ExportPart {
    /// The weights, with their LoRA adapters merged.
    #[default]
    Model,
    /// The LoRA adapters alone.
    Adapter,
    /// The weights that the newest job started from, if it needs them as the base of adapters or for a KL penalty.
    /// With a version: the base of its adapters.
    Base,
}

/// A checkpoint that was exported.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Exported {
    pub model: ModelName,
    /// The policy version.
    pub version: PolicyVersion,
    /// The number of that version in its job.
    pub step: Option<u64>,
    pub out: PathBuf,
    /// The directory of the base model, if it was exported with an adapter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<PathBuf>,
}
