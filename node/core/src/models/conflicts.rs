//! Models of one name, which parts of the mesh have created while they could not see each other.
//!
//! A node means one model by a name: the one whose group it is in, or else the first that it has heard of. Its episodes
//! and its tokenizer belong to that one, so it turns to another only if that one is dropped.

use super::{DirectoryEntry, Models};
use starling_protocol::roster::Level;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::{ModelId, ModelName, NodeId};
use starling_transport::Verdict;

/// The other models of one name that a node remembers.
const NAMESAKES_MAX: usize = 8;

/// A name that several models have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameConflict {
    pub name: ModelName,
    /// The voters of the model that this node uses.
    pub used: Vec<NodeId>,
    /// The voters of each other model.
    pub others: Vec<Vec<NodeId>>,
}

impl Models {
    /// The id of the model that this node means by the name `model`.
    #[must_use]
    pub fn id_of(&self, model: &ModelName) -> Option<ModelId> {
        self.lock().get(model)?.announced.id
    }

    /// Takes an announcement of another model than the known one of its name. Returns `None` if `a` is of the known
    /// model, or is to replace it.
    pub(super) fn on_namesake(&self, from: NodeId, a: &ModelAnnouncement) -> Option<Verdict> {
        let id = a.id.filter(|_| ModelId::differ(a.id, self.id_of(&a.model)))?;
        let is_own = from == self.transport.local();
        let level = |node| self.authorization.level_for(&a.model, node);
        // The known model's roster may lack a node that was away when it was founded.
        if !is_own && (level(from) == Level::ShutOut || !self.authorization.has(from)) {
            return Some(Verdict::Ignore);
        }
        let mut known = self.lock();
        let entry = known.get_mut(&a.model)?;
        let is_void = entry.announced.dropped || level(entry.from) == Level::ShutOut;
        if is_own || is_void && !entry.is_member && !a.dropped {
            known.remove(&a.model);
            drop(known);
            if !is_own {
                self.authorization.retire(&a.model);
            }
            return None;
        }
        if a.dropped {
            entry.namesakes.remove(&id);
        } else if entry.namesakes.len() < NAMESAKES_MAX || entry.namesakes.contains_key(&id) {
            entry.namesakes.insert(id, a.voters.clone());
        }
        Some(Verdict::Accept)
    }

    /// The names that several models have, of which at least one besides this node's has a live voter.
    #[must_use]
    pub fn conflicts(&self) -> Vec<NameConflict> {
        let mut conflicts: Vec<NameConflict> = self.lock().values().filter_map(DirectoryEntry::conflict).collect();
        for conflict in &mut conflicts {
            conflict.others.retain(|voters| voters.iter().any(|voter| self.membership.is_live(*voter)));
        }
        conflicts.retain(|conflict| !conflict.others.is_empty() && !self.is_private(&conflict.name));
        conflicts
    }

    /// Whether a command for `model` could reach another model than its author means. On a member it cannot.
    pub(super) fn is_ambiguous(&self, model: &ModelName) -> bool {
        let may_be = self.lock().get(model).is_some_and(|entry| !entry.is_member && !entry.namesakes.is_empty());
        may_be && self.conflicts().iter().any(|conflict| conflict.name == *model)
    }
}

impl DirectoryEntry {
    fn conflict(&self) -> Option<NameConflict> {
        (!self.announced.dropped && !self.namesakes.is_empty()).then(|| NameConflict {
            name: self.announced.model.clone(),
            used: self.announced.voters.clone(),
            others: self.namesakes.values().cloned().collect(),
        })
    }
}

impl std::fmt::Display for NameConflict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let list = |voters: &Vec<NodeId>| voters.iter().map(NodeId::short).collect::<Vec<_>>().join(" and ");
        let others = self.others.iter().map(list).collect::<Vec<_>>().join("; another is on ");
        write!(
            f,
            "{} different models are named {}. This node uses the one on the servers {}; another is on {others}",
            self.others.len() + 1,
            self.name,
            list(&self.used)
        )
    }
}
