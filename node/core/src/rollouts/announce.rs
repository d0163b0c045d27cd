//! Tells a model's leader of stored rollouts: nobody else trains on them.
//!
//! Announced to all servers of a model by gossip, each rollout would cross every one of them some eight times. A leader
//! that no call reaches loses nothing: at the start of its term, and when it is quiet, it lists what the holders have.

use std::sync::Arc;
use std::time::Duration;

use starling_protocol::ModelName;
use starling_protocol::wire::{ANNOUNCED_MAX, Ask, JobAsk, RolloutAnnouncement};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::models::{LeaderError, Models};

/// Announcements waiting for a model's leader: 115 bytes each.
pub(super) const ANNOUNCE_QUEUE: usize = 4096;
/// Pause after the first call that reached no leader; each further one is twice as long.
const RETRY: Duration = Duration::from_millis(250);
/// Calls until a batch is left to the leader's own listing: pauses of 16 s, in which another one is elected.
const CALLS_MAX: u32 = 7;

/// Announces the rollouts of `model`. While one call is under way, the next batch gathers.
pub(super) async fn announce_batches(
    models: Arc<Models>,
    model: ModelName,
    mut queue: mpsc::Receiver<RolloutAnnouncement>,
    shutdown: CancellationToken,
) {
    loop {
        let mut rollouts = Vec::new();
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            n = queue.recv_many(&mut rollouts, ANNOUNCED_MAX) => if n == 0 { return },
        }
        let ask = Ask::Job(JobAsk::Announce { rollouts });
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            () = announce_to_leader(&models, &model, &ask) => {}
        }
    }
}

async fn announce_to_leader(models: &Models, model: &ModelName, ask: &Ask) {
    for failed in 0..CALLS_MAX {
        if failed > 0 {
            tokio::time::sleep(RETRY * 2_u32.pow(failed - 1)).await;
        }
        match models.ask_leader(model, ask.clone()).await {
            Ok(_) => return,
            Err(error @ LeaderError::Refused(_)) => {
                tracing::warn!(%model, %error, "the leader refused an announcement of rollouts");
                return;
            }
            Err(error) => tracing::debug!(%model, %error, "no leader heard of stored rollouts yet"),
        }
    }
}
