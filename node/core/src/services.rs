//! What the parts of a node work with: made once when it starts, and cheap to clone.

use crate::access::authorization::Authorization;
use crate::access::invited::Invited;
use crate::blobs::Blobs;
use crate::consensus::{Groups, ProposeError, majority};
use crate::leader::Clock;
use crate::membership::Membership;
use crate::models::Models;
use crate::rollouts::Rollouts;
use crate::watch;
use starling_protocol::record::Pause;
use starling_protocol::{Hash, ModelId, ModelName, NodeId, placement};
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

    /// The id of the model that this node means by the name `model`.
    pub(crate) fn model_id(&self, model: &ModelName) -> Option<ModelId> {
        self.groups.model_id(model).or_else(|| self.models.id_of(model))
    }

    /// The other live nodes that can hold `manifests`, best first. If there is none, a single replica has to do.
    ///
    /// # Errors
    /// If there is none while the model's quorum is missing. It may be back a moment later, and would then commit an
    /// entry whose data is on this node alone.
    pub(crate) fn second_holders(&self, model: &ModelName, key: Hash) -> Result<Vec<NodeId>, ProposeError> {
        // Holders and voters are counted in one view of the membership.
        let others = self.membership.of_holders(|r| (r.node != self.node()).then(|| (r.node, r.takes_rollouts())));
        let takers =
            others.iter().filter(|(node, takes)| *takes && self.invited.has_for(model, *node)).map(|(node, _)| *node);
        let (order, voters) = (placement::holders(key, takers, usize::MAX), self.groups.voters(model));
        let is_live = |voter: &&NodeId| **voter == self.node() || others.iter().any(|(node, _)| node == *voter);
        if order.is_empty() && !voters.is_empty() && voters.iter().filter(is_live).count() < majority(voters.len()) {
            return Err(ProposeError::NoQuorum(self.groups.why_nothing_passes(model)));
        }
        Ok(order)
    }
}
