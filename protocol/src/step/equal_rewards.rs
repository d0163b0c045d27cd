//! Why the episodes of a group all got the same reward, as far as their rollouts show it.

use crate::rollout::{Draw, FinishReason, Rollout, Turn};
use crate::sampling::GREEDY_BELOW;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use std::collections::BTreeMap;

/// What keeps the rewards of a group from differing.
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
    /// Every episode reached the job's `pass_reward`.
    AllSolved,
    /// No episode reached it, although the model tried different things.
    NeverSolved,
    /// The model repeated the same completions on the tasks that it did not solve.
    NoExploration,
    /// Some tasks were always solved, and the others never.
    SolvedOrNever,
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

    /// Refines the cause that [`EqualRewardsCause::of`] found in the settings, by how the policy did in `groups`.
    #[must_use]
    pub fn with_policy(of_settings: Option<Self>, groups: &[Vec<&Rollout>], pass_reward: f32) -> Option<Self> {
        let is_played = |rollout: &&&Rollout| !rollout.unscored && !rollout.turns.is_empty();
        let is_solved = |group: &&Vec<&Rollout>| group.iter().filter_map(|r| r.score()).all(|it| it >= pass_reward);
        let compared = groups.iter().filter(|group| group.iter().filter(is_played).count() > 1);
        let (solved, unsolved): (Vec<_>, Vec<_>) = compared.partition(is_solved);
        let repetitive = || unsolved.iter().filter(|group| is_repetitive(group)).count();
        match of_settings {
            Some(Self::Greedy | Self::FixedSeed) => of_settings,
            _ if solved.is_empty() && unsolved.is_empty() => of_settings,
            _ if unsolved.is_empty() => Some(Self::AllSolved),
            Some(_) => of_settings,
            None if 2 * repetitive() > unsolved.len() => Some(Self::NoExploration),
            None if solved.is_empty() => Some(Self::NeverSolved),
            None => Some(Self::SolvedOrNever),
        }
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
            Self::AllSolved => {
                "the model solves all of these tasks, since every reward reached `evaluate.pass_reward`: add harder \
                 tasks, or stop the job"
            }
            Self::NeverSolved => {
                "the model tries different answers but never solves these tasks: check the reward function and the \
                 episode limits, add easier tasks, reward partial progress, or start warm from `transcripts`"
            }
            Self::NoExploration => {
                "the policy no longer explores, and repeats the same failing answers: raise `sampling.temperature`, or \
                 go back with `starling job resume JOB --from peak --fork NEW_MODEL \
                 --set trainer.learning_rate=LOWER_RATE`"
            }
            Self::SolvedOrNever => {
                "the model always solves some of these tasks and never the others: add tasks in between, raise \
                 `group_size`, or set `draw_by_difficulty`"
            }
            Self::Newer => "the leader found a cause that this release does not know: update it",
        }
    }
}

/// Whether at least three quarters of a group's episodes have the same completions.
fn is_repetitive(group: &[&Rollout]) -> bool {
    let mut counts = BTreeMap::<Vec<u32>, usize>::new();
    for rollout in group {
        let mut sampled = Vec::new();
        for timeline in rollout.timelines.one_by_one() {
            let tokens = timeline.tokens.iter().zip(&timeline.loss_mask);
            sampled.extend(tokens.filter_map(|(token, is_sampled)| is_sampled.then_some(*token)));
        }
        *counts.entry(sampled).or_default() += 1;
    }
    counts.values().any(|equal| 4 * equal >= 3 * group.len())
}

/// The seed of an episode's first completion, if its receipt has one.
fn first_seed(rollout: &Rollout) -> Option<u64> {
    let draw = &rollout.turns.first()?.receipt.as_ref()?.receipt.draw;
    (*draw != Draw::default()).then_some(draw.seed)
}
