//! Blocks: episodes that a client has leased ahead of those it runs, so that it can go on while its leader is out of
//! reach.
//!
//! A block is a few ordinary leases whose episodes have not begun. They count as running, and they are renewed, adopted,
//! given back and expired like any others, so no block can exceed the quota. A block takes slots that would do more good
//! on a client that can begin at once, so it is given only from the part of the quota that nobody needs.

use super::Ledger;
use super::claims::{CLAIM_TASKS_LEN_BYTES_MAX, Claimant};
use super::state::leases::LeaseTarget;
use crate::assignment::Assignment;
use crate::ids::{EpisodeId, NodeId};
use crate::time::Timestamp;
use std::time::Duration;

/// All blocks together may have a quarter of the quota, and another quarter stays free beside them. With a
/// `staleness_max` of 1, that is half a step's episodes for blocks, and one and a half steps' for everything else.
const QUOTA_DIVISOR: u64 = 4;

impl Ledger {
    /// The number of episodes that clients have leased ahead and not begun. They count as running too.
    #[must_use]
    pub fn leased_ahead(&self) -> u64 {
        self.clients.episodes_still_in_blocks(&self.leases)
    }

    /// How long a client that got too few episodes should pause before it claims again. The pause grows with the number
    /// of such clients, so that a crowd which the quota cannot employ does not keep the leader busy.
    #[must_use]
    pub fn retry_after(&self) -> Duration {
        self.clients.retry_after()
    }

    /// Leases whole new groups to a client whose block has `block_size` episodes, until the block has `wanted_size` or
    /// the spare quota is used up.
    ///
    /// It leases nothing where callers bring the tasks, while another client waits for episodes, during an evaluation,
    /// near the job's end, and in a job that allows no staleness, where each slot belongs to the next batch.
    pub fn handle_reserve(
        &mut self,
        now: Timestamp,
        client: NodeId,
        wanted_size: usize,
        block_size: usize,
    ) -> Vec<Assignment> {
        let mut given = Vec::new();
        let spec = &self.job.spec;
        let steps_left = spec.steps.saturating_sub(self.job.steps);
        if spec.groups_by_task_id()
            || self.evaluation.is_some()
            || spec.staleness_max == 0
            || steps_left < 2
            || self.clients.is_any_waiting()
        {
            return given;
        }
        let group_size = self.group_size();
        let longest_task_bytes = self.tasks.longest_inline_task_bytes();
        while block_size + given.len() < wanted_size
            && (given.len() + group_size).saturating_mul(longest_task_bytes) <= CLAIM_TASKS_LEN_BYTES_MAX
            && self.has_room_for_group_in_block()
        {
            let group = self.open_group(now);
            for _ in 0..group_size {
                let assignment = self.lease(now, Claimant::invited(client), LeaseTarget::Group(group));
                self.leases.set_in_block(assignment.episode, true);
                given.push(assignment);
            }
            self.clients.grow_block(now, client, group_size as u64);
        }
        given
    }

    /// Notes that the client has begun an episode, which may have come from its block.
    pub fn note_begun(&mut self, client: NodeId, episode: EpisodeId) {
        if self.is_held(client, episode) {
            self.leases.set_in_block(episode, false);
        }
    }

    fn has_room_for_group_in_block(&self) -> bool {
        let group_size = self.group_size() as u64;
        let quota = self.quota_in_use();
        let blocks_max = quota / QUOTA_DIVISOR;
        // Free slots of open groups count too, because they will be filled again.
        let slots = self.groups.len() as u64 * group_size;
        self.clients.episodes_in_blocks() + group_size <= blocks_max
            && slots + group_size + blocks_max <= quota
            && !self.has_all_groups()
    }
}
