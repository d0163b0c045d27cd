//! Leases: which client runs each episode, and until when.

use super::table::{Change, Index, Table};
use crate::ids::{EpisodeId, GroupId, NodeId};
use crate::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// What an episode's rollout will be used for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaseTarget {
    /// A slot of a group.
    Group(GroupId),
    /// The slot with this number in the running evaluation.
    Eval(usize),
    /// A task that the episode's caller brings.
    Caller,
}

/// How far the leader trusts the client of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientTrust {
    Invited,
    /// The client is untrusted, and one of its rollouts has been accepted in this term.
    Untrusted,
    /// The client is untrusted, and none of its rollouts has been accepted yet.
    Untried,
}

/// One run of an episode.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    pub(crate) client: NodeId,
    pub(crate) trust: ClientTrust,
    pub(crate) target: LeaseTarget,
    /// The number of the task's set; `None` if the caller brings the task.
    pub(crate) set: Option<usize>,
    /// When the lease was given, or taken over from a former leader.
    pub(crate) since: Timestamp,
    pub(crate) renewed_at: Timestamp,
    /// Until this time the episode is neither given up nor run again for its length, because its agent was reported as
    /// running.
    pub(crate) awaited_until: Timestamp,
    /// The episode's seed. That of an adopted lease is known only once its client has shown it.
    pub(crate) seed: Option<u64>,
    /// Whether the episode was late and got a second run, even if that run has ended since.
    pub(crate) was_hedged: bool,
    /// The episode's other run, for as long as both go on.
    pub(crate) other_run: Option<EpisodeId>,
    /// Whether the episode lies in its client's block, as far as the client's last claim tells.
    pub(crate) is_in_block: bool,
    /// Whether a former leader gave the lease.
    pub(crate) is_adopted: bool,
    /// Whether an earlier run with this seed was lost.
    pub(crate) repeats_lost_seed: bool,
    /// Whether the client has reported a failure, and will give the episode back.
    pub(crate) has_failed: bool,
    /// Whether an untrusted client may take longer than usual, because the episode's first run did.
    pub(crate) is_extended: bool,
}

impl Lease {
    pub(crate) fn new(client: NodeId, target: LeaseTarget, set: Option<usize>, now: Timestamp) -> Self {
        Self {
            client,
            trust: ClientTrust::Invited,
            target,
            set,
            since: now,
            renewed_at: now,
            awaited_until: Timestamp::default(),
            seed: None,
            was_hedged: false,
            other_run: None,
            is_in_block: false,
            is_adopted: false,
            repeats_lost_seed: false,
            has_failed: false,
            is_extended: false,
        }
    }

    pub(crate) fn is_untrusted(&self) -> bool {
        self.trust != ClientTrust::Invited
    }

    /// The episode's group; `None` in an evaluation, and if the caller brings the task.
    pub(crate) fn group(&self) -> Option<GroupId> {
        match self.target {
            LeaseTarget::Group(id) => Some(id),
            LeaseTarget::Eval(_) | LeaseTarget::Caller => None,
        }
    }
}

#[derive(Debug, Default)]
struct LeaseIndex {
    by_renewal: BTreeSet<(Timestamp, EpisodeId)>,
    by_client: BTreeSet<(NodeId, EpisodeId)>,
    with_other_run: u64,
    of_invited_clients: u64,
    of_untried_clients: u64,
}

impl Index<EpisodeId, Lease> for LeaseIndex {
    fn apply(&mut self, change: Change, episode: EpisodeId, lease: &Lease) {
        change.list(&mut self.by_renewal, (lease.renewed_at, episode));
        change.list(&mut self.by_client, (lease.client, episode));
        change.count(&mut self.with_other_run, lease.other_run.is_some());
        change.count(&mut self.of_invited_clients, lease.trust == ClientTrust::Invited);
        change.count(&mut self.of_untried_clients, lease.trust == ClientTrust::Untried);
    }
}

/// The episodes of one client in a set that is sorted by client.
pub(super) fn episodes_of(all: &BTreeSet<(NodeId, EpisodeId)>, client: NodeId) -> impl Iterator<Item = EpisodeId> {
    all.range((client, EpisodeId([0; 16]))..=(client, EpisodeId([u8::MAX; 16]))).map(|(_, episode)| *episode)
}

/// All running episodes. The two runs of a late episode always name each other.
#[derive(Debug)]
pub(crate) struct Leases {
    table: Table<EpisodeId, Lease, LeaseIndex>,
    /// A lease expires this long after its last renewal.
    ttl: Duration,
}

impl Leases {
    pub(crate) fn new(ttl: Duration) -> Self {
        Self { table: Table::new(LeaseIndex::default()), ttl }
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    pub(crate) fn rows_read(&self) -> u64 {
        self.table.reads()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (EpisodeId, &Lease)> {
        self.table.iter().map(|(episode, lease)| (*episode, lease))
    }

    pub(crate) fn get(&self, episode: EpisodeId) -> Option<&Lease> {
        self.table.get(&episode)
    }

    /// The episode's lease, if `client` has it.
    pub(crate) fn get_of(&self, client: NodeId, episode: EpisodeId) -> Option<&Lease> {
        self.get(episode).filter(|lease| lease.client == client)
    }

    /// The lease of the episode's other run.
    pub(crate) fn other_run_of(&self, lease: &Lease) -> Option<&Lease> {
        self.get(lease.other_run?)
    }

    pub(crate) fn episodes_of(&self, client: NodeId) -> Vec<EpisodeId> {
        episodes_of(&self.table.index().by_client, client).collect()
    }

    /// The number of episodes that run twice.
    pub(crate) fn second_runs(&self) -> u64 {
        self.table.index().with_other_run / 2
    }

    pub(crate) fn of_invited_clients(&self) -> u64 {
        self.table.index().of_invited_clients
    }

    pub(crate) fn of_untried_clients(&self) -> u64 {
        self.table.index().of_untried_clients
    }

    /// The lease that expires next, and when.
    pub(crate) fn next_expiry(&self) -> Option<(Timestamp, EpisodeId)> {
        self.table.index().by_renewal.first().map(|(renewed_at, episode)| (*renewed_at + self.ttl, *episode))
    }

    pub(crate) fn insert(&mut self, episode: EpisodeId, lease: Lease) {
        self.table.insert(episode, lease);
    }

    pub(crate) fn renew(&mut self, episode: EpisodeId, now: Timestamp) {
        self.table.update(&episode, |lease| lease.renewed_at = now);
    }

    pub(crate) fn set_in_block(&mut self, episode: EpisodeId, is_in_block: bool) {
        if self.get(episode).is_some_and(|lease| lease.is_in_block != is_in_block) {
            self.table.update(&episode, |lease| lease.is_in_block = is_in_block);
        }
    }

    pub(crate) fn await_until(&mut self, episode: EpisodeId, until: Timestamp) {
        self.table.update(&episode, |lease| lease.awaited_until = until);
    }

    /// Sets the seed of a lease whose seed is not known yet.
    pub(crate) fn note_seed(&mut self, episode: EpisodeId, seed: u64) {
        if self.get(episode).is_some_and(|lease| lease.seed.is_none()) {
            self.table.update(&episode, |lease| lease.seed = Some(seed));
        }
    }

    pub(crate) fn mark_failed(&mut self, episode: EpisodeId) {
        self.table.update(&episode, |lease| lease.has_failed = true);
    }

    /// Sets the trust of all leases of an untrusted client. Returns how many of them are new, that is, were not marked
    /// as untrusted before.
    pub(crate) fn mark_untrusted(&mut self, client: NodeId, trust: ClientTrust) -> u64 {
        let mut new = 0;
        for episode in self.episodes_of(client) {
            self.table.update(&episode, |lease| {
                new += u64::from(!lease.is_untrusted());
                lease.trust = trust;
            });
        }
        new
    }

    /// Notes that the client's first rollout was accepted.
    pub(crate) fn mark_tried(&mut self, client: NodeId) {
        for episode in self.episodes_of(client) {
            self.table.update(&episode, |lease| {
                if lease.trust == ClientTrust::Untried {
                    lease.trust = ClientTrust::Untrusted;
                }
            });
        }
    }

    /// Makes two leases the runs of one episode. Both get `shared_seed`, if there is one.
    pub(crate) fn pair(&mut self, first: EpisodeId, second: EpisodeId, shared_seed: Option<u64>) {
        for (run, other_run) in [(first, second), (second, first)] {
            self.table.update(&run, |lease| {
                lease.was_hedged = true;
                lease.other_run = Some(other_run);
                lease.seed = shared_seed.or(lease.seed);
            });
        }
    }

    /// Notes that the episode's other run has expired. The remaining run is as late as before, so it may get a new
    /// second run.
    pub(crate) fn note_other_run_expired(&mut self, remaining: EpisodeId) {
        self.table.update(&remaining, |lease| {
            lease.was_hedged = false;
            lease.repeats_lost_seed = true;
        });
    }

    /// Ends a lease. The returned lease still names the episode's other run, which goes on alone.
    pub(crate) fn remove(&mut self, episode: EpisodeId) -> Option<Lease> {
        let lease = self.table.remove(&episode)?;
        if let Some(other_run) = lease.other_run {
            self.table.update(&other_run, |other| other.other_run = None);
        }
        Some(lease)
    }

    /// Ends all leases but those of groups.
    pub(crate) fn retain_those_of_groups(&mut self) {
        self.table.retain(|lease| lease.group().is_some());
    }

    pub(crate) fn clear(&mut self) {
        self.table.clear();
    }
}
