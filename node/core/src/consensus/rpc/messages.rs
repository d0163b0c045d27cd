//! Raft's messages as nodes send them.
//!
//! openraft changes its own messages between releases, so none of them is serialized. Its votes, log ids, entries and
//! memberships are, both here and in the store, and `messages_tests.rs` pins their bytes.

use openraft::RPCTypes;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use serde::{Deserialize, Serialize};
use starling_protocol::{Branch, ModelName, NodeId, StoreId};

use crate::access::permissions::Action;
use crate::consensus::log::type_config::{Entry, LogId, SnapshotMeta, TypeConfig, Vote};

/// Body of a `Service::Raft` call.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RaftFrame {
    pub(crate) model: ModelName,
    /// The sender's branch: a message from another branch is refused.
    #[serde(rename = "line")]
    pub(crate) branch: Branch,
    /// The sender's store.
    pub(crate) from: StoreId,
    /// The store whose seat the message is for.
    pub(crate) to: StoreId,
    pub(crate) request: RaftRequest,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum RaftRequest {
    Append(Append),
    Vote(Ballot),
    PreVote(Ballot),
    Transfer(Transfer),
    Snapshot(SnapshotPart),
    Quiet(QuietNotice),
}

/// A leader's notice that it sends no more heartbeats.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct QuietNotice {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
}

/// Entries for a follower, or a heartbeat if there are none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Append {
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
    leader_commit: Option<LogId>,
}

/// A candidate's request for a vote.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Ballot {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether the leader asked the candidate to take over.
    is_transfer: bool,
}

/// A leader's request that `to` take over.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Transfer {
    vote: Vote,
    pub(crate) to: NodeId,
    last_log_id: Option<LogId>,
}

/// A piece of a snapshot; the pieces come in order, the first at offset 0.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotPart {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) offset: u64,
    pub(crate) total: u64,
    #[serde(with = "serde_bytes")]
    pub(crate) data: Vec<u8>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum RaftReply {
    Append(AppendReply),
    Vote(BallotReply),
    Transfer(Result<(), TransferRefusal>),
    Snapshot {
        vote: Vote,
    },
    /// The part was taken; the next may come.
    PartTaken,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    Success,
    /// No release sends this, but the following variants must keep their numbers.
    Reserved,
    Conflict,
    HigherVote(Vote),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BallotReply {
    vote: Vote,
    vote_granted: bool,
    last_log_id: Option<LogId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum TransferRefusal {
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

impl RaftFrame {
    pub(crate) fn model(&self) -> &ModelName {
        &self.model
    }

    pub(crate) fn action(&self) -> Action {
        match self.request {
            RaftRequest::Vote(_) | RaftRequest::PreVote(_) => Action::Stand,
            RaftRequest::Append(_) | RaftRequest::Snapshot(_) | RaftRequest::Quiet(_) => Action::Lead,
            RaftRequest::Transfer(_) => Action::HandOver,
        }
    }
}

impl RaftReply {
    /// Whether the reply names another vote than the request's, for which the sender would step down.
    pub(crate) fn objects_to(&self, vote: &Vote) -> bool {
        match self {
            Self::Append(reply) => matches!(reply, AppendReply::HigherVote(_)),
            Self::Vote(reply) => !reply.vote_granted || reply.vote.leader_id.term > vote.leader_id.term,
            Self::Snapshot { vote: theirs } => theirs != vote,
            Self::Transfer(_) | Self::PartTaken => false,
        }
    }
}

impl RaftRequest {
    pub(crate) fn kind(&self) -> RPCTypes {
        match self {
            Self::Append(_) | Self::Quiet(_) => RPCTypes::AppendEntries,
            Self::Vote(_) | Self::PreVote(_) => RPCTypes::Vote,
            Self::Transfer(_) => RPCTypes::TransferLeader,
            Self::Snapshot(_) => RPCTypes::InstallSnapshot,
        }
    }
    /// The node that this message claims to come from.
    pub(crate) fn sender(&self) -> NodeId {
        self.vote().leader_id.voted_for
    }
    pub(crate) fn vote(&self) -> &Vote {
        match self {
            Self::Append(r) => &r.vote,
            Self::Vote(r) | Self::PreVote(r) => &r.vote,
            Self::Transfer(r) => &r.vote,
            Self::Snapshot(p) => &p.vote,
            Self::Quiet(notice) => &notice.vote,
        }
    }
}

impl Append {
    pub(crate) fn is_heartbeat(&self) -> bool {
        self.entries.is_empty()
    }
}

impl From<AppendEntriesRequest<TypeConfig>> for Append {
    fn from(
        AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }: AppendEntriesRequest<TypeConfig>,
    ) -> Self {
        Self { vote, prev_log_id, entries, leader_commit }
    }
}

impl From<Append> for AppendEntriesRequest<TypeConfig> {
    fn from(Append { vote, prev_log_id, entries, leader_commit }: Append) -> Self {
        Self { vote, prev_log_id, entries, leader_commit }
    }
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_last) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendReply {
    /// The outcome for the entries after `prev` up to `last`, or `None` if no follower replies so to them.
    pub(crate) fn into_result(self, prev: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<TypeConfig>> {
        match self {
            Self::Success => Some(Ok(last)),
            Self::Reserved => None,
            Self::Conflict => prev.map(|log_id| Err(AppendError::Conflict { log_id, hint: None })),
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

impl From<VoteRequest<TypeConfig>> for Ballot {
    fn from(VoteRequest { vote, last_log_id, leadership_transfer_from }: VoteRequest<TypeConfig>) -> Self {
        Self { vote, last_log_id, is_transfer: leadership_transfer_from.is_some() }
    }
}

impl Ballot {
    /// The request for a voter whose own vote is `own`.
    ///
    /// A transfer may end only the lease of the leader that ordered it, or a delayed one would unseat a newer leader.
    /// The message need not name that leader: its successor stands in the very next term, and a term has one leader.
    pub(crate) fn into_request(self, own: Vote) -> VoteRequest<TypeConfig> {
        let Self { vote, last_log_id, is_transfer } = self;
        let is_next_term = own.leader_id.term.checked_add(1) == Some(vote.leader_id.term);
        VoteRequest { vote, last_log_id, leadership_transfer_from: (is_transfer && is_next_term).then_some(own) }
    }
}

impl From<VoteResponse<TypeConfig>> for BallotReply {
    fn from(VoteResponse { vote, vote_granted, last_log_id }: VoteResponse<TypeConfig>) -> Self {
        Self { vote, vote_granted, last_log_id }
    }
}

impl From<BallotReply> for VoteResponse<TypeConfig> {
    fn from(BallotReply { vote, vote_granted, last_log_id }: BallotReply) -> Self {
        Self { vote, vote_granted, last_log_id }
    }
}

impl From<TransferLeaderRequest<TypeConfig>> for Transfer {
    fn from(request: TransferLeaderRequest<TypeConfig>) -> Self {
        Self { vote: *request.from_leader(), to: *request.to_node_id(), last_log_id: request.last_log_id().copied() }
    }
}

impl From<Transfer> for TransferLeaderRequest<TypeConfig> {
    fn from(Transfer { vote, to, last_log_id }: Transfer) -> Self {
        Self::new(vote, to, last_log_id)
    }
}

impl From<TransferLeaderError<TypeConfig>> for TransferRefusal {
    fn from(error: TransferLeaderError<TypeConfig>) -> Self {
        match error {
            TransferLeaderError::VoteChanged { expected, actual } => Self::VoteChanged { expected, actual },
            TransferLeaderError::LogNotFlushed { expected, actual } => Self::LogNotFlushed { expected, actual },
        }
    }
}

impl From<TransferRefusal> for TransferLeaderError<TypeConfig> {
    fn from(refusal: TransferRefusal) -> Self {
        match refusal {
            TransferRefusal::VoteChanged { expected, actual } => Self::VoteChanged { expected, actual },
            TransferRefusal::LogNotFlushed { expected, actual } => Self::LogNotFlushed { expected, actual },
        }
    }
}

#[cfg(test)]
#[path = "messages_tests.rs"]
mod tests;
