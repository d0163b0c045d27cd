//! The step to which each group belongs.
//!
//! Steps take the groups of a set in the order of its tasks, which all leaders share, and wait for them. If quick groups
//! could overtake slow ones, long episodes would grow stale more often, and the model would learn to give up early.
//! Only a group that has kept the trainer idle for the job's [straggler timeout](crate::job::JobSpec::straggler_timeout)
//! is overtaken, and by default only if none of its agents is [reported as running](Ledger::note_running). It runs
//! on, and trains if it ends before it is stale.

use super::Ledger;
use super::state::groups::OpenGroup;
use super::state::leases::Lease;
use crate::ids::{EpisodeId, GroupId, NodeId, PolicyVersion, TaskRef};
use crate::planted::{self, Bug};
use std::time::Duration;

/// A task is parked once so many of its groups were given up while all their agents still ran.
const TIMED_OUT_GROUPS_MAX: u32 = 3;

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
        let spec = &self.job.spec;
        let rules = self.groups.rules();
        // Callers may never complete a group.
        let waits = !spec.groups_by_task_id() && !planted::has(Bug::OvertakeSlowGroups);
        let mut candidates: Vec<_> =
            self.groups.iter().filter(|(_, group)| rules.is_ready(group) || (waits && !group.is_overdue)).collect();
        candidates.sort_by_key(|(_, group)| group.rank);
        let mut lacking_by_set = self.mix.next_step(&self.job);
        let mut next = NextStep::default();
        for (id, group) in candidates {
            let lacking = &mut lacking_by_set[group.set];
            if *lacking == 0 {
                continue;
            }
            if rules.is_ready(group) {
                *lacking -= u32::from(rules.counts_towards_step(group));
                next.ready.push(id);
            } else {
                *lacking -= 1;
                next.awaited.push(id);
            }
        }
        next.ready.sort_unstable();
        next.unopened = lacking_by_set.into_iter().map(u64::from).sum();
        next
    }

    /// The number of groups that the next step has already. Whole groups of later steps do not count.
    #[must_use]
    pub fn groups_of_next_step(&self) -> u64 {
        let wanted = u64::from(self.job.spec.groups_per_step);
        if self.job.spec.groups_by_task_id() {
            return self.whole_groups().min(wanted);
        }
        let next = self.next_step();
        wanted.saturating_sub(next.awaited.len() as u64 + next.unopened)
    }

    /// Whether the trainer has nothing to do until episodes end.
    pub(super) fn is_collecting(&self) -> bool {
        !self.groups.has_batch() && self.evaluation.is_none()
    }

    /// The groups that keep the trainer idle.
    pub(super) fn awaited_groups(&self) -> Vec<GroupId> {
        if self.is_collecting() { self.next_step().awaited } else { Vec::new() }
    }

    /// Whether one of `selected` would overtake a former leader's group whose clients have not reached this leader yet.
    pub(super) fn overtakes_unknown_group(&self, selected: &[GroupId]) -> bool {
        let overtakes = |id: &GroupId| {
            let group = &self.groups[*id];
            self.orders.get(group.set).is_some_and(|order| order.expects_group_before(group.rank))
        };
        self.adoption.is_in_grace_period(self.now) && selected.iter().any(overtakes)
    }

    /// A group that is opened now, and is due in the step that follows from its rank.
    pub(super) fn new_group(&self, task: TaskRef, set: usize, position: u64, rank: u64) -> OpenGroup {
        let staleness_max = self.job.spec.staleness_max;
        let mut groups_ahead = self.groups.count_up_to_rank(set, rank) + self.orders[set].free().range(..rank).count();
        let mut steps = self.version.steps();
        for counts in self.mix.coming_steps(&self.job).take(staleness_max as usize) {
            let Some(rest) = groups_ahead.checked_sub(counts[set] as usize) else { break };
            groups_ahead = rest;
            steps += 1;
        }
        OpenGroup {
            rank,
            due_after_steps: steps,
            ..OpenGroup::new(task, set, position, self.oldest_version_after(steps))
        }
    }

    /// The oldest version whose tokens will still be fresh once the model has made `steps` steps.
    pub(super) fn oldest_version_after(&self, steps: u64) -> PolicyVersion {
        let slack = (self.version.steps() + u64::from(self.job.spec.staleness_max)).saturating_sub(steps);
        self.lineage.back(self.version, slack.min(self.versions_since_start()))
    }

    /// The number of versions since the job's first. Tokens of earlier ones may be another run's.
    pub(super) fn versions_since_start(&self) -> u64 {
        self.version.steps().saturating_sub(self.job.started.map_or(0, |start| start.version))
    }

    /// Notes that the agent of an invited client still runs: it gets tokens, waits for the model or uses a tool.
    /// `time_limit` is the client's own limit, which leaves out the waits for the model.
    pub fn note_running(&mut self, client: NodeId, episode: EpisodeId, time_limit: Duration) {
        let Some(lease) = self.leases.get_of(client, episode) else { return };
        let Some(set) = lease.set.filter(|_| self.job.spec.straggler_timeout_s.is_none()) else { return };
        let time_limit = time_limit.max(self.job.spec.episode.budget.time_limit().unwrap_or_default());
        let limit = self.stragglers.running_limit(set) + time_limit;
        // A report holds for a while, so that a long episode survives a short outage. That while grows with the episode's
        // age, or agents that keep failing at once would hold up their step.
        let holds_for = (2 * self.now.since(lease.since)).min(self.job.spec.straggler_timeout());
        let until = (self.now + holds_for).min(lease.since + limit);
        if let Some(id) = lease.group() {
            self.groups.update(id, |group| {
                // The group has time for one more run of an episode that was lost, and not for endless retries.
                let latest = group.begun_at.unwrap_or(self.now) + 2 * limit;
                group.awaited_until = group.awaited_until.max(until.min(latest));
            });
        }
        self.leases.await_until(episode, until);
    }

    /// Stops waiting for the groups that are past the straggler timeout, and makes room for groups to stand in for them.
    pub(super) fn mark_overdue_groups(&mut self) {
        // Until an episode has ended, nothing says that another group would be quicker.
        if self.stragglers.has_trainer_timed_out(self.now) && self.counts.accepted > 0 {
            // The group that stands in for an overdue one may be overdue itself.
            while self.mark_awaited_groups_overdue() {}
        }
        let overdue = || self.groups.values().filter(|group| group.is_overdue);
        if overdue().next().is_some() {
            // A stand-in is missing in a later step, whose replacement is sampled while this step trains.
            let replaced = overdue().filter(|group| !self.groups.rules().is_whole(group)).count() as u64;
            let needed = self.groups_beyond_depth(self.next_step().unopened).max(replaced);
            self.stragglers.raise_spare_groups(needed);
        }
    }

    /// Returns whether it has marked any group.
    fn mark_awaited_groups_overdue(&mut self) -> bool {
        let mut overdue = self.next_step().awaited;
        overdue.retain(|id| {
            let group = &self.groups[*id];
            self.now >= group.awaited_until
                && group
                    .begun_at
                    .is_some_and(|begun_at| self.stragglers.is_group_overdue(self.now, group.set, begun_at))
        });
        for id in &overdue {
            self.groups.update(*id, |group| group.is_overdue = true);
        }
        !overdue.is_empty()
    }

    /// Drops a group that is too stale for any step.
    pub(super) fn give_up(&mut self, id: GroupId) {
        let Some(group) = self.groups.get(id) else { return };
        let is_agent_running = |lease: &&Lease| {
            !lease.is_untrusted() && !lease.is_in_block && !self.stragglers.is_abandoned(self.now, lease)
        };
        let leases = group.running.iter().filter_map(|episode| self.leases.get(*episode));
        let has_timed_out = leases.filter(is_agent_running).count() == self.group_size();
        let Some(group) = self.close_group(id) else { return };
        self.counts.stale_dropped += group.rollouts.len() as u64;
        self.counts.given_up += group.running.len() as u64;
        let timed_out_groups = group.timed_out_groups + u32::from(has_timed_out);
        if timed_out_groups < TIMED_OUT_GROUPS_MAX {
            // The task gets a new group, or slow tasks would train less often than others.
            self.orders[group.set].give_back(group.position, timed_out_groups);
        } else {
            self.park(
                group,
                timed_out_groups,
                "none of its episodes ended in time; `straggler_timeout_s` sets how long steps wait",
            );
        }
    }

    /// The episode that has run longest among those that are overdue, or that are late and keep the trainer idle.
    #[must_use]
    pub fn longest_straggler(&self) -> Option<Straggler> {
        let awaited = self.awaited_groups();
        let groups = self.groups.iter().filter(|(id, group)| group.is_overdue || awaited.contains(id));
        let runs = groups.flat_map(|(_, group)| {
            let leases = group.running.iter().filter_map(|episode| self.leases.get(*episode));
            let both_runs = leases.flat_map(|lease| self.leases.other_run_of(lease).into_iter().chain([lease]));
            both_runs.map(move |lease| (group, lease))
        });
        let late = runs.filter(|(group, lease)| group.is_overdue || self.stragglers.is_late(self.now, lease));
        let (group, lease) = late.min_by_key(|(_, lease)| lease.since)?;
        Some(Straggler {
            set: group.task.set.clone(),
            task: group.task.id.clone(),
            client: lease.client,
            is_overdue: group.is_overdue,
        })
    }
}
