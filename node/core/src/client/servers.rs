//! The choice of the server for an answer.

use super::Inner;
use super::pace::Pace;
use parking_lot::Mutex;
use starling_protocol::roster::Level;
use starling_protocol::{ModelName, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A server's load and pace, from this node's own streams. 72 bytes for every server ever asked.
#[derive(Clone, Copy, Debug, Default)]
struct ServerStats {
    /// Streams open to it.
    open: u32,
    pace: Pace,
}

/// Streams that this node has open, and how fast each server was.
#[derive(Clone, Debug, Default)]
pub(super) struct Servers(Arc<Mutex<BTreeMap<NodeId, ServerStats>>>);

impl Servers {
    /// The best of `candidates`: the one that failed this answer least often, then the one with the fewest streams of
    /// this node, then the lowest id.
    pub(super) fn choose(
        &self,
        candidates: impl IntoIterator<Item = NodeId>,
        failures: &BTreeMap<NodeId, u32>,
    ) -> Option<NodeId> {
        let known = self.0.lock();
        let rank = |n: &NodeId| (failures.get(n).copied().unwrap_or(0), known.get(n).map_or(0, |k| k.open), *n);
        candidates.into_iter().min_by_key(rank)
    }

    /// Counts a stream to `server` while the guard lives.
    pub(super) fn count(&self, server: NodeId) -> OpenStream {
        self.0.lock().entry(server).or_default().open += 1;
        OpenStream { server, servers: self.clone() }
    }

    pub(super) fn sample(&self, server: NodeId, first: bool, took: Duration) {
        self.0.lock().entry(server).or_default().pace.sample(first, took);
    }

    pub(super) fn deadline(&self, server: NodeId, first: bool) -> Duration {
        self.0.lock().get(&server).map(|k| k.pace).unwrap_or_default().deadline(first)
    }
}

impl Inner {
    /// Live servers of `model` whose answers are of use here: those of strangers only while the model's job trusts them.
    pub(super) fn servers_of(&self, model: &ModelName, in_episode: bool) -> Vec<NodeId> {
        let (core, invited) = (&self.core, self.core.invited());
        let trusts_strangers = core.models().get(model).is_some_and(|a| a.trusts_strangers);
        let is_of_use = |server: &NodeId| match invited.level(*server) {
            Level::Owner | Level::Invited => true,
            // I5: no leader believes a stranger's receipts for its own episodes.
            Level::Stranger if *server == core.node() => !in_episode,
            Level::Stranger => trusts_strangers,
            Level::ShutOut => false,
        };
        core.models().servers_of(model).into_iter().filter(is_of_use).collect()
    }
}

/// See [`Servers::count`].
#[derive(Debug)]
pub(super) struct OpenStream {
    server: NodeId,
    servers: Servers,
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        if let Some(known) = self.servers.0.lock().get_mut(&self.server) {
            known.open = known.open.saturating_sub(1);
        }
    }
}
