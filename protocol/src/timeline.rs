//! The timeline tree: an episode's model calls as exact token ids, without ever rendering history again.
//!
//! A chat API sends the whole conversation with every call. Rendering and tokenising it again would give
//! ids that the model never sampled (text → ids is not the inverse of ids → text), and the trainer would
//! learn from tokens with wrong probabilities. So the tree keeps, for each call, the ids that were sent
//! and the ids that were sampled, and finds by a hash chain over messages how much of a new conversation
//! it already knows:
//!
//! ```text
//! call: tools + messages ──▶ begin_call ──▶ CallPlan { known_messages, history_tokens }
//!       caller renders only messages[known_messages..] and the generation prompt, tokenises, generates
//!       new ids + sampled ids + the assistant's message ──▶ end_call ──▶ a place in the tree
//! end:  leaves ──▶ timelines, calls ──▶ turns
//! ```
//!
//! There are two trees. That of messages (`conversation`) says what a call continues: system text, tool schema, tool
//! calls and all else that the model saw are part of equality, unless a [`HistoryRule`] is looser. That of tokens
//! (`tokens`) has what calls have in common once, and its leaves are the samples (`samples`): they depend on the calls,
//! not on their order.

mod conversation;
mod images;
mod message;
mod samples;
mod tokens;

pub use conversation::{CompareLevel, HistoryRule};
pub use message::CanonicalMessage;
pub(crate) use tokens::common_len;

use crate::ids::{Hash, PolicyVersion};
use crate::image::{ImageSpan, spans_before};
use crate::rollout::{FinishReason, Grammar, Rollout, TurnReceipt};
use conversation::{Conversations, KnownPrefix};
use images::ImageKeys;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokens::{TokenPosition, TokenTree};

/// The part of a conversation that the tree knows, for a call that continues it.
///
/// It stays valid while other calls end, so calls of an episode may run side by side.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct CallPlan {
    /// Number of messages, from the first on, that [`CallPlan::history_tokens`] covers.
    pub known_messages: usize,
    /// Exact ids so far; the caller appends the ids of the remaining messages and the generation prompt.
    /// May be taken out: [`TimelineTree::end_call`] does not read it.
    pub history_tokens: Vec<u32>,
    /// The images among these ids. The caller adds those among the ids that it appends.
    pub images: Vec<ImageSpan>,
    /// Cause of a new timeline; `None` when an earlier one is continued, or when this is the episode's first call.
    pub fork_cause: Option<String>,
    /// End of the history in the tree of tokens.
    from: TokenPosition,
    is_complete: bool,
    tools_hash: Hash,
    /// The last known message, in the tree of messages.
    at: Option<usize>,
    /// Messages behind the last known one.
    new_messages: Vec<Arc<CanonicalMessage<'static>>>,
}

impl CallPlan {
    /// Whether `history_tokens` is the whole prompt, generation prompt included: nothing is left to render.
    #[must_use]
    pub fn prompt_is_complete(&self) -> bool {
        self.is_complete
    }

    /// Drops the known history, for instance because the chat template rewrites it: the caller renders all messages.
    /// Without a history this does nothing.
    pub fn discard_history(&mut self, cause: &str) {
        if self.known_messages > 0 {
            self.known_messages = 0;
            self.history_tokens.clear();
            self.images.clear();
            self.from = TokenPosition::START;
            self.is_complete = false;
            self.fork_cause = Some(cause.to_owned());
        }
    }
}

/// The sampled tokens of a call: three lists of one length, and the tokens that a grammar forced.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Completion {
    /// Token ids, with the one that ended the turn if any.
    pub tokens: Vec<u32>,
    /// Behaviour logprob of each token.
    pub logprobs: Vec<f32>,
    /// Policy version of each token.
    pub versions: Vec<PolicyVersion>,
    /// Indices of tokens whose text a grammar forced: their loss mask is false.
    pub forced: Vec<u32>,
    /// The grammar that the tokens were sampled under.
    pub grammar: Option<Grammar>,
}

/// Fields of a [`crate::rollout::Turn`] that the tree stores and does not read.
#[derive(Clone, Debug, PartialEq)]
pub struct TurnInfo {
    /// Cause of the turn's end.
    pub finish: FinishReason,
    /// Sampling temperature of the call.
    pub temperature: f32,
    /// Wall time of the call in milliseconds.
    pub duration_ms: u32,
    /// The last server's receipt. Tokens that it does not cover are context: they stay in the timeline and do not
    /// train.
    pub receipt: Option<TurnReceipt>,
    /// Name of the agent that called.
    pub agent: String,
}

/// A recorded call, whose tokens are in the tree.
#[derive(Clone, Debug)]
struct Call {
    /// End of its prompt.
    prompt: TokenPosition,
    /// End of its completion.
    end: TokenPosition,
    logprobs: Vec<f32>,
    versions: Vec<PolicyVersion>,
    forced: Vec<u32>,
    /// An index into the tree's grammars.
    grammar: Option<usize>,
    info: TurnInfo,
    /// Cause of a new timeline at the time of recording, if it needed one.
    fork_cause: Option<String>,
    /// Whether its tokens branch off from those of an earlier call.
    forks: bool,
}

/// Longest cause that is counted separately, in bytes. Any gateway can send a rollout, and the causes go into every
/// step of the model's log.
const FORK_CAUSE_LEN_BYTES_MAX: usize = 80;

/// Number of turns that did not continue a timeline, by cause; the place in the history is left out.
#[must_use]
pub fn fork_causes(rollout: &Rollout) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for cause in rollout.turns.iter().filter_map(|turn| turn.fork_cause.as_deref()) {
        let place = [" at message ", " after message "].into_iter().find_map(|place| cause.find(place));
        let end = cause.floor_char_boundary(place.unwrap_or(cause.len()).min(FORK_CAUSE_LEN_BYTES_MAX));
        *counts.entry(cause[..end].to_owned()).or_default() += 1;
    }
    counts
}

/// The calls of one episode, see the module's documentation.
#[derive(Clone, Debug, Default)]
pub struct TimelineTree {
    rule: HistoryRule,
    conversations: Conversations,
    tokens: TokenTree,
    images: ImageKeys,
    calls: Vec<Call>,
    grammars: Vec<Grammar>,
    extra_len_bytes: usize,
    leaves: usize,
    leaf_tokens: usize,
    tree_tokens: usize,
}

impl TimelineTree {
    /// A tree that recognises history by `rule`.
    #[must_use]
    pub fn new(rule: HistoryRule) -> Self {
        Self { rule, ..Self::default() }
    }

    /// Finds the known part of a conversation. `tools_hash` is of the tool schema as the template prints it.
    pub fn begin_call(&self, tools_hash: Hash, messages: &[CanonicalMessage<'_>]) -> CallPlan {
        let found = self.conversations.find(&tools_hash, messages, self.rule);
        let asked = found.at.filter(|_| found.same == messages.len()).and_then(|at| self.conversations.asked(at));
        let (known_messages, from) = match (asked, found.answered) {
            (Some(call), _) => (messages.len(), self.calls[call].prompt),
            (None, Some((known, call))) => (known, self.calls[call].end),
            (None, None) => (0, TokenPosition::START),
        };
        let fork_cause = if asked.is_some() {
            Some("the same prompt again".to_owned())
        } else if self.calls.is_empty() || self.tokens.is_tip(from) {
            None
        } else {
            Some(self.why_new(found, messages))
        };
        let (history_tokens, images) = self.images.resolve(self.tokens.path(from));
        CallPlan {
            known_messages,
            history_tokens,
            images,
            fork_cause,
            from,
            is_complete: asked.is_some(),
            tools_hash,
            at: found.at,
            new_messages: messages[found.same..].iter().map(|m| Arc::new(m.owned())).collect(),
        }
    }

    /// Records a call that ended: `new_prompt` are the ids that the caller appended to the plan's history.
    /// Returns the turn's index.
    ///
    /// # Panics
    /// When the completion's lists differ in length, or a forced token is not in them: a bug of the caller.
    pub fn end_call(
        &mut self,
        plan: &CallPlan,
        new_prompt: &[u32],
        completion: Completion,
        assistant: &CanonicalMessage<'_>,
        info: TurnInfo,
    ) -> usize {
        let Completion { tokens, logprobs, versions, forced, grammar } = completion;
        let n = tokens.len();
        assert!(
            logprobs.len() == n && versions.len() == n,
            "{n} tokens, {} logprobs, {} versions",
            logprobs.len(),
            versions.len()
        );
        assert!(forced.iter().all(|i| (*i as usize) < n), "{n} tokens, forced {forced:?}");
        let index = self.calls.len();
        let goes_on = self.tokens.is_tip(plan.from);
        let before = self.tokens.len();
        let new_images = &plan.images[spans_before(&plan.images, plan.from.len).len()..];
        let keyed = self.images.insert(new_prompt, plan.from.len, new_images);
        let (prompt, left_in_prompt) = self.tokens.extend(plan.from, &keyed);
        self.tree_tokens += self.tokens.len() - before + n;
        let (end, left_in_answer) = self.tokens.extend(prompt, &tokens);
        if goes_on && index > 0 {
            self.leaf_tokens += end.len - plan.from.len;
        } else {
            self.leaves += 1;
            self.leaf_tokens += end.len;
        }
        let in_parallel = || (!goes_on).then(|| "calls in parallel".to_owned());
        let fork_cause = plan.fork_cause.clone().or_else(in_parallel);
        let at = plan.at.unwrap_or_else(|| self.conversations.root(plan.tools_hash));
        self.conversations.record(at, &plan.new_messages, Arc::new(assistant.owned()), index);
        let forks = left_in_prompt || left_in_answer;
        let grammar = grammar.map(|grammar| self.insert_grammar(grammar));
        self.extra_len_bytes += info.receipt.as_ref().map_or(0, TurnReceipt::extra_len_bytes);
        self.calls.push(Call { prompt, end, logprobs, versions, forced, grammar, info, fork_cause, forks });
        index
    }

    fn insert_grammar(&mut self, grammar: Grammar) -> usize {
        self.grammars.iter().position(|known| *known == grammar).unwrap_or_else(|| {
            self.extra_len_bytes += grammar.len_bytes();
            self.grammars.push(grammar);
            self.grammars.len() - 1
        })
    }

    /// The distinct grammars of all calls.
    #[must_use]
    pub fn grammars(&self) -> &[Grammar] {
        &self.grammars
    }

    /// Number of recorded calls.
    #[must_use]
    pub fn turns(&self) -> usize {
        self.calls.len()
    }

    /// The calling agent of each call, in the order of recording.
    #[must_use]
    pub fn agents(&self) -> Vec<&str> {
        self.calls.iter().map(|call| call.info.agent.as_str()).collect()
    }

    /// Upper bound of the timelines in the rollout: there are fewer where calls turn out to be parts of others.
    #[must_use]
    pub fn leaves(&self) -> usize {
        self.leaves
    }

    /// Upper bound of the tokens in all timelines of the rollout; shared prefixes count once for each.
    #[must_use]
    pub fn leaf_tokens(&self) -> usize {
        self.leaf_tokens
    }

    /// Upper bound of the tokens that the rollout stores as a tree: those of prompts once, and all sampled ones, which
    /// have logprobs of their own even where they repeat another completion.
    #[must_use]
    pub fn tree_tokens(&self) -> usize {
        self.tree_tokens
    }

    /// Number of tokens in the prompts and completions of all calls.
    #[must_use]
    pub fn call_tokens(&self) -> usize {
        self.calls.iter().map(|call| call.end.len).sum()
    }

    /// Upper bound of the bytes that the rollout needs for grammars, and for [receipts](TurnReceipt::extra_len_bytes).
    #[must_use]
    pub fn extra_len_bytes(&self) -> usize {
        self.extra_len_bytes
    }

    /// The place at which a conversation departs from all known ones, in words.
    fn why_new(&self, found: KnownPrefix, messages: &[CanonicalMessage<'_>]) -> String {
        let Some(at) = found.at else { return "tools changed".into() };
        let same = found.same;
        if same == messages.len() {
            format!("history cut after message {same}")
        } else if same == 0 && messages[0].role == "system" && self.conversations.has_system(at) {
            "system changed".into()
        } else {
            format!("history edited at message {same}")
        }
    }
}

#[cfg(test)]
mod tests;
