//! Requests to the gateway that has recorded a call: [`FeedbackCall`] → [`FeedbackReply`].

use crate::feedback::{ApplicationCounts, CallState, Forgotten, Rater, Rating, RatingError, RecordingId};
use crate::ids::Hash;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A request about recorded calls, which an invited node makes for a rater whose key it has checked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants' comments explain their fields")]
pub enum FeedbackCall {
    /// Give `rating` to all of `ids`, or to none. With `only_checks`, say whether that would work.
    Rate { rater: Rater, ids: Vec<RecordingId>, rating: Rating, only_checks: bool },
    /// What has become of this call?
    State { rater: Rater, id: RecordingId },
    /// Delete the calls of the user whose id has this hash.
    Forget { rater: Rater, user: Hash },
    /// What has become of all your calls?
    Counts,
}

/// The reply to a [`FeedbackCall`] of the same name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FeedbackReply {
    /// The rating is on the gateway's disk.
    Rated,
    /// The call's state, and its reward if it has one.
    State(CallState, Option<f32>),
    /// The deletion is on the gateway's disk.
    Forgotten(Forgotten),
    /// The counts by application.
    Counts(BTreeMap<String, ApplicationCounts>),
    /// Nothing was changed.
    Refused(RatingError),
}
