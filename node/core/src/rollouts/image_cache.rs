//! The images in a node's memory: those that its own callers use, and those that it has fetched lately.

use starling_protocol::NodeId;
use starling_protocol::image::{Image, ImageId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// 128 episodes of 25 screenshots of 300 kB.
const FETCHED_LEN_BYTES_MAX: usize = 1 << 30;
/// Bounds the bookkeeping of tiny images.
const FETCHED_MAX: usize = 1 << 14;
/// An episode's next turn, its end or its step usually come sooner.
const FETCHED_KEPT: Duration = Duration::from_mins(30);

#[derive(Debug, Default)]
pub(super) struct ImageCache {
    /// Each lives as long as its caller keeps it, with the peers that may read it.
    offered: BTreeMap<ImageId, (Weak<Image>, BTreeSet<NodeId>)>,
    /// With the time of the last use.
    fetched: BTreeMap<ImageId, (Arc<Image>, Instant)>,
    fetched_len_bytes: usize,
}

impl ImageCache {
    pub(super) fn offer(&mut self, image: &Arc<Image>) {
        if self.offered.get(&image.id()).is_none_or(|(known, _)| known.strong_count() == 0) {
            self.offered.retain(|_, (image, _)| image.strong_count() > 0);
            self.offered.insert(image.id(), (Arc::downgrade(image), BTreeSet::new()));
        }
    }

    pub(super) fn allow(&mut self, id: ImageId, reader: NodeId) {
        if let Some((_, readers)) = self.offered.get_mut(&id) {
            readers.insert(reader);
        }
    }

    pub(super) fn offered_to(&self, id: ImageId, reader: NodeId) -> Option<Arc<Image>> {
        self.offered.get(&id).filter(|(_, readers)| readers.contains(&reader))?.0.upgrade()
    }

    pub(super) fn get(&mut self, id: ImageId) -> Option<Arc<Image>> {
        let Some((image, used)) = self.fetched.get_mut(&id) else { return self.offered.get(&id)?.0.upgrade() };
        *used = Instant::now();
        Some(image.clone())
    }

    pub(super) fn keep(&mut self, image: &Arc<Image>) {
        if self.fetched.insert(image.id(), (image.clone(), Instant::now())).is_none() {
            self.fetched_len_bytes += image.bytes().len();
        }
        while (self.fetched_len_bytes > FETCHED_LEN_BYTES_MAX || self.fetched.len() > FETCHED_MAX)
            && let Some(oldest) = self.fetched.iter().min_by_key(|(_, (_, used))| *used).map(|(id, _)| *id)
        {
            self.forget(oldest);
        }
    }

    fn forget(&mut self, id: ImageId) {
        self.fetched_len_bytes -= self.fetched.remove(&id).map_or(0, |(image, _)| image.bytes().len());
    }

    pub(super) fn expire(&mut self) {
        self.fetched.retain(|_, (_, used)| used.elapsed() < FETCHED_KEPT);
        self.fetched_len_bytes = self.fetched.values().map(|(image, _)| image.bytes().len()).sum();
    }
}
