//! The images of a batch. Only those of groups that train are fetched.

use super::batch::scored;
use crate::rollouts::Rollouts;
use futures::{StreamExt, stream};
use starling_protocol::image::Images;
use starling_protocol::ledger::TrainingBatch;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const AT_ONCE: usize = 16;
/// For so long a missing image is asked for again, as its holders may be restarting. Then its samples are left out.
const PATIENCE: Duration = Duration::from_mins(2);
const RETRY: Duration = Duration::from_secs(2);

/// `None` if the batch has no images.
pub(super) fn fetch(rollouts: Arc<Rollouts>, batch: &TrainingBatch) -> Option<impl Future<Output = Images> + use<>> {
    let mut wanted = BTreeMap::new();
    for (accepted, _) in scored(batch) {
        wanted.extend(accepted.rollout.timelines.images().into_iter().map(|image| (image, accepted.id)));
    }
    let deadline = Instant::now() + PATIENCE;
    let one = move |(id, rollout)| {
        let rollouts = rollouts.clone();
        async move {
            loop {
                match rollouts.image_of(rollout, id).await {
                    Err(_) if Instant::now() < deadline => sleep(RETRY).await,
                    found => return found.ok().map(|image| (id, image)),
                }
            }
        }
    };
    (!wanted.is_empty())
        .then(|| stream::iter(wanted).map(one).buffered(AT_ONCE).filter_map(std::future::ready).collect())
}
