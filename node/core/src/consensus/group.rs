//! One group on this node.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use openraft::RaftMetrics;
use starling_protocol::control::ModelState;
use starling_protocol::{Lineage, ModelName, NodeId};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::autopilot::Sightings;
use super::awake::AwakeStopwatch;
use super::disk::Disk;
use super::meeting::Meeting;
use super::network::Incoming;
use super::quiet::QuietTimes;
use super::resign::Resigned;
use super::state_machine::StateMachine;
use super::succession::Reigns;
use super::type_config::TypeConfig;
use super::view::LeaderView;
use crate::watch::Sender;

pub(super) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// One run of a group on this node. A group that stopped because of its disk, or that changed its branch, is followed
/// by another run, with the same feeds.
pub(super) struct Group {
    pub(super) raft: Raft,
    pub(super) disk: Disk,
    /// The branch that this run is in.
    pub(super) lineage: Lineage,
    pub(super) incoming: Incoming,
    /// Time at which a leader was last heard.
    pub(super) heard: Mutex<Option<Instant>>,
    /// A leader that is heard and has no quorum, and the time when its survey last said so.
    pub(super) powerless: Mutex<Option<(NodeId, Instant)>>,
    /// The time for which no leader has been heard.
    pub(super) leaderless: Mutex<AwakeStopwatch>,
    /// When a client or a command last needed a leader and found none.
    pub(super) work_seen_at: Mutex<Option<Instant>>,
    pub(super) meeting: Mutex<Meeting>,
    pub(super) resigned: Mutex<Option<Resigned>>,
    /// The last decision on a group without a quorum, in words.
    pub(super) decision: Mutex<Option<String>>,
    /// The node that last called this one into the group.
    pub(super) inviter: Mutex<Option<NodeId>>,
    /// The reason why this node must not lead, if there is one.
    pub(super) unfit: Mutex<Option<String>>,
    /// Whether this node stands for election.
    pub(super) stands: AtomicBool,
    /// Past leaders, and how long each led.
    pub(super) reigns: Mutex<Reigns>,
    /// How long each node has been alive or gone, while this node leads.
    pub(super) sightings: Mutex<Sightings>,
    /// Whether the group's timers are stopped, see `quiet.rs`. It changes only under the lock of `quiet_times`.
    pub(super) quiet: Sender<bool>,
    pub(super) quiet_times: Mutex<QuietTimes>,
    /// The length of the log with which the group last went quiet, as the mesh announces it.
    pub(super) announced_log_len: AtomicU64,
    /// Ends the tasks that watch over this run of the group.
    pub(super) closed: CancellationToken,
    pub(super) model: ModelName,
    pub(super) leadership: Sender<LeaderView>,
    pub(super) state: Sender<Arc<ModelState>>,
}

impl Group {
    /// Whether the log has no entry yet.
    pub(super) fn is_empty(&self) -> bool {
        self.metrics().membership_config.membership().nodes().next().is_none()
    }

    /// Whether `node` votes or learns in the group, as this node's log says.
    pub(super) fn has_member(&self, node: NodeId) -> bool {
        self.metrics().membership_config.membership().get_node(&node).is_some()
    }

    /// Whether this node opened the group to create its model, and has not applied the first entry.
    pub(super) fn awaits_own_first_entry(&self) -> bool {
        self.inviter.lock().is_none() && self.lineage == Lineage::default() && self.state.get().model.is_none()
    }

    pub(super) fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().get()
    }

    pub(super) fn publish(&self, view: LeaderView) {
        self.leadership.modify(|old| {
            let changed = !view.eq_ignoring_time(old);
            match (&old.wait, &view.wait) {
                (None, Some(wait)) => tracing::warn!(model = %self.model, %wait, "the group waits"),
                (Some(_), None) => tracing::info!(model = %self.model, leader = ?view.leader, "the group goes on"),
                (Some(_), Some(_)) | (None, None) => {}
            }
            if view.is_self != old.is_self && !view.is_quiet {
                tracing::info!(model = %self.model, term = view.term.0, leads = view.is_self, "leadership of this node");
            }
            *old = view;
            changed
        });
    }
}
