//! Leases of whole groups, for a holder whose reward function compares the completions of a task with each other.

use super::leases::LeaseTarget;
use super::{Ledger, OpenGroup};
use crate::assignment::Assignment;
use crate::ids::{EpisodeId, GroupId, NodeId};
use crate::time::Timestamp;
use crate::wire::WaitReason;

impl Ledger {
    /// Leases all episodes of one group to `holder`. In an evaluation these are the episodes of one task, up to the
    /// group size.
    ///
    /// # Errors
    /// The reason why no group is free.
    pub fn handle_group_claim(&mut self, now: Timestamp, holder: NodeId) -> Result<Vec<Assignment>, WaitReason> {
        self.expire_leases(now);
        let spec = &self.job.spec;
        let place = if spec.has_callers_tasks() {
            Err(WaitReason::TasksOfCallers)
        } else if spec.supervised || self.evaluation.is_some() || self.job.steps >= spec.steps {
            self.next_place(now)
        } else {
            self.empty_group(now).map(LeaseTarget::Group)
        };
        let given = match place {
            Ok(place) => Ok(self.lease_all(now, holder, place)),
            Err(reason) => self.hedge_group(now, holder).ok_or(reason),
        };
        let refused = matches!(given, Err(WaitReason::QuotaFull { .. } | WaitReason::EvaluationFull));
        self.note_claim(now, holder, 0, refused);
        given
    }

    fn lease_all(&mut self, now: Timestamp, holder: NodeId, first: LeaseTarget) -> Vec<Assignment> {
        let places = match (first, &self.evaluation) {
            (LeaseTarget::Eval(slot), Some(evaluation)) => {
                let free = evaluation.of_same_task(slot).filter(|(_, s)| !s.is_taken() && s.running.is_none());
                free.take(self.group_size()).map(|(slot, _)| LeaseTarget::Eval(slot)).collect()
            }
            _ => vec![first; self.group_size()],
        };
        places.into_iter().map(|place| self.lease(now, holder, place, false)).collect()
    }

    /// A group without any episode. One that has some rollouts is started over only if no other can be opened, because
    /// clients that lease single episodes may still complete it.
    fn empty_group(&mut self, now: Timestamp) -> Result<GroupId, WaitReason> {
        let (size, emptiest) = (self.group_size(), self.groups.index().emptiest_idle(self.keeps_places(now)));
        let (have, max) = ((self.groups.len() * size) as u64, self.open_max());
        match emptiest {
            Some((0, id)) => Ok(id),
            _ if have + size as u64 <= max && !self.has_all_groups() => Ok(self.open_group(now)),
            Some((_, id)) => Ok(self.start_over(id)),
            None => Err(WaitReason::QuotaFull { have, max: max.min(have) }),
        }
    }

    /// Drops the episodes of a group, whose rewards cannot be compared with those of another call. The group gets a new
    /// id, so that late rollouts of the first attempt stay out.
    fn start_over(&mut self, id: GroupId) -> GroupId {
        let Some(old) = self.groups.remove(&id) else { return id };
        old.running.iter().for_each(|episode| self.release_place(*episode));
        self.counts.ignored += old.rollouts.len() as u64;
        let (running, outrun, rollouts) = Default::default();
        self.insert_group(OpenGroup { running, outrun, rollouts, attempts: 0, is_adopted: false, ..old })
    }

    /// A second run of a late group of another holder. The same holder would only queue it behind the first.
    fn hedge_group(&mut self, now: Timestamp, holder: NodeId) -> Option<Vec<Assignment>> {
        let slow = self.take_straggler(now, Some(holder), |lease| lease.rival.is_none())?;
        let running: Vec<EpisodeId> = match self.leases.get(&slow)?.place {
            LeaseTarget::Group(id) if self.groups.get(&id)?.running.len() < self.group_size() => {
                let id = self.start_over(id);
                return Some(self.lease_all(now, holder, LeaseTarget::Group(id)));
            }
            LeaseTarget::Group(id) => self.groups.get(&id)?.running.iter().copied().collect(),
            LeaseTarget::Eval(slot) => {
                let running = self.evaluation.as_ref()?.of_same_task(slot).filter_map(|(_, s)| s.running);
                let needs_run =
                    |id: &EpisodeId| self.leases.get(id).is_some_and(|l| l.holder != holder && l.rival.is_none());
                running.filter(needs_run).take(self.group_size()).collect()
            }
            LeaseTarget::Caller => return None,
        };
        running.into_iter().map(|slow| self.hedge(now, holder, slow, false)).collect()
    }
}
