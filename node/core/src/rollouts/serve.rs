//! Answers to peers about rollouts: puts, gets, lists.

use super::{ImageFetchError, Rollouts};
use crate::runtime::{Stopped, blocking, spawn};
use bytes::Bytes;
use serde_bytes::ByteBuf;
use starling_protocol::codec::encode;
use starling_protocol::image::ImageId;
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::Intake;
use starling_protocol::rollout::{Rollout, open_rollouts};
use starling_protocol::wire::{HAVE_MAX, RolloutCall, RolloutReply};
use starling_protocol::{JobId, NodeId, RolloutId};
use starling_storage::images::{self, RolloutImages};
use starling_storage::quarantine::quarantine_rollout;
use starling_storage::{Durability, SharedStore, Store, StoreError, by_use, consumed, given_up, rollouts};
use starling_transport::InboundError;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Longest reply with several rollouts, as long as a chunk of weights: the caller cannot know how long it will be.
const REPLY_LEN_BYTES: usize = 1 << 20;

impl Rollouts {
    /// Answers a peer.
    ///
    /// # Errors
    /// [`InboundError::Malformed`] for a call that names too many rollouts.
    pub async fn on_call(self: &Arc<Self>, from: NodeId, call: RolloutCall) -> Result<Bytes, InboundError> {
        if let RolloutCall::Have(ids) = &call
            && ids.len() > HAVE_MAX
        {
            let why = format!("field `ids`: expected at most {HAVE_MAX}, got {}", ids.len());
            return Err(InboundError::Malformed(why));
        }
        if matches!(call, RolloutCall::Put(_)) && self.is_draining() {
            return Ok(encode(&RolloutReply::Refused("this node is draining".into())).into());
        }
        let reply = match self.invited.has_for_any(None, from) {
            true => self.answer(from, call).await,
            false => self.answer_within_limits(from, call).await,
        };
        Ok(encode(&reply.map_err(|e| InboundError::Unavailable(e.to_string()))?).into())
    }

    pub(super) async fn answer(self: &Arc<Self>, from: NodeId, call: RolloutCall) -> Result<RolloutReply, Stopped> {
        let store = self.store.clone();
        let reply = match call {
            RolloutCall::Put(bodies) => return self.store_all(from, bodies).await,
            RolloutCall::GetImage { image, offset } => return self.image_part(from, image, offset).await,
            RolloutCall::Get(ids) => {
                let (bodies, corrupt) = blocking(move || bodies(&store, ids)).await?;
                corrupt.into_iter().for_each(|id| self.repair_later(id));
                bodies.map(RolloutReply::Bodies)
            }
            RolloutCall::List { job, after, limit, only } => {
                let limit = (limit as usize).min(4096);
                let ids = match only {
                    Some(usable) if self.complete_index().await => {
                        blocking(move || by_use::list_usable(&*store, job, usable, after, limit)).await?
                    }
                    _ => blocking(move || rollouts::list_unconsumed(&*store, job, after, limit)).await?,
                };
                ids.map(RolloutReply::Ids)
            }
            RolloutCall::Have(ids) => blocking(move || have(&*store, ids))
                .await?
                .map(|(held, consumed)| RolloutReply::Have { held, consumed }),
        };
        Ok(reply.unwrap_or_else(refused))
    }

    /// Indexes the rollouts that an older release has stored, once for each start. Returns whether that has worked.
    pub(crate) async fn complete_index(&self) -> bool {
        let store = self.store.clone();
        let complete = move || {
            let failed = |error: &StoreError| tracing::warn!(%error, "cannot index the stored rollouts, so leaders get all of them");
            by_use::complete(&*store).inspect_err(failed).is_ok()
        };
        *self.is_indexed.get_or_init(|| async { blocking(complete).await == Ok(true) }).await
    }

    async fn store_all(&self, from: NodeId, bodies: Vec<ByteBuf>) -> Result<RolloutReply, Stopped> {
        let verifier = self.verifier.clone();
        let open = move || {
            let (mut envelopes, mut named) = (Vec::with_capacity(bodies.len()), Vec::new());
            for (opened, body) in open_rollouts(&bodies, &*verifier).into_iter().zip(bodies) {
                match opened {
                    Ok(rollout) => {
                        named.extend(NamedImages::of(&body, &rollout));
                        envelopes.push((body, rollout.job));
                    }
                    Err(e) => tracing::warn!(from = %from.short(), error = %e, "rollout refused"),
                }
            }
            (envelopes, named)
        };
        let (envelopes, named) = blocking(open).await?;
        let (store, images) = match self.fetch_named(from, named).await {
            Ok(images) => (self.store.clone(), images),
            Err(error) => return Ok(refused(error)),
        };
        let put = move || {
            let durability =
                if planted::has(Bug::AcknowledgeBeforePersist) { Durability::Buffered } else { Durability::Synced };
            let envelopes: Vec<_> = envelopes.iter().map(|(body, job)| (body.as_slice(), *job)).collect();
            images::put_before(&*store, &images, || rollouts::put_envelopes(&*store, &envelopes, durability))
        };
        Ok(blocking(put).await?.map_or_else(refused, RolloutReply::Stored))
    }

    pub(super) async fn fetch_named(
        &self,
        from: NodeId,
        named: Vec<NamedImages>,
    ) -> Result<Vec<RolloutImages>, ImageFetchError> {
        let all = self.images_from(from, named.iter().flat_map(|it| &it.images).copied().collect()).await?;
        let of_rollout = |NamedImages { job, id, images }| RolloutImages {
            job,
            id,
            images: images.into_iter().map(|image| (image, all[&image].clone())).collect(),
        };
        Ok(named.into_iter().map(of_rollout).collect())
    }

    fn is_draining(&self) -> bool {
        self.membership.of_record(self.transport.local(), |r| r.intake) == Some(Intake::Draining)
    }

    /// Moves a rollout that was found corrupt to quarantine, and fetches it from another holder.
    pub(crate) fn set_aside_and_repair(self: &Arc<Self>, id: RolloutId, reason: &str) {
        set_aside(&self.store, id, reason);
        self.repair_later(id);
    }

    /// Fetches a rollout whose copy here was corrupt from another holder.
    fn repair_later(self: &Arc<Self>, id: RolloutId) {
        let this = self.clone();
        spawn(async move {
            if this.repair(id).await {
                tracing::info!(rollout = %id.short(), "corrupt rollout replaced by another holder's");
            } else {
                tracing::warn!(rollout = %id.short(), "corrupt rollout not replaced yet: no live holder gave it");
            }
        });
    }
}

/// The images that a rollout names.
pub(super) struct NamedImages {
    job: JobId,
    id: RolloutId,
    images: BTreeSet<ImageId>,
}

impl NamedImages {
    pub(super) fn of(envelope: &[u8], rollout: &Rollout) -> Option<Self> {
        let images = rollout.timelines.images();
        (!images.is_empty()).then(|| Self { job: rollout.job, id: RolloutId::of(envelope), images })
    }
}

fn refused(why: impl ToString) -> RolloutReply {
    RolloutReply::Refused(why.to_string())
}

/// As many of the envelopes as fit into a reply, and the ids of corrupt ones.
fn bodies(store: &SharedStore, ids: Vec<RolloutId>) -> (Result<Vec<ByteBuf>, StoreError>, Vec<RolloutId>) {
    let (mut bodies, mut corrupt, mut len) = (Vec::new(), Vec::new(), 0);
    for id in ids {
        match rollouts::get_rollout(&**store, id) {
            Ok(Some(b)) => {
                len += b.len() + 8;
                if len > REPLY_LEN_BYTES && !bodies.is_empty() {
                    break;
                }
                bodies.push(ByteBuf::from(b));
            }
            Ok(None) => {}
            Err(StoreError::Corrupt { reason, .. }) => {
                set_aside(store, id, &reason);
                corrupt.push(id);
            }
            Err(e) => return (Err(e), corrupt),
        }
    }
    (Ok(bodies), corrupt)
}

/// The rollouts among `ids` that are here, and those of which no more copies are of use: a step consumed them, or they
/// were deleted after the end of their job.
fn have(store: &dyn Store, ids: Vec<RolloutId>) -> Result<(Vec<RolloutId>, Vec<RolloutId>), StoreError> {
    let (mut held, mut used) = (Vec::new(), Vec::new());
    for id in ids {
        let is_held = rollouts::has_rollout(store, id)?;
        if is_held {
            held.push(id);
        }
        if consumed::is_consumed(store, id)?.is_some() || (!is_held && given_up::is_left_over(store, id)?) {
            used.push(id);
        }
    }
    Ok((held, used))
}

/// Moves a corrupt rollout to quarantine, in whichever job's index it is.
pub(super) fn set_aside(store: &SharedStore, id: RolloutId, reason: &str) {
    tracing::error!(rollout = %id.short(), %reason, "a stored rollout is corrupt: quarantined");
    // The corrupt envelope does not tell its job any more; the row that is left says that this node should have the
    // rollout.
    if let Err(e) = quarantine_rollout(&**store, None, id) {
        tracing::error!(rollout = %id.short(), error = %e, "cannot quarantine it");
    }
}
