//! Probabilities of given tokens, computed by a server of the model: [`ScoringCall`] → [`ScoringReply`].

use crate::ids::{ModelName, PolicyVersion};
use crate::image::ImageId;
use serde::{Deserialize, Serialize};

/// Most likely tokens that a server reports at each place.
pub const SCORED_TOP_MAX: u8 = 20;
/// Bytes of scores in a reply; longer scores come in several replies.
const SCORES_LEN_BYTES_MAX: usize = 4 << 20;

/// Calls to a server of a model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScoringCall {
    /// How likely is each of these tokens, given those before it?
    Score {
        /// The model that scores.
        model: ModelName,
        /// Exact token ids; as many as the model has positions.
        tokens: Vec<u32>,
        /// The first place to score; the places before it came in earlier replies.
        from: u32,
        /// Number of most likely tokens to report at each place, 1 to [`SCORED_TOP_MAX`].
        top: u8,
    },
    /// Into which tokens does the model's processor expand the placeholder of this image?
    ExpandImage {
        /// A model that takes images.
        model: ModelName,
        /// The server fetches it from the caller if it lacks it.
        image: ImageId,
    },
}

/// Answers of a server of a model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ScoringReply {
    /// The requested scores, or as many as fit into a reply.
    Scores(Scores),
    /// The scores could not be computed.
    Refused {
        /// Whether the same call may succeed elsewhere or later.
        retryable: bool,
        /// The cause in words.
        reason: String,
        /// Whether the server only lacks room in its queue.
        is_full: bool,
    },
    /// Answer to [`ScoringCall::ExpandImage`].
    ImageTokens(Vec<u32>),
}

/// Probabilities of tokens, each given those before it, under the unmodified distribution.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Scores {
    /// Version of the weights that scored.
    pub version: PolicyVersion,
    /// Natural logarithm of each token's probability; 0 for a sequence's first token, which has no context.
    pub logprobs: Vec<f32>,
    /// The most likely tokens at each of these places, best first, as many for each.
    pub top: Vec<(u32, f32)>,
    /// The most likely tokens after the whole sequence.
    pub next: Vec<(u32, f32)>,
}

impl Scores {
    /// Most places in one reply: four bytes a place and nine an alternative.
    #[must_use]
    pub fn places_max(top: u8) -> usize {
        SCORES_LEN_BYTES_MAX / (4 + 9 * usize::from(top.max(1)))
    }

    /// Number of most likely tokens at each place.
    #[must_use]
    pub fn per_token(&self) -> usize {
        self.top.len().checked_div(self.logprobs.len()).unwrap_or(0)
    }

    /// The most likely tokens at a place, best first.
    #[must_use]
    pub fn top_at(&self, place: usize) -> &[(u32, f32)] {
        let n = self.per_token();
        self.top.get(place * n..(place + 1) * n).unwrap_or_default()
    }

    /// Whether these can be a server's answer to a call for `places` places, or for more than fit into a reply: a
    /// log-probability is a number, at most 0 but for rounding.
    #[must_use]
    pub fn are_for(&self, places: usize, top: u8) -> bool {
        let n = usize::from(top);
        let all = self.top.iter().chain(&self.next).map(|t| t.1).chain(self.logprobs.iter().copied());
        self.logprobs.len() == places.min(Self::places_max(top))
            && self.per_token() <= n
            && self.top.len() == self.per_token() * self.logprobs.len()
            && (1..=n).contains(&self.next.len())
            && all.into_iter().all(|l| l <= 1e-3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::encode;
    use crate::wire::{CALL_LEN_BYTES_MAX, Service};

    #[test]
    fn the_longest_replies_fit_into_a_call() {
        for top in [1, 5, SCORED_TOP_MAX] {
            let places = Scores::places_max(top);
            let one = (u32::MAX, -1.0);
            let scores = Scores {
                version: PolicyVersion(u64::MAX),
                logprobs: vec![-1.0; places],
                top: vec![one; places * usize::from(top)],
                next: vec![one; usize::from(top)],
            };
            assert!(scores.are_for(places, top) && scores.are_for(places + 1, top));
            assert!(encode(&ScoringReply::Scores(scores)).len() <= CALL_LEN_BYTES_MAX);
        }
    }

    #[test]
    fn scores_of_other_places_or_of_impossible_numbers_are_known() {
        let good = Scores {
            logprobs: vec![0.0, -1.0],
            top: vec![(0, 0.0), (1, -0.5)],
            next: vec![(1, -1.0)],
            ..Scores::default()
        };
        assert!(good.are_for(2, 1) && good.top_at(1) == [(1, -0.5)]);
        assert!(!good.are_for(3, 1));
        for wrong in [
            Scores { logprobs: vec![0.0, f32::NAN], ..good.clone() },
            Scores { logprobs: vec![0.0, 1.0], ..good.clone() },
            Scores { top: vec![(0, 0.0)], ..good.clone() },
            Scores { next: vec![], ..good.clone() },
        ] {
            assert!(!wrong.are_for(2, 1), "{wrong:?}");
        }
    }

    /// What nodes of other releases say and expect.
    #[test]
    fn the_bytes_of_a_call_stay_as_they_are() {
        assert_eq!(Service::Scoring as u8, 5);
        let call = ScoringCall::Score { model: ModelName::new("m").unwrap(), tokens: vec![1, 300], from: 2, top: 1 };
        assert_eq!(encode(&call), [0, 1, b'm', 2, 1, 0xac, 2, 2, 1]);
        let next = vec![(7, -1.0)];
        let scores = Scores { version: PolicyVersion(3), logprobs: vec![0.0], top: vec![(1, -2.0)], next };
        let bytes = [0, 3, 1, 0, 0, 0, 0, 1, 1, 0, 0, 0, 0xc0, 1, 7, 0, 0, 0x80, 0xbf];
        assert_eq!(encode(&ScoringReply::Scores(scores)), bytes);
        assert_eq!(
            encode(&ScoringReply::Refused { retryable: true, reason: "x".into(), is_full: false }),
            [1, 1, 1, b'x']
        );
    }
}
