//! The jobs of a model. It may keep thousands, so a step neither copies nor compares those that it leaves alone.

use crate::job_state::JobState;
use serde::{Deserialize, Serialize};
use std::ops::{Index, IndexMut};
use std::sync::Arc;

/// A model's jobs in the order of their submission. Clones share each job until one of them changes it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Jobs(Vec<Arc<JobState>>);

impl Jobs {
    /// The oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &JobState> + ExactSizeIterator + Clone {
        self.0.iter().map(AsRef::as_ref)
    }

    /// The jobs that are `wanted`, for a change.
    pub fn matching_mut(
        &mut self,
        wanted: impl Fn(&JobState) -> bool,
    ) -> impl DoubleEndedIterator<Item = &mut JobState> {
        self.0.iter_mut().filter(move |job| wanted(job)).map(Arc::make_mut)
    }

    /// Their number.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The job at `index`, if there are so many.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&JobState> {
        self.0.get(index).map(AsRef::as_ref)
    }

    /// The newest one.
    #[must_use]
    pub fn last(&self) -> Option<&JobState> {
        self.0.last().map(AsRef::as_ref)
    }

    /// Adds a job after all others.
    pub fn push(&mut self, job: JobState) {
        self.0.push(Arc::new(job));
    }

    /// The indexes at which the two lists may differ, as they do not share a job there.
    pub fn unshared_with(&self, other: &Self) -> impl Iterator<Item = usize> {
        let address = |jobs: &Self, index: usize| jobs.0.get(index).map(Arc::as_ptr);
        (0..self.len().max(other.len())).filter(move |index| address(self, *index) != address(other, *index))
    }
}

impl FromIterator<JobState> for Jobs {
    fn from_iter<I: IntoIterator<Item = JobState>>(jobs: I) -> Self {
        Self(jobs.into_iter().map(Arc::new).collect())
    }
}

impl Index<usize> for Jobs {
    type Output = JobState;

    fn index(&self, index: usize) -> &JobState {
        &self.0[index]
    }
}

impl IndexMut<usize> for Jobs {
    fn index_mut(&mut self, index: usize) -> &mut JobState {
        Arc::make_mut(&mut self.0[index])
    }
}
