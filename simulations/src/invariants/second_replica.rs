use super::{Conflict, Invariant};
use crate::event::{Event, NodeIx};
use crate::oracle::Oracle;
use crate::scenario::Scenario;
use starling_protocol::{ModelName, PolicyVersion};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The time within which every node learns that another one has come, or has room again.
const NOTICED: Duration = Duration::from_secs(15);
/// The faults that leave all links and disks working.
const HARMLESS: [&str; 7] = ["crash", "stop", "churn", "mass_leave", "join", "slow_device", "clock_jump"];

/// A committed step's weights have a second replica whenever a node could hold one. The promise is broken if a step
/// names a replica whose disk lacks the weights, or if it names only the leader although
///
/// - the model has further voters with room, one of which must have been reachable to commit the step, or
/// - another invited server or witness has been up for a while, without any fault of a link or a disk.
#[derive(Debug, Default)]
pub(super) struct SecondReplica {
    /// The invited servers and witnesses that do not lie.
    eligible: BTreeSet<NodeIx>,
    started_at: BTreeMap<NodeIx, Duration>,
    /// The voters in each node's view, and the time since which they have been the same.
    voters: BTreeMap<(NodeIx, ModelName), (Vec<NodeIx>, Duration)>,
    all_faults: Faults,
    disk_faults: Faults,
    /// Nodes that may have lost weights which they once had.
    damaged: BTreeSet<NodeIx>,
    checked: BTreeSet<(ModelName, PolicyVersion)>,
}

#[derive(Debug, Default)]
struct Faults {
    active: u32,
    changed_at: Duration,
}

impl Faults {
    fn note(&mut self, at: Duration, begins: bool) {
        self.active = self.active.saturating_add_signed(if begins { 1 } else { -1 });
        self.changed_at = at;
    }

    fn are_over(&self, at: Duration) -> bool {
        self.active == 0 && at >= self.changed_at + NOTICED
    }
}

impl SecondReplica {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let mut eligible = BTreeSet::new();
        for (index, (name, group)) in (0..).zip(scenario.node_names()) {
            let group = &scenario.nodes[group];
            eligible.extend((group.role.holds() && scenario.helps(&name, group)).then_some(NodeIx(index)));
        }
        Self { eligible: &eligible - &scenario.strangers(), ..Self::default() }
    }

    /// A node beside the `leader` that could have held the weights.
    fn possible_replica(&self, at: Duration, leader: NodeIx, model: &ModelName, oracle: &Oracle) -> Option<NodeIx> {
        let is_other = |node: &&NodeIx| **node != leader && self.eligible.contains(node) && oracle.up.contains(node);
        // The voters are sampled once a second, and a leader that has lost its quorum for good goes on without them.
        let is_first_branch = oracle.lineage_of(leader, model) == Default::default();
        if let Some((voters, since)) = self.voters.get(&(leader, model.clone()))
            && voters.len() > 2
            && is_first_branch
            && at >= *since + NOTICED
            && self.disk_faults.are_over(at)
        {
            return voters.iter().find(is_other).copied();
        }
        let is_known = |node: &NodeIx| at >= self.started_at[node].max(self.started_at[&leader]) + NOTICED;
        self.eligible.iter().filter(is_other).copied().find(is_known).filter(|_| self.all_faults.are_over(at))
    }
}

impl Invariant for SecondReplica {
    fn name(&self) -> &'static str {
        "a step's weights have a second replica"
    }
    fn on_event(&mut self, at: Duration, event: &Event, oracle: &Oracle) -> Result<(), Conflict> {
        match event {
            Event::Started { node } => drop(self.started_at.insert(*node, at)),
            Event::Voters { node, model, voters } => {
                drop(self.voters.insert((*node, model.clone()), (voters.clone(), at)))
            }
            Event::Crashed { node, disk_lost: true, .. } => self.damaged.extend([node]),
            Event::Fault { kind: "disk_corrupt", groups, .. } => self.damaged.extend(groups.iter().flatten()),
            Event::Fault { kind, begins, .. } if !HARMLESS.contains(kind) => {
                self.all_faults.note(at, *begins);
                if matches!(*kind, "disk_full" | "disk_fails") {
                    self.disk_faults.note(at, *begins);
                }
            }
            Event::Applied { node, model, version, holders, lacks_weights, .. } => {
                // A node that applies a step late may have deleted its weights already.
                if *lacks_weights && *version == oracle.newest(model) && !self.damaged.contains(node) {
                    return Err(format!("version {version} names node {} as a replica, whose disk lacks it", node.0));
                }
                if let [leader] = holders[..]
                    && self.checked.insert((model.clone(), *version))
                    && let Some(other) = self.possible_replica(at, leader, model, oracle)
                {
                    return Err(format!(
                        "only node {} holds version {version}, although node {} could",
                        leader.0, other.0
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
