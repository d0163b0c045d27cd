//! The events of a run, for the checkers and the trace.

use serde::Serialize;
use starling_protocol::mix::SetProgress;
use starling_protocol::rollout::Rollout;
use starling_protocol::{EpisodeId, Hash, Lineage, ModelName, PolicyVersion, RolloutId, Term};
use std::time::Duration;

/// A node of the run: its position in [`crate::scenario::Scenario::node_names`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct NodeIx(pub u32);

/// An event of the run.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case", tag = "event")]
pub enum Event {
    /// A node's process started.
    Started { node: NodeIx },
    /// A node's process ended.
    Crashed {
        node: NodeIx,
        /// Whether the machine lost power: writes that were not synced are lost, too.
        power_loss: bool,
        /// Whether everything on the node's disk is lost.
        disk_lost: bool,
    },
    /// A fault begins or ends.
    Fault {
        kind: &'static str,
        /// Whether the fault begins; else it ends.
        begins: bool,
        /// The nodes that it hits, or the sides of a split.
        groups: Vec<Vec<NodeIx>>,
    },
    /// The safety phase is over and everything is healed.
    Healed,
    /// A node's view of a model's leadership changed.
    Leads {
        /// The node with this view.
        node: NodeIx,
        model: ModelName,
        term: Term,
        /// The leader, if it knows one.
        leader: Option<NodeIx>,
        /// Whether the node itself may act as leader, in its view.
        is_self: bool,
    },
    /// The voters of a model's Raft group changed, in a node's view.
    Voters {
        /// The node with this view.
        node: NodeIx,
        model: ModelName,
        voters: Vec<NodeIx>,
    },
    /// What a model's log decided about its jobs and its people changed, in a node's view.
    Decided {
        /// The node with this view.
        node: NodeIx,
        model: ModelName,
        /// Whether the model was dropped.
        dropped: bool,
        /// Number of jobs that somebody stopped.
        stopped: usize,
        /// Nodes that may deploy agents for one of the jobs.
        deployers: Vec<NodeIx>,
        /// Nodes that were shut out.
        shut_out: Vec<NodeIx>,
    },
    /// A committed step was applied and persisted on a node.
    Applied {
        node: NodeIx,
        model: ModelName,
        /// The version that it was trained from.
        parent: PolicyVersion,
        version: PolicyVersion,
        term: Term,
        /// Term of the log entry that committed it.
        logged: Term,
        /// Hash of the weights.
        weights: Hash,
        /// Nodes that held the weights when the step was proposed.
        holders: Vec<NodeIx>,
        /// Whether this node is one of them, and its disk lacks the weights.
        #[serde(skip)]
        lacks_weights: bool,
        /// Whether the version trains nothing, and gives a new run its first weights.
        is_restart: bool,
        /// Rollouts that the step consumed.
        consumed: Vec<RolloutId>,
        /// Progress in the job's task sets, as the step states it.
        #[serde(skip)]
        sets: Vec<SetProgress>,
    },
    /// A node's disk has the node in this branch of a model.
    Entered {
        node: NodeIx,
        model: ModelName,
        /// The branch, with those that it came out of.
        lineage: Lineage,
        /// The newest step whose weights the disk had before.
        #[serde(skip)]
        stored: Option<PolicyVersion>,
    },
    /// A node's log keeps a version of a branch that did not go on.
    SetAside { node: NodeIx, model: ModelName, version: PolicyVersion },
    /// A rollout was written to a node's disk.
    Stored { node: NodeIx, rollout: RolloutId },
    /// A node's disk synced: all earlier writes to it are durable.
    Synced { node: NodeIx },
    /// A rollout was deleted from a node's disk.
    Deleted { node: NodeIx, rollout: RolloutId },
    /// Bits flipped in a rollout on a node's disk.
    Rotted { node: NodeIx, rollout: RolloutId },
    /// A node's disk marks a rollout as consumed.
    MarkedConsumed {
        node: NodeIx,
        rollout: RolloutId,
        /// The version whose step consumed it.
        version: PolicyVersion,
    },
    /// A node's disk no longer marks a rollout as consumed.
    Unmarked { node: NodeIx, rollout: RolloutId },
    /// A client got the lease of an episode.
    Granted {
        node: NodeIx,
        episode: EpisodeId,
        model: ModelName,
        /// The leader's term.
        term: Term,
    },
    /// A client gave up the lease of an episode.
    Released { node: NodeIx, episode: EpisodeId },
    /// A client sealed an episode's rollout, which may be stored from now on.
    Sealed {
        node: NodeIx,
        rollout: RolloutId,
        episode: EpisodeId,
        model: ModelName,
        /// The oldest version that sampled a trained token; `None` if no token trains.
        oldest: Option<PolicyVersion>,
        /// Whether it was forged: no honest node may train on it.
        forged: bool,
        /// Rollouts of the same episode for other models.
        ended_with: Vec<RolloutId>,
        /// Position of its task in the set.
        #[serde(skip)]
        task: u32,
    },
    /// A node was given the rollout of another node's episode.
    Read {
        /// The node that asked.
        node: NodeIx,
        /// The node that answered.
        from: NodeIx,
        rollout: RolloutId,
    },
    /// A client was told that its episode is safe.
    Acknowledged {
        node: NodeIx,
        rollout: RolloutId,
        /// Its holders, as the client was told.
        holders: Vec<NodeIx>,
        /// Number of holders that the job promises.
        promised: u32,
    },
    /// An engine loaded weights.
    Served {
        node: NodeIx,
        model: ModelName,
        version: PolicyVersion,
        /// blake3 of the bytes that the engine got.
        weights: Hash,
    },
    /// A trainer of a job that checks strangers made a step.
    Trained {
        node: NodeIx,
        /// Tokens that trained.
        tokens: u64,
        /// Those of strangers among them.
        passed: usize,
        refused: usize,
        /// Whether it has given a gradient on a stranger's word.
        is_poisoned: bool,
    },
    /// A stranger was asked for a completion whose draws no trainer can repeat.
    AskedUncheckable { node: NodeIx },
    /// A trainer got tokens that another model had sampled.
    TrainedOnForeign { node: NodeIx, model: ModelName, tokens: usize },
    /// A leader's trainer has added up the gradient of a shared step.
    Summed {
        node: NodeIx,
        /// The trained tokens of the batch, and those of all parts in the gradient.
        planned_tokens: usize,
        tokens: usize,
        /// Samples that are in the gradient more than once.
        repeated_samples: usize,
        /// Contributors' sums that were computed at other weights than the step's.
        outdated_sums: usize,
    },
    /// A message about the parts of a shared step was sent to a stranger.
    AskedForParts { node: NodeIx },
    /// A measurement of a node's queues and tables.
    Gauge { node: NodeIx, gauge: Gauge, value: u64, limit: u64 },
    /// A node waits.
    Waits {
        node: NodeIx,
        /// Time since the node's last progress.
        since: Duration,
        /// The node's reason, if it names one.
        reason: Option<String>,
    },
}

/// A measured quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Gauge {
    /// Episodes running and accepted at a leader, against its quota.
    Quota,
    /// Known node records.
    Records,
    /// Writes that a power failure would undo.
    UnsyncedWrites,
    /// Length of the store in bytes.
    StoreBytes,
    /// Rollouts and blobs stored, and answers given, for a stranger who showed no lease for them.
    Unleased,
    /// Data given to a node without the permission for it, and bans that did not take effect.
    Unpermitted,
}

impl Event {
    /// The model's name in an event that has it from a node. Engines and trainers tell their model by its files instead.
    pub(crate) fn model_as_named(&mut self) -> Option<&mut ModelName> {
        match self {
            Self::Leads { model, .. }
            | Self::Voters { model, .. }
            | Self::Decided { model, .. }
            | Self::Applied { model, .. }
            | Self::Entered { model, .. }
            | Self::SetAside { model, .. }
            | Self::Granted { model, .. }
            | Self::Sealed { model, .. } => Some(model),
            _ => None,
        }
    }

    /// The event's node.
    #[must_use]
    pub fn node(&self) -> Option<NodeIx> {
        match self {
            Self::Fault { .. } | Self::Healed => None,
            Self::Started { node }
            | Self::Crashed { node, .. }
            | Self::Trained { node, .. }
            | Self::AskedUncheckable { node }
            | Self::TrainedOnForeign { node, .. }
            | Self::Summed { node, .. }
            | Self::AskedForParts { node }
            | Self::Leads { node, .. }
            | Self::Voters { node, .. }
            | Self::Decided { node, .. }
            | Self::Applied { node, .. }
            | Self::Entered { node, .. }
            | Self::SetAside { node, .. }
            | Self::Stored { node, .. }
            | Self::Synced { node }
            | Self::Deleted { node, .. }
            | Self::Rotted { node, .. }
            | Self::MarkedConsumed { node, .. }
            | Self::Unmarked { node, .. }
            | Self::Granted { node, .. }
            | Self::Released { node, .. }
            | Self::Sealed { node, .. }
            | Self::Read { node, .. }
            | Self::Acknowledged { node, .. }
            | Self::Served { node, .. }
            | Self::Gauge { node, .. }
            | Self::Waits { node, .. } => Some(*node),
        }
    }
}

/// The oldest version that sampled a trained token of `rollout`.
#[must_use]
pub fn oldest_version(rollout: &Rollout) -> Option<PolicyVersion> {
    let sampled = rollout.timelines.iter().flat_map(|t| t.loss_mask.iter().zip(&t.policy_versions));
    sampled.filter(|(trains, _)| **trains).map(|(_, v)| *v).min()
}
