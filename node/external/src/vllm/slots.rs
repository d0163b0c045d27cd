//! The slots for adapters in vLLM's batch.
//!
//! vLLM passes over a request whose adapter finds no slot for as long as the other adapters have requests, which may be
//! for ever. So the node sends requests for only as many adapters as there are slots, and lets the adapters take turns.

use std::sync::{Arc, Weak};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct AdapterSlots {
    free: Arc<Semaphore>,
    /// Each adapter that waits holds a clone.
    waiting: Arc<()>,
}

/// The slot that the requests of one adapter share, and when it got that.
#[derive(Debug, Default)]
pub(super) struct SlotHolder(Mutex<Option<(Weak<OwnedSemaphorePermit>, Instant)>>);

impl AdapterSlots {
    pub(super) fn new(count: u32) -> Self {
        Self { free: Arc::new(Semaphore::new(count as usize)), waiting: Arc::default() }
    }

    /// Waits until a request of this adapter may run, which it does while it holds the result.
    pub(super) async fn take(&self, adapter: &SlotHolder) -> Option<Arc<OwnedSemaphorePermit>> {
        let arrived_at = Instant::now();
        let mut held = adapter.0.lock().await;
        if let Some((slot, granted_at)) = &*held
            && (arrived_at < *granted_at || Arc::strong_count(&self.waiting) == 1)
            && let Some(slot) = slot.upgrade()
        {
            return Some(slot);
        }
        let _waiting = self.waiting.clone();
        let slot = Arc::new(self.free.clone().acquire_owned().await.ok()?);
        *held = Some((Arc::downgrade(&slot), Instant::now()));
        Some(slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn an_adapter_with_ever_new_requests_gives_its_slot_to_one_that_waits() {
        let slots = AdapterSlots::new(1);
        let [busy, other] = <[SlotHolder; 2]>::default();
        let running = [(); 2].map(|()| slots.take(&busy).now_or_never().unwrap());
        let mut queue = [&other, &busy, &other].map(|adapter| Box::pin(slots.take(adapter)));
        assert!(queue.iter_mut().all(|request| request.now_or_never().is_none()));
        std::thread::sleep(std::time::Duration::from_millis(1));
        drop(running);
        let running = queue.each_mut().map(FutureExt::now_or_never);
        assert_eq!(running.each_ref().map(Option::is_some), [true, false, true]);
        drop(running);
        assert!((&mut queue[1]).now_or_never().is_some());
    }
}
