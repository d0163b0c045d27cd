//! Rollouts of strangers, of which each episode has a share of the disk and no more.

use crate::blobs::has_blob;
use crate::error::StoreError;
use crate::rollouts::{add, has_rollout};
use crate::schema::hex;
use crate::store::{Batch, Durability, Family, Store};
use starling_protocol::image::{EPISODE_IMAGES_LEN_BYTES_MAX, Images};
use starling_protocol::{EpisodeId, JobId, RolloutId};
use std::collections::BTreeMap;

/// An envelope with its job and its episode.
pub type OfEpisode<'a> = (&'a [u8], JobId, EpisodeId);

/// Stores envelopes as [`crate::rollouts::put_envelopes`] does, but for those with which an episode would have more than
/// `max_bytes` here, deleted ones included. Returns the ids of those that are stored now.
///
/// Two calls at a time may both take the last bytes: the caller makes one after the other.
///
/// # Errors
/// [`StoreError::Corrupt`] when the count of an episode is no number; else as [`Store::write`], and then nothing is
/// stored.
pub fn put_within(
    store: &dyn Store,
    envelopes: &[OfEpisode<'_>],
    max_bytes: u64,
    durability: Durability,
) -> Result<Vec<RolloutId>, StoreError> {
    let (mut batch, mut stored) = (Batch::new(), Vec::with_capacity(envelopes.len()));
    let mut taken: BTreeMap<EpisodeId, u64> = BTreeMap::new();
    for (bytes, job, episode) in envelopes {
        let id = RolloutId::of(bytes);
        if !has_rollout(store, id)? {
            let before = taken.get(episode).map_or_else(|| taken_bytes(store, &key(*episode)), |before| Ok(*before))?;
            let after = before.saturating_add(bytes.len() as u64);
            if after > max_bytes {
                continue;
            }
            taken.insert(*episode, after);
        }
        add(store, &mut batch, id, bytes, *job)?;
        stored.push(id);
    }
    for (episode, bytes) in taken {
        batch.put(Family::Meta, key(episode), bytes.to_be_bytes());
    }
    store.write(batch, durability)?;
    Ok(stored)
}

/// Counts those of `images` that are not here against the episode's share for images. Returns whether they fit.
///
/// # Errors
/// As [`put_within`].
pub fn reserve_images(store: &dyn Store, episode: EpisodeId, images: &Images) -> Result<bool, StoreError> {
    let key = [&key(episode)[..], b"/images"].concat();
    let mut taken = taken_bytes(store, &key)?;
    for image in images.keys() {
        taken += if has_blob(store, image.hash)? { 0 } else { u64::from(image.len_bytes) };
    }
    if taken > EPISODE_IMAGES_LEN_BYTES_MAX {
        return Ok(false);
    }
    let mut batch = Batch::new();
    batch.put(Family::Meta, key, taken.to_be_bytes());
    store.write(batch, Durability::Buffered).map(|()| true)
}

fn taken_bytes(store: &dyn Store, key: &[u8]) -> Result<u64, StoreError> {
    let Some(value) = store.get(Family::Meta, key)? else { return Ok(0) };
    let bytes = value.as_slice().try_into();
    bytes.map(u64::from_be_bytes).map_err(|_length| StoreError::corrupt(Family::Meta, key, "no number of eight bytes"))
}

fn key(episode: EpisodeId) -> Vec<u8> {
    [b"stranger/", hex(episode.0).as_bytes()].concat()
}
