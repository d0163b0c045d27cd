//! A recorded call, its rating, and the rollout that is made of both.

use super::{DropCause, FEEDBACK_SET, FeedbackSpec};
use crate::assignment::Assignment;
use crate::ids::{EpisodeId, Hash, ModelName, NAME_LEN_BYTES_MAX, NodeId, PolicyVersion, TaskRef};
use crate::reward::Reward;
use crate::rollout::{Grammar, Rollout, Timeline, Turn};
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The most calls that one rating names.
pub const IDS_MAX: usize = 256;
const METRICS_MAX: usize = 32;

/// The id of a recorded call. It is the end of the response's id, in 48 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RecordingId {
    /// The beginning of the id of the node that has the recording.
    pub gateway: [u8; 4],
    /// The second at which it expires. By this a gateway recognizes an expired call of which it keeps nothing.
    pub expires_s: u32,
    /// The random id for which the servers sign their receipts.
    pub episode: EpisodeId,
}

impl RecordingId {
    /// The id of a call that `gateway` keeps until `expires`.
    #[must_use]
    pub fn new(gateway: NodeId, expires: Timestamp, episode: EpisodeId) -> Self {
        let expires_s = u32::try_from(expires.0.div_ceil(1000)).unwrap_or(u32::MAX);
        Self { gateway: std::array::from_fn(|at| gateway.0[at]), expires_s, episode }
    }

    /// Reads the id of a response, such as `chatcmpl-…` or `msg_…`; `None` if that call was not recorded.
    #[must_use]
    pub fn of_response(id: &str) -> Option<Self> {
        Self::from_bytes(&hex::decode(id.rsplit(['-', '_']).next()?).ok()?)
    }

    /// Reads the ids of a request.
    ///
    /// # Errors
    /// [`RatingError::Unknown`] for the first call that was not recorded.
    pub fn of_responses(ids: &[String]) -> Result<Vec<Self>, RatingError> {
        ids.iter().enumerate().map(|(index, id)| Self::of_response(id).ok_or(RatingError::Unknown { index })).collect()
    }

    /// The inverse of [`RecordingId::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (gateway, rest) = bytes.split_first_chunk()?;
        let (expires_s, episode) = rest.split_first_chunk()?;
        let episode = EpisodeId(episode.try_into().ok()?);
        Some(Self { gateway: *gateway, expires_s: u32::from_be_bytes(*expires_s), episode })
    }

    /// Its 24 bytes.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        [&self.gateway[..], &self.expires_s.to_be_bytes(), &self.episode.0].concat()
    }

    /// The time at which the call expires unless it has been sealed.
    #[must_use]
    pub fn expires(self) -> Timestamp {
        Timestamp(u64::from(self.expires_s) * 1000)
    }

    /// Whether `node` has made the recording.
    #[must_use]
    pub fn is_of(self, node: NodeId) -> bool {
        node.0.starts_with(&self.gateway)
    }
}

impl fmt::Display for RecordingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.to_bytes()))
    }
}

/// What is stored in place of an end user's id.
#[must_use]
pub fn user_hash(user: &str) -> Hash {
    Hash(blake3::derive_key("starling/user/1", user.as_bytes()))
}

/// An answered call of an application.
#[derive(Clone, Debug, PartialEq)]
pub struct Recording {
    /// The id by which it is rated.
    pub id: RecordingId,
    /// The name of the key that made the call.
    pub application: String,
    /// The [hashes](user_hash) of the ids by which the request named its end user.
    pub users: Vec<Hash>,
    /// The settings of the job that ran at the time. They hold for this call even if it outlives the job.
    pub settings: FeedbackSpec,
    /// The version of the served model that answered.
    pub version: PolicyVersion,
    /// The conversation and the answer.
    pub tokens: CallTokens,
}

/// The fields of a rollout that are known when its only call has been answered.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CallTokens {
    /// See [`Rollout::timelines`].
    pub timelines: Vec<Timeline>,
    /// See [`Rollout::turns`].
    pub turns: Vec<Turn>,
    /// See [`Rollout::grammars`].
    pub grammars: Vec<Grammar>,
    /// See [`Rollout::message_log`].
    #[serde(with = "serde_bytes")]
    pub message_log: Vec<u8>,
    /// The time of the request.
    pub started: Timestamp,
    /// The time of the answer.
    pub ended: Timestamp,
}

impl CallTokens {
    /// The rollout that `gateway` makes of the call under `lease`.
    #[must_use]
    pub fn into_rollout(
        self,
        (gateway, lease): (NodeId, &Assignment),
        application: &str,
        rating: Rating,
        recorded: RecordedCall,
    ) -> Rollout {
        Rollout {
            task: TaskRef { set: FEEDBACK_SET.into(), index: 0, id: application.into() },
            timelines: self.timelines.into(),
            turns: self.turns,
            grammars: self.grammars,
            message_log: self.message_log,
            ended: self.ended,
            reward: Reward::Episode(rating.reward),
            metrics: rating.metrics,
            recorded: Some(Box::new(recorded)),
            ..Rollout::begin(lease, gateway, application.into(), self.started)
        }
    }
}

/// The origin of a rollout that was made of a rated call. The versions of its tokens are those of the served model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RecordedCall {
    /// The served model, which the receipts name.
    pub model: ModelName,
    /// The episode that the receipts name.
    pub episode: EpisodeId,
    /// The version of the trained model whose weights answered; null if no step of that model made them.
    pub source: Option<PolicyVersion>,
    /// The version of the trained model at the lease, from which `staleness_max` counts.
    pub leased_at: PolicyVersion,
    /// The time at which every node deletes the rollout.
    pub expires: Timestamp,
}

/// An application's verdict on a call.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rating {
    /// Higher is better.
    pub reward: f32,
    /// Further figures, which do not train.
    pub metrics: BTreeMap<String, f32>,
}

impl Rating {
    /// Checks a rating of `ids` calls.
    ///
    /// # Errors
    /// [`RatingError::Field`]
    pub fn check(&self, ids: usize) -> Result<(), RatingError> {
        let need = |is_fine: bool, field: &str, expected: &str, got: &dyn fmt::Display| match is_fine {
            true => Ok(()),
            false => Err(RatingError::Field { field: field.into(), expected: expected.into(), got: got.to_string() }),
        };
        need((1..=IDS_MAX).contains(&ids), "ids", "1 to 256 ids", &ids)?;
        need(self.reward.is_finite(), "reward", "a finite 32-bit number", &self.reward)?;
        need(self.metrics.len() <= METRICS_MAX, "metrics", "at most 32 numbers", &self.metrics.len())?;
        self.metrics.iter().try_for_each(|(name, value)| {
            need((1..=NAME_LEN_BYTES_MAX).contains(&name.len()), "metrics", "names of 1 to 128 bytes", &name.len())?;
            need(value.is_finite(), &format!("metrics.{name}"), "a finite 32-bit number", value)
        })
    }
}

/// Who rates, asks about or forgets calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rater {
    /// An application, which reaches only its own calls.
    Application(String),
    /// The operator of an invited node, who reaches all.
    Operator,
}

impl Rater {
    /// Whether the rater reaches the calls of `application`.
    #[must_use]
    pub fn reaches(&self, application: &str) -> bool {
        !matches!(self, Self::Application(own) if own != application)
    }
}

/// What has become of a call.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CallState {
    /// It has no rating yet.
    Waiting,
    /// It has a rating, which can still be changed.
    Rated,
    /// It is a rollout that waits for its step.
    Sealed,
    /// The step that made this version of the trained model has consumed it.
    Trained(PolicyVersion),
    /// It will never train.
    Dropped(DropCause),
}

/// Why a rating, or a question about a call, is refused. `index` is the call's place in the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum RatingError {
    #[error("`{field}`: expected {expected}, got {got}")]
    Field { field: String, expected: String, got: String },
    #[error(
        "`ids[{index}]`: this key has no recorded call with this id. A call is recorded if it comes under /learn/v1, is \
         answered to its end, and gets no `warning` header that says otherwise"
    )]
    Unknown { index: usize },
    #[error("`ids[{index}]`: the call is older than `feedback.keep`, and has been deleted")]
    Expired { index: usize },
    #[error("`ids[{index}]`: the call has been deleted to make room within its gateway's --feedback-quota")]
    Evicted { index: usize },
    #[error("`ids[{index}]`: the call has been sealed for training with another reward, which can no longer change")]
    Sealed { index: usize },
    /// The same request may succeed later.
    #[error("{0}")]
    Unavailable(String),
}

impl RatingError {
    /// The status with which every route reports it.
    #[must_use]
    pub fn http_status(&self) -> u16 {
        match self {
            Self::Field { .. } => 400,
            Self::Unknown { .. } => 404,
            Self::Sealed { .. } => 409,
            Self::Expired { .. } | Self::Evicted { .. } => 410,
            Self::Unavailable(_) => 503,
        }
    }

    /// The place in the request of the call that is refused.
    pub fn index_mut(&mut self) -> Option<&mut usize> {
        match self {
            Self::Unknown { index } | Self::Expired { index } | Self::Evicted { index } | Self::Sealed { index } => {
                Some(index)
            }
            Self::Field { .. } | Self::Unavailable(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_read_from_the_response_of_every_api_and_from_no_other() {
        let id = RecordingId::new(NodeId([7; 32]), Timestamp(1_800_000_000_001), EpisodeId([9; 16]));
        assert_eq!(id.expires(), Timestamp(1_800_000_001_000));
        for prefix in ["chatcmpl-", "cmpl-", "resp_", "msg_", ""] {
            assert_eq!(RecordingId::of_response(&format!("{prefix}{id}")), Some(id));
        }
        for other in ["", "msg_", "ü", &format!("chatcmpl-{}", id.episode), &format!("{id}00")] {
            assert_eq!(RecordingId::of_response(other), None);
        }
    }
}
