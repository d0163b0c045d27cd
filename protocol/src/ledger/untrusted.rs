//! Claims of untrusted clients. They get a few episodes at first, more once their rollouts were accepted, and no
//! episode for an unlimited time.
//!
//! Anyone can create identities, so one untrusted client must not be able to block more than a few slots for a few
//! minutes.

use super::Ledger;
use super::claims::{ClaimReply, Claimant};
use super::state::leases::{ClientTrust, LeaseTarget};
use super::state::untrusted::FIRST_EPISODES_MAX;
use crate::assignment::SignedLease;
use crate::ids::NodeId;
use crate::time::Timestamp;
use crate::wire::WaitReason;
use std::time::Duration;

/// While invited clients run episodes, all untried clients together get the quota divided by this, because one person
/// may come as a hundred clients.
const UNTRIED_QUOTA_DIVISOR: u64 = 4;
/// An untrusted client's lease ends after so many times the usual length of its set's episodes.
const USUAL_LENGTHS_MAX: u32 = 4;
/// The usual length counts as at least this long, since programs take seconds to start.
const USUAL_LENGTH_MIN: Duration = Duration::from_secs(3);
/// The length of a lease while no usual length is known.
const UNMEASURED_LEASE_LENGTH: Duration = Duration::from_secs(600);

impl Ledger {
    /// [`Ledger::handle_claim`] for an untrusted client with `slots` for agents. It runs a few episodes at a time, gets
    /// no block and no episode of an evaluation, and loses a lease when the episode takes far longer than usual.
    pub fn handle_untrusted_claim(
        &mut self,
        now: Timestamp,
        client: NodeId,
        slots: u32,
        want: usize,
        running: &[SignedLease],
    ) -> ClaimReply {
        self.expire_leases(now);
        self.end_overlong_leases(now, client);
        let episodes_max = self.untrusted.episodes_max(client, slots);
        let mut allowed = self.new_episodes_allowed(now, client, episodes_max);
        let mut renewable = Vec::new();
        let mut revoked = Vec::new();
        for SignedLease { held, term, .. } in running {
            if self.leases.get(held.episode).is_some() {
                renewable.push(held.clone());
            } else if *term != self.ids.term() && allowed > 0 {
                // A former leader's lease counts like a new one. An unknown lease of this term has ended.
                allowed -= 1;
                renewable.push(held.clone());
            } else {
                revoked.push(held.episode);
            }
        }
        let is_evaluating = self.evaluation.is_some();
        let granted = if is_evaluating { 0 } else { want.min(usize::try_from(allowed).unwrap_or(usize::MAX)) };
        let mut reply = self.claim(now, Claimant { client, is_untrusted: true }, granted, 0, &renewable);

        let trust = if self.untrusted.is_untried(client) { ClientTrust::Untried } else { ClientTrust::Untrusted };
        let new_leases = self.leases.mark_untrusted(client, trust);
        self.untrusted.grant_announcements(client, new_leases, episodes_max);
        reply.revoked.splice(..0, revoked);
        if reply.wait.is_none() && reply.assignments.len() < want {
            let at_limit = WaitReason::StrangerFull { max: episodes_max };
            reply.wait = Some(if is_evaluating { WaitReason::EvaluationOfInvited } else { at_limit });
        }
        reply
    }

    fn new_episodes_allowed(&self, now: Timestamp, client: NodeId, episodes_max: u64) -> u64 {
        let in_use = self.leases.episodes_of(client).len() as u64 + self.untrusted.forfeited_by(now, client);
        let allowed = episodes_max.saturating_sub(in_use);
        if !self.untrusted.is_untried(client) || self.leases.of_invited_clients() == 0 {
            return allowed;
        }
        let untried_max = (self.quota() / UNTRIED_QUOTA_DIVISOR).max(FIRST_EPISODES_MAX);
        allowed.min(untried_max.saturating_sub(self.leases.of_untried_clients()))
    }

    /// How many of `wanted` rollouts an untrusted client may announce now. They are deducted from its allowance.
    pub fn handle_announcements(&mut self, client: NodeId, wanted: usize) -> usize {
        self.untrusted.take_announcements(client, wanted)
    }

    /// Ends the leases that the client has had for too long, however often it renewed them.
    fn end_overlong_leases(&mut self, now: Timestamp, client: NodeId) {
        for episode in self.leases.episodes_of(client) {
            let is_overlong = self.leases.get(episode).is_some_and(|lease| {
                !lease.is_extended && now.since(lease.since) >= self.untrusted_lease_length(lease.set)
            });
            if is_overlong || episode.lease_end().is_some_and(|end| end <= now) {
                self.expire(episode);
            }
        }
    }

    /// The longest time for which an untrusted client may have the first run of an episode of this set.
    pub(super) fn untrusted_lease_length(&self, set: Option<usize>) -> Duration {
        let usual = self.stragglers.usual_length(set);
        usual.map_or(UNMEASURED_LEASE_LENGTH, |usual| usual.max(USUAL_LENGTH_MIN).saturating_mul(USUAL_LENGTHS_MAX))
    }

    /// The time that the client gets beyond [`Ledger::untrusted_lease_length`] if the next lease on `target` repeats an
    /// episode. Without it, the longest episodes would never train in a job whose clients are all untrusted.
    pub(super) fn lease_extension(&self, client: NodeId, target: LeaseTarget) -> Option<Duration> {
        let LeaseTarget::Group(id) = target else { return None };
        let group = self.groups.get(id)?;
        let is_second_run = group.taken_slots() >= self.group_size();
        let repeats_episode = is_second_run || !group.lost_seeds.is_empty();
        (repeats_episode && !self.untrusted.is_untried(client)).then(|| self.job.spec.straggler_timeout())
    }
}
