//! Calls that carry rollouts over one direction of this node's link, at the rate that it has.
//!
//! Long calls share a window, which grows while they are quick and shrinks when they are not. So the link is kept busy,
//! and about a second of data waits for it, behind which heartbeats may have to queue. A call's time limit follows the
//! bytes that are under way. That limit is generous, so a dead holder is known by its leaving the mesh instead.

use crate::deadlines::Deadlines;
use crate::membership::Membership;
use crate::{TransferError, watch};
use bytes::Bytes;
use starling_protocol::NodeId;
use starling_protocol::codec::encode;
use starling_protocol::rollout::ROLLOUT_LEN_BYTES_MAX;
use starling_protocol::wire::{RolloutCall, Service};
use starling_transport::SharedTransport;
use starling_transport::distance::delay;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Limit of a call that carries little.
pub(super) const CALL_LIMIT: Duration = Duration::from_secs(5);
/// Bytes that fit into [`CALL_LIMIT`] on any link. Calls of up to so many wait for no other.
pub(super) const SHORT_LEN_BYTES: usize = 64 << 10;
/// Bytes a second that limits allow for: half of the lowest `--upload`, or what weights leave of `--upload 4`.
pub(super) const RATE_MIN: u32 = 62_500;
/// Bounds of the window: half a second at 4 Mbit/s, and two of the longest calls for each of two holders.
const WINDOW_MIN: usize = 256 << 10;
const WINDOW_MAX: usize = 4 * ROLLOUT_LEN_BYTES_MAX;
/// The window doubles after a call that took less than the first time, and halves after one beyond the second.
const QUICK: Duration = Duration::from_millis(400);
const SLOW: Duration = Duration::from_secs(1);

/// See the module's text.
pub(super) struct Link {
    transport: SharedTransport,
    membership: Arc<Membership>,
    deadlines: Deadlines,
    load: watch::Sender<Load>,
    /// Held by the call that enters the window next, so that calls enter in order.
    next: tokio::sync::Mutex<()>,
}

/// Bytes of long calls.
#[derive(Clone, Copy, Debug)]
struct Load {
    window: usize,
    in_window: usize,
    /// Those in the window, and those that have left it and are not answered yet.
    under_way: usize,
}

/// Counts bytes in one field of the load while it lives.
struct Counted<'a> {
    link: &'a Link,
    field: fn(&mut Load) -> &mut usize,
    len_bytes: usize,
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.link.change(|load| *(self.field)(load) -= self.len_bytes);
    }
}

impl Link {
    pub(super) fn new(transport: SharedTransport, membership: Arc<Membership>) -> Self {
        let (load, _) = watch::channel(Load { window: WINDOW_MIN, in_window: 0, under_way: 0 });
        Self { transport, membership, deadlines: Deadlines::default(), load, next: tokio::sync::Mutex::default() }
    }

    /// Most bytes of several envelopes in one call to `holder`.
    pub(super) fn batch_len_bytes(&self, holder: NodeId) -> usize {
        let window = if holder == self.transport.local() { WINDOW_MAX } else { self.load.get().window };
        (window / 2).min(ROLLOUT_LEN_BYTES_MAX)
    }

    /// Calls `holder`; the request or the reply is expected to have `len_bytes`.
    pub(super) async fn call(
        &self,
        holder: NodeId,
        call: &RolloutCall,
        len_bytes: usize,
    ) -> Result<Bytes, TransferError> {
        let send = |limit| self.deadlines.call(&*self.transport, holder, Service::Rollouts, encode(call).into(), limit);
        if holder == self.transport.local() || !self.membership.is_live(holder) {
            return Ok(send(CALL_LIMIT).await?);
        }
        if len_bytes <= SHORT_LEN_BYTES && self.load.get().under_way == 0 {
            return Ok(send(CALL_LIMIT).await?);
        }
        let paced = async {
            if len_bytes <= SHORT_LEN_BYTES {
                return send(self.limit()).await;
            }
            let in_window = self.enter(len_bytes).await;
            let _under_way = self.count(|load| &mut load.under_way, len_bytes);
            let (started, mut reply) = (Instant::now(), pin!(send(self.limit())));
            let early = timeout(CALL_LIMIT, &mut reply).await;
            if !matches!(early, Ok(Err(_))) {
                self.resize(started.elapsed().saturating_sub(delay(self.transport.round_trip(holder))));
            }
            // A holder that lives and does not answer must not keep the others from the link.
            drop(in_window);
            match early {
                Ok(reply) => reply,
                Err(_late) => reply.await,
            }
        };
        tokio::select! {
            biased;
            reply = paced => Ok(reply?),
            () = self.until_dead(holder) => Err(TransferError::Silent),
        }
    }

    /// Time within which all that is under way should have passed.
    fn limit(&self) -> Duration {
        let len_bytes = self.load.get().under_way.saturating_sub(SHORT_LEN_BYTES);
        CALL_LIMIT + Duration::from_secs(len_bytes as u64) / RATE_MIN
    }

    /// Waits until the window has room. A call that is longer than the window has it alone.
    async fn enter(&self, len_bytes: usize) -> Counted<'_> {
        let _next = self.next.lock().await;
        let mut loads = self.load.receiver();
        loop {
            let Load { window, in_window, .. } = *loads.borrow_and_update();
            if in_window == 0 || in_window + len_bytes <= window || loads.changed().await.is_err() {
                return self.count(|load| &mut load.in_window, len_bytes);
            }
        }
    }

    /// Follows the time that a call in the window took beyond its round trip. A window that was not used tells nothing of a larger one.
    fn resize(&self, took: Duration) {
        self.change(|load| {
            if took > SLOW {
                load.window = (load.window / 2).max(WINDOW_MIN);
            } else if took < QUICK && 4 * load.in_window >= load.window {
                load.window = (load.window * 2).min(WINDOW_MAX);
            }
        });
    }

    fn count(&self, field: fn(&mut Load) -> &mut usize, len_bytes: usize) -> Counted<'_> {
        self.change(|load| *field(load) += len_bytes);
        Counted { link: self, field, len_bytes }
    }

    fn change(&self, change: impl FnOnce(&mut Load)) {
        self.load.modify(|load| {
            change(load);
            true
        });
    }

    async fn until_dead(&self, holder: NodeId) {
        let mut members = self.membership.watch();
        while self.membership.is_live(holder) && members.changed().await.is_ok() {}
    }
}
