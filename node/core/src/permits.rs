//! A semaphore for each key, which exists while somebody holds or awaits one of its permits.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[derive(Debug)]
pub struct Permits<K, const EACH: usize>(Mutex<BTreeMap<K, Weak<Semaphore>>>);

impl<K, const EACH: usize> Default for Permits<K, EACH> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord, const EACH: usize> Permits<K, EACH> {
    pub async fn take(&self, key: K) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed, so there always is a permit.
        self.of(key).acquire_owned().await.ok()
    }

    fn of(&self, key: K) -> Arc<Semaphore> {
        let mut all = self.0.lock();
        if let Some(known) = all.get(&key).and_then(Weak::upgrade) {
            return known;
        }
        all.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(EACH));
        all.insert(key, Arc::downgrade(&semaphore));
        semaphore
    }
}
