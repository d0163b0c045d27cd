//! Success and failure of the deployed bundles, and the bound at which a failure rate counts as risen.
//!
//! A bundle is compared with the one before it by Page's cumulative sum (Biometrika 41, 1954). Let `p` be the failure
//! rate of the former bundle, and `q = (1 + p)/2` half the way from there to always. Each episode adds the logarithm of
//! how much likelier its outcome is under `q` than under `p`, and the sum never falls below 0:
//!
//! ```text
//! failure  + ln((1 + p) / 2p)        p = 5 %: + 2.35     20 %: + 1.10     40 %: + 0.56
//! success  − ln 2                              − 0.69           − 0.69           − 0.69
//! ```
//!
//! At ln 10,000 = 9.2 the bundle is withdrawn. So one that always fails goes after 4 episodes where the former one
//! failed at 5 %, after 9 at 20 %, after 17 at 40 %; a rate that did not rise reaches the bound once in 10,000 episodes
//! at the most (Lorden, Ann. Math. Stat. 42, 1971). Rates below 5 % count as 5 %, as a few episodes cannot show less;
//! rates above 40 % count as 40 %, and so does the unknown rate before the first bundle.

use super::{BundleId, Deployments, WHY_LEN_BYTES_MAX};
use crate::episode::EpisodeEnd;
use crate::ids::NodeId;
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Withdrawal at ln 10,000.
const BOUND: f64 = 9.210_340_371_976_184;
/// Range within which the former bundle's failure rate counts.
const USUAL: (f64, f64) = (0.05, 0.4);
/// A bundle is no longer withdrawn once this many of its episodes trained: later failures are hardly its own doing, and
/// an earlier bundle would do no better.
pub(super) const PROVED_AFTER: u64 = 1000;
/// Episodes after which a canary is promoted, if its failures do not speak against it.
const PROMOTED_AFTER: u64 = 20;
/// Crashes at a token limit that a bundle may have before it first ends an episode: a model may ramble nine times in ten.
const CUT_OFF_MAX: u64 = 64;
/// A node counts as running deployed agents for this long after it asked for episodes.
const RUNS_FOR: Duration = Duration::from_secs(60);
/// Most bundles with a tally: those that a model keeps, and a few whose last episodes still run.
const TALLIES_MAX: usize = 16;

/// A failed episode of a deployed agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Failure {
    /// The client that ran it.
    pub node: NodeId,
    /// Time of the report on the leader's clock.
    pub at: Timestamp,
    /// The cause in words, with the end of the program's standard error.
    pub cause: String,
}

/// Outcomes of a bundle's episodes in one leader's term.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tally {
    /// Episodes that ended with a reward.
    pub ended: u64,
    /// Episodes that the agent failed.
    pub failed: u64,
    /// Sum of the ended episodes' rewards.
    pub reward_sum: f64,
    /// The newest failure, for people.
    pub newest_failure: Option<Failure>,
    /// Page's cumulative sum, see the module's documentation.
    sum: f64,
    /// Each node's part in the sum since it was 0.
    accused_by: BTreeMap<NodeId, f64>,
}

/// A change that the leader proposes to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The bundle's failure rate has risen.
    Withdraw {
        /// The failing bundle.
        bundle: BundleId,
        /// The cause in words, for the log and for people.
        why: String,
    },
    /// The canary has run enough episodes, and its failures do not speak against it.
    Promote {
        /// The canary.
        bundle: BundleId,
    },
}

/// The tallies of one leader's term. The next leader starts from zero.
#[derive(Clone, Debug, Default)]
pub struct Trials {
    tallies: BTreeMap<BundleId, Tally>,
    /// Nodes that run deployed agents, with the time of their last claim.
    runners: BTreeMap<NodeId, Timestamp>,
}

impl Trials {
    /// The outcomes of `bundle` in this term.
    #[must_use]
    pub fn get(&self, bundle: BundleId) -> Option<&Tally> {
        self.tallies.get(&bundle)
    }

    /// Records that `node` asked for episodes to run with deployed agents.
    pub fn note_runner(&mut self, now: Timestamp, node: NodeId) {
        self.runners.retain(|_, at| now.since(*at) < RUNS_FOR);
        self.runners.insert(node, now);
    }

    /// Records an episode that ended with a reward.
    pub fn note_ended(&mut self, bundle: BundleId, reward: f32) {
        let tally = self.tally(bundle);
        tally.ended += 1;
        tally.reward_sum += f64::from(reward);
        tally.sum = (tally.sum - std::f64::consts::LN_2).max(0.0);
        if tally.sum <= 0.0 {
            tally.accused_by.clear();
        }
    }

    /// Records a failed episode. Where several nodes run the bundle, one node's failures count for half of the bound at
    /// most: a machine on which nothing works must not take a good agent from all others.
    pub fn note_failed(&mut self, bundle: BundleId, mut failure: Failure, deployments: &Deployments) {
        failure.cause.truncate(failure.cause.floor_char_boundary(WHY_LEN_BYTES_MAX));
        let usual = self.usual_rate(deployments, bundle);
        let is_alone = self.runners.keys().all(|node| *node == failure.node);
        let tally = self.tally(bundle);
        tally.failed += 1;
        let accused = tally.accused_by.entry(failure.node).or_default();
        if is_alone || *accused < BOUND / 2.0 {
            let more = libm::log((1.0 + usual) / (2.0 * usual));
            *accused += more;
            tally.sum += more;
        }
        tally.newest_failure = Some(failure);
    }

    /// Records an episode that failed after a completion. A weak model causes many of those, so they speak against a bundle
    /// only if it has never ended an episode, or if the former bundle shows that the model does better.
    pub fn note_failed_after_completion(
        &mut self,
        bundle: BundleId,
        end: EpisodeEnd,
        mut failure: Failure,
        deployments: &Deployments,
    ) {
        let is_comparable = self.usual_rate(deployments, bundle) < USUAL.1;
        let tally = self.tally(bundle);
        let has_never_worked = tally.ended == 0;
        let counts = match end {
            EpisodeEnd::MaxTokens => has_never_worked && tally.failed >= CUT_OFF_MAX,
            _ => end.is_failure() && (is_comparable || has_never_worked),
        };
        if counts {
            return self.note_failed(bundle, failure, deployments);
        }
        failure.cause.truncate(failure.cause.floor_char_boundary(WHY_LEN_BYTES_MAX));
        tally.failed += 1;
        tally.newest_failure = Some(failure);
    }

    /// Keeps for the deployer why a client could not run the bundle. That does not speak against the bundle.
    pub fn note_failure_of_client(&mut self, bundle: BundleId, mut failure: Failure) {
        failure.cause.truncate(failure.cause.floor_char_boundary(WHY_LEN_BYTES_MAX));
        let tally = self.tally(bundle);
        // A client tries again every few seconds, and must not cover the failure for which a bundle is withdrawn.
        let is_repeated = tally.newest_failure.as_ref().is_some_and(|newest| newest.cause == failure.cause);
        if !is_repeated && tally.sum < BOUND {
            tally.newest_failure = Some(failure);
        }
    }

    /// The withdrawal or promotion that is due now.
    #[must_use]
    pub fn verdict(&self, deployments: &Deployments) -> Option<Verdict> {
        if deployments.pinned {
            return None;
        }
        let canary = deployments.canary.map(|c| c.bundle);
        for bundle in canary.into_iter().chain(deployments.current) {
            let proved = deployments.get(bundle).is_none_or(|d| d.trained.episodes >= PROVED_AFTER);
            let Some(tally) = self.tallies.get(&bundle).filter(|_| !proved) else { continue };
            if tally.sum >= BOUND {
                let Tally { failed, ended, newest_failure, .. } = tally;
                let newest = newest_failure.as_ref().map_or("", |f| f.cause.as_str());
                let why = format!("{failed} of {} episodes failed; the newest: {newest}", failed + ended);
                return Some(Verdict::Withdraw { bundle, why });
            }
            let done = tally.ended + tally.failed >= PROMOTED_AFTER;
            if canary == Some(bundle) && done && tally.sum <= 0.0 {
                return Some(Verdict::Promote { bundle });
            }
        }
        None
    }

    /// The failure rate that `bundle` is compared with: that of the bundle whose place it takes, by Laplace's rule.
    fn usual_rate(&self, deployments: &Deployments, bundle: BundleId) -> f64 {
        let is_canary = deployments.canary.is_some_and(|c| c.bundle == bundle);
        let former = if is_canary { deployments.current } else { deployments.before(bundle) };
        let former = former.and_then(|f| self.tallies.get(&f));
        let rate = former.map_or(1.0, |t| (t.failed as f64 + 1.0) / ((t.failed + t.ended) as f64 + 2.0));
        rate.clamp(USUAL.0, USUAL.1)
    }

    fn tally(&mut self, bundle: BundleId) -> &mut Tally {
        if self.tallies.len() >= TALLIES_MAX && !self.tallies.contains_key(&bundle) {
            let fewest = self.tallies.iter().min_by_key(|(_, t)| t.ended + t.failed).map(|(id, _)| *id);
            fewest.map(|id| self.tallies.remove(&id));
        }
        self.tallies.entry(bundle).or_default()
    }
}
