//! Deadlines that grow on a retry. A deadline is a guess about a link and a peer, and if it is too short, the same call
//! would fail in the same way for ever.

use bytes::Bytes;
use parking_lot::Mutex;
use starling_protocol::wire::Service;
use starling_protocol::{Hash, NodeId};
use starling_transport::{CallError, Transport};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const FACTOR_MAX: u32 = 16;
/// At 68 bytes each. The oldest makes room.
const REMEMBERED_MAX: usize = 256;
/// How often a call that is past its usual deadline checks its connection.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The requests that have timed out at a connected peer, by their hash, each with the factor for its next deadline.
#[derive(Debug, Default)]
pub(crate) struct Deadlines(Mutex<VecDeque<((NodeId, Hash), u32)>>);

impl Deadlines {
    /// [`Transport::call`], whose `limit` doubles each time that the same request to the same peer has timed out. The
    /// added time ends with the connection, so it delays no failover.
    pub(crate) async fn call(
        &self,
        transport: &dyn Transport,
        peer: NodeId,
        service: Service,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, CallError> {
        let begun = Instant::now();
        let key = || (peer, Hash::of(&body));
        let has_timed_out = self.0.lock().iter().any(|((node, _), _)| *node == peer);
        let factor = if has_timed_out { self.take(key()) } else { 1 };
        let is_connected = || peer == transport.local() || transport.is_connected(peer);
        let disconnected = async {
            sleep(limit).await;
            while is_connected() {
                sleep(CHECK_EVERY).await;
            }
        };
        let reply = tokio::select! {
            biased;
            reply = transport.call(peer, service, body.clone(), limit.saturating_mul(factor)) => reply,
            () = disconnected, if factor > 1 => Err(CallError::Timeout { peer, after: begun.elapsed() }),
        };
        match &reply {
            Err(CallError::Timeout { .. }) if is_connected() => self.remember(key(), (2 * factor).min(FACTOR_MAX)),
            // A request that is made again and again would otherwise fail every other time.
            Ok(_) if begun.elapsed() > limit => self.remember(key(), factor),
            _ => {}
        }
        reply
    }

    fn take(&self, key: (NodeId, Hash)) -> u32 {
        let mut all = self.0.lock();
        let place = all.iter().position(|(known, _)| *known == key);
        place.and_then(|place| all.remove(place)).map_or(1, |(_, factor)| factor)
    }

    fn remember(&self, key: (NodeId, Hash), factor: u32) {
        let mut all = self.0.lock();
        all.push_front((key, factor));
        all.truncate(REMEMBERED_MAX);
    }
}
