//! Envelopes that wait to be stored on another holder: one queue a holder, sent in batches.

use super::link::{Link, SHORT_LEN_BYTES};
use super::reply;
use crate::TransferError;
use crate::runtime::spawn;
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use starling_protocol::rollout::SealedRollout;
use starling_protocol::wire::{RolloutCall, RolloutReply};
use starling_protocol::{NodeId, RolloutId};
use starling_transport::CallError;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// Envelopes waiting for one holder: at 2 KiB each, 2 MiB of memory a holder.
pub(super) const HOLDER_QUEUE: usize = 1024;
/// Envelopes in one Put.
const BATCH_MAX: usize = 128;
/// Put calls in flight to one holder: one is being synced while the next one fills.
const PUTS_IN_FLIGHT: usize = 2;

/// Envelopes that are stored together or not at all, and the channel to the task that waits.
pub(super) struct Put {
    pub(super) sealed: Vec<Arc<SealedRollout>>,
    pub(super) answer: oneshot::Sender<Result<(), TransferError>>,
}

/// Sends the waiting envelopes of one holder in batches, so that many episodes share one fsync.
pub(super) async fn put_batches(
    uplink: Arc<Link>,
    holder: NodeId,
    mut queue: mpsc::Receiver<Put>,
    shutdown: CancellationToken,
) {
    let in_flight = Arc::new(tokio::sync::Semaphore::new(PUTS_IN_FLIGHT));
    let mut carried: Option<Put> = None;
    let unreachable: Arc<Mutex<Option<TransferError>>> = Arc::default();
    loop {
        let Ok(permit) = in_flight.clone().acquire_owned().await else { return };
        // A backlog of long envelopes is many batches, and each would wait for the dead holder in turn.
        if let Some(why) = unreachable.lock().take() {
            for p in carried.take().into_iter().chain(std::iter::from_fn(|| queue.try_recv().ok())) {
                let _ = p.answer.send(Err(why.clone()));
            }
        }
        let first = match carried.take() {
            Some(p) => p,
            None => tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                p = queue.recv() => match p { Some(p) => p, None => return },
            },
        };
        let length = |p: &Put| p.sealed.iter().map(|s| s.len_bytes_with_images()).sum::<usize>();
        let mut len = length(&first);
        let (mut batch, len_max) = (vec![first], uplink.batch_len_bytes(holder));
        while batch.len() < BATCH_MAX
            && let Ok(p) = queue.try_recv()
        {
            len += length(&p);
            if len > len_max {
                carried = Some(p);
                break;
            }
            batch.push(p);
        }
        let (uplink, unreachable) = (uplink.clone(), unreachable.clone());
        spawn(async move {
            let _permit = permit;
            let bodies = batch.iter().flat_map(|p| &p.sealed).map(|s| ByteBuf::from(s.bytes.clone())).collect();
            let len: usize = batch.iter().map(length).sum();
            match uplink.call(holder, &RolloutCall::Put(bodies), len).await.and_then(|body| reply(&body)) {
                Ok(RolloutReply::Stored(ids)) => {
                    let stored: BTreeSet<RolloutId> = ids.into_iter().collect();
                    for p in batch {
                        // I4: the holder counts only if it stored every envelope of the put. One that refused a part
                        // would otherwise be acknowledged as a holder of all.
                        let ok = p.sealed.iter().all(|s| stored.contains(&s.id));
                        let _ = p.answer.send(if ok { Ok(()) } else { Err(TransferError::NotStored) });
                    }
                }
                other => {
                    let why = match other {
                        Ok(RolloutReply::Refused(peer_text)) => TransferError::Refused { peer_text },
                        Ok(_) => TransferError::UnexpectedReply,
                        Err(error) => error,
                    };
                    let is_silent = matches!(
                        why,
                        TransferError::Silent
                            | TransferError::Call(CallError::Timeout { .. } | CallError::NotConnected { .. })
                    );
                    if is_silent && len > SHORT_LEN_BYTES {
                        *unreachable.lock() = Some(why.clone());
                    }
                    for p in batch {
                        let _ = p.answer.send(Err(why.clone()));
                    }
                }
            }
        });
    }
}
