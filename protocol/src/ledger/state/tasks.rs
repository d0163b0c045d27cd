//! The task sets of a job, which never change while it runs.

use crate::ids::TaskRef;
use crate::job::JobSpec;
use crate::task::{TASK_LINE_INLINE_BYTES_MAX, TaskIndex, TaskLine};
use std::sync::Arc;

/// The indexes of one task set of a job.
#[derive(Clone, Debug)]
pub struct LoadedTasks {
    /// Training tasks, in the order of the set's file.
    pub train: Arc<TaskIndex>,
    /// Held-out tasks; empty when the job has none.
    pub heldout: Arc<TaskIndex>,
}

/// The place of a task among a job's sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskPlace {
    /// Number of the set in the job.
    pub set: usize,
    /// Whether the task is a held-out one.
    pub is_heldout: bool,
    /// Number of the task in its file.
    pub index: u32,
}

/// Translates between a task's place and the [`TaskRef`] that names it in leases and rollouts.
#[derive(Debug)]
pub(crate) struct TaskSets {
    names: Vec<String>,
    sets: Vec<LoadedTasks>,
    longest_inline_task_bytes: usize,
}

impl TaskSets {
    pub(crate) fn new(spec: &JobSpec, sets: Vec<LoadedTasks>) -> Self {
        let lengths = sets.iter().flat_map(|set| set.train.line_lens());
        Self {
            names: spec.tasks.iter().map(|set| set.name.clone()).collect(),
            longest_inline_task_bytes: lengths.filter(|len| *len <= TASK_LINE_INLINE_BYTES_MAX).max().unwrap_or(0),
            sets,
        }
    }

    /// The sets, in the job's order.
    pub(crate) fn all(&self) -> &[LoadedTasks] {
        &self.sets
    }

    /// The length of the longest training task that travels inside its assignment.
    pub(crate) fn longest_inline_task_bytes(&self) -> usize {
        self.longest_inline_task_bytes
    }

    /// The number of the set with this name.
    pub(crate) fn set_named(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|other| other == name)
    }

    /// The number of the set that has this training task. `None` if the job has no such task, as a peer may name any.
    pub(crate) fn set_of_training_task(&self, task: &TaskRef) -> Option<usize> {
        let set = self.set_named(&task.set)?;
        self.sets[set].train.get(task.index).filter(|known| known.id == task.id).map(|_| set)
    }

    /// The name of the task at `place`; `None` if there is no task.
    pub(crate) fn task_ref(&self, place: TaskPlace) -> Option<TaskRef> {
        let id = self.file_of(place)?.get(place.index)?.id.to_owned();
        Some(TaskRef { set: self.names[place.set].clone(), index: place.index, id })
    }

    /// Where the task's line lies in its file.
    pub(crate) fn line(&self, place: TaskPlace) -> Option<TaskLine> {
        Some(self.file_of(place)?.get(place.index)?.line)
    }

    fn file_of(&self, place: TaskPlace) -> Option<&TaskIndex> {
        let set = self.sets.get(place.set)?;
        Some(if place.is_heldout { &set.heldout } else { &set.train })
    }
}
