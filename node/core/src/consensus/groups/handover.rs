//! Handing leadership over at a step boundary.

use starling_protocol::planted::{self, Bug};
use starling_protocol::roster::Level;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use starling_protocol::control::ModelState;
use starling_protocol::record::{Fitness, NodeRecord};
use starling_protocol::{ModelName, NodeId, Timestamp};
use tokio::time::{sleep, timeout};

use super::Groups;
use super::group::Group;
use crate::consensus::rules::candidates::{Workload, successor};
use crate::consensus::rules::succession::Occasion;

/// The fitness of a node's device for a model, as its record says.
fn fitness_of(record: &NodeRecord, model: &ModelName) -> Fitness {
    let is_unfit = record.unserved.iter().any(|unserved| unserved.model == *model && !unserved.restarts);
    let unhosted = if is_unfit { Fitness::TooSmall } else { Fitness::Unknown };
    record.models.iter().find(|h| h.model == *model).map_or(unhosted, |h| h.fitness)
}

/// A running job that trains, with its leader. Older jobs sort first.
#[derive(PartialEq, PartialOrd)]
struct LedJob {
    submitted: Timestamp,
    model: ModelName,
    leader: NodeId,
}

impl LedJob {
    fn of(group: &Group) -> Option<Self> {
        let submitted = group.state.get().running_job().filter(|job| job.spec.steps > 0)?.at;
        Some(Self { submitted, model: group.model.clone(), leader: group.leadership.get().leader? })
    }
}

impl Groups {
    /// Marks this node as leaving: it stands in no election any more, and hands over the groups that it leads.
    pub fn set_draining(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    /// Marks this node as one that gives no compute for now: it keeps its votes, hands over the groups that it leads, and
    /// stands in no election unless nobody else can be elected.
    pub(crate) fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Ordering::Relaxed);
    }

    pub(super) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    /// Notes the fitness of this node's device for the models in its record. It forgets all others, as its peers do, or
    /// they would disagree on who stands for election.
    pub(crate) fn set_fitness(&self, fitness: impl Iterator<Item = (ModelName, Fitness)>) {
        *self.fitness.lock() = fitness.collect();
    }

    /// The fitness of this node's device for training `model`, as far as it is known.
    #[must_use]
    pub fn fitness(&self, model: &ModelName) -> Fitness {
        self.fitness.lock().get(model).copied().unwrap_or_default()
    }

    /// The fitness of `node`'s device for training `model`, as far as this node knows.
    pub(crate) fn fitness_at(&self, node: NodeId, model: &ModelName) -> Fitness {
        if node == self.node {
            return self.fitness(model);
        }
        self.membership.of_record(node, |r| fitness_of(r, model)).unwrap_or(Fitness::Unknown)
    }

    /// Whether `node` is to host the model: it may, and the model was moved to it, or no node that it was moved to is
    /// alive.
    pub(crate) fn serves(&self, node: NodeId, state: &ModelState) -> bool {
        let is_invited = |model| self.level_for(model, node) >= Level::Invited || planted::has(Bug::ServeStrangers);
        self.is_chosen(node, &state.servers) && state.model.as_ref().is_none_or(is_invited)
    }

    /// Whether this node's operator lets it serve `model`.
    #[must_use]
    pub fn may_serve(&self, model: &ModelName) -> bool {
        self.config.served_models.is_empty() || model.is_among(&self.config.served_models)
    }

    /// Whether a model that was moved to `chosen` is to be served by `node`.
    pub(crate) fn is_chosen(&self, node: NodeId, chosen: &BTreeSet<NodeId>) -> bool {
        chosen.is_empty() || chosen.contains(&node) || !chosen.iter().any(|n| self.membership.is_live(*n))
    }

    /// The voter to which this node should give the leadership of `model` now, if there is one.
    pub(crate) fn successor(&self, model: &ModelName, occasion: Occasion<'_>) -> Option<NodeId> {
        self.successor_within(0, model, occasion)
    }

    /// Gives a better voter a moment to confirm the entry that has just been committed. A distant one is never the first
    /// to do so, and would never be the successor.
    pub(crate) async fn await_successor(&self, model: &ModelName, occasion: Occasion<'_>) {
        let confirmed = async {
            while self.successor_within(1, model, occasion).is_some() && self.successor(model, occasion).is_none() {
                sleep(self.config.heartbeat / 20).await;
            }
        };
        let delay = self.group(model).map(|group| self.facts(&group).delay_of_voters()).unwrap_or_default();
        let _too_late = timeout(self.config.heartbeat + delay, confirmed).await;
    }

    fn successor_within(&self, lag: u64, model: &ModelName, occasion: Occasion<'_>) -> Option<NodeId> {
        let group = self.group(model).filter(|group| group.leadership.get().is_self)?;
        let facts = self.facts(&group);
        // Before its first step a job has no state to move, and it may be waiting for the memory of another job.
        let is_starting = facts.state.running_job().is_some_and(|job| job.steps == 0);
        if !facts.gives_up_lead() && !is_starting && matches!(occasion, Occasion::Idle) {
            return None;
        }
        let own = LedJob::of(&group);
        let mut workload = Workload::default();
        for job in self.groups.lock().values().filter_map(|group| LedJob::of(group)) {
            if job.leader == self.node && job.model != *model {
                workload.own.all += 1;
                workload.own.older += u32::from(Some(&job) < own.as_ref());
            }
            workload.leaders.push(job.leader);
        }
        group.read(|state| successor(&facts, state, &workload, occasion, lag))
    }

    /// At a boundary between two steps of `model`: gives leadership to a [successor](Self::successor), and waits until
    /// this node has let go.
    ///
    /// Returns whom it asked. Such a node usually leads soon; if it does not, whoever is elected does.
    pub(crate) async fn hand_on(&self, model: &ModelName, to: NodeId) -> Option<NodeId> {
        let group = self.group(model)?;
        let (leaves, own) = (self.facts(&group).gives_up_lead(), self.fitness(model).tokens_per_s());
        let speed = self.fitness_at(to, model).tokens_per_s();
        tracing::info!(%model, to = %to.short(), leaves, ?own, ?speed, "this node asks another to lead");
        group.raft.trigger().transfer_leader(to).await.ok()?;
        // openraft logs nothing more from here on; another leader is known after an election.
        let mut leadership = group.leadership.receiver();
        let let_go = async { while leadership.borrow_and_update().is_self && leadership.changed().await.is_ok() {} };
        let _gone_or_lapsed = timeout(self.config.election_timeout_max, let_go).await;
        Some(to)
    }
}
