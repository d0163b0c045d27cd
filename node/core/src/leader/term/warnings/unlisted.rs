//! The agents' metrics for which the record of a step or an evaluation has no room.

use starling_protocol::ledger::CLIENT_ACTIVE_METRIC;
use starling_protocol::rollout::Rollout;
use starling_protocol::step::RolloutStats;
use starling_protocol::words::count;
use std::collections::BTreeSet;

/// Any client can invent names, so only so many are remembered, each cut to one character more than a record takes:
/// at most 132 KiB for a task set.
const NAMES_MAX: usize = 256;
const NAME_LEN_MAX: usize = 129;
const SHOWN_MAX: usize = 8;

/// The names of the metrics that some episodes have reported.
#[derive(Default)]
pub(in super::super) struct Reported(BTreeSet<String>);

impl Reported {
    pub(in super::super) fn of<'a>(rollouts: impl IntoIterator<Item = &'a Rollout>) -> Self {
        let mut reported = Self::default();
        reported.add(rollouts.into_iter().flat_map(|rollout| rollout.metrics.keys()));
        reported
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.add(other.0.iter());
    }

    fn add<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        for name in names.filter(|name| *name != CLIENT_ACTIVE_METRIC) {
            if self.0.len() < NAMES_MAX {
                self.0.insert(name.chars().take(NAME_LEN_MAX).collect());
            }
        }
    }

    /// A clause on those that `stats` lacks, if there are any.
    pub(super) fn missing_in(&self, stats: Option<&RolloutStats>) -> Option<String> {
        let kept = &stats?.metrics;
        let missing: Vec<&String> = self.0.iter().filter(|name| !kept.contains_key(*name)).collect();
        let more = if missing.len() > SHOWN_MAX { " and more" } else { "" };
        (!missing.is_empty()).then(|| {
            let (kept, shown) = (count(kept.len(), "metric"), &missing[..missing.len().min(SHOWN_MAX)]);
            format!(
                "only {kept} of the agent fit into the record, without {shown:?}{more}: report fewer or shorter names"
            )
        })
    }
}
