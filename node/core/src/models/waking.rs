//! A decision about members goes to every model. Hundreds of groups that woke at once would starve each other's
//! heartbeats, so quiet ones take turns.

use super::Models;
use crate::runtime::spawn;
use starling_protocol::ModelName;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

pub(super) const WOKEN_MAX: usize = 24;
/// A turn also ends if its group stays awake, as it does for a job or without a quorum.
const TURN_LIMIT: Duration = Duration::from_secs(20);
const POLL_EVERY: Duration = Duration::from_millis(250);

impl Models {
    /// Waits for the turn of `model` if it is quiet. The turn lasts until it is quiet again with a longer log.
    pub(crate) async fn await_turn_to_wake(self: &Arc<Self>, model: &ModelName) {
        let Some(before) = self.get(model).filter(|known| known.quiet) else { return };
        let permit = self.waking.clone().acquire_owned().await;
        let models = self.clone();
        drop(spawn(timeout(TURN_LIMIT, async move {
            while models.get(&before.model).is_some_and(|now| !now.quiet || now.log_len == before.log_len) {
                sleep(POLL_EVERY).await;
            }
            drop(permit);
        })));
    }
}
