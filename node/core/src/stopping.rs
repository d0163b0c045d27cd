//! What a server does before a clean stop, so that training goes on without it.

use crate::NodeCore;
use futures::future::join_all;
use starling_protocol::ModelName;
use starling_protocol::record::Pause;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The longest delay of a stop. `TimeoutStopSec` in the systemd units allows for this and for the node's end.
const STOP_WITHIN: Duration = Duration::from_secs(30);
const POLL_EVERY: Duration = Duration::from_millis(50);

impl NodeCore {
    /// The models that this node leads and another server could.
    #[must_use]
    pub fn models_to_hand_over(&self) -> Vec<ModelName> {
        self.groups().models().into_iter().filter(|model| self.groups().can_hand_over(model)).collect()
    }

    /// Hands over the models that this node leads, and gives up its vote where it is one of two voters. A running step
    /// has `step_within` to commit, after which the next leader trains it again.
    pub async fn prepare_to_stop(&self, step_within: Duration) {
        let groups = self.groups();
        groups.set_draining();
        let began = Instant::now();
        let leave = async |model: ModelName| {
            let leads = groups.can_hand_over(&model);
            while groups.can_hand_over(&model) {
                if began.elapsed() >= step_within && self.paused().is_none() {
                    self.pause(Some(Pause { since: (self.clock())(), until: None }));
                }
                sleep(POLL_EVERY).await;
            }
            if leads && groups.leadership(&model).is_some_and(|view| !view.get().is_self) {
                tracing::info!("another server leads {model}");
            }
            groups.resign(&model).await;
        };
        if timeout(STOP_WITHIN, join_all(groups.models().into_iter().map(leave))).await.is_err() {
            tracing::warn!("the other servers had not taken over after {STOP_WITHIN:?}, and this node stops anyway");
        }
    }
}
