//! The conversations of an episode's calls: a tree in which each message is stored once.
//!
//! A conversation that goes on is recognised by comparing its messages with the copies here. A message that is too long
//! to be kept is known by the hash chain that leads to it: the hash of the tool schema, then of each message with the
//! link before. No other hashes are computed.

use super::message::CanonicalMessage;
use crate::ids::Hash;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, OnceLock};

/// Most bytes of messages that an episode keeps for comparison; the tokens of the longest episode are about a quarter
/// of it as text. Of further messages only the hashes are kept.
const COPIES_LEN_BYTES_MAX: usize = 4 << 20;

/// The parts in which two messages must be equal to count as one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CompareLevel {
    /// Everything that the model saw: role, text, tool calls, and the names and ids that the template prints.
    #[default]
    Exact,
    /// Role and text. Among messages that differ only in their tool calls, the one that is equal in everything is
    /// preferred, then the newest.
    Text,
}

/// The condition under which a conversation continues an earlier call. It continues that call's tokens, so the looser
/// rules keep the agent's changes from the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryRule {
    /// The parts of a message that are compared.
    pub compare_level: CompareLevel,
    /// Whether a conversation may continue under another tool schema; the model goes on seeing the first one.
    pub ignore_tools: bool,
}

/// A message with its history; at a root, a tool schema.
#[derive(Clone, Debug)]
struct Node {
    /// `None` at a root.
    parent: Option<usize>,
    /// The hash chain up to here. A root has it, and a message without a copy; elsewhere it is made when it is needed.
    link: OnceLock<Hash>,
    /// `None` at a root, and for messages beyond [`COPIES_LEN_BYTES_MAX`].
    message: Option<Arc<CanonicalMessage<'static>>>,
    /// Messages that followed, the newest last.
    children: Vec<usize>,
    /// The newest call whose prompt ends with this message.
    asked: Option<usize>,
    /// The newest call that answered with this message.
    answered: Option<usize>,
}

/// The tree of messages.
#[derive(Clone, Debug, Default)]
pub(super) struct Conversations {
    nodes: Vec<Node>,
    roots: Vec<usize>,
    copies_len_bytes: usize,
}

/// The known part of a conversation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KnownPrefix {
    /// Number of known messages, from the first on.
    pub(super) same: usize,
    /// Node of the last known message, or the root; `None` when the tool schema is new.
    pub(super) at: Option<usize>,
    /// The last known message that was a call's answer: number of messages up to it, and the call.
    pub(super) answered: Option<(usize, usize)>,
}

impl Conversations {
    /// The known part of `messages` under a tool schema.
    pub(super) fn find(&self, tools: &Hash, messages: &[CanonicalMessage<'_>], rule: HistoryRule) -> KnownPrefix {
        let own = self.root_of(tools);
        let mut best = own.map(|root| self.follow(root, messages, rule.compare_level)).unwrap_or_default();
        if rule.ignore_tools {
            for &root in self.roots.iter().rev().filter(|root| Some(**root) != own) {
                let found = self.follow(root, messages, rule.compare_level);
                if best.at.is_none() || found.same > best.same {
                    best = found;
                }
            }
        }
        best
    }

    fn follow(&self, root: usize, messages: &[CanonicalMessage<'_>], level: CompareLevel) -> KnownPrefix {
        let (mut same, mut at, mut answered) = (0, root, None);
        for message in messages {
            let Some(next) = self.child(at, message, level) else { break };
            (same, at) = (same + 1, next);
            answered = self.nodes[at].answered.map(|call| (same, call)).or(answered);
        }
        KnownPrefix { same, at: Some(at), answered }
    }

    fn child(&self, at: usize, message: &CanonicalMessage<'_>, level: CompareLevel) -> Option<usize> {
        let exact = self.equal_child(at, message);
        if exact.is_some() || level == CompareLevel::Exact {
            return exact;
        }
        let alike = |i: &usize| self.nodes[*i].message.as_deref().is_some_and(|m| m.reads_like(message));
        self.nodes[at].children.iter().copied().rfind(alike)
    }

    /// The message behind `at` that is equal to `message` in everything.
    fn equal_child(&self, at: usize, message: &CanonicalMessage<'_>) -> Option<usize> {
        let link = OnceLock::new();
        let is_equal = |child: &usize| match &self.nodes[*child] {
            Node { message: Some(known), .. } => **known == *message,
            node => node.link.get() == Some(link.get_or_init(|| message.link(&self.link(at)))),
        };
        self.nodes[at].children.iter().copied().rfind(is_equal)
    }

    /// The hash chain up to `at`.
    fn link(&self, at: usize) -> Hash {
        let above = |&node: &usize| self.nodes[node].parent;
        let is_new = |node: &usize| self.nodes[*node].link.get().is_none();
        let new: Vec<usize> = std::iter::successors(Some(at), above).take_while(is_new).collect();
        let first = new.last().map_or(Some(at), above);
        let mut link = first.and_then(|node| self.nodes[node].link.get().copied()).unwrap_or_default();
        for node in new.into_iter().rev().map(|node| &self.nodes[node]) {
            link = node.message.as_ref().map_or(link, |message| message.link(&link));
            link = *node.link.get_or_init(|| link);
        }
        link
    }

    /// The newest call whose prompt is the conversation up to `at`.
    pub(super) fn asked(&self, at: usize) -> Option<usize> {
        self.nodes[at].asked
    }

    /// Whether any conversation continues `at` with a system message.
    pub(super) fn has_system(&self, at: usize) -> bool {
        let is_system = |i: &usize| self.nodes[*i].message.as_deref().is_some_and(|m| m.role == "system");
        self.nodes[at].children.iter().any(is_system)
    }

    fn root_of(&self, tools: &Hash) -> Option<usize> {
        self.roots.iter().copied().find(|root| self.nodes[*root].link.get() == Some(tools))
    }

    /// The root of a tool schema, which is added if it is new.
    pub(super) fn root(&mut self, tools: Hash) -> usize {
        self.root_of(&tools).unwrap_or_else(|| {
            let root = self.push(None, tools.into(), None);
            self.roots.push(root);
            root
        })
    }

    /// Records `call`: its prompt adds the messages `new` to those up to `at`, and `answer` follows.
    pub(super) fn record(
        &mut self,
        mut at: usize,
        new: &[Arc<CanonicalMessage<'static>>],
        answer: Arc<CanonicalMessage<'static>>,
        call: usize,
    ) {
        for message in new {
            at = self.add(at, Arc::clone(message));
        }
        self.nodes[at].asked = Some(call);
        let answer = self.add(at, answer);
        self.nodes[answer].answered = Some(call);
    }

    fn add(&mut self, at: usize, message: Arc<CanonicalMessage<'static>>) -> usize {
        // Calls that run side by side may bring the same message.
        if let Some(known) = self.equal_child(at, &message) {
            return known;
        }
        let len = message.len_bytes();
        let node = if self.copies_len_bytes + len <= COPIES_LEN_BYTES_MAX {
            self.copies_len_bytes += len;
            self.push(Some(at), OnceLock::new(), Some(message))
        } else {
            self.push(Some(at), message.link(&self.link(at)).into(), None)
        };
        self.nodes[at].children.push(node);
        node
    }

    fn push(
        &mut self,
        parent: Option<usize>,
        link: OnceLock<Hash>,
        message: Option<Arc<CanonicalMessage<'static>>>,
    ) -> usize {
        self.nodes.push(Node { parent, link, message, children: Vec::new(), asked: None, answered: None });
        self.nodes.len() - 1
    }
}
