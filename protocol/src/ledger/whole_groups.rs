//! Leases of whole groups, for a client whose reward function compares the completions of a task with each other.

use super::Ledger;
use super::claims::{Claimant, lacks_slots};
use super::state::groups::OpenGroup;
use super::state::leases::LeaseTarget;
use crate::assignment::Assignment;
use crate::ids::{EpisodeId, GroupId, NodeId};
use crate::time::Timestamp;
use crate::wire::WaitReason;
use std::collections::{BTreeMap, BTreeSet};

impl Ledger {
    /// Leases all episodes of one group to the client. In an evaluation these are the episodes of one task, up to the
    /// group size.
    ///
    /// # Errors
    /// The reason why no group is free.
    pub fn handle_group_claim(&mut self, now: Timestamp, client: NodeId) -> Result<Vec<Assignment>, WaitReason> {
        self.expire_leases(now);
        let spec = &self.job.spec;
        let target = if spec.has_callers_tasks() {
            Err(WaitReason::TasksOfCallers)
        } else if spec.supervised
            || spec.feedback.is_some()
            || self.evaluation.is_some()
            || self.has_trained_all_steps()
        {
            self.next_target(now)
        } else {
            self.empty_group(now).map(LeaseTarget::Group)
        };
        let given = match target {
            Ok(target) => Ok(self.lease_all(now, client, target)),
            Err(reason) => self.lease_second_run_of_group(now, client).ok_or(reason),
        };
        self.clients.note_claim(now, client, 0, given.as_ref().is_err_and(lacks_slots));
        given
    }

    /// Leases the slot `first`, and the other slots of its group.
    fn lease_all(&mut self, now: Timestamp, client: NodeId, first: LeaseTarget) -> Vec<Assignment> {
        let targets = match (first, &self.evaluation) {
            (LeaseTarget::Eval(number), Some(evaluation)) => {
                let free = evaluation.slots_like(number).filter(|(_, slot)| slot.is_free());
                free.take(self.group_size()).map(|(number, _)| LeaseTarget::Eval(number)).collect()
            }
            _ => vec![first; self.group_size()],
        };
        targets.into_iter().map(|target| self.lease(now, Claimant::invited(client), target)).collect()
    }

    /// A group without any episode. A group that has some rollouts is started over only if no other can be opened,
    /// because clients that lease single episodes may still complete it.
    fn empty_group(&mut self, now: Timestamp) -> Result<GroupId, WaitReason> {
        let group_size = self.group_size() as u64;
        let have = self.groups.len() as u64 * group_size;
        let max = self.quota_in_use();
        match self.groups.emptiest_idle(self.adoption.is_in_grace_period(now)) {
            Some((0, id)) => Ok(id),
            _ if have + group_size <= max && !self.has_all_groups() => Ok(self.open_group(now)),
            Some((_, id)) => Ok(self.start_over(id)),
            None => Err(WaitReason::QuotaFull { have, max: max.min(have) }),
        }
    }

    /// Drops the episodes of a group, since their rewards cannot be compared with those of another call of the reward
    /// function. The group gets a new id, so that late rollouts of the first attempt stay out.
    fn start_over(&mut self, id: GroupId) -> GroupId {
        let Some(old) = self.close_group(id) else { return id };
        self.counts.ignored += old.rollouts.len() as u64;
        self.insert_group(OpenGroup {
            running: BTreeSet::new(),
            outrun: BTreeSet::new(),
            rollouts: BTreeMap::new(),
            attempts: 0,
            is_adopted: false,
            ..old
        })
    }

    /// Leases a second run of another client's late group. The same client would only queue it behind the first run.
    fn lease_second_run_of_group(&mut self, now: Timestamp, client: NodeId) -> Option<Vec<Assignment>> {
        let straggler = self.take_straggler(now, Some(client), |lease| lease.other_run.is_none())?;
        let first_runs: Vec<EpisodeId> = match self.leases.get(straggler)?.target {
            LeaseTarget::Group(id) if self.groups.get(id)?.running.len() < self.group_size() => {
                let id = self.start_over(id);
                return Some(self.lease_all(now, client, LeaseTarget::Group(id)));
            }
            LeaseTarget::Group(id) => self.groups.get(id)?.running.iter().copied().collect(),
            LeaseTarget::Eval(number) => {
                let running = self.evaluation.as_ref()?.slots_like(number).filter_map(|(_, slot)| slot.running());
                let needs_second_run = |episode: &EpisodeId| {
                    self.leases.get(*episode).is_some_and(|lease| lease.client != client && lease.other_run.is_none())
                };
                running.filter(needs_second_run).take(self.group_size()).collect()
            }
            LeaseTarget::Caller => return None,
        };
        first_runs.into_iter().map(|first| self.lease_second_run(now, Claimant::invited(client), first)).collect()
    }
}
