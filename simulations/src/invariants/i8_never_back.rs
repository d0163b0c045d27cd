use super::{Conflict, Invariant};
use crate::event::{Event, NodeIx};
use crate::oracle::Oracle;
use starling_protocol::{Branch, ModelName, PolicyVersion};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// I8: a node's branch, term and version of a model never fall, not even by a restart. The promise is broken if one of
/// them falls although the node's disk was not lost: terms and versions are compared within a branch, and by their
/// generation. A node whose disk takes no writes is excused for its terms: it may have seen one that it could not
/// store, and it has answered no other node in it.
#[derive(Debug, Default)]
pub(super) struct NeverBack {
    /// Nodes whose disks have failed in this run.
    frail: BTreeSet<NodeIx>,
    branches: BTreeMap<(NodeIx, ModelName), Branch>,
    terms: LastValues,
    applied: LastValues,
    served: LastValues,
}

/// The last term or version of each node and model: both count in the same way.
type LastValues = BTreeMap<(NodeIx, ModelName), PolicyVersion>;

fn rises(
    seen: &mut LastValues,
    node: NodeIx,
    model: &ModelName,
    now: PolicyVersion,
    what: &str,
) -> Result<(), Conflict> {
    // Of two branches of the same generation either may have the greater numbers.
    let falls =
        |before: PolicyVersion| before > now && (before.mark() == now.mark() || before.generation() > now.generation());
    match seen.insert((node, model.clone()), now) {
        Some(before) if falls(before) => Err(format!("node {}: {what} of {model} fell from {before} to {now}", node.0)),
        _ => Ok(()),
    }
}

impl Invariant for NeverBack {
    fn name(&self) -> &'static str {
        "I8 term and version never fall"
    }
    fn on_event(&mut self, _at: Duration, event: &Event, oracle: &Oracle) -> Result<(), Conflict> {
        match event {
            Event::Crashed { node, disk_lost, .. } => {
                // An engine's weights are gone with its process.
                self.served.retain(|(n, _), _| n != node);
                if *disk_lost {
                    self.branches.retain(|(n, _), _| n != node);
                    self.terms.retain(|(n, _), _| n != node);
                    self.applied.retain(|(n, _), _| n != node);
                }
                Ok(())
            }
            Event::Fault { kind: "disk_fails", begins: true, groups } => {
                self.frail.extend(groups.iter().flatten());
                Ok(())
            }
            Event::Entered { node, model, lineage, .. } => {
                // The node left these versions behind at the fork, so its new ones may be lower.
                let key = (*node, model.clone());
                for seen in [&mut self.applied, &mut self.served] {
                    if seen.get(&key).is_some_and(|v| !lineage.contains(*v)) {
                        seen.remove(&key);
                    }
                }
                match self.branches.insert(key, lineage.branch) {
                    Some(before) if before > lineage.branch => {
                        Err(format!("node {} left {before} of {model} for {}, which is less", node.0, lineage.branch))
                    }
                    _ => Ok(()),
                }
            }
            Event::Leads { node, .. } if self.frail.contains(node) => Ok(()),
            Event::Leads { node, model, term, .. } => {
                // A node that just joined a branch knows no term of it before it hears of the leader.
                let branch = self.branches.get(&(*node, model.clone())).copied().unwrap_or_default();
                if term.mark() != u64::from(branch.mark()) {
                    return Ok(());
                }
                rises(&mut self.terms, *node, model, PolicyVersion(term.0), "the term")
            }
            // The node may finish loading or applying a version of the branch that it left meanwhile.
            Event::Applied { node, model, version, .. } | Event::Served { node, model, version, .. }
                if !oracle.lineage_of(*node, model).contains(*version) =>
            {
                Ok(())
            }
            Event::Applied { node, model, version, .. } => {
                rises(&mut self.applied, *node, model, *version, "the version")
            }
            Event::Served { node, model, version, .. } => {
                rises(&mut self.served, *node, model, *version, "the version served")
            }
            _ => Ok(()),
        }
    }
}
