//! What the last claim of each client said: how many episodes it has leased ahead, and whether it got too few.

use super::leases::Leases;
use crate::ids::NodeId;
use crate::time::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// A client counts as waiting for at least this long after a refused claim, in which time it would claim several times.
const WAITING_FOR: Duration = Duration::from_secs(3);
/// Each waiting client adds this much to the pause of all of them, so that together they ask 500 times a second.
const RETRY_EACH: Duration = Duration::from_millis(2);
/// The longest pause of a waiting client.
const RETRY_MAX: Duration = Duration::from_secs(10);

/// The episodes that a client has leased and not begun.
#[derive(Clone, Copy, Debug)]
struct Block {
    size: u64,
    /// The block is forgotten at this time, unless the client claims again.
    expires: Timestamp,
}

/// The clients that have a [block](crate::ledger::blocks), and those that wait for episodes.
#[derive(Debug)]
pub(crate) struct Clients {
    lease_ttl: Duration,
    /// Clients without a block have no entry.
    blocks: BTreeMap<NodeId, Block>,
    /// Clients whose last claim was refused for lack of free slots, with the time of that claim.
    waiting: BTreeMap<NodeId, Timestamp>,
}

impl Clients {
    pub(crate) fn new(lease_ttl: Duration) -> Self {
        Self { lease_ttl, blocks: BTreeMap::new(), waiting: BTreeMap::new() }
    }

    /// Notes a claim of a client that has `block_size` episodes ahead. It `is_waiting` if it got fewer episodes than it
    /// wanted for lack of free slots.
    pub(crate) fn note_claim(&mut self, now: Timestamp, client: NodeId, block_size: u64, is_waiting: bool) {
        self.blocks.remove(&client);
        if block_size > 0 {
            self.grow_block(now, client, block_size);
        }
        if is_waiting {
            self.waiting.insert(client, now);
        } else {
            self.waiting.remove(&client);
        }
    }

    pub(crate) fn grow_block(&mut self, now: Timestamp, client: NodeId, episodes: u64) {
        self.blocks.entry(client).or_insert(Block { size: 0, expires: now + self.lease_ttl }).size += episodes;
    }

    /// Forgets the clients that have stopped claiming.
    pub(crate) fn forget_silent(&mut self, now: Timestamp) {
        self.blocks.retain(|_, block| block.expires > now);
        let waiting_for = WAITING_FOR.max(self.retry_after() * 2);
        self.waiting.retain(|_, refused_at| now < *refused_at + waiting_for);
    }

    pub(crate) fn has_block(&self, client: NodeId) -> bool {
        self.blocks.contains_key(&client)
    }

    /// The sum of all blocks, as the clients last reported them.
    pub(crate) fn episodes_in_blocks(&self) -> u64 {
        self.blocks.values().map(|block| block.size).sum()
    }

    /// The same without the leases that have ended since their client's last claim.
    pub(crate) fn episodes_still_in_blocks(&self, leases: &Leases) -> u64 {
        self.blocks.iter().map(|(client, block)| block.size.min(leases.episodes_of(*client).len() as u64)).sum()
    }

    pub(crate) fn is_any_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn is_any_waiting_except(&self, client: NodeId) -> bool {
        self.waiting.keys().any(|other| *other != client)
    }

    /// How long a waiting client should pause before its next claim.
    pub(crate) fn retry_after(&self) -> Duration {
        (RETRY_EACH * u32::try_from(self.waiting.len()).unwrap_or(u32::MAX)).min(RETRY_MAX)
    }
}
