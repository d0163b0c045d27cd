//! Handing leadership over at a step boundary, and the order in which voters stand when there is none.

use starling_protocol::planted::{self, Bug};
use starling_protocol::roster::Level;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use starling_protocol::control::ModelState;
use starling_protocol::record::{Fitness, Intake, NodeRecord, Role};
use starling_protocol::{ModelName, NodeId, Timestamp};
use tokio::time::{sleep, timeout};

use super::group::Group;
use super::groups::Groups;
use super::succession::{Heir, Occasion, OtherJobs, clearly_better, heir};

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

    /// Whether `node` gives no compute for now, as far as this node knows.
    pub(super) fn pauses(&self, node: NodeId) -> bool {
        if node == self.node {
            return self.paused.load(Ordering::Relaxed);
        }
        self.membership.of_record(node, |r| r.paused.is_some()) == Some(true)
    }

    /// Whether this node is to give the leadership of the group to whoever can take it.
    pub(super) fn gives_up_lead(&self, group: &Group) -> bool {
        self.leaves(self.node, group) || self.pauses(self.node)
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

    /// Whether the record of `node` says that it leaves the mesh.
    pub(super) fn drains(&self, node: NodeId) -> bool {
        if node == self.node {
            return self.is_draining();
        }
        self.membership.of_record(node, |r| r.intake) == Some(Intake::Draining)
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

    /// Whether `node` is to give up its seat and its copy: it leaves the mesh, or the model was moved to other servers.
    pub(super) fn leaves(&self, node: NodeId, group: &Group) -> bool {
        self.drains(node) || !self.serves(node, &group.state.get())
    }

    /// Whether `node` may lead the group: a live server that has a say and neither leaves nor pauses, whose device has
    /// room for the trainer.
    /// Where no device has room, any server may lead: it reports the lack, and the job can be ended.
    pub(super) fn may_lead(&self, node: NodeId, group: &Group) -> bool {
        self.is_able_server(node, group) && !self.is_too_small(node, group)
    }

    fn is_able_server(&self, node: NodeId, group: &Group) -> bool {
        let is_server = match node == self.node {
            true => !self.config.witness,
            false => self.membership.of_record(node, |r| r.has(Role::Server)).unwrap_or(true),
        };
        let gives = !self.leaves(node, group) && !self.pauses(node);
        is_server && gives && (node == self.node || self.membership.is_live(node)) && self.is_authorized(group, node)
    }

    /// Whether `node`'s device is too small for the trainer, and that of another voter is not.
    pub(super) fn is_too_small(&self, node: NodeId, group: &Group) -> bool {
        let too_small = |n: NodeId| self.fitness_at(n, &group.model) == Fitness::TooSmall;
        let metrics = group.metrics();
        let mut voters = metrics.membership_config.voter_ids();
        too_small(node) && voters.any(|n| n != node && !too_small(n) && self.is_able_server(n, group))
    }

    /// Voters that could be asked to lead now: their logs are complete, but for `lag` entries.
    fn heirs(&self, group: &Group, lag: u64, jobs: &[LedJob]) -> Vec<Heir> {
        let m = group.metrics();
        let now = self.started.elapsed();
        let steady = group.sightings.lock().steady(now, self.config.transfer_after);
        let full = |n: NodeId| self.membership.of_record(n, |r| r.intake) == Some(Intake::Full);
        let voters: BTreeSet<_> = m.membership_config.voter_ids().collect();
        let newest = m.replication.iter().flatten().filter(|(n, _)| **n != self.node && voters.contains(*n));
        let newest: Vec<_> = newest.filter(|(n, _)| self.may_lead(**n, group)).collect();
        let logs = newest.into_iter().map(|(n, matched)| (*n, matched.as_ref().map_or(0, |id| id.index + 1)));
        let last = logs.clone().map(|(_, len)| len).max().unwrap_or_default();
        let complete = logs.filter(|(_, len)| len + lag >= last).map(|(n, _)| n);
        let reigns = group.reigns.lock();
        let heir = |node| Heir {
            node,
            speed: self.fitness_at(node, &group.model).tokens_per_s(),
            steady: steady.contains(&node) && !full(node),
            barred: reigns.is_barred(now, node),
            jobs: jobs.iter().map(|job| u32::from(job.leader == node)).sum(),
        };
        complete.map(heir).collect()
    }

    /// The nodes of `nodes` whose device is so much better than this node's that leadership should move to them.
    pub(super) fn better_than_self(&self, group: &Group, nodes: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let (now, own) = (self.started.elapsed(), self.fitness(&group.model));
        let gives_up = self.pauses(self.node);
        let reigns = group.reigns.lock();
        let better = |n: &&NodeId| {
            let speed = self.fitness_at(**n, &group.model).tokens_per_s();
            (gives_up || own == Fitness::TooSmall && speed.is_some() || clearly_better(speed, own.tokens_per_s()))
                && self.may_lead(**n, group)
                && !reigns.is_barred(now, **n)
        };
        nodes.iter().filter(|n| **n != self.node).filter(better).copied().collect()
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
        let delay = self.group(model).map(|group| self.delay_of_voters(&group)).unwrap_or_default();
        let _too_late = timeout(self.config.heartbeat + delay, confirmed).await;
    }

    fn successor_within(&self, lag: u64, model: &ModelName, occasion: Occasion<'_>) -> Option<NodeId> {
        let group = self.group(model)?;
        let leaves = self.gives_up_lead(&group);
        // Before its first step a job has no state to move, and it may be waiting for the memory of another job.
        let is_starting = group.state.get().running_job().is_some_and(|job| job.steps == 0);
        if !group.leadership.get().is_self || !leaves && !is_starting && matches!(occasion, Occasion::Idle) {
            return None;
        }
        let own = LedJob::of(&group);
        let jobs: Vec<LedJob> = self.groups.lock().values().filter_map(|group| LedJob::of(group)).collect();
        let mut others = OtherJobs::default();
        for job in jobs.iter().filter(|job| job.leader == self.node && job.model != *model) {
            others.all += 1;
            others.older += u32::from(Some(job) < own.as_ref());
        }
        heir(self.node, self.fitness(model).tokens_per_s(), others, leaves, occasion, &self.heirs(&group, lag, &jobs))
    }

    /// At a boundary between two steps of `model`: gives leadership to a [successor](Self::successor), and waits until
    /// this node has let go.
    ///
    /// Returns whom it asked. Such a node usually leads soon; if it does not, whoever is elected does.
    pub(crate) async fn hand_on(&self, model: &ModelName, to: NodeId) -> Option<NodeId> {
        let group = self.group(model)?;
        let (leaves, own) = (self.gives_up_lead(&group), self.fitness(model).tokens_per_s());
        let speed = self.fitness_at(to, model).tokens_per_s();
        tracing::info!(%model, to = %to.short(), leaves, ?own, ?speed, "this node asks another to lead");
        group.raft.trigger().transfer_leader(to).await.ok()?;
        // openraft logs nothing more from here on; another leader is known after an election.
        let mut leadership = group.leadership.receiver();
        let let_go = async { while leadership.borrow_and_update().is_self && leadership.changed().await.is_ok() {} };
        let _gone_or_lapsed = timeout(self.config.election_timeout_max, let_go).await;
        Some(to)
    }

    /// The voters that could lead, in the order in which they stand when the leader has fallen silent: the best device
    /// first, those that just proved unsteady last, equals by id. Nodes agree on it as far as their records do.
    pub(super) fn candidate_order(&self, group: &Group) -> Vec<NodeId> {
        let m = group.metrics();
        let (since, reigns) = (self.started.elapsed(), group.reigns.lock());
        let (answering, _) = self.answering(group);
        let able = |n: &NodeId| {
            *n == self.node || m.current_leader != Some(*n) && answering.contains(n) && self.may_lead(*n, group)
        };
        let mut order: Vec<_> = m.membership_config.voter_ids().filter(able).collect();
        order.sort_by_cached_key(|n| {
            let speed = self.fitness_at(*n, &group.model).tokens_per_s();
            (reigns.is_barred(since, *n), std::cmp::Reverse(speed), *n)
        });
        order
    }
}
