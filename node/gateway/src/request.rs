//! Requests in the form that all APIs share: a prompt and settings. Each API has a parser into this and a renderer of
//! [`crate::answer::CompletionReader`]; the code between them does not know the API.

mod call_ids;
mod images;
mod length;
mod tools_as_text;

pub(crate) use images::SentImage;

use crate::settings::Settings;
use crate::text::{
    ChatFormat, SHORT_ID_LEN, TemplateContext, TemplateValue, ThoughtTags, ToolFormat, ToolSupport, complete_part,
};
use serde::Serialize;
use serde_json::{Map, Value, json};
use starling_protocol::Hash;
use starling_protocol::timeline::CanonicalMessage;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// A checked request: fields that its API does not honour were refused before.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Request<'a> {
    pub(crate) model: Cow<'a, str>,
    pub(crate) prompt: Prompt<'a>,
    pub(crate) settings: Settings,
}

impl Request<'_> {
    /// The variables of the model's chat template.
    pub(crate) fn variables(&self) -> Map<String, Value> {
        match &self.prompt {
            Prompt::Chat(chat) => chat.variables.clone(),
            Prompt::Text(_) | Prompt::Tokens(_) => Map::new(),
        }
    }
}

/// The prompt of a request.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Prompt<'a> {
    /// A conversation, for the model's chat template.
    Chat(Chat<'a>),
    /// A text, in which the name of a special token stands for that token.
    Text(Cow<'a, str>),
    /// Token ids, each of them in the vocabulary.
    Tokens(Vec<u32>),
}

/// Field of a tool whose definition is in a message, not in the prompt's list.
pub(crate) const INTRODUCED: &str = "introduced";

/// A conversation with the offered tools.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Chat<'a> {
    pub(crate) messages: Vec<Message<'a>>,
    /// Tools in the shape of OpenAI's chat completions, which is what chat templates print. [`INTRODUCED`] ones can be
    /// called, and the template does not get them.
    pub(crate) tools: Vec<Value>,
    /// Names of tools whose arguments must match their schema.
    pub(crate) strict: BTreeSet<String>,
    /// Whether the model is to reason first; `None` leaves that to its template.
    pub(crate) thinking: Option<bool>,
    /// Variables for the chat template.
    pub(crate) variables: Map<String, Value>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    System,
    User,
    Assistant,
    Tool,
}

impl Role {
    /// The role's name in templates and timelines.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::System => "system",
            Self::User => "user",
            Self::Assistant => "assistant",
            Self::Tool => "tool",
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Message<'a> {
    pub(crate) role: Role,
    pub(crate) name: Option<Cow<'a, str>>,
    pub(crate) text: Cow<'a, str>,
    pub(crate) images: Vec<SentImage>,
    /// The assistant's thoughts before the message, if the caller sends them back. Conversations are compared without
    /// them.
    pub(crate) reasoning: Option<Cow<'a, str>>,
    /// Tool calls of an assistant's message.
    pub(crate) calls: Vec<MessageCall<'a>>,
    /// Id of the call that a tool's message answers.
    pub(crate) tool_call_id: Option<Cow<'a, str>>,
}

/// A tool call in a message.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct MessageCall<'a> {
    pub(crate) id: Option<Cow<'a, str>>,
    pub(crate) name: Cow<'a, str>,
    /// An object, or the text that was no JSON.
    pub(crate) arguments: Value,
}

impl<'a> Message<'a> {
    pub(crate) fn new(role: Role, text: impl Into<Cow<'a, str>>) -> Self {
        Self {
            role,
            name: None,
            text: text.into(),
            images: Vec::new(),
            reasoning: None,
            calls: Vec::new(),
            tool_call_id: None,
        }
    }

    /// The message as a template with this `support` gets it.
    fn template_value(
        &self,
        format: &ChatFormat,
        support: ToolSupport,
        reasoning_content: Option<&str>,
    ) -> TemplateValue {
        let id = |id: &str| if support.short_ids { short_id(id) } else { id.to_owned() };
        let call = |c: &'_ MessageCall<'a>| TemplateCall {
            kind: "function",
            id: c.id.as_deref().map(id),
            function: TemplateFunction { name: c.name.to_string(), arguments: c.arguments.clone() },
        };
        let (mut content, tool_calls) = match self.calls.len() > support.calls_max {
            true => (Cow::Owned(self.text_with_calls(format.tool_format())), Vec::new()),
            false => (Cow::Borrowed(&*self.text), self.calls.iter().map(call).collect()),
        };
        let mut thinking = reasoning_content.filter(|_| format.reads_thinking_key).map(str::to_owned);
        // The template of gpt-oss renders either of them as the reasoning before a call, and refuses to get both.
        if let Some(thinking) = &mut thinking
            && format.tool_format() == ToolFormat::Harmony
            && !tool_calls.is_empty()
            && !content.is_empty()
        {
            thinking.extend(["\n\n", &std::mem::take(&mut content)]);
        }
        format.template_value(TemplateMessage {
            role: self.role.name(),
            content: if self.images.is_empty() {
                TemplateContent::Text(&content)
            } else {
                TemplateContent::Parts(self.parts())
            },
            reasoning_content,
            thinking,
            name: self.name.as_deref(),
            tool_calls,
            tool_call_id: self.tool_call_id.as_deref().map(id),
        })
    }

    /// The message in the form in which the timeline tree compares it: an assistant's text without the white space that
    /// clients trim.
    fn canonical(self, format: &ChatFormat) -> CanonicalMessage<'a> {
        let text = if self.role == Role::Assistant { trim(self.text) } else { self.text };
        let call = |c: MessageCall<'a>| (c.name, Cow::Owned(canonical_arguments(c.arguments)));
        CanonicalMessage {
            role: self.role.name().into(),
            name: self.name.filter(|_| format.prints_name()),
            text,
            tool_calls: self.calls.into_iter().map(call).collect(),
            tool_call_id: self.tool_call_id.filter(|_| format.prints_tool_call_id()),
            images: self.images.iter().filter_map(|it| Some((it.at, it.file.as_ref().ok()?.id().hash))).collect(),
        }
    }
}

/// The conversation in the forms of the template and of the timeline tree.
#[derive(Debug)]
pub(crate) struct Conversation<'a> {
    pub(crate) messages: Vec<TemplateValue>,
    /// Answers whose thoughts the caller did not send back, with the thoughts added: if the template prints thoughts
    /// again, history has them.
    thoughts: Vec<(usize, TemplateValue)>,
    /// The tags to close, if reasoning is turned off although the template has no variable for that.
    closes_thinking: Option<ThoughtTags>,
    pub(crate) canonical: Vec<CanonicalMessage<'a>>,
    /// The template's input besides the messages.
    pub(crate) context: TemplateContext,
    /// Hash of the context and of `closes_thinking`: conversations that differ in either do not continue each other.
    pub(crate) context_hash: Hash,
}

impl Conversation<'_> {
    /// Completes a rendering that ends with the generation prompt.
    pub(crate) fn prompt(&self, rendered: String) -> String {
        if let Some(tags) = self.closes_thinking { tags.close_thinking(rendered) } else { rendered }
    }

    /// The messages in the form for printing when the first `known` are history.
    pub(crate) fn remembered(&self, known: usize) -> Cow<'_, [TemplateValue]> {
        let mut messages = Cow::Borrowed(&self.messages[..]);
        for (i, message) in self.thoughts.iter().filter(|(i, _)| *i < known) {
            messages.to_mut()[*i] = message.clone();
        }
        messages
    }
}

impl<'a> Chat<'a> {
    pub(crate) fn conversation(mut self, format: &ChatFormat) -> Conversation<'a> {
        self.tools.retain(|tool| tool.get(INTRODUCED).is_none());
        let (support, tool_format) = (format.tool_support(!self.tools.is_empty()), format.tool_format());
        self.match_results(support.short_ids);
        if !support.results {
            self.quote_results();
        } else if format.drops_images_of_results() {
            self.move_images_of_results();
        }
        if !self.tools.is_empty() && !support.definitions {
            self.describe_tools(tool_format, support.system);
        }
        let messages =
            self.messages.iter().map(|m| m.template_value(format, support, m.reasoning.as_deref())).collect();
        let silent = |m: &Message<'_>| format.thinks() && m.role == Role::Assistant && m.reasoning.is_none();
        let thoughts = self.messages.iter().enumerate().filter(|(_, m)| silent(m));
        let thoughts = thoughts.map(|(i, m)| (i, m.template_value(format, support, Some("…")))).collect();
        let canonical = self.messages.into_iter().map(|m| m.canonical(format)).collect();
        if let Some(on) = self.thinking {
            format.switch_thinking(on, &mut self.variables);
        }
        let closes_thinking = self.thinking == Some(false) && format.thinks() && !format.has_thinking_switch();
        let variables: BTreeMap<_, _> = self.variables.into_iter().filter(|(name, _)| format.reads(name)).collect();
        let context_hash = if self.tools.is_empty() && variables.is_empty() && !closes_thinking {
            Hash::default()
        } else {
            Hash::of(&serde_json::to_vec(&(&self.tools, &variables, closes_thinking)).unwrap_or_default())
        };
        let has_tools = !self.tools.is_empty() && support.definitions;
        let context = TemplateContext {
            tools: if has_tools { format.template_value(&self.tools) } else { ().into() },
            variables: variables.into_iter().map(|(name, v)| (name, format.template_value(v))).collect(),
        };
        let closes_thinking = closes_thinking.then(|| format.thought_tags());
        Conversation { messages, thoughts, closes_thinking, canonical, context, context_hash }
    }
}

/// An id of [`SHORT_ID_LEN`] letters and digits for a call, whichever id its API or its client gave it.
fn short_id(id: &str) -> String {
    if id.len() == SHORT_ID_LEN && id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return id.to_owned();
    }
    let hash = Hash::of(id.as_bytes()).0;
    hash[..SHORT_ID_LEN].iter().filter_map(|byte| char::from_digit(u32::from(byte % 36), 36)).collect()
}

/// A function tool in the shape that chat templates print. Absent parts are left out, as a client of OpenAI's chat
/// completions would leave them out.
pub(crate) fn function_tool(name: &str, description: Option<&str>, parameters: Option<&Value>) -> Value {
    let mut function = Map::new();
    function.insert("name".into(), name.into());
    if let Some(description) = description {
        function.insert("description".into(), description.into());
    }
    if let Some(parameters) = parameters {
        function.insert("parameters".into(), parameters.clone());
    }
    json!({ "type": "function", "function": function })
}

/// A message as a template gets it.
#[derive(Serialize)]
struct TemplateMessage<'a> {
    role: &'a str,
    content: TemplateContent<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning_content: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    thinking: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tool_calls: Vec<TemplateCall>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tool_call_id: Option<String>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum TemplateContent<'a> {
    Text(&'a str),
    Parts(Vec<Value>),
}

#[derive(Serialize)]
struct TemplateCall {
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    function: TemplateFunction,
}

#[derive(Serialize)]
struct TemplateFunction {
    name: String,
    arguments: Value,
}

/// The text without white space at both ends, which clients trim off an answer.
fn trim(text: Cow<'_, str>) -> Cow<'_, str> {
    match text {
        Cow::Borrowed(s) => Cow::Borrowed(s.trim()),
        Cow::Owned(s) => Cow::Owned(s.trim().to_owned()),
    }
}

/// Equal arguments have equal text: keys sorted, no white space.
fn canonical_arguments(mut arguments: Value) -> String {
    arguments.sort_all_objects();
    arguments.to_string()
}

/// Parses a call's arguments. Of arguments that were cut off the complete part counts, and other text that is no JSON
/// stays text. Some models write nothing or null for no arguments, and templates expect an object.
pub(crate) fn parse_arguments(text: &str) -> Value {
    if matches!(text.trim(), "" | "null") {
        return json!({});
    }
    let whole = serde_json::from_str(text).ok();
    whole.or_else(|| complete_part(text)).unwrap_or_else(|| Value::String(text.to_owned()))
}

/// The answer in the form in which the tree compares it with later requests.
pub(crate) fn canonical_answer<'a>(
    content: Cow<'a, str>,
    calls: impl Iterator<Item = (&'a str, &'a str)>,
) -> CanonicalMessage<'a> {
    let calls = calls
        .map(|(name, arguments)| (Cow::Borrowed(name), Cow::Owned(canonical_arguments(parse_arguments(arguments)))));
    CanonicalMessage {
        role: Role::Assistant.name().into(),
        text: trim(content),
        tool_calls: calls.collect(),
        ..CanonicalMessage::default()
    }
}
