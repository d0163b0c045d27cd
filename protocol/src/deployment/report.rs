//! Deployments as people and tools see them.

use super::{BundleId, Deployments, Failure, Trained, Trials, Withdrawal};
use crate::ids::NodeId;
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A bundle's part in new episodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum BundleStatus {
    /// New episodes run it.
    Current,
    /// A share of the new groups runs it.
    Canary {
        /// Its share of the groups, of 100.
        percent: u8,
    },
    /// It ran earlier, and will again when the bundles after it are withdrawn.
    Former,
    /// It runs no more episodes.
    Withdrawn(Withdrawal),
}

/// A kept bundle with its figures.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct BundleReport {
    /// Hash of its archive.
    pub bundle: BundleId,
    /// The deployer's name for it.
    pub name: String,
    /// Length of its packed archive.
    pub len_bytes: u64,
    /// The node that deployed it.
    pub by: NodeId,
    /// Time of the order, on the deployer's clock.
    pub at: Timestamp,
    /// Its part in new episodes.
    #[serde(rename = "standing")]
    pub status: BundleStatus,
    /// Consumed episodes since it was first deployed.
    pub trained: Trained,
    /// Episodes that ended with a reward in this leader's term.
    pub ended: u64,
    /// Episodes that the agent failed in this leader's term.
    pub failed: u64,
    /// Mean reward of the ended episodes; `None` before the first.
    pub reward: Option<f64>,
    /// The newest failure in this leader's term.
    pub newest_failure: Option<Failure>,
}

/// The deployments of a model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DeploymentsReport {
    /// The state's [`Deployments::revision`], which the next order must name.
    pub revision: u64,
    /// Whether the current bundle is pinned.
    pub pinned: bool,
    /// Nodes that may deploy; empty: none.
    pub deployers: Vec<NodeId>,
    /// Newest first.
    pub bundles: Vec<BundleReport>,
}

impl DeploymentsReport {
    /// Replaces the causes of withdrawals, which quote the agents that failed.
    pub fn redact(&mut self) {
        for bundle in &mut self.bundles {
            if let BundleStatus::Withdrawn(withdrawal) = &mut bundle.status {
                withdrawal.why = "(hidden)".into();
            }
        }
    }

    /// The report of `state`, with the tallies of the leader's term.
    #[must_use]
    pub fn new(state: &Deployments, deployers: &[NodeId], trials: &Trials) -> Self {
        let status = |id: BundleId, withdrawn: &Option<Withdrawal>| match (state.canary, withdrawn) {
            _ if state.current == Some(id) => BundleStatus::Current,
            (Some(c), _) if c.bundle == id => BundleStatus::Canary { percent: c.percent },
            (_, Some(w)) => BundleStatus::Withdrawn(w.clone()),
            (_, None) => BundleStatus::Former,
        };
        let bundles = state.kept.iter().rev().filter_map(|d| {
            let bundle = d.order.bundle()?;
            let tally = trials.get(d.id).cloned().unwrap_or_default();
            Some(BundleReport {
                bundle: d.id,
                name: bundle.name.clone(),
                len_bytes: bundle.archive.len_bytes,
                by: d.order.by(),
                at: d.order.order.at,
                status: status(d.id, &d.withdrawn),
                trained: d.trained,
                ended: tally.ended,
                failed: tally.failed,
                reward: (tally.ended > 0).then(|| tally.reward_sum / tally.ended as f64),
                newest_failure: tally.newest_failure,
            })
        });
        let (revision, pinned) = (state.revision, state.pinned);
        Self { revision, pinned, deployers: deployers.to_vec(), bundles: bundles.collect() }
    }

    /// The bundle that new episodes run.
    #[must_use]
    pub fn current(&self) -> Option<&BundleReport> {
        self.bundles.iter().find(|b| b.status == BundleStatus::Current)
    }
}
