//! One group on this node, as everything but its supervisor sees it.

use std::sync::Arc;

use openraft::RaftMetrics;
use starling_protocol::control::ModelState;
use starling_protocol::{Lineage, ModelId, ModelName, NodeId, Term};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::consensus::log::disk::Disk;
use crate::consensus::log::state_machine::StateMachine;
use crate::consensus::log::type_config::TypeConfig;
use crate::consensus::rpc::acknowledged::Acknowledged;
use crate::consensus::rpc::incoming::Incoming;
use crate::consensus::rules::state::{Event, GroupState};
use crate::consensus::view::LeaderView;
use crate::watch::{Receiver, Sender};

pub(super) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// An event for the supervisor, and whom to tell when it is handled.
pub(super) type Mail = (Event, Option<oneshot::Sender<()>>);

/// One run of a group on this node. A group that stopped because of its disk, or that changed its branch, is followed
/// by another run, with the same feeds.
pub(super) struct Group {
    pub(super) model: ModelName,
    /// The branch that this run is in.
    pub(super) lineage: Lineage,
    /// The term of the stored vote when this run began. openraft's first metrics lack it.
    pub(super) first_term: Term,
    pub(super) raft: Raft,
    pub(super) disk: Disk,
    pub(super) incoming: Incoming,
    pub(super) acknowledged: Acknowledged,
    pub(super) events: mpsc::Sender<Mail>,
    pub(super) supervised: Receiver<GroupState>,
    pub(super) quiet: Receiver<bool>,
    /// Ends the supervisor of this run, and its child tasks.
    pub(super) closed: CancellationToken,
    pub(super) leadership: Sender<LeaderView>,
    pub(super) state: Sender<Arc<ModelState>>,
}

impl Group {
    /// Reads the supervisor's state. The supervisor waits meanwhile, so `read` must take no lock.
    pub(super) fn read<T>(&self, read: impl FnOnce(&GroupState) -> T) -> T {
        read(&self.supervised.borrow())
    }

    /// Returns once the supervisor has handled `event`, or has ended.
    pub(super) async fn tell(&self, event: impl Into<Event>) {
        let (done, handled) = oneshot::channel();
        if self.events.send((event.into(), Some(done))).await.is_ok() {
            let _ended = handled.await;
        }
    }

    /// Sends `event` without waiting. A full queue drops it, so this is only for events that come again while they matter.
    pub(super) fn notify(&self, event: impl Into<Event>) {
        let _full_or_ended = self.events.try_send((event.into(), None));
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.quiet.get()
    }

    /// Returns once no meeting pauses this branch's steps.
    pub(super) async fn unpaused(&self) {
        while let Some(until) = self.read(|state| state.meeting.paused_until(Instant::now())) {
            sleep_until(until).await;
        }
    }

    pub(super) fn inviter(&self) -> Option<NodeId> {
        self.read(|state| state.inviter)
    }

    /// Whether the log has no entry yet.
    pub(super) fn is_empty(&self) -> bool {
        self.metrics().membership_config.membership().nodes().next().is_none()
    }

    /// Whether `node` votes or learns in the group, as this node's log says.
    pub(super) fn has_member(&self, node: NodeId) -> bool {
        self.metrics().membership_config.membership().get_node(&node).is_some()
    }

    /// The id of the model in the log, or else of the one that the group is reserved for.
    pub(super) fn model_id(&self) -> Option<ModelId> {
        let logged = self.state.get().roster.model_id();
        logged.or_else(|| self.read(|state| state.reserved?.0))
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
