//! The types that openraft is instantiated with.

use std::fmt;

use serde::{Deserialize, Serialize};
use starling_protocol::codec::Verbatim;
use starling_protocol::control::{Applied, ControlEntry};
use starling_protocol::{NodeId, StoreId};

use crate::runtime::ScopedRuntime;

/// The payload of a log entry: a [`ControlEntry`] with the one-line text that openraft's own log lines need.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LogPayload(pub Verbatim<ControlEntry>);

impl fmt::Display for LogPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            ControlEntry::ModelCreated { model, .. } => write!(f, "model {model} created"),
            ControlEntry::JobSubmitted { job, .. } => write!(f, "job {job} submitted"),
            ControlEntry::JobStarted { job, .. } => write!(f, "job {job} started"),
            ControlEntry::RunDeleted { job } => write!(f, "job {job} deleted"),
            ControlEntry::StepCommitted(s) => {
                write!(f, "step to version {} of term {}, {} rollouts", s.version, s.term, s.consumed.len())
            }
            ControlEntry::EvaluationCompleted(e) => write!(f, "evaluation {:?} of version {}", e.phase, e.version),
            ControlEntry::ModelMoved { servers } => write!(f, "the model moves to {} servers", servers.len()),
            ControlEntry::VersionPromoted(promotion) => write!(f, "version {} promoted", promotion.served.version),
            ControlEntry::GateDecided { decision, .. } => write!(f, "{decision}"),
            ControlEntry::ModelDropped => f.write_str("the model is dropped"),
            ControlEntry::ModelUpgraded => f.write_str("the model is upgraded"),
            ControlEntry::VersionPinned { name, pin: Some(pin) } => {
                write!(f, "version {} pinned as {name}", pin.version)
            }
            ControlEntry::VersionPinned { name, pin: None } => write!(f, "{name} unpinned"),
            ControlEntry::BranchMerged(merge) => {
                write!(f, "a branch merged, {} versions set aside", merge.set_aside.len())
            }
            ControlEntry::SetAsideDeleted { name } => write!(f, "{name} deleted"),
            ControlEntry::CheckpointKept { version, .. } => write!(f, "version {version} kept"),
            ControlEntry::StopRecorded { job, by } => write!(f, "job {job} was stopped by {by}"),
            ControlEntry::JobFailed { job, cause } => write!(f, "job {job} failed: {cause}"),
            ControlEntry::JobEnded { job, end, .. } => write!(f, "job {job} ended: {end:?}"),
            ControlEntry::AgentOrdered(signed) => write!(f, "deployments changed by {}", signed.by()),
            ControlEntry::AgentWithdrawn { bundle, .. } => write!(f, "agent {bundle} withdrawn"),
            ControlEntry::AgentPromoted { bundle } => write!(f, "agent {bundle} promoted"),
            ControlEntry::RosterFounded { roster } => write!(f, "{} owners named", roster.owners.len()),
            ControlEntry::Admitted { node, .. } => write!(f, "{node} is invited"),
            ControlEntry::Decided(signed) | ControlEntry::DecidedLate(signed) => {
                write!(f, "members changed by {}", signed.by())
            }
            ControlEntry::OptimizerStateKept { version, .. } => write!(f, "optimizer state of version {version} kept"),
        }
    }
}

/// A member's entry in the membership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    /// The store that the member had when it was taken in. A later store of the same node does not know the votes that
    /// this one gave, so the seat is not its own (I1).
    pub store: StoreId,
}

impl fmt::Display for Seat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "store {}", self.store.short())
    }
}

openraft::declare_raft_types!(
    /// One group: entries are [`LogPayload`], answers are [`Applied`], and a term has one leader, so that the
    /// term alone is the fencing token.
    pub TypeConfig:
        D = LogPayload,
        R = Applied,
        NodeId = NodeId,
        Node = Seat,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, NodeId>,
        AsyncRuntime = ScopedRuntime,
);

pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, Vec<u8>>;
