//! Deployed agents, as leaders offer them: the choice of the bundle that runs an episode.

use starling_protocol::assignment::Assignment;
use starling_protocol::deployment::{Bundle, Offer, SignedOrder};
use starling_protocol::signed::Verifier;
use starling_protocol::{ModelName, NodeId};
use std::collections::BTreeMap;

/// This node runs no deployed agent of a model. Other nodes may, and the leader's next offer may change it.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum AgentError {
    #[error("{0}: its leader has not said yet what to run")]
    NoOffer(ModelName),
    #[error("{0}: no agent is deployed")]
    NotDeployed(ModelName),
    #[error("{model}: its leader offers an agent that {} did not deploy", .by.short())]
    Forged { model: ModelName, by: NodeId },
    #[error("{model}: its agent is deployed by {}, from whom this node takes none", .by.short())]
    UntrustedDeployer { model: ModelName, by: NodeId },
}

/// The newest offer of each model's leader.
#[derive(Debug, Default)]
pub(super) struct Agents {
    heard: BTreeMap<ModelName, Heard>,
}

#[derive(Debug)]
struct Heard {
    offer: Option<Offer>,
    /// The reason why this node does not run the offered agent.
    refused: Option<AgentError>,
}

impl Agents {
    /// Takes the offer of `model`'s leader. The client itself checks the deployer's signature; with `from`, it runs
    /// only those nodes' agents.
    pub(super) fn note(&mut self, model: &ModelName, offer: Option<Offer>, from: &[NodeId], verifier: &dyn Verifier) {
        if self.heard.get(model).is_some_and(|h| h.offer == offer) {
            return;
        }
        let refused = |order: &SignedOrder| {
            let by = order.by();
            if !model.is_among(std::slice::from_ref(&order.order.model)) || !order.is_authentic(verifier) {
                Some(AgentError::Forged { model: model.clone(), by })
            } else if !from.is_empty() && !from.contains(&by) {
                Some(AgentError::UntrustedDeployer { model: model.clone(), by })
            } else {
                None
            }
        };
        let mut orders =
            offer.iter().flat_map(|o| std::iter::once(&o.main).chain(o.canary.iter().map(|(order, _)| order)));
        let refused = orders.find_map(refused);
        self.heard.insert(model.clone(), Heard { offer, refused });
    }

    /// The reason why this node runs no offered agent of `model`. Such an offer is looked at again, and no episodes are
    /// claimed for it.
    pub(super) fn refused(&self, model: &ModelName) -> Option<&AgentError> {
        self.heard.get(model)?.refused.as_ref()
    }

    /// The agent that runs `episode`.
    ///
    /// # Errors
    /// When this node has none that it runs.
    pub(super) fn choose(&self, episode: &Assignment) -> Result<Bundle, AgentError> {
        let model = &episode.model;
        let heard = self.heard.get(model).ok_or_else(|| AgentError::NoOffer(model.clone()))?;
        match (&heard.refused, heard.offer.as_ref().and_then(|o| o.choose(episode))) {
            (Some(why), _) => Err(why.clone()),
            (None, Some(bundle)) => Ok(bundle.clone()),
            (None, None) => Err(AgentError::NotDeployed(model.clone())),
        }
    }
}
