//! The images of rollouts. Each is one blob, with a reference for every rollout that has it.
//!
//! A reference counts for as long as its rollout is in the index, so deleting a rollout releases its images.

use crate::blobs;
use crate::error::StoreError;
use crate::schema::{IMAGE_PREFIX, image_prefix, job_rollout_key, prefix_end, split_job_rollout_key};
use crate::store::{Batch, Durability, Family, Store};
use parking_lot::RwLock;
use starling_protocol::image::{ImageId, Images};
use starling_protocol::{Hash, JobId, RolloutId};

/// References are written before their rollouts, and must not be taken for released ones in between.
static REFERENCES: RwLock<()> = RwLock::new(());

/// The images of one rollout.
#[derive(Clone, Debug)]
pub struct RolloutImages {
    /// The rollout's job.
    pub job: JobId,
    /// The rollout.
    pub id: RolloutId,
    /// All that it names.
    pub images: Images,
}

/// Stores images, and then calls `put_rollouts`, whose synced write makes them durable too (I4).
///
/// # Errors
/// As [`Store::write`]. The collector deletes images whose rollouts did not follow.
pub fn put_before<T>(
    store: &dyn Store,
    of_rollouts: &[RolloutImages],
    put_rollouts: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let _writing = (!of_rollouts.is_empty()).then(|| REFERENCES.read());
    for RolloutImages { job, id, images } in of_rollouts {
        let mut batch = Batch::new();
        for (ImageId { hash, len_bytes }, image) in images {
            blobs::put_blob(store, image.bytes(), Durability::Buffered)?;
            batch.put(
                Family::Meta,
                [&image_prefix(*hash)[..], &job_rollout_key(*job, *id)].concat(),
                len_bytes.to_be_bytes(),
            );
        }
        store.write(batch, Durability::Buffered)?;
    }
    put_rollouts()
}

/// What rollouts make of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageUse {
    /// A rollout of this job has it.
    By(JobId),
    /// Its last rollout has been deleted since the last call.
    Released,
    /// No rollout refers to it.
    None,
}

/// Finds a rollout that has the blob, and deletes the released references before it.
///
/// # Errors
/// As [`Store::write`] and [`Store::get`].
pub fn use_of(store: &dyn Store, blob: Hash) -> Result<ImageUse, StoreError> {
    match first_reference(store, blob)? {
        None => Ok(ImageUse::None),
        Some(Reference::Live(job)) => Ok(ImageUse::By(job)),
        Some(Reference::Released(_)) => {
            let _alone = REFERENCES.write();
            while let Some(reference) = first_reference(store, blob)? {
                let mut batch = Batch::new();
                match reference {
                    Reference::Live(job) => return Ok(ImageUse::By(job)),
                    Reference::Released(key) => batch.delete(Family::Meta, key),
                }
                store.write(batch, Durability::Buffered)?;
            }
            Ok(ImageUse::Released)
        }
    }
}

enum Reference {
    Live(JobId),
    Released(Vec<u8>),
}

fn first_reference(store: &dyn Store, blob: Hash) -> Result<Option<Reference>, StoreError> {
    let prefix = image_prefix(blob);
    let Some((key, _)) = store.scan(Family::Meta, &prefix, prefix_end(&prefix).as_deref(), 1)?.pop() else {
        return Ok(None);
    };
    let row = &key[prefix.len()..];
    let live = store.get(Family::RolloutsByJob, row)?.and(split_job_rollout_key(row));
    Ok(Some(live.map_or(Reference::Released(key), |(job, _)| Reference::Live(job))))
}

/// Deletes unused blobs, but for those that have got a reference meanwhile.
///
/// # Errors
/// As [`blobs::delete_blobs`].
pub fn delete_unreferenced(store: &dyn Store, mut unused: Vec<Hash>) -> Result<(), StoreError> {
    let _alone = (!unused.is_empty()).then(|| REFERENCES.write());
    unused.retain(|blob| matches!(first_reference(store, *blob), Ok(None)));
    blobs::delete_blobs(store, unused)
}

/// Images that have references: ascending, at most `limit`, after `after`.
///
/// # Errors
/// [`StoreError::Corrupt`] for a row that is none; else as [`Store::get`].
pub fn referenced(store: &dyn Store, after: Option<Hash>, limit: usize) -> Result<Vec<ImageId>, StoreError> {
    let (mut images, end) = (Vec::<ImageId>::new(), prefix_end(IMAGE_PREFIX));
    while images.len() < limit {
        let from = images.last().map(|image| image.hash).or(after).and_then(|last| prefix_end(&image_prefix(last)));
        let mut rows = store.scan(Family::Meta, from.as_deref().unwrap_or(IMAGE_PREFIX), end.as_deref(), 1)?;
        let Some((key, value)) = rows.pop() else { break };
        let row = key[IMAGE_PREFIX.len()..].first_chunk().zip(value.first_chunk());
        let (hash, len) = row.ok_or_else(|| StoreError::corrupt(Family::Meta, &key, "not an image and its length"))?;
        images.push(ImageId { hash: Hash(*hash), len_bytes: u32::from_be_bytes(*len) });
    }
    Ok(images)
}
