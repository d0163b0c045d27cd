//! The clocks by which leaders end the leases of untrusted nodes. Clocks of one mesh may be hours apart.

use super::{ASK_LIMIT, Models};
use parking_lot::Mutex;
use starling_protocol::codec::{decode, encode};
use starling_protocol::wire::{Ask, CALL_LEN_BYTES_MAX, LeaderCall, LeaderReply, Service};
use starling_protocol::{EpisodeId, ModelName, NodeId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a reading is used.
const READING_LASTS: Duration = Duration::from_secs(60);

/// The last reading of each leader's clock, and when it was taken. Only invited nodes sign leases that count.
#[derive(Default)]
pub(super) struct LeaseClocks(Mutex<BTreeMap<(ModelName, NodeId), (Timestamp, Instant)>>);

impl Models {
    /// Whether the lease that `leader` signed for `episode` has reached its end.
    pub(crate) async fn has_lease_ended(&self, model: &ModelName, episode: EpisodeId, leader: NodeId) -> bool {
        let Some(end) = episode.lease_end() else { return false };
        let key = (model.clone(), leader);
        let last = self.lease_clocks.0.lock().get(&key).copied();
        let extrapolated = || last.map_or_else(|| self.membership.now(), |(time, at)| time + at.elapsed());
        if last.is_some_and(|(_, at)| at.elapsed() < READING_LASTS) {
            return end <= extrapolated();
        }
        let now = self.read_clock(model, leader).await.unwrap_or_else(extrapolated);
        let mut clocks = self.lease_clocks.0.lock();
        clocks.retain(|_, (_, at)| at.elapsed() < 10 * READING_LASTS);
        clocks.insert(key, (now, Instant::now()));
        end <= now
    }

    async fn read_clock(&self, model: &ModelName, leader: NodeId) -> Option<Timestamp> {
        if !self.membership.is_live(leader) {
            return None;
        }
        let call = encode(&LeaderCall { model: model.clone(), id: self.id_of(model), ask: Ask::LeaseClock });
        let reply = self.transport.call(leader, Service::Leader, call.into(), ASK_LIMIT).await.ok()?;
        match decode("leader reply", &reply, CALL_LEN_BYTES_MAX) {
            Ok(LeaderReply::LeaseClock(now)) => Some(now),
            _ => None,
        }
    }
}
