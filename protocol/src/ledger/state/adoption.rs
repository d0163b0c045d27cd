//! What a leader remembers while it [takes over](crate::ledger::adoption) the leases of a former one.

use crate::ids::EpisodeId;
use crate::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// The longest time for which a former leader's clients are waited for. Clients renew every 5 s at least, and a call
/// takes up to a second.
const GRACE_MAX: Duration = Duration::from_secs(6);

/// The grace period at the start of a term, and the leases that were taken over.
#[derive(Debug)]
pub(crate) struct Adoption {
    grace: Duration,
    lease_ttl: Duration,
    /// The first time that the ledger was given.
    begun_at: Option<Timestamp>,
    /// The episodes that were taken over in this term, which are at most as many as the quota.
    adopted: BTreeSet<EpisodeId>,
    /// This leader's own episodes that could be taken for a former leader's. They are kept for one lease's time.
    own: BTreeSet<EpisodeId>,
}

impl Adoption {
    pub(crate) fn new(lease_ttl: Duration) -> Self {
        Self {
            grace: (lease_ttl / 2).min(GRACE_MAX),
            lease_ttl,
            begun_at: None,
            adopted: BTreeSet::new(),
            own: BTreeSet::new(),
        }
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.begun_at.is_some()
    }

    pub(crate) fn begin(&mut self, now: Timestamp) {
        self.begun_at = Some(now);
    }

    /// Whether a former leader's clients may not have renewed their leases here yet. Until then, their slots are
    /// reserved for them.
    pub(crate) fn is_in_grace_period(&self, now: Timestamp) -> bool {
        self.begun_at.is_some_and(|begun_at| now < begun_at + self.grace)
    }

    /// Whether a lease that the former leader renewed last may still be valid.
    fn may_former_leases_last(&self, now: Timestamp) -> bool {
        self.begun_at.is_some_and(|begun_at| now < begun_at + self.lease_ttl)
    }

    pub(crate) fn note_leased(&mut self, now: Timestamp, episode: EpisodeId) {
        if self.may_former_leases_last(now) {
            self.own.insert(episode);
        } else {
            self.own.clear();
        }
    }

    /// Whether the episode began under a former leader and still has its lease, so that a replacement gives way to it.
    pub(crate) fn has_precedence(&self, now: Timestamp, episode: EpisodeId) -> bool {
        self.may_former_leases_last(now) && !self.own.contains(&episode)
    }

    /// Whether the episode may be taken over. That happens only once, because another node may run the replacement of
    /// an episode that was aborted or has expired since (I9).
    pub(crate) fn allows(&self, episode: EpisodeId, quota: u64) -> bool {
        (self.adopted.len() as u64) < quota && !self.adopted.contains(&episode)
    }

    pub(crate) fn note_adopted(&mut self, episode: EpisodeId) {
        self.adopted.insert(episode);
    }
}
