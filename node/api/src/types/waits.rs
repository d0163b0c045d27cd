//! The reasons for which nodes wait, and their remedies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_protocol::Timestamp;
use starling_protocol::status::Blocker;

/// Something that a node waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Wait {
    pub reason: Reason,
    /// A sentence for people.
    pub text: String,
    pub since: Timestamp,
    /// Null if the wait ends by itself.
    pub remedy: Option<String>,
}

/// Why a node waits. Alerts name these, so a name stays as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// Its operator wants the machine back for a while.
    Paused,
    /// It hands on what it holds, to leave.
    Draining,
    /// The mesh has no model.
    NoModel,
    /// No job runs that this node could work for.
    NoJob,
    /// As many episodes run, or wait to be trained on, as the next steps need.
    QuotaFull,
    /// A model has no leader that answers.
    NoLeader,
    /// A voter of a model is down, and the loss of one more would stop training.
    VoterMissing,
    /// Parts of the mesh that could not see each other have created different models with one name.
    NameConflict,
    /// This node's copy of a model's newest weights is corrupt, and no other member is online.
    WeightsCorrupt,
    /// The only servers that could do the work are paused.
    ServerPaused,
    /// The leader prepares the job, or cannot train it.
    Trainer,
    /// No client asks for the job's episodes.
    NoClient,
    /// No script runs the episodes of a script's job, which clients' own agents do not get.
    NoScript,
    /// Several models are training, and this node's agent was not told for which it is meant.
    SeveralModels,
    /// No server has the model in memory.
    NoServer,
    /// Nodes that are to hold an ended episode do not take it.
    NoHolder,
    /// Data is on fewer nodes than it should be.
    FewCopies,
    /// Agents fail one episode after another, or cannot be run.
    AgentsFail,
    /// This client installs the packages of a deployed agent.
    Installing,
    /// Clients are to run a deployed agent, and there is none.
    NoAgent,
    /// Nobody with a say has let this node in.
    NoInvitation,
    /// No other node of the mesh is reachable.
    PeersUnreachable,
    /// A node that was there a short while ago, or that others reach, is not reachable from here.
    PeerMissed,
    /// Others cannot reach this node, and nobody relays for it.
    NoRelay,
    /// The store has no room.
    DiskFull,
    /// The disk refuses writes.
    DiskFailing,
    /// Two processes run with one identity.
    IdentityDoubled,
    /// This node's clock and those of others are hours apart.
    ClockWrong,
    /// A judge of the job cannot be reached, or fails group after group.
    JudgeFails,
    /// A reason that has no name here.
    Other,
}

impl Reason {
    /// What a person can do about it; `None` where it ends by itself.
    #[must_use]
    pub fn remedy(self) -> Option<&'static str> {
        Some(match self {
            Self::Paused => "`starling node resume` ends the pause, unless the traffic limit causes it.",
            Self::NoModel | Self::NoJob => "`starling job submit FILE` starts a job.",
            Self::NoLeader => {
                "If servers are missing, start them again. If they are gone for good, `starling group reopen MODEL` \
                 continues without them."
            }
            Self::VoterMissing => {
                "Start the missing node again. Or run `starling ticket` here, and `starling join TICKET --role witness` on \
                 another machine."
            }
            Self::WeightsCorrupt => {
                "Start another server of the model. If none is left, run `starling group reopen MODEL` here: training goes \
                 on from the newest intact version, and the steps after it are lost."
            }
            Self::NameConflict => {
                "The models keep training separately. To end the conflict, go to a server of one of them. There, save its \
                 weights with `starling model copy MODEL NEW`, and delete it and its jobs' results with `starling model \
                 drop MODEL`."
            }
            Self::ServerPaused => {
                "Run `starling node resume` on a paused server; `starling node list` shows which servers are paused."
            }
            Self::Trainer => {
                "If this persists, `starling status` shows what the leader is doing, and its log shows why the \
                 trainer fails."
            }
            Self::NoClient => {
                "Run `starling join TICKET --role client --agent COMMAND` on any machine to add a client."
            }
            Self::NoScript => {
                "`starling.attach` with the job's functions continues it, and `starling job resume JOB --set \
                 clients=any` opens it to every agent."
            }
            Self::SeveralModels => "Restart the node with `--models NAME`, or with `--models '*'` for all models.",
            Self::NoServer => {
                "`starling node list` shows why a server does not serve the model, and `starling join TICKET --role \
                 server` adds a server."
            }
            Self::NoHolder | Self::FewCopies => "`starling node list` shows which servers are gone: start one of them.",
            Self::AgentsFail => "`starling agent status` and `starling status` show the newest failure in full.",
            Self::NoAgent => "`starling agent deploy DIR` deploys an agent to the clients.",
            Self::NoInvitation => {
                "Run `starling ticket` on an invited node, and restart this node with `starling join TICKET`."
            }
            Self::PeersUnreachable => "`starling doctor` checks each address and reports what blocks it.",
            Self::PeerMissed => {
                "Check that the machine is on and that firewalls allow its port. Other nodes take over its \
                 work meanwhile."
            }
            Self::NoRelay => {
                "`starling doctor` checks inbound connections; `--external HOST:PORT` names a port that the \
                 router forwards."
            }
            Self::DiskFull => "Free space on the disk, or start the node with a larger `--store-quota`.",
            Self::DiskFailing => "Check the disk and the system log; the node continues once writes succeed.",
            Self::IdentityDoubled => "Stop one of the two processes, and give it its own `--data` directory.",
            Self::ClockWrong => starling_machine::remedy::SET_CLOCK,
            Self::JudgeFails => {
                "`starling job watch` shows the judge's failure; the job continues once it scores again."
            }
            Self::Draining | Self::Installing | Self::QuotaFull | Self::Other => return None,
        })
    }

    /// Its name in the status, in metrics and in alerts.
    #[must_use]
    pub fn name(self) -> String {
        serde_json::to_value(self).ok().and_then(|name| name.as_str().map(str::to_owned)).unwrap_or_default()
    }
}

impl From<Blocker> for Reason {
    fn from(lack: Blocker) -> Self {
        match lack {
            Blocker::Trainer => Self::Trainer,
            Blocker::SoundAgents => Self::AgentsFail,
            Blocker::Clients => Self::NoClient,
            Blocker::Judges => Self::JudgeFails,
            Blocker::Ratings => Self::Other,
        }
    }
}
