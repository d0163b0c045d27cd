//! Blocks: episodes that a client has leased ahead of those it runs, so that it goes on while its leader is out of
//! reach.
//!
//! A block is a few ordinary leases whose episodes have not begun. They count as running, are renewed, taken over by
//! the next leader, given back or run out like any other; so no block can exceed the quota. This file decides which
//! clients get one: a block takes places that would do more good in a client that can begin at once, so it is given
//! from slack only.

use super::leases::Lease;
use super::{CLAIM_TASKS_LEN_BYTES_MAX, Ledger};
use crate::assignment::Assignment;
use crate::ids::NodeId;
use crate::time::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// The share of the quota that all blocks together may have, and that stays free beside them: a quarter. At η = 1 that
/// is half a step's episodes for blocks, and one and a half steps' for everything else.
const SHARE: u64 = 4;
/// After a claim that was held back no block grows for this long: several claims of such a client.
const HUNGRY_FOR: Duration = Duration::from_secs(3);
/// Pause of a client that was held back, for each such client: all together ask 500 times a second.
const RETRY_EACH: Duration = Duration::from_millis(2);
/// Longest pause of a client that was held back.
const RETRY_MAX: Duration = Duration::from_secs(10);

/// A client's block, as its last claim described it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block {
    /// Episodes leased and not begun.
    size: u64,
    /// The time until which the block counts, unless the client claims again.
    until: Timestamp,
}

impl Ledger {
    /// Episodes that clients have leased ahead and not begun, by their last claims; they count as running too.
    #[must_use]
    pub fn leased_ahead(&self) -> u64 {
        let mut not_begun: BTreeMap<NodeId, u64> = self.blocks.iter().map(|(holder, b)| (*holder, b.size)).collect();
        // Leases of a block may have ended since its client's last claim.
        let is_ahead = |lease: &&Lease| {
            let left = not_begun.get_mut(&lease.holder).filter(|left| **left > 0);
            left.map(|left| *left -= 1).is_some()
        };
        self.leases.values().filter(is_ahead).count() as u64
    }

    /// The pause of clients that are held back, from their last claim: the more they are, the longer. A leader should
    /// not be busy with a crowd of clients beyond those that the quota can employ.
    #[must_use]
    pub fn retry_after(&self) -> Duration {
        (RETRY_EACH * u32::try_from(self.hungry.len()).unwrap_or(u32::MAX)).min(RETRY_MAX)
    }

    /// Notes the outcome of a claim of `holder`: `stocked` episodes lie in its block, and `refused` says whether it got
    /// fewer episodes than it wanted for want of places.
    pub(super) fn note_claim(&mut self, now: Timestamp, holder: NodeId, stocked: u64, refused: bool) {
        let until = now + Duration::from_millis(self.job.spec.lease_ttl_ms);
        self.blocks.remove(&holder);
        if stocked > 0 {
            self.blocks.insert(holder, Block { size: stocked, until });
        }
        if refused {
            self.hungry.insert(holder, now);
        } else {
            self.hungry.remove(&holder);
        }
    }

    /// Forgets the blocks and the refused claims of clients that have stopped claiming.
    pub(super) fn forget_silent_clients(&mut self, now: Timestamp) {
        self.blocks.retain(|_, b| b.until > now);
        let hungry_for = HUNGRY_FOR.max(self.retry_after() * 2);
        self.hungry.retain(|_, at| now < *at + hungry_for);
    }

    /// Leases whole new groups to `holder` until its block of `stocked` has `ahead` episodes, as far as there is slack.
    ///
    /// Leases none where callers bring the tasks, while another client is held back by the quota, while the job
    /// evaluates, near its end, or when it allows no staleness (each place is then one of the batch that is being
    /// collected).
    pub fn handle_reserve(&mut self, now: Timestamp, holder: NodeId, ahead: usize, stocked: usize) -> Vec<Assignment> {
        let mut given = Vec::new();
        let spec = &self.job.spec;
        let steps_left = spec.steps.saturating_sub(self.job.steps);
        if spec.has_callers_tasks()
            || self.evaluation.is_some()
            || spec.staleness_max == 0
            || steps_left < 2
            || !self.hungry.is_empty()
        {
            return given;
        }
        let size = self.group_size() as u64;
        let (quota, share) = (self.open_max(), self.open_max() / SHARE);
        while stocked + given.len() < ahead
            && (given.len() + self.group_size()).saturating_mul(self.longest_task) <= CLAIM_TASKS_LEN_BYTES_MAX
        {
            let blocks: u64 = self.blocks.values().map(|b| b.size).sum();
            // Free places of open groups will be filled again: they are no slack.
            let places = self.groups.len() as u64 * size;
            if blocks + size > share || places + size + share > quota || self.has_all_groups() {
                break;
            }
            let group = self.open_group(now);
            for _ in 0..size {
                given.push(self.lease(now, holder, super::leases::LeaseTarget::Group(group), false));
            }
            let until = now + Duration::from_millis(self.job.spec.lease_ttl_ms);
            self.blocks.entry(holder).and_modify(|b| b.size += size).or_insert(Block { size, until });
        }
        given
    }
}
