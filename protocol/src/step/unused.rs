//! The episodes that were begun for a job and did not train.

use crate::ledger::LedgerCounts;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Numbers of episodes that did not train, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnusedEpisodes {
    /// They had ended, and grew too stale to train.
    pub stale: u64,
    /// They were still running when they were given up, after the straggler timeout.
    pub given_up: u64,
    /// Their clients gave them back, as after an agent's failure or the loss of a volunteer.
    pub aborted: u64,
    /// Their leases expired.
    pub expired: u64,
    /// They were second runs of late episodes. Only one of two runs can train.
    pub second_runs: u64,
}

impl UnusedEpisodes {
    /// The episodes that a ledger has counted since it had the counts `before`.
    #[must_use]
    pub fn between(before: &LedgerCounts, now: &LedgerCounts) -> Self {
        Self {
            stale: now.stale_dropped - before.stale_dropped,
            given_up: now.given_up - before.given_up,
            aborted: now.aborted - before.aborted,
            expired: now.expired - before.expired,
            second_runs: now.hedged - before.hedged,
        }
    }
}

impl std::iter::Sum for UnusedEpisodes {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, more| Self {
            stale: sum.stale.saturating_add(more.stale),
            given_up: sum.given_up.saturating_add(more.given_up),
            aborted: sum.aborted.saturating_add(more.aborted),
            expired: sum.expired.saturating_add(more.expired),
            second_runs: sum.second_runs.saturating_add(more.second_runs),
        })
    }
}

/// The causes that occurred, each with its number, or `none`.
impl std::fmt::Display for UnusedEpisodes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let causes = [
            (self.stale, "too stale"),
            (self.given_up, "past the straggler timeout"),
            (self.aborted, "aborted by clients"),
            (self.expired, "with expired leases"),
            (self.second_runs, "run twice"),
        ];
        let causes: Vec<_> =
            causes.iter().filter(|(count, _)| *count > 0).map(|(count, cause)| format!("{count} {cause}")).collect();
        if causes.is_empty() { f.write_str("none") } else { f.write_str(&causes.join(", ")) }
    }
}
