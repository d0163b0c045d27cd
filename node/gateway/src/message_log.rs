//! The messages and tools of an episode's calls as its agent had them. A rollout keeps them beside its tokens, from which
//! they cannot be recovered.

use crate::request::{Chat, INTRODUCED, Message, Prompt};
use crate::text::{IMAGE, THINKING_FLAGS};
use flate2::Compression;
use flate2::read::{DeflateDecoder, DeflateEncoder};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::HashMap;
use std::io::Read;

/// The longest log in JSON. The 2 Mi tokens of a rollout's timelines have some 8 MiB of text.
const LEN_BYTES_MAX: usize = 16 << 20;

/// A message in the form of OpenAI's chat completions, with `[image]` in place of each image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LoggedMessage {
    pub role: String,
    pub content: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reasoning_content: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tool_calls: Vec<LoggedCall>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tool_call_id: Option<String>,
}

/// A tool call in OpenAI's form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LoggedCall {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Always `function`.
    #[serde(rename = "type")]
    pub kind: String,
    pub function: crate::text::TranscriptCall,
}

impl LoggedCall {
    pub(crate) fn new(id: Option<String>, name: String, arguments: String) -> Self {
        Self { id, kind: "function".into(), function: crate::text::TranscriptCall { name, arguments } }
    }
}

impl From<&Message<'_>> for LoggedMessage {
    fn from(message: &Message<'_>) -> Self {
        let mut content = message.text.to_string();
        message.images.iter().rev().for_each(|image| content.insert_str(image.at, IMAGE));
        let calls = message.calls.iter().map(|call| {
            let arguments = call.arguments.as_str().map_or_else(|| call.arguments.to_string(), str::to_owned);
            LoggedCall::new(call.id.as_deref().map(str::to_owned), call.name.to_string(), arguments)
        });
        Self {
            role: message.role.name().into(),
            content,
            name: message.name.as_deref().map(str::to_owned),
            reasoning_content: message.reasoning.as_deref().map(str::to_owned),
            tool_calls: calls.collect(),
            tool_call_id: message.tool_call_id.as_deref().map(str::to_owned),
        }
    }
}

/// What a chat template gets besides the messages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Context {
    pub(crate) tools: Vec<Value>,
    pub(crate) variables: Map<String, Value>,
}

/// A request's conversation, until the call is recorded.
#[derive(Debug)]
pub(crate) struct LoggedPrompt {
    messages: Vec<LoggedMessage>,
    context: Context,
}

impl LoggedPrompt {
    /// `None` for a prompt that is no conversation.
    pub(crate) fn of_prompt(prompt: &Prompt<'_>) -> Option<Self> {
        if let Prompt::Chat(chat) = prompt { Some(Self::of(chat)) } else { None }
    }

    pub(crate) fn of(chat: &Chat<'_>) -> Self {
        let tools = chat.tools.iter().filter(|tool| tool.get(INTRODUCED).is_none()).cloned().collect();
        let mut variables = chat.variables.clone();
        // Each API has its own field for this, and a transcript has only the variable.
        if let Some(on) = chat.thinking.filter(|_| !THINKING_FLAGS.iter().any(|flag| variables.contains_key(*flag))) {
            variables.insert("enable_thinking".into(), on.into());
        }
        Self {
            messages: chat.messages.iter().map(LoggedMessage::from).collect(),
            context: Context { tools, variables },
        }
    }
}

/// A conversation in the log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LogPosition {
    context: usize,
    last_message: usize,
}

/// The conversations of an episode as a tree, which has their common beginnings once.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct MessageLog {
    contexts: Vec<Context>,
    /// Each with the index of the message before it.
    messages: Vec<(Option<usize>, LoggedMessage)>,
    /// For each turn of the rollout, the conversation that its answer ends; `None` if its prompt was no conversation.
    turns: Vec<Option<LogPosition>>,
    #[serde(skip)]
    followers: HashMap<Option<usize>, Vec<usize>>,
    #[serde(skip)]
    len_bytes: usize,
}

impl MessageLog {
    /// `None` once the log is full. The rollout then keeps no log at all.
    pub(crate) fn add_prompt(&mut self, LoggedPrompt { messages, context }: LoggedPrompt) -> Option<LogPosition> {
        if self.len_bytes > LEN_BYTES_MAX {
            return None;
        }
        let context = self.contexts.iter().position(|known| *known == context).unwrap_or_else(|| {
            self.len_bytes += json_len(&context);
            self.contexts.push(context);
            self.contexts.len() - 1
        });
        let last_message = messages.into_iter().fold(None, |before, message| Some(self.add(before, message)))?;
        Some(LogPosition { context, last_message })
    }

    pub(crate) fn add_turn(&mut self, answered: Option<(LogPosition, LoggedMessage)>) {
        let place =
            answered.map(|(it, answer)| LogPosition { last_message: self.add(Some(it.last_message), answer), ..it });
        self.turns.push(place);
    }

    fn add(&mut self, before: Option<usize>, message: LoggedMessage) -> usize {
        let followers = self.followers.entry(before).or_default();
        followers.iter().copied().find(|at| self.messages[*at].1 == message).unwrap_or_else(|| {
            followers.push(self.messages.len());
            self.len_bytes += json_len(&message);
            self.messages.push((before, message));
            self.messages.len() - 1
        })
    }

    /// The bytes for a rollout; none if the log is too long.
    pub(crate) fn compressed(&self) -> Vec<u8> {
        let json = serde_json::to_vec(self).ok().filter(|json| json.len() <= LEN_BYTES_MAX && !self.turns.is_empty());
        let mut bytes = Vec::new();
        let written = json.map(|json| DeflateEncoder::new(&json[..], Compression::default()).read_to_end(&mut bytes));
        if matches!(written, Some(Ok(_))) { bytes } else { Vec::new() }
    }

    /// The log of a rollout with so many `turns`, if it has a sound one. Any client may have written the bytes.
    pub(crate) fn read(bytes: &[u8], turns: usize) -> Option<Self> {
        let mut json = Vec::new();
        DeflateDecoder::new(bytes).take(LEN_BYTES_MAX as u64).read_to_end(&mut json).ok()?;
        let log: Self = serde_json::from_slice(&json).ok()?;
        let is_tree = log.messages.iter().enumerate().all(|(at, (before, _))| *before < Some(at));
        let exists =
            |place: &LogPosition| place.context < log.contexts.len() && place.last_message < log.messages.len();
        (is_tree && log.turns.len() == turns && log.turns.iter().flatten().all(exists)).then_some(log)
    }

    /// The context of a turn, and its messages with the answer as the last; `None` if its prompt was no conversation.
    pub(crate) fn conversation(&self, turn: usize) -> Option<(&Context, Vec<&LoggedMessage>)> {
        let LogPosition { context, last_message } = (*self.turns.get(turn)?)?;
        let backwards = std::iter::successors(Some(last_message), |at| self.messages[*at].0);
        let mut messages: Vec<_> = backwards.map(|at| &self.messages[at].1).collect();
        messages.reverse();
        Some((&self.contexts[context], messages))
    }
}

fn json_len(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}
