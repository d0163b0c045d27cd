//! Rollouts that the ledger has dealt with, and that no step has consumed.
//!
//! No step ever consumes the rollouts of evaluations or those that came too late, and replicas may list them again.
//! The leader must not fetch them each time. It keeps the recent ids in memory, and older ones in its store.

use super::Leader;
use crate::runtime::{Stopped, blocking};
use starling_protocol::RolloutId;
use starling_protocol::consumed::CONSUMED_STEPS_KEPT;
use starling_protocol::wire::RolloutAnnouncement;
use starling_storage::settled;
use std::collections::BTreeMap;

/// Each recent rollout, with the number of steps that the job had when it came.
pub(super) type SettledRollouts = BTreeMap<RolloutId, u64>;

impl Leader {
    pub(super) fn note_settled(&self, id: RolloutId) {
        if let Some(open) = &mut *self.open.lock() {
            open.settled.insert(id, open.ledger.job().steps);
        }
    }

    /// Removes the recently settled rollouts. The lists of replicas come without the older ones.
    pub(super) fn drop_settled(&self, listed: &mut Vec<RolloutAnnouncement>) {
        if let Some(open) = &*self.open.lock() {
            listed.retain(|announced| !open.settled.contains_key(&announced.id));
        }
    }

    /// Forgets the rollouts that a step has `consumed`, and moves those that are too old to train into the store.
    pub(super) async fn store_old_settled(&self, consumed: &[RolloutId]) -> Result<(), Stopped> {
        let mut old = Vec::new();
        if let Some(open) = &mut *self.open.lock() {
            for id in consumed {
                open.settled.remove(id);
            }
            let steps = open.ledger.job().steps;
            old.extend(open.settled.extract_if(.., |_, came| *came + CONSUMED_STEPS_KEPT < steps).map(|(id, _)| id));
        }
        if old.is_empty() {
            return Ok(());
        }
        let store = self.context.services.store.clone();
        let model = self.model.clone();
        if let Err(error) = blocking(move || settled::mark(&*store, &model, &old)).await? {
            tracing::warn!(model = %self.model, %error, "rollouts that no step needs will be fetched once more");
        }
        Ok(())
    }

    /// A new ledger decides on every rollout anew.
    pub(super) async fn clear_stored_settled(&self) -> Result<(), Stopped> {
        let store = self.context.services.store.clone();
        let model = self.model.clone();
        if let Err(error) = blocking(move || settled::clear(&*store, &model)).await? {
            tracing::warn!(model = %self.model, %error, "the ids of a former term's unused rollouts stay in the store");
        }
        Ok(())
    }
}
