//! What this node offers to servers that fetch the same weights: see [`super::swarm`].

use super::{BlobError, Blobs};
use parking_lot::Mutex;
use starling_protocol::Hash;
use starling_protocol::wire::BlobReply;
use starling_storage::files::PartialFile;
use starling_storage::{Store, StoreError, blobs};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// Chunks whose offers are counted: those of 64 GiB, in 4 MiB.
const COUNTED_MAX: usize = 1 << 16;

/// Servers that pass chunks on to each other, and so need only one copy between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Traders {
    Servers,
    /// Untrusted servers that fetch adapters: see [`crate::models::Models::adapter_swarm_of`].
    Volunteers,
}

#[derive(Debug, Default)]
pub(super) struct Offers {
    /// The verified chunks of files that are being fetched.
    partial: Mutex<BTreeMap<Hash, Weak<PartialFile>>>,
    counts: Mutex<BTreeMap<(Hash, Traders), u32>>,
}

impl Offers {
    pub(super) fn note_written(&self, chunk: Hash, file: &Arc<PartialFile>) {
        self.partial.lock().insert(chunk, Arc::downgrade(file));
    }

    pub(super) fn forget_finished(&self) {
        self.partial.lock().retain(|_, file| file.strong_count() > 0);
    }

    fn file_with(&self, chunk: Hash) -> Option<Arc<PartialFile>> {
        self.partial.lock().get(&chunk)?.upgrade()
    }

    /// A chunk of a partial file, or a stored one.
    pub(super) fn read(&self, store: &dyn Store, chunk: Hash) -> Result<Option<Vec<u8>>, StoreError> {
        match self.file_with(chunk).map(|file| file.read(store, chunk)).transpose()?.flatten() {
            None => blobs::get_blob(store, chunk),
            found => Ok(found),
        }
    }
}

impl Blobs {
    /// See [`starling_protocol::wire::BlobCall::Offer`].
    pub(crate) async fn offer(&self, to: Traders, wanted: Vec<Hash>, count: u8, only_new: bool) -> BlobReply {
        let chosen = self.choose_offer(to, wanted, count, only_new).await;
        chosen.map_or_else(|error| BlobReply::Refused(error.to_string()), BlobReply::Offered)
    }

    async fn choose_offer(
        &self,
        to: Traders,
        wanted: Vec<Hash>,
        count: u8,
        only_new: bool,
    ) -> Result<Vec<Hash>, BlobError> {
        let offers = self.offers.clone();
        let mut here = self
            .in_store(move |store| {
                let mut here = Vec::new();
                for chunk in wanted {
                    if offers.file_with(chunk).is_some() || blobs::has_blob(store, chunk)? {
                        here.push(chunk);
                    }
                }
                Ok(here)
            })
            .await?;
        let mut counts = self.offers.counts.lock();
        if counts.len() >= COUNTED_MAX {
            counts.clear();
        }
        here.retain(|chunk| !only_new || !counts.contains_key(&(*chunk, to)));
        here.sort_by_key(|chunk| counts.get(&(*chunk, to)).copied());
        here.truncate(count.into());
        for chunk in &here {
            counts.entry((*chunk, to)).and_modify(|count| *count = count.saturating_add(1)).or_insert(1);
        }
        Ok(here)
    }
}
