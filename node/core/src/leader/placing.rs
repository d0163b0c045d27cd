//! A second holder for what a step made, found without waiting for one that is gone and not missed yet.

use super::errors::TermError;
use crate::TransferError;
use crate::blobs::Blobs;
use crate::services::Services;
use futures::StreamExt;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use starling_protocol::manifest::{DeltaManifest, Manifest};
use starling_protocol::planted::{self, Bug};
use starling_protocol::{ModelName, NodeId};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Interval of the questions to a holder that takes weights whether it is alive: large weights take minutes, and the
/// call itself would wait for all of them.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Limit for an answer: on a thin line the question queues behind the weights.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// Pause after all live holders refused.
const RETRY: Duration = Duration::from_millis(300);

/// What is to be placed, and where.
pub(super) struct Placement<'a> {
    /// They are stored on this node.
    pub(super) manifests: Vec<Manifest>,
    /// A shorter way to the first of them.
    pub(super) delta: Option<DeltaManifest>,
    /// The nodes that are asked first.
    pub(super) preferred: &'a [NodeId],
    /// After this time a second node is asked beside the first, whose link may be the slow one.
    pub(super) hedge_after: Option<Duration>,
}

/// Has the best reachable invited node store the `placement`. Returns both holders, or this node alone if no other one
/// can. Goes on while a live holder exists but none takes it, and asks `may_retry` after each round.
///
/// # Errors
/// Those of `may_retry`; and when the quorum stays away, or the chunks are no longer here.
pub(super) async fn place_on_second(
    (services, model): (&Services, &ModelName),
    placement: Placement<'_>,
    mut may_retry: impl FnMut() -> Result<(), TermError>,
    refused: impl Fn(NodeId, TransferError),
) -> Result<Vec<NodeId>, TermError> {
    let Placement { manifests, delta, preferred, .. } = &placement;
    let local = services.node();
    let key = manifests.first().ok_or(TermError::NothingToPlace)?.hash;
    let _kept = services.blobs.keep(manifests, delta.as_ref());
    loop {
        let mut order = match services.second_holders(model, key) {
            Ok(order) if order.is_empty() || planted::has(Bug::SkipSecondReplica) => return Ok(vec![local]),
            Ok(order) if planted::has(Bug::NameEmptyReplica) => return Ok(vec![local, order[0]]),
            // A short outage must not cost the step.
            Err(_) if services.groups.leadership(model).is_some_and(|view| view.get().wait.is_none()) => Vec::new(),
            order => order?,
        };
        // Only members of the group learn when these are superseded, and delete them.
        let members = [services.groups.voters(model), services.groups.learners(model)].concat();
        order.sort_by_key(|n| (!preferred.contains(n), !members.contains(n)));
        // One without a connection may be gone and not missed yet: it is asked last.
        let (near, far): (Vec<_>, Vec<_>) = order.into_iter().partition(|n| services.transport.is_connected(*n));
        let order = [near, far].concat();
        if let Some(peer) = place_on_one(&services.blobs, order, &placement, &refused).await {
            return Ok(vec![local, peer]);
        }
        sleep(RETRY).await;
        for manifest in manifests {
            let here = services.blobs.hold(manifest, &[]).await;
            here.map_err(TermError::Damaged)?;
        }
        may_retry()?;
    }
}

/// Has one node of `order` store the `placement` and returns that node. The next one is asked when one refuses, stops
/// answering or is slow.
async fn place_on_one(
    blobs: &Blobs,
    order: Vec<NodeId>,
    placement: &Placement<'_>,
    refused: impl Fn(NodeId, TransferError),
) -> Option<NodeId> {
    let mut asked = FuturesUnordered::new();
    // All copies share this node's uplink, so there is only one hedge.
    let mut hedge_after = placement.hedge_after.filter(|_| order.len() > 1);
    for peer in order {
        asked
            .push(async move { (peer, blobs.place(peer, placement.manifests.clone(), placement.delta.clone()).await) });
        let mut gone = pin!(is_gone(blobs, peer));
        let mut slow = pin!(OptionFuture::from(hedge_after.take().map(sleep)));
        loop {
            tokio::select! {
                biased;
                Some((from, placed)) = asked.next() => match placed {
                    Ok(()) => return Some(from),
                    Err(why) => {
                        refused(from, why);
                        if from == peer {
                            break;
                        }
                    }
                },
                Some(()) = &mut slow => {
                    refused(peer, TransferError::Slow);
                    break;
                }
                () = &mut gone => {
                    refused(peer, TransferError::Silent);
                    break;
                }
            }
        }
    }
    // A node that was passed over may still have stored the weights: its late answer counts.
    while let Some((from, placed)) = asked.next().await {
        match placed {
            Ok(()) => return Some(from),
            Err(why) => refused(from, why),
        }
    }
    None
}

/// Returns once `peer` leaves a short question without an answer, and nobody fetches anything from here.
async fn is_gone(blobs: &Blobs, peer: NodeId) {
    loop {
        sleep(ASK_EVERY).await;
        let given = blobs.given_bytes();
        let answers = matches!(
            timeout(ANSWER_LIMIT + blobs.allowance(peer), blobs.missing_at(peer, Vec::new())).await,
            Ok(Ok(_))
        );
        if !answers && blobs.given_bytes() == given {
            return;
        }
    }
}
