//! When a leader gives its leadership to another voter: it leaves, its steps are clearly longer, or it cannot commit.

use super::Leader;
use super::errors::TermError;
use crate::consensus::{Occasion, StepCosts};
use crate::runtime::{Stopped, blocking};
use starling_protocol::control::{ModelState, StepCommitted};
use starling_protocol::{JobId, NodeId};
use starling_storage::steps;
use std::time::Duration;
use tokio::time::Instant;

/// A leader is stuck once it has failed repeatedly for this long. Restarts and short outages of peers are over by then.
const STUCK_AFTER: Duration = Duration::from_secs(20);
/// A new leader learns the costs of its predecessors from so many steps.
const STEPS_READ: u64 = 16;

/// Consecutive attempts that have failed.
#[derive(Debug)]
pub(super) struct FailedAttempts {
    since: Instant,
    count: u32,
}

impl FailedAttempts {
    pub(super) fn new() -> Self {
        Self { since: Instant::now(), count: 0 }
    }

    /// Counts one more, and returns whether another server should try.
    pub(super) fn add(&mut self) -> bool {
        self.count = self.count.saturating_add(1);
        self.count >= 2 && self.since.elapsed() >= STUCK_AFTER
    }
}

impl Leader {
    pub(super) fn successor(&self, occasion: Occasion<'_>) -> Option<NodeId> {
        self.context.services.groups.successor(&self.model, occasion)
    }

    /// Gives leadership to the node that should have it, if there is one.
    ///
    /// # Errors
    /// When another node was asked to lead: this term is over then.
    pub(super) async fn hand_on(&self, occasion: Occasion<'_>) -> Result<(), TermError> {
        match self.successor(occasion) {
            None => Ok(()),
            Some(to) => Err(self.hand_to(to).await),
        }
    }

    /// Returns the reason for which the term ends.
    pub(super) async fn hand_to(&self, to: NodeId) -> TermError {
        let asked = self.context.services.groups.hand_on(&self.model, to).await;
        asked.map_or(TermError::GroupClosed, |to| TermError::HandedOn { to })
    }

    pub(super) fn step_costs(&self) -> StepCosts {
        self.costs.lock().1.clone()
    }

    /// See [`StepCosts::publishing`].
    pub(super) fn usual_publishing(&self) -> Option<Duration> {
        self.costs.lock().1.publishing(self.context.services.node())
    }

    /// Notes a step that has changed the weights. Its leader is the first of their holders.
    pub(super) fn note_cost(&self, step: &StepCommitted) {
        if let [leader, _, ..] = step.holders[..] {
            let [training, publishing] = [step.metrics.train_ms, step.metrics.replicate_ms].map(Duration::from_millis);
            self.costs.lock().1.note(leader, step.version.steps(), training, publishing);
        }
    }

    /// Reads what the last steps of `job` have cost.
    pub(super) async fn read_costs(&self, state: &ModelState, job: JobId) -> Result<(), Stopped> {
        if self.costs.lock().0 != job {
            *self.costs.lock() = (job, StepCosts::default());
        }
        let (store, model) = (self.context.services.store.clone(), self.model.clone());
        let first = state.lineage.back(state.version, STEPS_READ);
        let read = blocking(move || steps::from_version(&*store, &model, first)).await?;
        let read = read.inspect_err(|error| tracing::warn!(model = %self.model, %error, "cannot read the last steps"));
        let mut steps = read.unwrap_or_default();
        steps.dedup_by_key(|step| step.weights.hash);
        // Nothing tells whether the oldest of them has changed the weights, unless it is the model's first step.
        let changed = steps.iter().skip(usize::from(first.steps() > 0));
        changed.filter(|step| step.job == job).for_each(|step| self.note_cost(step));
        Ok(())
    }
}
