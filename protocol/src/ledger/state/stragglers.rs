//! How long the episodes of each task set take, and so which running episodes are late.

use super::leases::Lease;
use crate::ids::{EpisodeId, NodeId};
use crate::job::JobSpec;
use crate::rollout::Rollout;
use crate::time::Timestamp;
use std::collections::VecDeque;
use std::time::Duration;

/// No episode is late before this time: a server's death is known after 3 s, and its completions go on elsewhere.
const LATE_MIN: Duration = Duration::from_secs(3);
/// A client that has not renewed a lease for this long is silent. Clients renew every 5 s at least.
const SILENT_AFTER: Duration = Duration::from_secs(7);
/// The episode of a client that is not silent gets a second run after so many times the usual length.
const USUAL_LENGTHS_MAX: u32 = 10;
/// A running agent is waited for until it has taken so many times as long as the longest recent episode of its set.
const LONGEST_LENGTHS_MAX: u32 = 4;
/// It is waited for at least this long, since a job's first long episode comes before any measurement of one.
const RUNNING_LIMIT_MIN: Duration = Duration::from_secs(3600);
/// The longest length is forgotten by this factor with each episode, so it halves in 700 episodes.
const LONGEST_DECAY: f64 = 0.999;

/// The length of a task set's episodes: mean and mean deviation, smoothed as in RFC 6298 §2.
#[derive(Clone, Copy, Debug, Default)]
struct EpisodeLength {
    /// 0 until the first episode has ended.
    mean_s: f64,
    deviation_s: f64,
    longest: Duration,
}

impl EpisodeLength {
    fn sample(&mut self, took: Duration) {
        let took_s = took.as_secs_f64();
        self.longest = took.max(self.longest.mul_f64(LONGEST_DECAY));
        if self.mean_s > 0.0 {
            self.deviation_s += ((took_s - self.mean_s).abs() - self.deviation_s) / 4.0;
            self.mean_s += (took_s - self.mean_s) / 8.0;
        } else {
            self.mean_s = took_s;
            self.deviation_s = took_s / 2.0;
        }
    }

    /// The mean plus so many deviations; `None` before the first episode has ended.
    fn mean_plus(&self, deviations: f64) -> Option<Duration> {
        let seconds = self.mean_s + deviations * self.deviation_s;
        (self.mean_s > 0.0).then(|| Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
    }
}

/// Judges which episodes and groups are late, and keeps the queue of episodes that need a second run.
#[derive(Debug)]
pub(crate) struct Stragglers {
    lease_ttl: Duration,
    /// The job's `straggler_timeout_s`.
    timeout: Duration,
    /// One for each task set.
    lengths: Vec<EpisodeLength>,
    /// The episodes that needed a second run at the last search, with their clients, the longest-running first.
    queue: VecDeque<(NodeId, EpisodeId)>,
    /// The time of the last commit or evaluation, or else the first time that the ledger was given.
    trainer_idle_since: Option<Timestamp>,
    /// Groups beyond the usual quota, which stand in for overdue ones.
    spare_groups: u64,
    spare_groups_max: u64,
}

impl Stragglers {
    pub(crate) fn new(spec: &JobSpec) -> Self {
        Self {
            lease_ttl: Duration::from_millis(spec.lease_ttl_ms),
            timeout: spec.straggler_timeout(),
            lengths: vec![EpisodeLength::default(); spec.tasks.len()],
            queue: VecDeque::new(),
            trainer_idle_since: None,
            spare_groups: 0,
            spare_groups_max: 2 * u64::from(spec.groups_per_step),
        }
    }

    /// Notes the length of an episode whose rollout has come in.
    pub(crate) fn note_length(&mut self, now: Timestamp, lease: &Lease, rollout: &Rollout) {
        // The client's own clock leaves out the time that the episode lay in a block, but a client may send any time.
        let took = rollout.ended.since(rollout.started).min(now.since(lease.since));
        if let Some(length) = lease.set.and_then(|set| self.lengths.get_mut(set)) {
            length.sample(took);
        }
    }

    /// The usual length of the set's episodes; `None` without a set, and before its first episode has ended.
    pub(crate) fn usual_length(&self, set: Option<usize>) -> Option<Duration> {
        self.lengths.get(set?)?.mean_plus(0.0)
    }

    /// The longest time for which an episode of this set is waited for while its agent runs.
    pub(crate) fn running_limit(&self, set: usize) -> Duration {
        self.lengths[set].longest.saturating_mul(LONGEST_LENGTHS_MAX).max(RUNNING_LIMIT_MIN)
    }

    fn late_after(&self, lease: &Lease) -> Option<Duration> {
        Some(self.lengths.get(lease.set?)?.mean_plus(4.0)?.max(LATE_MIN))
    }

    /// Whether the episode has run for longer than nearly all others of its set.
    pub(crate) fn is_late(&self, now: Timestamp, lease: &Lease) -> bool {
        self.late_after(lease).is_some_and(|late_after| now.since(lease.since) >= late_after)
    }

    /// Whether the client has missed a renewal. It makes three of them within the length of a lease.
    pub(crate) fn is_abandoned(&self, now: Timestamp, lease: &Lease) -> bool {
        now.since(lease.renewed_at) >= SILENT_AFTER.min(self.lease_ttl / 2)
    }

    /// Whether the episode is late, and its client has abandoned it.
    pub(crate) fn is_lost(&self, now: Timestamp, lease: &Lease) -> bool {
        self.is_late(now, lease) && self.is_abandoned(now, lease)
    }

    /// Whether the episode is late, and no trusted client says that it still runs.
    pub(crate) fn may_be_lost(&self, now: Timestamp, lease: &Lease) -> bool {
        self.is_late(now, lease) && (lease.is_untrusted() || self.is_abandoned(now, lease))
    }

    /// Whether the episode has been late for the job's whole straggler timeout.
    pub(crate) fn has_timed_out(&self, now: Timestamp, lease: &Lease) -> bool {
        now >= lease.awaited_until
            && now.since(lease.since) >= self.late_after(lease).unwrap_or_default() + self.timeout
    }

    /// Whether a second run is likely to end sooner than this one. If a client still renews a late episode, the episode
    /// is usually just long, or it waits for servers that a second run would only load further.
    pub(crate) fn is_worth_repeating(&self, now: Timestamp, lease: &Lease, client_leases_ahead: bool) -> bool {
        let age = now.since(lease.since);
        let Some(late_after) = self.late_after(lease).filter(|late_after| age >= *late_after) else { return false };
        let may_not_have_begun = lease.is_untrusted() || client_leases_ahead;
        let is_silent = now.since(lease.renewed_at) >= late_after.min(SILENT_AFTER);
        let usual_length = self.usual_length(lease.set).unwrap_or_default();
        // A second run of a long episode may be a short one, which would then train in its place.
        if now < lease.awaited_until {
            return self.is_abandoned(now, lease);
        }
        may_not_have_begun || is_silent || age >= usual_length.saturating_mul(USUAL_LENGTHS_MAX)
    }

    /// Whether a group of this set that began at `begun_at` has taken the usual time and the straggler timeout.
    pub(crate) fn is_group_overdue(&self, now: Timestamp, set: usize, begun_at: Timestamp) -> bool {
        now >= begun_at + self.usual_length(Some(set)).unwrap_or_default() + self.timeout
    }

    pub(crate) fn set_queue(&mut self, queue: VecDeque<(NodeId, EpisodeId)>) {
        self.queue = queue;
    }

    /// Takes the longest-running episode off the queue, leaving out those of `skipped_client`.
    pub(crate) fn pop_queue(&mut self, skipped_client: Option<NodeId>) -> Option<EpisodeId> {
        let first = self.queue.iter().position(|(client, _)| Some(*client) != skipped_client)?;
        self.queue.remove(first).map(|(_, episode)| episode)
    }

    /// Notes the first time that the ledger was given, unless the trainer has been idle since an earlier one.
    pub(crate) fn note_trainer_started(&mut self, now: Timestamp) {
        self.trainer_idle_since.get_or_insert(now);
    }

    /// Notes that the trainer has nothing to do from `now` on, until a batch is complete.
    pub(crate) fn note_trainer_idle(&mut self, now: Timestamp) {
        self.trainer_idle_since = Some(now);
    }

    /// Whether the trainer has waited for the job's whole straggler timeout.
    pub(crate) fn has_trainer_timed_out(&self, now: Timestamp) -> bool {
        self.trainer_idle_since.is_some_and(|since| now >= since + self.timeout)
    }

    pub(crate) fn spare_groups(&self) -> u64 {
        self.spare_groups
    }

    pub(crate) fn has_used_all_spare_groups(&self) -> bool {
        self.spare_groups >= self.spare_groups_max
    }

    /// Allows at least `needed` spare groups, up to two steps' worth.
    pub(crate) fn raise_spare_groups(&mut self, needed: u64) {
        self.spare_groups = self.spare_groups.max(needed.min(self.spare_groups_max));
    }

    /// Allows no more spare groups than are still `in_use`.
    pub(crate) fn lower_spare_groups(&mut self, in_use: u64) {
        self.spare_groups = self.spare_groups.min(in_use);
    }
}
