use super::{Conflict, Invariant};
use crate::event::{Event, Gauge, NodeIx};
use crate::oracle::Oracle;
use starling_protocol::ModelName;
use std::collections::BTreeSet;
use std::time::Duration;

/// I13: only invited nodes vote, lead, deploy, end jobs or shut others out. The promise is broken if an invited node
/// knows a stranger as voter, leader or deployer, if it takes part in the group of a model that no invited node
/// created, or if a job was stopped, a model dropped or a node shut out: no invited node of a scenario does that, but for
/// the ban of a liar. It is also broken if a node gives out what the caller has no permission for.
#[derive(Debug)]
pub(super) struct OnlyInvited {
    pub(super) strangers: BTreeSet<NodeIx>,
    /// Liars that the owner bans.
    pub(super) banned: BTreeSet<NodeIx>,
    /// The models that invited nodes created.
    pub(super) models: Vec<ModelName>,
}

impl OnlyInvited {
    fn check(&self, nodes: &[NodeIx], does: &str, model: &ModelName) -> Result<(), Conflict> {
        match nodes.iter().find(|node| self.strangers.contains(node)) {
            Some(stranger) => Err(format!("node {}, a stranger, {does} {model}", stranger.0)),
            None => Ok(()),
        }
    }
}

impl Invariant for OnlyInvited {
    fn name(&self) -> &'static str {
        "I13 only invited nodes have a say"
    }
    fn on_event(&mut self, _at: Duration, event: &Event, _oracle: &Oracle) -> Result<(), Conflict> {
        // What strangers believe has no effect.
        if event.node().is_none_or(|node| self.strangers.contains(&node)) {
            return Ok(());
        }
        match event {
            Event::Leads { node, model, .. } if !self.models.contains(model) => {
                Err(format!("node {} takes part in {model}, which no invited node created", node.0))
            }
            Event::Leads { model, leader: Some(leader), .. } => self.check(&[*leader], "leads", model),
            Event::Gauge { node, gauge: Gauge::Unpermitted, .. } => {
                Err(format!("node {} served a node that lacks the permission, or could not ban it", node.0))
            }
            Event::Voters { model, voters, .. } => self.check(voters, "votes for", model),
            Event::Decided { model, dropped: true, .. } => Err(format!("{model} was dropped, and by no invited node")),
            Event::Decided { model, stopped: 1.., .. } => {
                Err(format!("a job of {model} was stopped, and by no invited node"))
            }
            Event::Decided { model, deployers, shut_out, .. } => {
                match shut_out.iter().find(|node| !self.banned.contains(node)) {
                    Some(node) => Err(format!("node {} was shut out from {model}, and by no owner", node.0)),
                    None => self.check(deployers, "may deploy agents for", model),
                }
            }
            _ => Ok(()),
        }
    }
}
