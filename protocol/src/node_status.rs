//! What a node reports of its client, its maintenance, its drain and its slow peers.

#![expect(missing_docs, reason = "some counters say all by their names")]

use crate::ids::{ModelName, NodeId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Counters since the start, for status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientCounts {
    pub generations: u64,
    /// Answers that lost the server that they came from, or were to come from.
    pub servers_lost: u64,
    /// Requests that went to a second server because the first was silent.
    pub hedges: u64,
    /// Hedges whose server answered first.
    pub hedges_won: u64,
    /// Tokens that agents saw and no server signed for: context, not training.
    pub unreceipted_tokens: u64,
}

/// What maintenance did since the node started, and what it does now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MaintenanceStatus {
    /// Rollouts looked at in the sweep under way.
    pub checked: u64,
    pub sweeps: u64,
    /// Copies of rollouts sent to other holders.
    pub rollouts_restored: u64,
    /// Rollouts that the last whole sweep found on too few nodes.
    pub rollouts_short: u64,
    /// Manifests that another holder fetched on this node's word.
    pub manifests_restored: u64,
    /// Rollouts deleted: consumed ones, and those of jobs that are over.
    pub rollouts_deleted: u64,
    pub blobs_deleted: u64,
    /// Whether it hurries after a change of membership.
    pub urgent: bool,
    /// The reason why data is not on enough nodes yet, or could not be deleted.
    pub trouble: Option<String>,
}

/// Progress of a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrainReport {
    /// Whether a drain was asked for.
    pub draining: bool,
    /// Whether nothing depends on this node any more: it may be stopped.
    pub done: bool,
    /// Copies of rollouts handed to others since the node started.
    pub rollouts_handed_off: u64,
    /// Manifests handed to others since the node started.
    pub manifests_handed_off: u64,
    /// The remaining waits, in words.
    pub waits: Vec<String>,
    /// Models in whose groups this node still votes. Once the drain is done, no other node could take these seats, and
    /// the other voters are a quorum without this node.
    pub votes_in: Vec<ModelName>,
}

/// A peer that has delayed this node within the last ten minutes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SlowPeer {
    /// The peer's id.
    pub peer: NodeId,
    /// What it did.
    pub cause: Slowness,
    /// How often it did that.
    pub times: u64,
}

/// How a peer has delayed this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Slowness {
    /// A completion moved away from it, because another server was more than ten times as fast.
    SlowTokens,
    /// It offered a chunk of weights and did not send it.
    FalseOffer,
}

impl std::fmt::Display for SlowPeer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (peer, count) = (self.peer.short(), |what| crate::words::count(self.times, what));
        match self.cause {
            Slowness::SlowTokens => {
                write!(f, "{peer} has under a tenth of the best server's speed: {} moved away", count("completion"))
            }
            Slowness::FalseOffer => write!(f, "{peer} offered {} of weights that it did not send", count("chunk")),
        }
    }
}
