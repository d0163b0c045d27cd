//! Leases as this node knows them: which to renew, when, and until when they surely last.
//!
//! All times are by a clock that only goes forwards: with the wall clock set back by an hour, no lease would be renewed
//! for so long.

use crate::watch::{self};
use parking_lot::Mutex;
use starling_protocol::assignment::{Assignment, SignedLease};
use starling_protocol::deployment::BundleId;
use starling_protocol::volunteers::{ExcludedCalls, Exclusion};
use starling_protocol::{EpisodeId, ModelName, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Renewals within a lease's length: two may be lost or late.
const RENEWALS_PER_LEASE: u32 = 3;
/// Shortest time between two renewals: the shortest lease a job may have is 1 s, and a claim may take as long as a
/// call.
const RENEW_EVERY_MIN: Duration = Duration::from_millis(200);
/// Longest time between two renewals, however long the leases are: a claim also brings the revoked ones.
const RENEW_EVERY_MAX: Duration = Duration::from_secs(5);
/// Episodes that are remembered as ended here: the tasks that ran them hear of it within a claim.
const CLOSED_MAX: usize = 256;
/// A lease that was neither renewed nor ended is forgotten after so many of its lengths.
const FORGOTTEN_AFTER: u32 = 10;

/// A lease that this node holds.
#[derive(Clone, Debug, PartialEq)]
pub struct Lease {
    /// The leased episode.
    pub assignment: Assignment,
    /// Time at which the lease was given or last renewed. It surely lasts for the assignment's `lease_ttl_ms` from
    /// then, less the time that the answer was under way.
    pub renewed: Instant,
    /// Whether the episode's agent runs in a sandbox.
    pub is_sandboxed: bool,
    /// The volunteers whose tokens the agent has read.
    pub volunteers: BTreeSet<NodeId>,
    /// The server of the newest completion, which has the episode's prefix in its KV cache.
    pub server: Option<NodeId>,
    /// Whether a completion has left a slow volunteer on trial, or lost a volunteer.
    pub has_moved: bool,
    /// Its calls that volunteers were not allowed to take. The leader reads them in the rollout.
    pub excluded_calls: ExcludedCalls,
}

impl Lease {
    fn length(&self) -> Duration {
        Duration::from_millis(self.assignment.lease_ttl_ms)
    }

    fn renewal_at(&self) -> Instant {
        self.renewed + (self.length() / RENEWALS_PER_LEASE).clamp(RENEW_EVERY_MIN, RENEW_EVERY_MAX)
    }
}

/// All leases of this node.
#[derive(Debug)]
pub(super) struct Leases {
    held: Mutex<BTreeMap<EpisodeId, Lease>>,
    /// Episodes that were ended or given back here, oldest first: no longer leased, and not revoked.
    closed: Mutex<VecDeque<EpisodeId>>,
    /// Grows with every change: the next renewal may be due earlier.
    changed: watch::Sender<u64>,
}

impl Default for Leases {
    fn default() -> Self {
        let (changed, _) = watch::channel(0);
        Self { held: Mutex::default(), closed: Mutex::default(), changed }
    }
}

impl Leases {
    /// Takes in the leases that a claim brought.
    pub(super) fn note(&self, assignments: &[Assignment], renewed: &[SignedLease], revoked: &[EpisodeId]) {
        let now = Instant::now();
        let mut held = self.held.lock();
        for r in renewed {
            if let Some(l) = held.get_mut(&r.held.episode) {
                l.renewed = now;
            }
        }
        for id in revoked {
            held.remove(id);
        }
        for a in assignments {
            held.insert(
                a.episode,
                Lease {
                    assignment: a.clone(),
                    renewed: now,
                    is_sandboxed: false,
                    volunteers: BTreeSet::new(),
                    server: None,
                    has_moved: false,
                    excluded_calls: ExcludedCalls::default(),
                },
            );
        }
        // Episodes that ended long ago and were neither sealed nor given back.
        held.retain(|_, l| l.renewed.elapsed() < l.length() * FORGOTTEN_AFTER);
        drop(held);
        self.changed.modify(|n| {
            *n += 1;
            true
        });
    }

    pub(super) fn get(&self, episode: EpisodeId) -> Option<Lease> {
        self.held.lock().get(&episode).cloned()
    }

    /// Whether the lease still lasts, as far as this node can know. If not, the leader may have leased the episode to
    /// another node (I9).
    pub(super) fn is_sure(&self, episode: EpisodeId) -> bool {
        self.held.lock().get(&episode).is_some_and(|l| l.renewed.elapsed() < l.length())
    }

    /// Notes the deployed agent with which the episode begins.
    pub(super) fn note_agent(&self, episode: EpisodeId, bundle: BundleId) {
        if let Some(l) = self.held.lock().get_mut(&episode) {
            l.assignment.bundle = Some(bundle);
        }
    }

    pub(super) fn note_sandboxed(&self, episode: EpisodeId) {
        self.held.lock().entry(episode).and_modify(|lease| lease.is_sandboxed = true);
    }

    pub(super) fn note_server(&self, episode: EpisodeId, server: NodeId, is_volunteer: bool) {
        self.held.lock().entry(episode).and_modify(|lease| {
            lease.server = Some(server);
            lease.volunteers.extend(is_volunteer.then_some(server));
        });
    }

    pub(super) fn note_excluded(&self, episode: EpisodeId, reason: Exclusion) {
        self.held.lock().entry(episode).and_modify(|lease| lease.excluded_calls.add(reason, 1));
    }

    pub(super) fn note_moved(&self, episode: EpisodeId) {
        self.held.lock().entry(episode).and_modify(|lease| lease.has_moved = true);
    }

    /// The number of leases of `model` that still last.
    pub(super) fn count_of(&self, model: &ModelName) -> usize {
        self.held.lock().values().filter(|l| l.assignment.model == *model && l.renewed.elapsed() < l.length()).count()
    }

    /// Whether `is` holds for any leased episode.
    pub(super) fn any(&self, is: impl Fn(&Assignment) -> bool) -> bool {
        self.held.lock().values().any(|lease| is(&lease.assignment))
    }

    /// Forgets an episode that was ended here, or given back.
    pub(super) fn forget(&self, episode: EpisodeId) {
        // Both at once, or `lost` could find the episode in neither.
        let (mut held, mut closed) = (self.held.lock(), self.closed.lock());
        held.remove(&episode);
        closed.push_back(episode);
        if closed.len() > CLOSED_MAX {
            closed.pop_front();
        }
    }

    /// The episodes of `running` whose lease was lost, whichever claim heard of it.
    pub(super) fn lost(&self, running: &[EpisodeId]) -> Vec<EpisodeId> {
        let (held, closed) = (self.held.lock(), self.closed.lock());
        running.iter().filter(|id| !held.contains_key(id) && !closed.contains(id)).copied().collect()
    }

    /// See [`super::Client::renewal_due`].
    pub(super) async fn renewal_due(&self) {
        let mut changed = self.changed.receiver();
        // Leases that a claim should have renewed and did not are due already: without a pause the caller's loop would
        // spin while the leader is away.
        let earliest = Instant::now() + RENEW_EVERY_MIN;
        loop {
            let due = self.held.lock().values().map(Lease::renewal_at).min();
            let sleep = async {
                match due {
                    Some(at) => sleep_until(at.max(earliest)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = sleep => return,
                Ok(()) = changed.changed() => {}
            }
        }
    }
}
