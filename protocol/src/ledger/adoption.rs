//! Adoption: leases of a former leader go on with the next one, when their holders renew them there.
//!
//! A ledger is rebuilt from the log and the stores, and those do not know the running episodes. Their holders do: a
//! holder renews with the contents of its lease ([`HeldLease`]), and the ledger takes the lease over if its predecessor
//! may have given it. A holder cannot invent work by that: the task must lie within the places that the job's own order
//! had reached, the place must be free, and in one term no more leases are taken over than the quota let the
//! predecessor give.
//!
//! A group that comes back takes its place in the order of its set again. If another was opened there meanwhile, its
//! episodes go into that one: they are of one task, and no task has two turns in a pass.

use super::evaluation::{EvalSlot, Evaluation};
use super::leases::{Lease, LeaseTarget};
use super::{Ledger, OpenGroup};
use crate::assignment::{HeldLease, Purpose};
use crate::ids::{EpisodeId, GroupId, NodeId, TaskRef};
use crate::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// Longest time for which free places of adopted groups are kept for their former holders: clients renew every 5 s at
/// least, and a call takes up to a second.
const KEPT_MAX: Duration = Duration::from_secs(6);

/// The ledger's knowledge of its predecessor's leases.
#[derive(Debug, Default)]
pub(super) struct Adoption {
    /// The first time that this ledger was given.
    began: Option<Timestamp>,
    /// Episodes taken over in this term. One that was aborted, ran out or came in is not taken over again: another node
    /// may run its replacement (I9). At most the quota.
    taken: BTreeSet<EpisodeId>,
}

impl Adoption {
    pub(super) fn saw(&mut self, now: Timestamp) {
        self.began.get_or_insert(now);
    }
}

impl Ledger {
    /// Whether free places of former leaders' groups wait for their holders' first renewal.
    pub(super) fn keeps_places(&self, now: Timestamp) -> bool {
        let lease_ttl = Duration::from_millis(self.job.spec.lease_ttl_ms);
        self.adoption.began.is_some_and(|began| now < began + (lease_ttl / 2).min(KEPT_MAX))
    }

    /// Takes over a lease that `holder` has from a former leader, whose signature the caller has checked; `false` when
    /// the predecessor cannot have given it, or its place is taken.
    pub(super) fn adopt(&mut self, holder: NodeId, expires: Timestamp, held: &HeldLease) -> bool {
        let known = held.job == self.job.job
            && (self.adoption.taken.len() as u64) < self.quota()
            && !self.adoption.taken.contains(&held.episode)
            && !self.ended.contains_key(&held.episode);
        let place = known.then(|| match held.purpose {
            Purpose::Train if self.job.spec.has_callers_tasks() => self.adopt_of_caller(held),
            Purpose::Train => self.adopt_in_group(held),
            Purpose::Eval { .. } => self.adopt_in_evaluation(held),
        });
        let Some(place) = place.flatten() else { return false };
        self.adoption.taken.insert(held.episode);
        self.leases.insert(held.episode, Lease { is_adopted: true, ..Lease::new(holder, expires, place, self.now) });
        self.counts.adopted += 1;
        true
    }

    /// Notes the seed that a former leader signed for an episode, so that a second run can have it too.
    pub fn note_seed(&mut self, episode: EpisodeId, seed: u64) {
        if self.leases.get(&episode).is_some_and(|lease| lease.seed.is_none()) {
            self.leases.update(&episode, |lease| lease.seed = Some(seed));
        }
    }

    fn adopt_in_group(&mut self, held: &HeldLease) -> Option<LeaseTarget> {
        if !self.is_adopted(&held.group) || self.job.steps >= self.job.spec.steps {
            return None;
        }
        let id = self.home_of(held.group, &held.task).filter(|id| !self.training.contains(id))?;
        let (size, keeps) = (self.group_size(), self.keeps_places(self.now));
        let group = self.groups.get(&id).filter(|g| g.task == held.task)?;
        if group.rollouts.len() + group.running.len() >= size {
            // A run that was leased here meanwhile has just begun: the older one goes on.
            let is_new = |e: &&EpisodeId| self.leases.get(e).is_some_and(|lease| !lease.is_adopted);
            let newer = *group.running.iter().find(is_new).filter(|_| keeps)?;
            self.release_place(newer);
        }
        self.groups.update(&id, |group| {
            group.running.insert(held.episode);
            group.begun.get_or_insert(self.now);
            group.attempts = group.attempts.max(held.attempt.saturating_add(1));
            LeaseTarget::Group(id)
        })
    }

    /// The group for episodes of a former leader's group `id` with this task: that group, which is opened again if its
    /// place in the order is free, or else the one that was opened there. `None` when the task had its turn.
    pub(super) fn home_of(&mut self, id: GroupId, task: &TaskRef) -> Option<GroupId> {
        if self.groups.contains_key(&id) {
            return Some(id);
        }
        let set = self.job.spec.tasks.iter().position(|t| t.name == task.set)?;
        self.tasks[set].train.get(task.index).filter(|t| t.id == task.id)?;
        if let Some(place) = self.orders[set].take_back(task.index) {
            let group = OpenGroup::new(task.clone(), place, self.oldest_version_for(set, place));
            self.groups.insert(id, OpenGroup { is_adopted: true, ..group });
            return Some(id);
        }
        let has_room = |g: &OpenGroup| g.task == *task && g.rollouts.len() < self.group_size();
        let open = self.groups.iter().find(|(id, g)| has_room(g) && !self.training.contains(id));
        open.map(|(id, _)| *id)
    }

    fn adopt_in_evaluation(&mut self, held: &HeldLease) -> Option<LeaseTarget> {
        let Purpose::Eval { phase, greedy, slot } = held.purpose else { return None };
        let at = usize::try_from(slot).ok()?;
        let Self { evaluation, tasks, job, .. } = self;
        let Evaluation { slots, .. } = evaluation.as_mut().filter(|e| e.phase == phase)?;
        let slot: &mut EvalSlot = slots.get_mut(at).filter(|s| s.greedy == greedy)?;
        let task = tasks.get(slot.set)?.heldout.get(slot.index)?;
        let is_its_task =
            held.task.set == job.spec.tasks[slot.set].name && held.task.index == slot.index && held.task.id == task.id;
        if !is_its_task || held.group != GroupId::default() || slot.is_taken() || slot.running.is_some() {
            return None;
        }
        slot.running = Some(held.episode);
        slot.attempts = slot.attempts.max(held.attempt.saturating_add(1));
        Some(LeaseTarget::Eval(at))
    }
}
