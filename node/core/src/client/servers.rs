//! The choice of the server for an answer.

use super::pace::Pace;
use super::{Inner, Lease};
use parking_lot::Mutex;
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::record::NodeRecord;
use starling_protocol::role::RoleSpec;
use starling_protocol::roster::Level;
use starling_protocol::{EpisodeId, ModelName, NodeId};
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
    /// Live servers of `model` that may generate for `episode`, or outside of episodes.
    pub(super) fn servers_of(&self, model: &ModelName, episode: Option<EpisodeId>) -> Vec<NodeId> {
        let (core, invited) = (&self.core, self.core.invited());
        let is_of_use = |server: &NodeId| match invited.level_for(model, *server) {
            _ if invited.has_for(model, *server) => true,
            // I5: no leader believes a stranger's receipts for its own episodes.
            Level::Stranger if *server == core.node() => episode.is_none(),
            Level::Stranger => episode.is_some_and(|episode| self.is_open_to_strangers(model, episode)),
            Level::Owner | Level::Invited | Level::ShutOut => false,
        };
        core.models().servers_of(model).into_iter().filter(is_of_use).collect()
    }

    /// Whether an invited server is starting its engine for `model` again.
    pub(super) fn is_restarting(&self, model: &ModelName) -> bool {
        let restarts = |r: &NodeRecord| r.unserved.iter().any(|it| it.model == *model && it.restarts).then_some(());
        !self.core.invited().of_holders(restarts).is_empty()
    }

    /// Whether untrusted servers may read the prompts of `episode` and write its completions. They get the training
    /// episodes of a job that trusts them, and no call of an application, an evaluation, a judge or another job.
    fn is_open_to_strangers(&self, model: &ModelName, episode: EpisodeId) -> bool {
        let trusts = |a: &Assignment| {
            self.core.models().get(&a.model).is_some_and(|m| m.trusts_strangers && m.running_job == Some(a.job))
        };
        let Some(Lease { assignment: a, is_sandboxed, .. }) = self.leases.get(episode) else { return false };
        // The episode may be this model's part in an episode of another model's job.
        let is_closed_partner = |other: &Assignment| {
            other.roles.values().any(|role| *role == RoleSpec::Learns(model.clone())) && !trusts(other)
        };
        // A completion makes the agent run tools.
        let is_contained = is_sandboxed || self.config.trusts_strangers;
        is_contained
            && a.model == *model
            && a.purpose == Purpose::Train
            && trusts(&a)
            && !self.leases.any(is_closed_partner)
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
