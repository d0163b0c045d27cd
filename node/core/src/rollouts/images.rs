//! Images between nodes. Requests and rollouts name them, and whoever lacks one fetches it, so none is sent twice.

use super::image_cache::ImageCache;
use super::link::{CALL_LIMIT, RATE_MIN};
use super::{Rollouts, reply};
use crate::TransferError;
use crate::permits::Permits;
use crate::runtime::{Stopped, blocking};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use starling_protocol::codec::encode;
use starling_protocol::image::{self, EPISODE_IMAGES_LEN_BYTES_MAX, IMAGE_LEN_BYTES_MAX, Image, ImageId, Images};
use starling_protocol::wire::{IMAGE_PART_LEN_BYTES, RolloutCall, RolloutReply, Service};
use starling_protocol::{Hash, NodeId, RolloutId, placement};
use starling_storage::images::{self, ImageUse};
use starling_storage::quarantine::quarantine_blob;
use starling_storage::{Durability, Store, StoreError, blobs};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Calls for images to one peer at a time, which share its uplink.
const AT_ONCE: usize = 4;
/// Stored images whose presence one round of repair checks.
const REPAIR_PAGE: usize = 256;

#[derive(Debug, Default)]
pub(super) struct ImageTransfers {
    cache: Mutex<ImageCache>,
    /// The episodes of a group ask for the same image at the same time.
    of_image: Permits<ImageId, 1>,
    of_peer: Permits<NodeId, AT_ONCE>,
    fetched_bytes: AtomicU64,
    repaired_until: Mutex<Option<Hash>>,
}

/// Images could not be had. Trying again is harmless.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageFetchError {
    #[error("image {} cannot be fetched: {cause}", .image.hash.short())]
    Missing { image: ImageId, cause: TransferError },
    #[error("expected at most {} MiB of images, got {} bytes", EPISODE_IMAGES_LEN_BYTES_MAX >> 20, .0)]
    TooLong(u64),
}

impl Rollouts {
    /// Makes an image available to this node's requests and rollouts, for as long as the caller keeps it.
    pub fn offer_image(&self, image: &Arc<Image>) {
        self.images.cache.lock().offer(image);
    }

    /// Lets `reader` fetch offered images, which a message to it is about to name.
    pub(crate) fn allow_images(&self, images: impl IntoIterator<Item = ImageId>, reader: NodeId) {
        images.into_iter().for_each(|image| self.images.cache.lock().allow(image, reader));
    }

    /// The bytes of images that this node has received from others since its start.
    #[must_use]
    pub fn fetched_image_bytes(&self) -> u64 {
        self.images.fetched_bytes.load(Relaxed)
    }

    /// The images that a message of `sender` names.
    pub(crate) async fn images_from(
        &self,
        sender: NodeId,
        wanted: BTreeSet<ImageId>,
    ) -> Result<Images, ImageFetchError> {
        let len_bytes = image::total_len_bytes(&wanted);
        if len_bytes > EPISODE_IMAGES_LEN_BYTES_MAX {
            return Err(ImageFetchError::TooLong(len_bytes));
        }
        let one = |id| async move { Ok((id, self.image(id, &[sender]).await?)) };
        stream::iter(wanted).map(one).buffered(AT_ONCE).try_collect().await
    }

    /// An image of a stored rollout, from this node or from any holder.
    ///
    /// # Errors
    /// When no live holder gives it.
    pub async fn image_of(&self, rollout: RolloutId, id: ImageId) -> Result<Arc<Image>, ImageFetchError> {
        let mut holders = placement::holders(rollout, self.invited.holders(), usize::MAX);
        holders.sort_by_key(|holder| !self.transport.is_connected(*holder));
        self.image(id, &holders).await
    }

    pub(crate) async fn image(&self, id: ImageId, sources: &[NodeId]) -> Result<Arc<Image>, ImageFetchError> {
        let _only = self.images.of_image.take(id).await;
        if let Some(image) = self.images.cache.lock().get(id) {
            return Ok(image);
        }
        let store = self.store.clone();
        let mut found = blocking(move || stored(&*store, id)).await.ok().flatten().ok_or(TransferError::NoImage);
        for source in sources.iter().filter(|source| **source != self.transport.local()) {
            if found.is_err() {
                found = self.download(*source, id).await;
            }
        }
        let image = Arc::new(found.map_err(|cause| ImageFetchError::Missing { image: id, cause })?);
        self.images.cache.lock().keep(&image);
        Ok(image)
    }

    async fn download(&self, source: NodeId, image: ImageId) -> Result<Image, TransferError> {
        let _turn = self.images.of_peer.take(source).await;
        let (mut bytes, len) = (Vec::new(), IMAGE_LEN_BYTES_MAX.min(image.len_bytes as usize));
        for offset in (0..).step_by(IMAGE_PART_LEN_BYTES).take(len.div_ceil(IMAGE_PART_LEN_BYTES)) {
            let expected = IMAGE_PART_LEN_BYTES.min(len - bytes.len());
            let limit = CALL_LIMIT + Duration::from_secs((AT_ONCE * expected) as u64) / RATE_MIN;
            let call = encode(&RolloutCall::GetImage { image, offset });
            let body = self.deadlines.call(&*self.transport, source, Service::Rollouts, call.into(), limit).await?;
            match reply(&body)? {
                RolloutReply::ImagePart(part) if part.len() == expected => bytes.extend_from_slice(&part),
                RolloutReply::Refused(peer_text) => return Err(TransferError::Refused { peer_text }),
                _ => return Err(TransferError::UnexpectedReply),
            }
            self.images.fetched_bytes.fetch_add(expected as u64, Relaxed);
        }
        // I10
        Image::new(bytes).ok().filter(|came| came.id() == image).ok_or(TransferError::UnexpectedReply)
    }

    /// A peer gets the images that were named to it, and the stored ones of models to which it is invited.
    pub(super) async fn image_part(&self, from: NodeId, id: ImageId, offset: u32) -> Result<RolloutReply, Stopped> {
        let mut image = self.images.cache.lock().offered_to(id, from);
        if image.is_none() {
            let (store, invited, models) = (self.store.clone(), self.invited.clone(), self.models.clone());
            let read = move || match images::use_of(&*store, id.hash) {
                Ok(ImageUse::By(job)) if invited.has_for_any(models.model_of(job).as_ref(), from) => {
                    stored(&*store, id)
                }
                _ => None,
            };
            image = blocking(read).await?.map(Arc::new);
        }
        Ok(match image.as_ref().and_then(|it| it.bytes().get(offset as usize..)?.chunks(IMAGE_PART_LEN_BYTES).next()) {
            Some(part) => RolloutReply::ImagePart(ByteBuf::from(part)),
            None => RolloutReply::Refused(TransferError::NoImage.to_string()),
        })
    }

    /// Frees unused memory, and replaces images of stored rollouts that have been quarantined.
    pub(crate) async fn maintain_images(&self) {
        self.images.cache.lock().expire();
        let (store, after) = (self.store.clone(), *self.images.repaired_until.lock());
        let find = move || {
            let mut page = images::referenced(&*store, after, REPAIR_PAGE).unwrap_or_default();
            let last = page.get(REPAIR_PAGE - 1).map(|image| image.hash);
            page.retain(|image| {
                matches!(blobs::has_blob(&*store, image.hash), Ok(false))
                    && matches!(images::use_of(&*store, image.hash), Ok(ImageUse::By(_)))
            });
            (page, last)
        };
        let Ok((missing, last)) = blocking(find).await else { return };
        *self.images.repaired_until.lock() = last;
        for id in missing {
            let (Ok(image), store) = (self.image(id, &self.invited.holders()).await, self.store.clone()) else {
                continue;
            };
            if let Ok(Ok(hash)) = blocking(move || blobs::put_blob(&*store, image.bytes(), Durability::Synced)).await {
                tracing::info!(image = %hash.short(), "a corrupt image was replaced");
            }
        }
    }
}

fn stored(store: &dyn Store, id: ImageId) -> Option<Image> {
    let read = blobs::get_blob(store, id.hash);
    if let Err(error) = &read {
        let is_quarantined = matches!(error, StoreError::Corrupt { .. }) && quarantine_blob(store, id.hash).is_ok();
        tracing::error!(image = %id.hash.short(), %error, is_quarantined, "a stored image cannot be read");
    }
    Image::new(read.ok()??).ok().filter(|image| image.id() == id)
}
