//! Adoption: the leases of a former leader go on under the next one, when their clients renew them there.
//!
//! A ledger is rebuilt from the log and the stores, and those do not know the running episodes. The clients do: each
//! renews with the contents of its lease ([`HeldLease`]), and the ledger takes the lease over if its predecessor may
//! have given it. A client cannot invent work in this way. The task must be at a position that the job's order had
//! reached, its slot must be free or have a replacement that still runs, and a term takes over no more leases than the
//! predecessor could give.
//!
//! A group that comes back takes its position in the order of its set again. If another group was opened there
//! meanwhile, the episodes join that group, because no task trains twice in one pass.

use super::Ledger;
use super::claims::EVAL_RUNNING_MAX;
use super::state::groups::OpenGroup;
use super::state::leases::{Lease, LeaseTarget};
use crate::assignment::{HeldLease, Purpose};
use crate::ids::{EpisodeId, GroupId, NodeId, TaskRef};
use crate::time::Timestamp;

impl Ledger {
    /// Takes over a lease that the client has from a former leader, whose signature the caller has checked. Returns
    /// `false` if the former leader cannot have given it, or if its slot is taken.
    pub(super) fn adopt(&mut self, now: Timestamp, client: NodeId, held: &HeldLease) -> bool {
        let has_ended = self.recent_rollouts.of_episode(held.episode).is_some();
        let leases_max = self.quota() + if held.purpose == Purpose::Train { 0 } else { EVAL_RUNNING_MAX as u64 };
        if held.job != self.job.job || has_ended || !self.adoption.allows(held.episode, leases_max) {
            return false;
        }
        let target = match held.purpose {
            Purpose::Train if self.job.spec.groups_by_task_id() => self.adopt_of_caller(held),
            Purpose::Train => self.adopt_in_group(held),
            Purpose::Eval { .. } => self.adopt_in_evaluation(held),
        };
        let Some(target) = target else { return false };
        let set = self.task_of(target).map(|task| task.set);
        let lease = Lease { is_adopted: true, renewed_at: now, ..Lease::new(client, target, set, self.now) };
        self.leases.insert(held.episode, lease);
        self.adoption.note_adopted(held.episode);
        self.counts.adopted += 1;
        true
    }

    /// Notes the seed that a former leader signed for an episode, so that a second run can have it too.
    pub fn note_seed(&mut self, episode: EpisodeId, seed: u64) {
        self.leases.note_seed(episode, seed);
    }

    fn adopt_in_group(&mut self, held: &HeldLease) -> Option<LeaseTarget> {
        if !self.ids.is_of_former_leader(held.group) || self.has_trained_all_steps() {
            return None;
        }
        let id = self.adopt_group(held.group, &held.task).filter(|id| !self.groups.is_in_batch(*id))?;
        let group = self.groups.get(id).filter(|group| group.task == held.task)?;
        if group.taken_slots() >= self.group_size() {
            let replacement = self.replacement_of(held, group.running.iter().copied())?;
            self.release_slot(replacement);
        }
        self.groups.update(id, |group| {
            group.running.insert(held.episode);
            group.begun_at.get_or_insert(self.now);
            group.attempts = group.attempts.max(held.attempt.saturating_add(1));
            LeaseTarget::Group(id)
        })
    }

    /// The one of `running` that gives way to the older run `held`: the last that this leader has leased.
    fn replacement_of(&self, held: &HeldLease, running: impl IntoIterator<Item = EpisodeId>) -> Option<EpisodeId> {
        if !self.adoption.has_precedence(self.now, held.episode) {
            return None;
        }
        let is_new =
            |lease: &&Lease| !lease.is_adopted && self.leases.other_run_of(lease).is_none_or(|other| !other.is_adopted);
        let new =
            running.into_iter().filter_map(|episode| Some((self.leases.get(episode).filter(is_new)?.since, episode)));
        new.max().map(|(_, episode)| episode)
    }

    /// The group that takes the episodes of a former leader's group `id` with this task. That group itself is opened
    /// again if its position is free, and otherwise the episodes join the group that has the position now. Returns
    /// `None` if the task has already trained.
    pub(super) fn adopt_group(&mut self, id: GroupId, task: &TaskRef) -> Option<GroupId> {
        if self.groups.get(id).is_some() {
            return Some(id);
        }
        let set = self.tasks.set_of_training_task(task)?;
        if let Some(position) = self.orders[set].adopt(task.index) {
            let group = self.new_group(task.clone(), set, position, position);
            self.groups.insert(id, OpenGroup { is_adopted: true, ..group });
            return Some(id);
        }
        let has_room = |group: &OpenGroup| group.task == *task && group.rollouts.len() < self.group_size();
        self.groups.outside_batch().find(|(_, group)| has_room(group)).map(|(id, _)| id)
    }

    fn adopt_in_evaluation(&mut self, held: &HeldLease) -> Option<LeaseTarget> {
        let Purpose::Eval { phase, greedy, slot } = held.purpose else { return None };
        let number = usize::try_from(slot).ok()?;
        let evaluation = self.evaluation.as_ref().filter(|evaluation| evaluation.phase() == phase)?;
        let slot = evaluation.slot(number).filter(|slot| slot.is_greedy == greedy && !slot.is_closed())?;
        // A renewal may arrive after its episode was given back. Taken over, it would block the slot until it expires.
        if slot.has_had_attempt(held.attempt) && !self.adoption.has_precedence(self.now, held.episode) {
            return None;
        }
        if self.tasks.task_ref(slot.task)? != held.task || held.group != GroupId::default() {
            return None;
        }
        if let Some(running) = slot.running() {
            self.release_slot(self.replacement_of(held, [running])?);
        }
        self.evaluation.as_mut()?.slot_mut(number)?.adopt(held.episode, held.attempt);
        Some(LeaseTarget::Eval(number))
    }
}
