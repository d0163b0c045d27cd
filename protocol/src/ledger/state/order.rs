//! The order in which a set's tasks are trained, so that each pass over the set takes every task once, whichever node
//! leads.
//!
//! The shuffled passes over a set form one endless sequence of tasks, and a group's *position* is its number in that
//! sequence. Each step logs which positions had been taken by then and are not trained yet. A leader may take more
//! positions after its last step. The next leader learns of those from the clients that run their episodes, as an
//! episode's task identifies its position. A position for which no client comes back is opened again.
//!
//! A position whose task [is not due](crate::difficulty) is skipped, and counts as trained.

use crate::control::JobState;
use crate::difficulty::{Difficulties, GroupOutcome};
use crate::job::JobSpec;
use crate::planted::{self, Bug};
use crate::task::TaskOrder;
use std::collections::{BTreeMap, BTreeSet};

/// The seed that shuffles the job's set with this number.
fn order_seed(spec: &JobSpec, set: usize) -> u64 {
    spec.seed.wrapping_add(set as u64)
}

/// The position that a new group takes. The fields are those of [`OpenGroup`](super::groups::OpenGroup).
#[derive(Clone, Copy, Debug)]
pub(crate) struct NextTask {
    /// The number of the task in its file.
    pub(crate) task_index: u32,
    pub(crate) position: u64,
    pub(crate) rank: u64,
    pub(crate) timed_out_groups: u32,
}

/// The positions that a former leader may have taken after the last step in the log.
#[derive(Clone, Copy, Debug)]
struct UnloggedPositions {
    first: u64,
    count_max: u64,
}

/// Which positions of one set are taken.
#[derive(Debug)]
pub(crate) struct SetOrder {
    shuffle: TaskOrder,
    difficulties: Difficulties,
    /// All positions below this number were taken, and none from it on.
    opened: u64,
    /// Positions below `opened` that are not trained and have no group.
    free: BTreeSet<u64>,
    /// Free positions whose group was given up, each with the number of its groups that timed out.
    given_up: BTreeMap<u64, u32>,
    /// Positions that a former leader had opened. While they are free, its clients may come back to them.
    of_former_leader: BTreeSet<u64>,
    /// Positions below `opened` of which an old log does not say whether they are trained. No group is opened there,
    /// but a former leader's group may come back.
    maybe_trained: BTreeSet<u64>,
    unlogged: UnloggedPositions,
    /// For each task, the positions to which a former leader's group may come back. Computed for the first such group.
    adoptable: Option<BTreeMap<u32, Vec<u64>>>,
}

impl SetOrder {
    /// The order of the job's set with the number `set` and `len` tasks, as the log has it. `untrained` lists the taken
    /// positions that are not trained, if the log says so. A leader keeps at most `open_max` such positions.
    pub(crate) fn new(job: &JobState, set: usize, len: u32, untrained: Option<BTreeSet<u64>>, open_max: u64) -> Self {
        let opened = job.sets.get(set).map_or(0, |progress| progress.opened);
        let maybe_trained = match untrained {
            Some(_) => BTreeSet::new(),
            None => (opened.saturating_sub(open_max)..opened).collect(),
        };
        let free = untrained.unwrap_or_default();
        Self {
            shuffle: TaskOrder::new(order_seed(&job.spec, set), len),
            difficulties: job.difficulties.get(set).cloned().unwrap_or_default(),
            opened,
            unlogged: UnloggedPositions { first: opened, count_max: open_max.saturating_sub(free.len() as u64) },
            of_former_leader: free.clone(),
            free,
            given_up: BTreeMap::new(),
            maybe_trained,
            adoptable: None,
        }
    }

    /// The number of positions that were taken.
    pub(crate) fn opened(&self) -> u64 {
        self.opened
    }

    /// Positions that wait to be opened again.
    pub(crate) fn free(&self) -> &BTreeSet<u64> {
        &self.free
    }

    /// Notes whether a trained group had a gradient, which decides when its task is due again.
    pub(crate) fn note_outcome(&mut self, outcome: GroupOutcome) {
        self.difficulties.note(outcome);
    }

    /// The positions from `first` on whose tasks are due.
    fn due_from(&mut self, first: u64) -> impl Iterator<Item = u64> {
        (first..u64::MAX).filter(|at| self.difficulties.is_due(self.shuffle.nth(*at), self.shuffle.epoch(*at)))
    }

    /// Takes the first free position, or else a new one. With `skips_adoptable`, it leaves out the positions to which a
    /// former leader's clients may come back.
    pub(crate) fn take_next(&mut self, skips_adoptable: bool) -> NextTask {
        let is_reserved = |position: &u64| skips_adoptable && self.of_former_leader.contains(position);
        let reopened = self.free.iter().copied().find(|position| !is_reserved(position));
        let position = reopened.or_else(|| self.due_from(self.opened).next()).unwrap_or(self.opened);
        self.free.remove(&position);
        self.opened = self.opened.max(position + 1);
        let timed_out_groups = self.given_up.remove(&position);
        NextTask {
            task_index: self.shuffle.nth(position),
            position,
            // After a group that was given up, the task queues behind all others, or it would delay the next step again.
            rank: if timed_out_groups.is_some() { self.opened } else { position },
            timed_out_groups: timed_out_groups.unwrap_or(0),
        }
    }

    /// Takes the position of a former leader's group that comes back with this task. `None` if the task has no position
    /// that is still free.
    pub(crate) fn adopt(&mut self, task_index: u32) -> Option<u64> {
        if self.adoptable.is_none() {
            self.adoptable = Some(self.find_adoptable());
        }
        let is_free = |at: &u64| *at >= self.opened || self.free.contains(at) || self.maybe_trained.contains(at);
        let position = self.adoptable.as_ref()?.get(&task_index)?.iter().copied().find(is_free)?;
        if planted::has(Bug::RepeatTasks) {
            return Some(position);
        }
        // The former leader had taken the positions before this one too.
        let earlier: Vec<u64> = self.due_from(self.opened).take_while(|other| *other < position).collect();
        self.free.extend(&earlier);
        self.of_former_leader.extend(earlier);
        self.opened = self.opened.max(position + 1);
        self.free.remove(&position);
        self.maybe_trained.remove(&position);
        self.given_up.remove(&position);
        Some(position)
    }

    fn find_adoptable(&mut self) -> BTreeMap<u32, Vec<u64>> {
        let UnloggedPositions { first, count_max } = self.unlogged;
        let unlogged: Vec<u64> = (0..count_max).zip(self.due_from(first)).map(|(_, position)| position).collect();
        let mut by_task = BTreeMap::<u32, Vec<u64>>::new();
        for position in self.free.iter().chain(&self.maybe_trained).copied().chain(unlogged) {
            by_task.entry(self.shuffle.nth(position)).or_default().push(position);
        }
        by_task
    }

    /// Whether a former leader's group may still come back to a position before `rank`.
    pub(crate) fn expects_group_before(&self, rank: u64) -> bool {
        self.free.range(..rank).any(|position| self.of_former_leader.contains(position))
    }

    /// Frees the position of a group that was given up, so that its task still trains in this pass.
    pub(crate) fn give_back(&mut self, position: u64, timed_out_groups: u32) {
        self.given_up.insert(position, timed_out_groups);
        self.of_former_leader.remove(&position);
        self.free.insert(position);
    }
}
