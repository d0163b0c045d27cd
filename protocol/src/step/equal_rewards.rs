//! Why the episodes of a group all got the same reward, as far as their rollouts show it.

use crate::rollout::{Draw, FinishReason, Rollout, Turn};
use crate::sampling::GREEDY_BELOW;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A setting that keeps the rewards of a group from differing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EqualRewardsCause {
    /// All completions were greedy.
    Greedy,
    /// All episodes sampled the same tokens with the same seed.
    FixedSeed,
    /// In most episodes, `max_tokens` cut off a completion.
    MaxTokens,
    /// In most episodes, a completion reached the end of the model's context.
    FullContext,
    /// A cause that only newer releases know.
    #[serde(other)]
    Newer,
}

impl EqualRewardsCause {
    /// The cause that more than half of `groups` have. Their rewards are equal, and their model has a context of
    /// `context_len` tokens.
    #[must_use]
    pub fn of(groups: &[Vec<&Rollout>], context_len: usize) -> Option<Self> {
        let causes: Vec<Self> = groups.iter().filter_map(|group| Self::of_group(group, context_len)).collect();
        let is_common = |cause: &Self| 2 * causes.iter().filter(|other| *other == cause).count() > groups.len();
        [Self::Greedy, Self::FixedSeed, Self::MaxTokens, Self::FullContext].into_iter().find(is_common)
    }

    fn of_group(group: &[&Rollout], context_len: usize) -> Option<Self> {
        let [first, _, ..] = group else { return None };
        if group.iter().all(|r| !r.turns.is_empty() && r.turns.iter().all(|turn| turn.temperature < GREEDY_BELOW)) {
            return Some(Self::Greedy);
        }
        let is_repeated = |r: &&Rollout| {
            first_seed(r) == first_seed(first)
                && r.timelines.lengths().eq(first.timelines.lengths())
                && r.timelines.one_by_one().zip(first.timelines.one_by_one()).all(|(a, b)| a.tokens == b.tokens)
        };
        if first_seed(first).is_some() && group.iter().all(is_repeated) {
            return Some(Self::FixedSeed);
        }
        let in_most = |is_cause: &dyn Fn(&Turn) -> bool| {
            let is_cut = |turn: &Turn| turn.finish == FinishReason::Length && is_cause(turn);
            2 * group.iter().filter(|r| r.turns.iter().any(is_cut)).count() > group.len()
        };
        if in_most(&|turn| turn.prompt_len as usize + turn.completion_len as usize >= context_len) {
            return Some(Self::FullContext);
        }
        in_most(&|_| true).then_some(Self::MaxTokens)
    }

    /// The cause and its remedy, as a clause.
    #[must_use]
    pub fn advice(self) -> &'static str {
        match self {
            Self::Greedy => {
                "the completions were greedy: raise `sampling.temperature`, or remove `temperature` from the agent's requests"
            }
            Self::FixedSeed => {
                "the episodes of a group sampled the same tokens: remove `seed` from the agent's requests"
            }
            Self::MaxTokens => {
                "most episodes had a truncated completion: raise `sampling.max_tokens`, or `max_tokens` if the agent's \
                 requests set it"
            }
            Self::FullContext => {
                "most episodes filled the model's context: shorten the prompts, or use a model with a longer context"
            }
            Self::Newer => "the leader found a cause that this release does not know: update it",
        }
    }
}

/// The seed of an episode's first completion, if its receipt has one.
fn first_seed(rollout: &Rollout) -> Option<u64> {
    let draw = &rollout.turns.first()?.receipt.as_ref()?.receipt.draw;
    (*draw != Draw::default()).then_some(draw.seed)
}
