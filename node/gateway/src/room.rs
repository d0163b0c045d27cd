//! The room that an episode's sealed rollout has for a call. A call that might not fit is refused or shortened before it
//! begins, so that every episode can end.
//!
//! A rollout stores its timelines whole, or as a tree of tokens if all its readers know trees. A call fits if it fits
//! either way.

use crate::api::ApiError;
use axum::http::StatusCode;
use starling_protocol::rollout::{
    CALL_TOKENS_MAX, Grammar, MOVES_MAX, MaskedLogprobs, TIMELINE_TOKENS_MAX, TIMELINES_MAX, TURNS_MAX,
};
use starling_protocol::sampling::is_tempered;
use starling_protocol::timeline::TimelineTree;
use std::ops::{Add, Sub};

/// Most tokens that a rollout stores: 3 MiB / (5 bytes id and mask + 4 logprob + 2 version).
const STORED_TOKENS_MAX: usize = 280_000;
/// Bytes of a token in a rollout. Grammars and the logprobs in receipts count as so many tokens as have their size.
const TOKEN_LEN_BYTES: usize = 11;

/// Room in the sealed rollout that running calls may need.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reserved {
    answers: usize,
    /// Tokens that whole timelines would store.
    whole: usize,
    /// Tokens that a tree would store.
    tree: usize,
    /// Tokens of the prompts and completions.
    calls: usize,
}

impl Reserved {
    fn with(self, other: Self, op: fn(usize, usize) -> usize) -> Self {
        Self {
            answers: op(self.answers, other.answers),
            whole: op(self.whole, other.whole),
            tree: op(self.tree, other.tree),
            calls: op(self.calls, other.calls),
        }
    }
}

impl Add for Reserved {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        self.with(other, Add::add)
    }
}

impl Sub for Reserved {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        self.with(other, Sub::sub)
    }
}

/// What a call asks for.
#[derive(Debug)]
pub(crate) struct Need {
    pub(crate) answers: usize,
    pub(crate) prompt_len: usize,
    /// Number of the prompt's tokens behind the known history.
    pub(crate) new_prompt_len: usize,
    /// Whether one answer adds to a timeline rather than starting one.
    pub(crate) continues: bool,
    pub(crate) max_tokens: u32,
    pub(crate) temperature: f32,
    pub(crate) grammar: Option<Grammar>,
}

impl Need {
    /// Bytes of a sampled token, with its tempered and masked logprobs.
    fn sampled_len_bytes(&self) -> usize {
        let logprobs = usize::from(is_tempered(self.temperature)) + usize::from(self.grammar.is_some());
        TOKEN_LEN_BYTES + logprobs * size_of::<f32>()
    }

    /// Bytes that the grammar adds to `tree`, however short the answers are.
    fn grammar_len_bytes(&self, tree: &TimelineTree) -> usize {
        let Some(grammar) = &self.grammar else { return 0 };
        let signatures = self.answers * (MOVES_MAX + 1) * MaskedLogprobs::FIXED_LEN_BYTES;
        signatures + if tree.grammars().contains(grammar) { 0 } else { grammar.len_bytes() }
    }

    /// The length that each answer may have beside the calls of `tree` and the `reserved` ones, and the room for them.
    pub(crate) fn fit(&self, tree: &TimelineTree, reserved: Reserved) -> Result<(u32, Reserved), ApiError> {
        let refuse = |what: String| {
            let mut message = format!("the episode would have {what}: its rollout could not be stored");
            if self.grammar.is_some() || !tree.grammars().is_empty() {
                message += &format!("; each distinct grammar counts as one token for {TOKEN_LEN_BYTES} of its bytes");
            }
            Err(ApiError::new(StatusCode::BAD_REQUEST, "episode_too_long", message))
        };
        let Self { answers: n, prompt_len, new_prompt_len, continues, .. } = *self;
        let new_timelines = n - usize::from(continues);
        let (turns, leaves) = (tree.turns() + reserved.answers + n, tree.leaves() + reserved.answers + new_timelines);
        if turns > TURNS_MAX || leaves > TIMELINES_MAX {
            return refuse(format!(
                "{turns} completions (at most {TURNS_MAX}) and {leaves} timelines (at most {TIMELINES_MAX})"
            ));
        }
        let sampled = self.sampled_len_bytes();
        let of_grammar = self.grammar_len_bytes(tree).div_ceil(TOKEN_LEN_BYTES);
        let extra = tree.extra_len_bytes().div_ceil(TOKEN_LEN_BYTES) + of_grammar;
        let room_beside = |stored: usize| STORED_TOKENS_MAX.saturating_sub(stored) * TOKEN_LEN_BYTES / sampled / n;
        let whole_prompts = new_timelines * prompt_len + if continues { new_prompt_len } else { 0 };
        let whole = tree.leaf_tokens() + extra + reserved.whole + whole_prompts;
        let mut room = room_beside(whole);
        if room < self.max_tokens as usize {
            let stored = tree.tree_tokens() + extra + reserved.tree + new_prompt_len;
            // Any running call may turn out to begin a timeline.
            let coming = reserved.calls + n * prompt_len;
            let (expanded, calls) = (tree.leaf_tokens() + coming, tree.call_tokens() + coming);
            let left = TIMELINE_TOKENS_MAX.saturating_sub(expanded).min(CALL_TOKENS_MAX.saturating_sub(calls));
            room = room.max(room_beside(stored).min(left / n));
            if room == 0 {
                return refuse(format!(
                    "{stored} tokens (at most {STORED_TOKENS_MAX}), {expanded} in its timelines together (at most \
                     {TIMELINE_TOKENS_MAX}) and {calls} in its calls together (at most {CALL_TOKENS_MAX})"
                ));
            }
        }
        let max_tokens = self.max_tokens.min(u32::try_from(room).unwrap_or(u32::MAX));
        let completions = (n * max_tokens as usize * sampled).div_ceil(TOKEN_LEN_BYTES) + of_grammar;
        let reserved = Reserved {
            answers: n,
            whole: whole_prompts + completions,
            tree: new_prompt_len + completions,
            calls: n * (prompt_len + max_tokens as usize),
        };
        Ok((max_tokens, reserved))
    }
}
