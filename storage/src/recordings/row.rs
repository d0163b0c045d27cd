//! What is stored about a call besides its tokens, and the indexes that follow from that.

use serde::{Deserialize, Serialize};
use starling_protocol::feedback::{CallState, DropCause, FeedbackSpec, Rating, RecordingId};
use starling_protocol::{Hash, JobId, ModelName, PolicyVersion, RolloutId, Term, Timestamp};
use std::time::Duration;

/// What a row and its keys count against the quota, without its metrics.
const ROW_LEN_BYTES: u64 = 400;

/// The rollout that a call has become.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Seal {
    /// The trained model.
    pub model: ModelName,
    /// The job that gave the lease.
    pub job: JobId,
    /// The term of its leader.
    pub term: Term,
    /// The version of the trained model at the lease.
    pub leased_at: PolicyVersion,
    /// The rollout.
    pub rollout: RolloutId,
    /// The number of nodes that must hold it.
    pub replication: u8,
    /// The time at which it is deleted.
    pub expires: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// The body is the call's tokens.
    Open,
    /// The body is the envelope, until enough nodes hold that.
    Sealed(Seal),
    /// The row stays so that a repeated rating succeeds, and so that a user who is forgotten learns of the rollout.
    Done { outcome: Result<PolicyVersion, DropCause>, until: Timestamp },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) id: RecordingId,
    pub(super) application: String,
    pub(super) users: Vec<Hash>,
    pub(super) settings: FeedbackSpec,
    pub(super) version: PolicyVersion,
    pub(super) answered: Timestamp,
    /// 0 once the body is deleted.
    pub(super) body_len_bytes: u64,
    /// The newest rating, with the time of the first.
    pub(super) rating: Option<(Timestamp, Rating)>,
    pub(super) stage: Stage,
}

/// A list of calls in the order of a time. A key is the list's prefix, the time and the call's id.
#[derive(Clone, Copy, Debug)]
pub(super) enum Index<'a> {
    /// By the time at which something of them must be deleted.
    Expiring,
    /// Those of an application that may be deleted early, by the time of their answer.
    Evictable(&'a str),
    /// Those of an application and a served model that will have a reward, by the time at which that is final.
    Due(&'a str, &'a ModelName),
    /// Those whose rollouts wait for a step.
    Sealed,
    /// Those among them that too few nodes hold yet.
    Unreplicated,
    /// Those of one end user.
    OfUser(Hash),
}

impl Index<'_> {
    pub(super) fn prefix(self) -> Vec<u8> {
        let (name, scope) = match self {
            Self::Expiring => ("expiring/", None),
            Self::Evictable(application) => ("evictable/", Some(Hash::of(application.as_bytes()))),
            Self::Due(application, model) => ("due/", Some(Hash::of(format!("{model} {application}").as_bytes()))),
            Self::Sealed => ("sealed/", None),
            Self::Unreplicated => ("unreplicated/", None),
            Self::OfUser(user) => ("user/", Some(user)),
        };
        [name.as_bytes(), scope.as_ref().map_or(&[], |scope| &scope.0[..16])].concat()
    }
}

impl Row {
    pub(super) fn state(&self) -> CallState {
        match self.stage {
            Stage::Open if self.rating.is_none() => CallState::Waiting,
            Stage::Open => CallState::Rated,
            Stage::Sealed(_) => CallState::Sealed,
            Stage::Done { outcome, .. } => outcome.map_or_else(CallState::Dropped, CallState::Trained),
        }
    }

    pub(super) fn reward(&self) -> Option<f32> {
        self.rating.as_ref().map(|(_, rating)| rating.reward)
    }

    pub(super) fn len_bytes(&self) -> u64 {
        let metrics = self.rating.iter().flat_map(|(_, rating)| rating.metrics.keys());
        ROW_LEN_BYTES + self.body_len_bytes + metrics.map(|name| name.len() as u64 + 5).sum::<u64>()
    }

    /// With `unrated`, a call without a rating trains too. Evicting those would leave only complaints to train on.
    pub(super) fn is_evictable(&self) -> bool {
        match self.stage {
            Stage::Open => self.due().is_none(),
            Stage::Sealed(_) => false,
            Stage::Done { .. } => true,
        }
    }

    /// With `unrated`, all calls are sealed at the same age. Otherwise a batch would have only complaints, whose equal
    /// rewards train nothing.
    fn due(&self) -> Option<Timestamp> {
        let settled = self.rating.as_ref().map(|(at, _)| *at + Duration::from_millis(self.settings.settle_ms));
        let waited = self.settings.unrated.map(|_| self.answered + Duration::from_millis(self.settings.wait_ms));
        settled.max(waited)
    }

    /// The lists that have the call, each with its time there.
    pub(super) fn indexes(&self) -> Vec<(Index<'_>, Timestamp)> {
        let mut all: Vec<_> = self.users.iter().map(|user| (Index::OfUser(*user), self.answered)).collect();
        all.extend(self.is_evictable().then_some((Index::Evictable(&self.application), self.answered)));
        match &self.stage {
            Stage::Open => {
                all.push((Index::Expiring, self.id.expires()));
                all.extend(self.due().map(|due| (Index::Due(&self.application, &self.settings.served), due)));
            }
            Stage::Sealed(seal) => {
                let has_body = self.body_len_bytes > 0;
                all.push((Index::Sealed, seal.expires));
                all.extend(has_body.then_some((Index::Unreplicated, seal.expires)));
                all.extend((has_body || !self.users.is_empty()).then_some((Index::Expiring, seal.expires)));
            }
            Stage::Done { until, .. } => all.push((Index::Expiring, *until)),
        }
        all
    }
}
