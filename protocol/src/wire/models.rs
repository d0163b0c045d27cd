//! Questions to any node about the mesh and its models: [`ModelsCall`] → [`ModelsReply`].

use super::episodes::{EpisodesCall, EpisodesReply};
use super::feedback::{FeedbackCall, FeedbackReply};
use super::history::{HistoryCall, HistoryReply};
use crate::feedback::FeedbackSpec;
use crate::ids::{JobId, ModelId, ModelName, NodeId, PolicyVersion, RolloutId, Term};
use crate::job::JobSpec;
use crate::lineage::Branch;
use crate::resume::ModelSeed;
use crate::roster::{Roster, SignedDecision, Strangers};
use crate::script::JobAgents;
use crate::status::Blocker;
use crate::step::StepSummary;
use crate::time::Timestamp;
use crate::volunteers::{CreditPage, Volunteers};
use serde::{Deserialize, Serialize};

/// A model of the mesh with its group, as one member sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelAnnouncement {
    /// The model's name.
    pub model: ModelName,
    /// Tells it from another model of that name.
    #[serde(default)]
    pub id: Option<ModelId>,
    /// The branch of the group that the sender is in.
    #[serde(rename = "line")]
    pub branch: Branch,
    /// Voters of the group, as the sender knows them.
    pub voters: Vec<NodeId>,
    /// The group's leader as the sender knows it, with its term.
    pub leader: Option<(NodeId, Term)>,
    /// The newest version that the sender applied.
    pub version: PolicyVersion,
    /// The job that runs; `None` between jobs.
    pub running_job: Option<JobId>,
    /// The id of that job's run, by which users know it.
    pub running_run: Option<JobId>,
    /// Whether the model was given up; its name stays taken.
    pub dropped: bool,
    /// The sender's [`Roster::revision`]: whoever has an older one asks for it.
    pub roster: u64,
    /// Whether the running job trusts strangers, so that their servers may answer too.
    pub trusts_strangers: bool,
    /// What the running job lacks, if the sender leads it.
    #[serde(rename = "lack")]
    pub blocker: Option<Blocker>,
    /// Whether the running job checks the tokens of strangers' servers.
    #[serde(default)]
    pub checks_strangers: bool,
    /// Which of these servers clients may ask, as a leader last said.
    #[serde(default)]
    pub volunteers: Option<Volunteers>,
    /// Whether the group sends no heartbeats until it is needed. `leader` is then the last one that it had.
    #[serde(default)]
    pub quiet: bool,
    /// The number of entries that the sender's log has had.
    #[serde(default)]
    pub log_len: u64,
    /// The agents that get the running job's episodes.
    #[serde(default)]
    pub agents: JobAgents,
    /// The model from whose training this one was forked.
    #[serde(default)]
    pub fork_of: Option<ModelName>,
    /// The settings of the running job, if it trains on rated calls. Gateways record calls only while they know of one.
    #[serde(default)]
    pub feedback: Option<Box<FeedbackSpec>>,
}

impl ModelAnnouncement {
    /// What the running job takes from strangers.
    #[must_use]
    pub fn strangers(&self) -> Strangers {
        match (self.trusts_strangers, self.checks_strangers) {
            (true, _) => Strangers::Trusted,
            (false, true) => Strangers::Checked,
            (false, false) => Strangers::Off,
        }
    }
}

/// A question to any node about the mesh and its models.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ModelsCall {
    /// Which models do you know? For those that gossip has not brought to the caller.
    List,
    /// Who may do what for a model? Nodes outside of its group ask one that has a say.
    Roster(ModelName),
    /// Which steps did you apply? A member of the model's group tells them to invited nodes.
    Steps {
        /// The model whose steps are meant.
        model: ModelName,
        /// The first version that is wanted.
        from: PolicyVersion,
    },
    /// What was this job to be? A member of the model's group tells it to invited nodes.
    Job {
        /// The model that the job trains.
        model: ModelName,
        /// The job.
        job: JobId,
    },
    /// Which steps trained on these rollouts? At most [`HAVE_MAX`](super::HAVE_MAX).
    Trained(Vec<RolloutId>),
    /// Which nodes can you not reach?
    Unreached,
    /// A decision for the [interim roster](crate::roster::InterimRoster) of a mesh without a model.
    Decided(Box<SignedDecision>),
    /// Which tokens have I given to the steps of a model?
    Credit {
        /// The model whose steps are meant.
        model: ModelName,
        /// The last version whose step the caller has counted.
        after: PolicyVersion,
    },
    /// A question about a model's episodes.
    Episodes {
        /// The model whose episodes are meant.
        model: ModelName,
        /// The question.
        call: EpisodesCall,
    },
    /// A question about a model's runs.
    History {
        /// The model whose runs are meant.
        model: ModelName,
        /// The question.
        call: HistoryCall,
        /// Whether only the leader may reply, once it has applied all that was logged.
        is_latest: bool,
    },
    /// Create this model for me, since I am not a server.
    Create(Box<ModelSeed>),
    /// A request about the calls that you have recorded.
    Feedback(FeedbackCall),
}

/// Answer to a [`ModelsCall`]: the clock, and what was asked for.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelsReply {
    /// To [`ModelsCall::List`]: every model that the node knows, dropped ones too.
    pub models: Vec<ModelAnnouncement>,
    /// To [`ModelsCall::Roster`], if the node knows it.
    pub roster: Option<Roster>,
    /// The time by the answering node's clock.
    pub now: Timestamp,
    /// To [`ModelsCall::Steps`]: the first of them, ascending, as many as fit.
    pub steps: Vec<StepSummary>,
    /// Whether the node has more steps behind these.
    pub has_more: bool,
    /// To [`ModelsCall::Job`], if the node's log has it.
    pub job: Option<Box<JobSpec>>,
    /// To [`ModelsCall::Trained`], in the order of the question: the version whose step consumed each rollout.
    pub trained: Vec<Option<PolicyVersion>>,
    /// To [`ModelsCall::Unreached`]: addresses behind which something may wait.
    pub unreached: Vec<Unreached>,
    /// To [`ModelsCall::List`], while the mesh has no model: the decisions of the node's interim roster.
    pub decisions: Vec<SignedDecision>,
    /// To [`ModelsCall::Credit`], if the node has later steps.
    pub credit: Option<CreditPage>,
    /// To [`ModelsCall::Episodes`].
    pub episodes: EpisodesReply,
    /// To [`ModelsCall::History`].
    pub history: HistoryReply,
    /// To [`ModelsCall::Create`]: why the model was not created.
    pub refusal: Option<String>,
    /// To [`ModelsCall::Feedback`].
    pub feedback: Option<FeedbackReply>,
}

/// An address at which a node does not reach another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreached {
    /// The node that is not reached.
    pub peer: NodeId,
    /// The address, or the search for one when none is known.
    pub address: String,
    /// The cause in words.
    pub error: String,
    /// Time of the last failure.
    pub at: Timestamp,
    /// Time of the first failure since the last connection with this peer.
    pub since: Timestamp,
    /// The cause, for programs.
    pub kind: DialFailure,
}

/// Why a connection could not be made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DialFailure {
    /// A cause without a name here.
    #[default]
    Other,
    /// Nothing listens at the address.
    Refused,
    /// Nothing answered.
    Timeout,
    /// The node at the address belongs to another mesh.
    OtherMesh,
    /// The node at the address has another identity.
    OtherNode,
    /// The node at the address speaks another version of the wire protocol.
    OtherVersion,
    /// The dialling machine's proxy did not connect to the address.
    Proxy,
    /// The certificate of the tunnel at the address was refused.
    Certificate,
    /// The tunnel at the address answered with something other than a WebSocket.
    Tunnel,
}
