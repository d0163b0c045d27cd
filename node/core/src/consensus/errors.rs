//! Errors of the Raft groups: of opening one, of proposals, of barriers and of invitations.

use std::io;
use std::time::Duration;

use openraft::errors::{ClientWriteError, RaftError};
use starling_protocol::codec::DecodeError;
use starling_protocol::control::Refusal;
use starling_protocol::job::JobError;
use starling_protocol::roster::RosterError;
use starling_protocol::wire::LeaderReply;
use starling_protocol::{Branch, ModelName, NodeId};
use starling_storage::StoreError;
use starling_transport::CallError;

use super::log::type_config::TypeConfig;
use crate::blobs::BlobError;

/// A group could not be opened. Nothing was started.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// The list of groups cannot be read. Retryable if the store's error is.
    #[error("read the list of groups")]
    List(#[source] StoreError),
    /// The group's log or state cannot be read.
    #[error("read the log of {model}")]
    Store { model: ModelName, source: io::Error },
    /// There are as many groups on this node as there may be.
    #[error("group of {model}: this node is in {max} groups already, which is the limit")]
    TooMany { model: ModelName, max: usize },
    /// The group's run changed while its branch was to be changed. Retryable.
    #[error("group of {model}: it was started over meanwhile")]
    Changed { model: ModelName },
    /// openraft refused: the settings or the log make no sense to it.
    #[error("start the group of {model}: {reason}")]
    Raft { model: ModelName, reason: String },
}

/// This node does not join a group. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The inviter is not a live server, as far as this node knows. Retryable: its record may be on the way.
    #[error("{from} is not known here as a live server")]
    UnknownInviter { from: NodeId },
    /// The group exists, and the inviter is not in it. The inviter's fault, or its announcement is on the way.
    #[error("{from} is not known here as a member of the group of {model}")]
    NotAMember { from: NodeId, model: ModelName },
    /// This node's group has no log yet, and another node's model of that name is about to fill it.
    #[error("another node is creating a model named {0}; wait a few seconds, and try again")]
    Reserved(ModelName),
    /// This node is in a greater branch.
    #[error("{model} is in {ours} here; {from} speaks for {theirs}")]
    LesserBranch { from: NodeId, model: ModelName, theirs: Branch, ours: Branch },
    /// This node is in a lesser branch, which has not lost a meeting yet. Retryable.
    #[error("this node leaves its branch of {model} only after both were compared and its own versions are set aside")]
    NotCompared { model: ModelName },
    /// The inviter called this node into as many groups as it may.
    #[error("{from} called this node into {max} groups already, which is the limit for one server")]
    TooMany { from: NodeId, max: usize },
    /// The group does not open.
    #[error(transparent)]
    Group(#[from] GroupError),
}

impl JoinError {
    /// Whether the same invitation may be taken a little later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::UnknownInviter { .. } | Self::NotCompared { .. })
    }
}

/// An entry was not proposed, or its outcome is not known.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node does not lead, or not in the given term. Nothing was logged; ask the named node, which is this one
    /// if it leads again in a later term.
    #[error("not the leader; {}", .0.map_or_else(|| "none is known".to_owned(), |n| format!("ask {n}")))]
    NotLeader(Option<NodeId>),
    /// There is no leader because too few voters answer. Nothing was logged; retryable, the text says what is missing.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// The entry may be in the log or may come into it later, or not. Read the state before trying again.
    #[error("outcome unknown after {after:?}: {reason}")]
    Unknown {
        /// Time for which the proposal was waited for.
        after: Duration,
        reason: String,
    },
    /// This node is not in the group. Nothing was logged.
    #[error("this node is not in the group of {0}")]
    NoGroup(ModelName),
    /// The entry is too long. Nothing was logged; permanent.
    #[error("entry of {got} bytes, at most {max} are allowed")]
    TooLong { got: usize, max: usize },
}

/// The leader does not log an entry that a node proposed. Nothing was logged.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProposalRefusal {
    #[error("only the model's owners, the `deployers` of its job, or its leader's own operator move or upgrade it")]
    DeployersOnly,
    #[error(
        "only an owner of the model {0}: run this on a node that `starling owner list` names, or make this node an owner with `starling owner import`"
    )]
    OwnersOnly(&'static str),
    #[error("name: {0} is reserved for the best versions of jobs")]
    ReservedPin(String),
    #[error(transparent)]
    Job(#[from] JobError),
    #[error(transparent)]
    Roster(#[from] RosterError),
    #[error("then no server of {0} would have a say: let an invited server join first")]
    NoServerLeft(ModelName),
}

/// A node did not join a group, or did not report its state in one.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MemberError {
    /// The call got no reply. Retryable.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The reply cannot be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The node refused.
    #[error("{peer_text}")]
    Refused { peer_text: String },
    /// The reply belongs to another kind of call, which is the node's fault.
    #[error("unexpected reply {0:?}")]
    UnexpectedReply(Box<LeaderReply>),
    /// The node's model was created separately.
    #[error("it has a different model of the same name")]
    OtherModel,
}

/// What a meeting of two branches waits for. Its next round tries again.
#[derive(Debug, thiserror::Error)]
pub(super) enum MeetingError {
    #[error("the branch of {} cannot be compared with this node's: {reason}", node.short())]
    NoSummary { node: NodeId, reason: MemberError },
    #[error("the branch of {} ({branch}) wins, and one of its servers has yet to take this node in", node.short())]
    WinnerNotReady { node: NodeId, branch: Branch },
    #[error("the branch of {0} ({branch}) wins, and this node joins it once {0} has set its versions aside; `starling status` on {0} shows what that waits for", node.short())]
    NotSetAside { node: NodeId, branch: Branch },
    #[error("this branch wins, and {} joins it once it has fetched its weights", node.short())]
    LoserNotReady { node: NodeId },
    #[error("this branch wins, but has no leader: {0}")]
    NotOpened(String),
    #[error("this branch wins, but the model has used all its generations: continue with `starling model copy`")]
    LastGeneration,
    #[error("the weights of {}'s branch cannot be fetched: {source}", node.short())]
    Weights { node: NodeId, source: BlobError },
    #[error("the versions of {}'s branch are not set aside yet: {source}", node.short())]
    NotLogged { node: NodeId, source: ProposeError },
    #[error("the versions of {}'s branch cannot be set aside: {source}", node.short())]
    Refused { node: NodeId, source: Refusal },
    #[error("this node's log cannot be read: {0}")]
    Store(#[from] io::Error),
    #[error(transparent)]
    Group(#[from] GroupError),
}

/// A group's membership was not changed, or not completely. The autopilot plans again in its next round.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChangeError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Raft(Box<RaftError<TypeConfig, ClientWriteError<TypeConfig>>>),
    #[error("the node is in another branch, which is compared with this one first")]
    OtherBranch,
    #[error("not within {0:?}")]
    Timeout(Duration),
}

/// A barrier was not reached. Nothing was changed; retryable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Ask the named node.
    #[error("not the leader; {}", .0.map_or_else(|| "none is known".to_owned(), |n| format!("ask {n}")))]
    NotLeader(Option<NodeId>),
    /// Too few voters answer.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// This node is not in the group, or the group stopped.
    #[error("this node is not in the group of {0}")]
    NoGroup(ModelName),
}

/// No new generation was opened. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum ReopenError {
    /// This node is not in the group.
    #[error(
        "this node is not in the group of {0}: run this on a server that has had the model. If only a witness is left, restart that with `--role server`, and run this there"
    )]
    NoGroup(ModelName),
    /// The group works, or another node must do it.
    #[error("no new generation of {model} is opened: {reason}")]
    Refused {
        model: ModelName,
        /// The obstacle, and the node that is to act.
        reason: String,
    },
    /// The group does not start over.
    #[error(transparent)]
    Group(#[from] GroupError),
}

/// A group was not created, or not completely. Trying again is safe.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// This node must be one of the voters.
    #[error("the creating node is not among the voters")]
    NotAVoter,
    /// Another server's creation has got this node's group.
    #[error("another node is creating a model named {0}; wait a few seconds, and try again")]
    Reserved(ModelName),
    /// The own part of the group does not open.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// A voter does not take part.
    #[error("voter {node} does not join: {reason}")]
    Voter {
        node: NodeId,
        /// The voter's refusal, or the network's error.
        reason: MemberError,
    },
    /// openraft refused the first membership.
    #[error("initialize the group of {model}: {reason}")]
    Initialize { model: ModelName, reason: String },
    /// The group exists now, but its first entry is not known to be in.
    #[error("log the model's first entry")]
    Propose(#[source] ProposeError),
    /// The model exists with another first entry, or the leader refused it.
    #[error("the model's first entry was refused: {0}")]
    Refused(String),
}
