//! The taken places of a task set's order, so that each pass over a set takes every task once, whichever node leads.
//!
//! A group's *place* is its number in the order over all passes. With each step the log says which places were taken by
//! then and are not trained. Places that the leader of that step opened later come back with their episodes, whose task
//! tells the place. Places that do not come back are opened again.
//! A place whose task [is not due](crate::difficulty) is passed over, and counts as trained.

use crate::control::JobState;
use crate::difficulty::Difficulties;
use crate::job::JobSpec;
use crate::mix::{SetProgress, untrained, with_untrained};
use crate::planted::{self, Bug};
use crate::task::TaskOrder;
use std::collections::{BTreeMap, BTreeSet};

/// The seed of the order of a job's set with this index.
pub(super) fn order_seed(spec: &JobSpec, set: usize) -> u64 {
    spec.seed.wrapping_add(set as u64)
}

/// `job` as its leader takes it up. Before its first step, each set stands at the first untrained place of the newest
/// of the model's `jobs` that trained on the same tasks in the same order. Steps log places, so later leaders go on from
/// there, whatever their release.
#[must_use]
pub fn continuing(mut job: JobState, jobs: &[JobState]) -> JobState {
    let start = |set: usize| {
        jobs.iter().rev().filter(|earlier| earlier.steps > 0).find_map(|earlier| {
            let sets = &earlier.spec.tasks;
            let same = (0..sets.len()).find(|i| {
                sets[*i].train == job.spec.tasks[set].train
                    && order_seed(&earlier.spec, *i) == order_seed(&job.spec, set)
            })?;
            let open = untrained(&earlier.sets, sets.len()).and_then(|of_sets| of_sets[same].first().copied());
            open.or(earlier.sets.get(same).map(|progress| progress.opened))
        })
    };
    if job.steps == 0 {
        let count = job.spec.tasks.len();
        let sets = (0..count).map(|set| SetProgress { opened: start(set).unwrap_or(0), ..SetProgress::default() });
        job.sets = with_untrained(sets.collect(), &vec![BTreeSet::new(); count]);
    }
    job
}

/// The order of one set.
#[derive(Debug)]
pub(super) struct Places {
    order: TaskOrder,
    pub(super) difficulties: Difficulties,
    /// All places below this number were taken, and none from it on.
    opened: u64,
    /// Places below `opened` that are neither trained nor open.
    free: BTreeSet<u64>,
    /// Free places whose group was given up, each with the number of its groups that had no rollout.
    given_up: BTreeMap<u64, u32>,
    /// Free places that a former leader had opened: its clients may come back to them.
    left: BTreeSet<u64>,
    /// Places below `opened` that are open or trained, which the log does not tell apart. No group is opened there, but
    /// one may come back.
    unsure: BTreeSet<u64>,
    /// The first place that a former leader may have taken after the last step in the log, and how many.
    beyond: (u64, u64),
    /// Places to which groups of former leaders may come back, by task; computed for the first such group.
    reachable: Option<BTreeMap<u32, Vec<u64>>>,
}

impl Places {
    /// The order as the log has it: `opened` places taken, of which `untrained` are not trained, if the log says so. A
    /// former leader may have taken more, up to `most_open` that are not trained.
    pub(super) fn new(
        order: TaskOrder,
        difficulties: Difficulties,
        opened: u64,
        untrained: Option<BTreeSet<u64>>,
        most_open: u64,
    ) -> Self {
        let unsure =
            if untrained.is_none() { (opened.saturating_sub(most_open)..opened).collect() } else { BTreeSet::new() };
        let free = untrained.unwrap_or_default();
        let beyond = (opened, most_open.saturating_sub(free.len() as u64));
        Self {
            order,
            difficulties,
            opened,
            left: free.clone(),
            free,
            given_up: BTreeMap::new(),
            unsure,
            beyond,
            reachable: None,
        }
    }

    pub(super) fn opened(&self) -> u64 {
        self.opened
    }

    /// Places that wait to be opened again.
    pub(super) fn free(&self) -> &BTreeSet<u64> {
        &self.free
    }

    /// The places from `first` on whose tasks are due.
    fn due_from(&mut self, first: u64) -> impl Iterator<Item = u64> {
        (first..u64::MAX).filter(|place| self.difficulties.is_due(self.order.nth(*place), self.order.epoch(*place)))
    }

    /// Takes the next place: the first that is free again, unless it is `kept` for a client that may come back to it.
    /// Returns it with its task.
    pub(super) fn take_next(&mut self, kept: bool) -> (u64, u32) {
        let again = self.free.iter().find(|place| !(kept && self.left.contains(place))).copied();
        let place = again.or_else(|| self.due_from(self.opened).next()).unwrap_or(self.opened);
        self.free.remove(&place);
        self.opened = self.opened.max(place + 1);
        (place, self.order.nth(place))
    }

    /// Takes the place for a former leader's group that comes back with this task: the first that is not taken.
    pub(super) fn take_back(&mut self, task: u32) -> Option<u64> {
        if self.reachable.is_none() {
            let ((first, count), mut by_task) = (self.beyond, BTreeMap::<u32, Vec<u64>>::new());
            let beyond: Vec<u64> = (0..count).zip(self.due_from(first)).map(|(_, place)| place).collect();
            for place in self.free.iter().chain(&self.unsure).copied().chain(beyond) {
                by_task.entry(self.order.nth(place)).or_default().push(place);
            }
            self.reachable = Some(by_task);
        }
        let is_free = |p: &&u64| **p >= self.opened || self.free.contains(*p) || self.unsure.contains(*p);
        let place = *self.reachable.as_ref()?.get(&task)?.iter().find(is_free)?;
        if planted::has(Bug::RepeatTasks) {
            return Some(place);
        }
        // The former leader had taken the places before this one too.
        let before: Vec<u64> = self.due_from(self.opened).take_while(|other| *other < place).collect();
        self.free.extend(&before);
        self.left.extend(before);
        self.opened = self.opened.max(place + 1);
        self.free.remove(&place);
        self.unsure.remove(&place);
        self.given_up.remove(&place);
        Some(place)
    }

    /// The turn of a new group at `place`, and the number of empty groups there before it. After a group that was given
    /// up it queues behind all others, or the same task would hold up the next step again.
    pub(super) fn take_turn(&mut self, place: u64) -> (u64, u32) {
        self.given_up.remove(&place).map_or((place, 0), |empty_groups| (self.opened, empty_groups))
    }

    /// Whether a former leader's group may still come back to a place before `turn`.
    pub(super) fn awaits_before(&self, turn: u64) -> bool {
        self.free.range(..turn).any(|place| self.left.contains(place))
    }

    /// Frees the place of a group that was given up: its task keeps its turn.
    pub(super) fn give_back(&mut self, place: u64, empty_groups: u32) {
        self.given_up.insert(place, empty_groups);
        self.left.remove(&place);
        self.free.insert(place);
    }
}
