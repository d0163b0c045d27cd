//! What has become of the calls and ratings that a gateway has taken.

use crate::ids::{ModelName, PolicyVersion};
use crate::time::Timestamp;
use crate::words::count;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::AddAssign;

/// Why a rated call never trains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DropCause {
    /// No step took it within `feedback.keep`.
    Expired,
    /// Its user was forgotten before it was sealed.
    Forgotten,
    /// Its job ended after it was sealed.
    JobEnded,
    /// Its rollout did not reach the leader within `staleness_max` steps.
    Stale,
    /// Its recording was damaged, or too large for a rollout.
    Invalid,
}

impl DropCause {
    /// Its name in the API and in the metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::Forgotten => "forgotten",
            Self::JobEnded => "job_ended",
            Self::Stale => "stale",
            Self::Invalid => "invalid",
        }
    }
}

/// The calls of one application to one served model. Each of `ratings` and `defaulted` is in exactly one of `rated`,
/// `sealed`, `trained` and `dropped`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CallCounts {
    /// The calls that were recorded.
    pub calls: u64,
    /// The calls that were answered and not recorded, because the quota or the disk was full.
    pub not_recorded: u64,
    /// The calls that have got a rating.
    pub ratings: u64,
    /// The calls that got the reward of `feedback.unrated` instead.
    pub defaulted: u64,
    /// The calls that wait for a rating now.
    pub waiting: u64,
    /// The calls that have a rating and are not sealed yet.
    pub rated: u64,
    /// The calls whose rollouts wait for a step.
    pub sealed: u64,
    /// The calls that a step has consumed.
    pub trained: u64,
    /// The calls that had a reward and will never train, by cause.
    pub dropped: BTreeMap<DropCause, u64>,
    /// The calls without a rating that were deleted early to make room within the quota.
    pub evicted: u64,
    /// The sum of the times from an answer to its first rating, in milliseconds.
    pub rating_age_ms: u64,
    /// The time since which the oldest final rating has waited to be sealed.
    pub due_since: Option<Timestamp>,
    /// The same calls by the version of the served model that answered, for the newest 64 versions.
    pub versions: BTreeMap<PolicyVersion, VersionRatings>,
}

impl AddAssign<&Self> for CallCounts {
    fn add_assign(&mut self, other: &Self) {
        self.calls += other.calls;
        self.not_recorded += other.not_recorded;
        self.ratings += other.ratings;
        self.defaulted += other.defaulted;
        self.waiting += other.waiting;
        self.rated += other.rated;
        self.sealed += other.sealed;
        self.trained += other.trained;
        self.evicted += other.evicted;
        self.rating_age_ms += other.rating_age_ms;
        self.due_since = self.due_since.into_iter().chain(other.due_since).min();
        other.dropped.iter().for_each(|(cause, count)| *self.dropped.entry(*cause).or_default() += count);
        for (version, theirs) in &other.versions {
            let own = self.versions.entry(*version).or_default();
            own.calls += theirs.calls;
            own.ratings += theirs.ratings;
            own.reward_sum += theirs.reward_sum;
        }
    }
}

/// The calls that one version of a served model has answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct VersionRatings {
    /// The recorded calls.
    pub calls: u64,
    /// Those that have a reward, which may be that of `feedback.unrated`.
    pub ratings: u64,
    /// The sum of their rewards.
    pub reward_sum: f64,
}

impl VersionRatings {
    /// The mean reward; `None` without ratings.
    #[must_use]
    pub fn mean(&self) -> Option<f64> {
        (self.ratings > 0).then(|| self.reward_sum / self.ratings as f64)
    }
}

/// The requests to rate a call that were refused because they came too late.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RefusedRatings {
    /// The call was older than `feedback.keep`.
    pub expired: u64,
    /// The call had been deleted to make room.
    pub evicted: u64,
    /// The call had been sealed with another reward.
    pub sealed: u64,
}

/// The calls of one application.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ApplicationCounts {
    /// The size of its recordings.
    pub size_bytes: u64,
    /// Its ratings that came too late. The model of a deleted call is not known.
    pub refused: RefusedRatings,
    /// Its calls to each served model.
    pub models: BTreeMap<ModelName, CallCounts>,
}

impl AddAssign<&Self> for ApplicationCounts {
    fn add_assign(&mut self, other: &Self) {
        self.size_bytes += other.size_bytes;
        self.refused.expired += other.refused.expired;
        self.refused.evicted += other.refused.evicted;
        self.refused.sealed += other.refused.sealed;
        other.models.iter().for_each(|(model, counts)| *self.models.entry(model.clone()).or_default() += counts);
    }
}

/// The calls of a user who was forgotten.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Forgotten {
    /// The calls that were deleted before they had left their gateway.
    pub deleted: u64,
    /// The calls that had become rollouts. These may still train, and are deleted `feedback.keep` after they were sealed.
    pub sealed: u64,
}

impl std::fmt::Display for Forgotten {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} deleted", count(self.deleted, "call"))?;
        match self.sealed {
            0 => Ok(()),
            sealed => {
                write!(f, "; {sealed} had been sealed, which may train and stay until `feedback.keep` has passed")
            }
        }
    }
}
