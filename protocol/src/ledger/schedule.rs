//! The step to which each group belongs.
//!
//! Steps take the groups of a set in the order of its tasks, which all leaders share, and wait for them. If quick groups
//! could overtake slow ones, long episodes would grow stale more often, and the model would learn to give up early.
//! Only a group that has kept the trainer idle for the job's [straggler timeout](crate::job::JobSpec::straggler_timeout)
//! is overtaken. It runs on, and trains if it ends before it is stale.

use super::leases::{Lease, LeaseTarget};
use super::{Ledger, OpenGroup};
use crate::ids::{GroupId, NodeId, PolicyVersion};
use crate::planted::{self, Bug};

/// A task loses its turn in this pass once so many of its groups were given up while all their agents still ran.
const EMPTY_GROUPS_MAX: u32 = 3;

/// An episode for which a step waits, or has stopped waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Straggler {
    /// Its task set.
    pub set: String,
    /// The id of its task.
    pub task: String,
    /// The client that runs it.
    pub client: NodeId,
    /// Whether steps go on without it.
    pub is_overdue: bool,
}

/// The groups of the next step.
#[derive(Debug, Default)]
pub(super) struct NextStep {
    pub(super) ready: Vec<GroupId>,
    pub(super) awaited: Vec<GroupId>,
    /// Number of groups that have yet to be opened.
    pub(super) unopened: u64,
}

impl Ledger {
    pub(super) fn next_step(&self) -> NextStep {
        let (spec, mut lacking, mut next) = (&self.job.spec, self.next_composition(), NextStep::default());
        // Callers may never complete a group.
        let waits = !spec.has_callers_tasks() && !planted::has(Bug::OvertakeSlowGroups);
        let mut groups: Vec<_> =
            self.groups.iter().filter(|(_, g)| self.rules().is_ready(g) || waits && !g.is_overdue).collect();
        groups.sort_by_key(|(_, group)| group.turn);
        for (id, group) in groups {
            let lacks = &mut lacking[self.set_index(&group.task.set)];
            if *lacks > 0 && self.rules().is_ready(group) {
                *lacks -= u32::from(self.rules().fills_a_place(group));
                next.ready.push(*id);
            } else if *lacks > 0 {
                *lacks -= 1;
                next.awaited.push(*id);
            }
        }
        next.ready.sort_unstable();
        next.unopened = lacking.into_iter().map(u64::from).sum();
        next
    }

    /// Whether one of `picked` would overtake a former leader's group whose clients have not reached this leader yet.
    pub(super) fn overtakes_unknown_group(&self, picked: &[GroupId]) -> bool {
        let overtakes =
            |g: &OpenGroup| self.orders.get(self.set_index(&g.task.set)).is_some_and(|o| o.awaits_before(g.turn));
        self.keeps_places(self.now) && picked.iter().any(|id| overtakes(&self.groups[id]))
    }

    /// The oldest version whose tokens are still fresh in the step of a group that is opened now with this turn.
    pub(super) fn oldest_version_for(&self, set: usize, turn: u64) -> PolicyVersion {
        let spec = &self.job.spec;
        let mut ahead = self.groups.index().up_to_turn(set, turn) + self.orders[set].free().range(..turn).count();
        let mut owed: Vec<f64> = self.sets.iter().map(|s| s.owed).collect();
        let mut slack = u64::from(spec.staleness_max);
        for step in self.job.steps..self.job.steps + slack {
            let Some(rest) = ahead.checked_sub(self.composition(step, &mut owed)[set] as usize) else { break };
            (ahead, slack) = (rest, slack - 1);
        }
        self.lineage.back(self.version, slack)
    }

    /// Whether the trainer has nothing to do until episodes end.
    pub(super) fn is_collecting(&self) -> bool {
        self.training.is_empty() && self.evaluation.is_none()
    }

    /// Stops waiting for the groups that are past the timeout, and makes room for others if none can take their place.
    pub(super) fn mark_overdue(&mut self) {
        let timeout = self.job.spec.straggler_timeout();
        // Until an episode has ended, nothing says that another group would be quicker.
        let has_waited = self.idle_since.is_some_and(|since| self.now >= since + timeout) && self.counts.accepted > 0;
        if !self.is_collecting() {
            return;
        }
        // The group that takes the place of an overdue one may be as late.
        let mut looks = has_waited;
        while std::mem::take(&mut looks) {
            for id in self.next_step().awaited {
                let usual = self.usual_length(LeaseTarget::Group(id)).unwrap_or_default();
                if self.groups[&id].begun.is_some_and(|begun| self.now >= begun + usual + timeout) {
                    self.groups.update(&id, |group| group.is_overdue = true);
                    looks = true;
                }
            }
        }
        if self.groups.values().any(|group| group.is_overdue) {
            self.spare_groups =
                self.spare_groups.max(self.groups_beyond_depth(self.next_step().unopened).min(self.spare_groups_max()));
        }
    }

    pub(super) fn spare_groups_max(&self) -> u64 {
        2 * u64::from(self.job.spec.groups_per_step)
    }

    /// By how many the groups exceed those of the steps that are open, with so many `more`.
    pub(super) fn groups_beyond_depth(&self, more: u64) -> u64 {
        let usual = (u64::from(self.depth()) + 1) * u64::from(self.job.spec.groups_per_step);
        (self.groups.len() as u64 + more).saturating_sub(usual)
    }

    /// Drops a group that no step can take any more.
    pub(super) fn give_up(&mut self, id: GroupId) {
        let Some(group) = self.groups.remove(&id) else { return };
        let hangs = |lease: &&Lease| !lease.of_stranger && !self.is_abandoned(self.now, lease);
        let hanging = group.running.iter().filter_map(|id| self.leases.get(id)).filter(hangs).count();
        self.counts.stale_dropped += group.rollouts.len() as u64;
        self.counts.given_up += group.running.len() as u64;
        group.running.iter().for_each(|episode| self.release_place(*episode));
        // The task keeps its turn: else slow tasks would train less often than others.
        let set = self.set_index(&group.task.set);
        let empty_groups = group.empty_groups + u32::from(hanging == self.group_size());
        if empty_groups < EMPTY_GROUPS_MAX {
            self.orders[set].give_back(group.place, empty_groups);
        } else {
            self.park(group.task, empty_groups, "none of its episodes ended within `straggler_timeout_s`");
        }
    }

    /// The episode that runs longest among those that are overdue, or that are late and keep the trainer idle.
    #[must_use]
    pub fn longest_straggler(&self) -> Option<Straggler> {
        let awaited = if self.is_collecting() { self.next_step().awaited } else { Vec::new() };
        let groups = self.groups.iter().filter(|(id, group)| group.is_overdue || awaited.contains(id));
        let leases = groups.flat_map(|(_, group)| {
            let own = group.running.iter().filter_map(|episode| self.leases.get(episode));
            own.flat_map(|lease| lease.rival.and_then(|id| self.leases.get(&id)).into_iter().chain([lease]))
                .map(move |lease| (group, lease))
        });
        let late = leases.filter(|(group, lease)| group.is_overdue || self.is_late(self.now, lease));
        let (group, lease) = late.min_by_key(|(_, lease)| lease.since)?;
        let (set, task) = (group.task.set.clone(), group.task.id.clone());
        Some(Straggler { set, task, client: lease.holder, is_overdue: group.is_overdue })
    }
}
