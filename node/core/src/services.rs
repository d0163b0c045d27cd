//! What the parts of a node work with: made once when it starts, and cheap to clone.

use crate::authorization::Authorization;
use crate::blobs::Blobs;
use crate::consensus::Groups;
use crate::invited::Invited;
use crate::leader::Clock;
use crate::membership::Membership;
use crate::models::Models;
use crate::rollouts::Rollouts;
use crate::watch;
use starling_protocol::NodeId;
use starling_protocol::record::Pause;
use starling_storage::SharedStore;
use starling_transport::SharedTransport;
use std::sync::Arc;

#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) transport: SharedTransport,
    pub(crate) store: SharedStore,
    pub(crate) membership: Arc<Membership>,
    /// Raft groups, one for each model.
    pub(crate) groups: Arc<Groups>,
    /// Who has a say.
    pub(crate) authorization: Arc<Authorization>,
    /// The same with newcomers, for copies and calls.
    pub(crate) invited: Invited,
    /// The directory of models.
    pub(crate) models: Arc<Models>,
    pub(crate) rollouts: Arc<Rollouts>,
    /// Weights, files and task sets.
    pub(crate) blobs: Blobs,
    pub(crate) clock: Clock,
    /// Whether this node gives no compute now.
    pub(crate) pause: watch::Sender<Option<Pause>>,
}

impl Services {
    /// This node.
    pub(crate) fn node(&self) -> NodeId {
        self.transport.local()
    }
}
