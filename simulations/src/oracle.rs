//! The oracle: the promises made to clients, and the place of every rollout and version. The checkers compare nodes
//! with it.
//!
//! It is built from events alone and never asks a node.

use crate::event::{Event, NodeIx};
use crate::recovery::Recovery;
use crate::scenario::Scenario;
use crate::waits::Waits;
use starling_protocol::{Hash, Lineage, ModelName, PolicyVersion, RolloutId, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The history of a rollout.
#[derive(Clone, Debug, Default)]
pub struct RolloutFacts {
    /// The oldest version that sampled one of its trained tokens.
    pub oldest: Option<PolicyVersion>,
    /// The client that sealed it.
    pub by: Option<NodeIx>,
    /// Its model; `None` until a client seals it.
    pub model: Option<ModelName>,
    /// Whether it was forged, and must never be trained on.
    pub forged: bool,
    /// Time at which its client got the acknowledgement.
    pub acknowledged: Option<Duration>,
    /// Number of disks in that acknowledgement: fewer than the job's `replication` if fewer holders were alive.
    pub promised: u32,
    /// Nodes whose disks have it, synced.
    pub durable: BTreeSet<NodeIx>,
    /// Nodes whose disks have it, not synced yet.
    pub written: BTreeSet<NodeIx>,
    /// Nodes that had it durably until their disk was lost, with the time; `None` if the rollout rotted there, which
    /// nobody notices before it is read.
    pub destroyed: BTreeMap<NodeIx, Option<Duration>>,
    /// Versions whose steps consumed it: at most one of each history.
    pub consumed_by: BTreeSet<PolicyVersion>,
    /// Whether a node deleted it.
    pub deleted: bool,
}

/// A committed step, as its first event described it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepFacts {
    /// The version that it was trained from.
    pub parent: PolicyVersion,
    pub term: Term,
    /// Hash of its weights.
    pub weights: Hash,
    /// Rollouts that it consumed.
    pub consumed: Vec<RolloutId>,
}

#[derive(Debug, Default)]
pub struct Oracle {
    /// Nodes whose process runs.
    pub up: BTreeSet<NodeIx>,
    pub rollouts: BTreeMap<RolloutId, RolloutFacts>,
    /// Rollouts not synced yet, by node: a sync makes them durable, and a power failure undoes them.
    unsynced: BTreeMap<NodeIx, Vec<RolloutId>>,
    /// Committed steps by model and version.
    pub steps: BTreeMap<(ModelName, PolicyVersion), StepFacts>,
    /// Hash of each model's first weights.
    pub first_weights: BTreeMap<ModelName, Hash>,
    /// Newest version served, by node and model.
    pub served: BTreeMap<(NodeIx, ModelName), PolicyVersion>,
    /// Newest version applied, by node and model.
    pub applied: BTreeMap<(NodeIx, ModelName), PolicyVersion>,
    /// The branches of the nodes, by node and model.
    pub lineages: BTreeMap<(NodeIx, ModelName), Lineage>,
    /// Marks of consumed rollouts on the nodes' disks. After a power failure a node's marks are unknown until it writes
    /// them again.
    pub marks: BTreeMap<NodeIx, BTreeMap<RolloutId, PolicyVersion>>,
    /// Terms in which some node led.
    led: BTreeSet<(ModelName, Term)>,
    /// Times without a step, by model.
    pub waits: Waits,
    /// Time until all servers had the newest weights after the last fault.
    pub recovery: Recovery,
    /// Totals for people.
    pub counts: Counts,
}

/// Totals of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Counts {
    /// Steps committed, over all models.
    pub steps: u64,
    /// Terms in which some node led, over all models.
    pub terms: u64,
    /// Episodes that were leased to clients.
    pub episodes: u64,
    pub acknowledged: u64,
    pub consumed: u64,
    /// Processes that ended in a crash.
    pub crashes: u64,
    /// Faults that began.
    pub faults: u64,
}

impl Oracle {
    /// The oracle of a run of `scenario`.
    #[must_use]
    pub fn new(scenario: &Scenario) -> Self {
        Self { waits: Waits::new(scenario), recovery: Recovery::new(scenario), ..Self::default() }
    }
    /// The model's job begins.
    pub fn begin(&mut self, at: Duration, model: ModelName) {
        self.waits.begin(at, model, &self.up);
    }
    /// The branch of `model` that a node is in; the model's first branch as long as it is in none.
    #[must_use]
    pub fn lineage_of(&self, node: NodeIx, model: &ModelName) -> Lineage {
        self.lineages.get(&(node, model.clone())).cloned().unwrap_or_default()
    }
    /// The greatest branch of `model` among the nodes that are up: all nodes must join it once they meet.
    #[must_use]
    pub fn lineage(&self, model: &ModelName) -> Lineage {
        let branches = self.up.iter().map(|node| self.lineage_of(*node, model));
        branches.max_by_key(|l| l.branch).unwrap_or_default()
    }
    /// The newest version of `model` committed in that branch.
    #[must_use]
    pub fn newest(&self, model: &ModelName) -> PolicyVersion {
        let lineage = self.lineage(model);
        let all = (model.clone(), PolicyVersion(0))..=(model.clone(), PolicyVersion(u64::MAX));
        let mut steps = self.steps.range(all).rev().map(|((_, v), _)| *v);
        steps.find(|v| lineage.contains(*v)).unwrap_or_default()
    }
    /// Whether `late` is `early`, or descends from it.
    #[must_use]
    pub fn descends(&self, model: &ModelName, late: PolicyVersion, early: PolicyVersion) -> bool {
        let mut at = late;
        while at.mark() != early.mark() && at.steps() > early.steps() {
            let Some(step) = self.steps.get(&(model.clone(), at)) else { return false };
            at = step.parent;
        }
        at.mark() == early.mark() && at >= early
    }
    /// Whether `steps` steps of `model` were committed in any of its branches.
    #[must_use]
    pub fn has_made(&self, model: &ModelName, steps: u64) -> bool {
        let all = (model.clone(), PolicyVersion(0))..=(model.clone(), PolicyVersion(u64::MAX));
        self.steps.range(all).any(|((_, version), _)| version.steps() >= steps)
    }
    /// Hash of the weights of a version.
    #[must_use]
    pub fn weights(&self, model: &ModelName, version: PolicyVersion) -> Option<Hash> {
        if version == PolicyVersion(0) {
            return self.first_weights.get(model).copied();
        }
        self.steps.get(&(model.clone(), version)).map(|s| s.weights)
    }

    /// Takes an event in, before the checkers see it.
    pub fn on_event(&mut self, at: Duration, event: &Event) {
        match event {
            Event::Started { node } => {
                self.up.insert(*node);
            }
            Event::Crashed { node, power_loss, disk_lost } => {
                self.counts.crashes += 1;
                self.up.remove(node);
                self.served.retain(|(n, _), _| n != node);
                if *power_loss || *disk_lost {
                    for id in self.unsynced.remove(node).unwrap_or_default() {
                        self.rollouts.entry(id).or_default().written.remove(node);
                    }
                }
                if *power_loss || *disk_lost {
                    self.marks.remove(node);
                }
                if *disk_lost {
                    self.lineages.retain(|(n, _), _| n != node);
                    self.applied.retain(|(n, _), _| n != node);
                    for facts in self.rollouts.values_mut() {
                        if facts.durable.remove(node) {
                            facts.destroyed.insert(*node, Some(at));
                        }
                    }
                }
            }
            Event::Fault { begins: true, .. } => self.counts.faults += 1,
            Event::Entered { node, model, lineage, .. } => {
                self.lineages.insert((*node, model.clone()), lineage.clone());
            }
            Event::MarkedConsumed { node, rollout, version } => {
                self.marks.entry(*node).or_default().insert(*rollout, *version);
            }
            Event::Unmarked { node, rollout } => {
                self.marks.entry(*node).or_default().remove(rollout);
            }
            Event::Applied { node, model, parent, version, term, weights, consumed, .. } => {
                self.applied.insert((*node, model.clone()), *version);
                for id in consumed {
                    let facts = self.rollouts.entry(*id).or_default();
                    if facts.consumed_by.is_empty() {
                        self.counts.consumed += 1;
                    }
                    facts.consumed_by.insert(*version);
                }
                self.steps.entry((model.clone(), *version)).or_insert_with(|| {
                    self.counts.steps += 1;
                    self.waits.step(at, model, version.steps());
                    StepFacts { parent: *parent, term: *term, weights: *weights, consumed: consumed.clone() }
                });
            }
            Event::Stored { node, rollout } => {
                self.rollouts.entry(*rollout).or_default().written.insert(*node);
                self.unsynced.entry(*node).or_default().push(*rollout);
            }
            Event::Synced { node } => {
                for id in self.unsynced.remove(node).unwrap_or_default() {
                    let facts = self.rollouts.entry(id).or_default();
                    if facts.written.remove(node) {
                        facts.durable.insert(*node);
                    }
                }
            }
            Event::Deleted { node, rollout } => {
                let facts = self.rollouts.entry(*rollout).or_default();
                facts.written.remove(node);
                facts.durable.remove(node);
                facts.deleted = true;
            }
            Event::Rotted { node, rollout } => {
                let facts = self.rollouts.entry(*rollout).or_default();
                facts.written.remove(node);
                if facts.durable.remove(node) {
                    facts.destroyed.insert(*node, None);
                }
            }
            Event::Granted { .. } => self.counts.episodes += 1,
            Event::Sealed { node, rollout, model, oldest, forged, .. } => {
                let facts = self.rollouts.entry(*rollout).or_default();
                facts.by = Some(*node);
                facts.oldest = *oldest;
                facts.model = Some(model.clone());
                facts.forged = *forged;
            }
            Event::Acknowledged { rollout, promised, .. } => {
                self.counts.acknowledged += 1;
                let facts = self.rollouts.entry(*rollout).or_default();
                (facts.acknowledged, facts.promised) = (Some(at), *promised);
            }
            Event::Served { node, model, version, .. } => {
                self.served.insert((*node, model.clone()), *version);
            }
            Event::Leads { model, term, is_self: true, .. } => {
                if self.led.insert((model.clone(), *term)) {
                    self.counts.terms += 1;
                }
            }
            Event::Fault { .. }
            | Event::Healed
            | Event::Leads { .. }
            | Event::Voters { .. }
            | Event::Decided { .. }
            | Event::SetAside { .. }
            | Event::Read { .. }
            | Event::Released { .. }
            | Event::Trained { .. }
            | Event::AskedUncheckable { .. }
            | Event::TrainedOnForeign { .. }
            | Event::Summed { .. }
            | Event::AskedForParts { .. }
            | Event::Gauge { .. }
            | Event::Waits { .. } => {}
        }
        self.waits.on_event(at, event, &self.up);
        let mut recovery = std::mem::take(&mut self.recovery);
        recovery.on_event(at, event, self);
        self.recovery = recovery;
    }
}
