//! A message of a chat request. Clients send answers back with all that they and other servers put into them.

use crate::api::content::{Content, join_parts};
use crate::api::{ApiError, IgnoredFields};
use crate::request::{Message as ChatMessage, MessageCall as ChatCall, Role, parse_arguments};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use std::borrow::Cow;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Message<'a> {
    #[serde(borrow)]
    role: Cow<'a, str>,
    #[serde(borrow)]
    content: Option<Content<'a>>,
    name: Option<String>,
    /// The assistant's thoughts; newer servers call the field `reasoning`.
    reasoning_content: Option<String>,
    reasoning: Option<String>,
    tool_calls: Option<Vec<MessageCall>>,
    tool_call_id: Option<String>,
    // Clients send an answer back with all its fields.
    refusal: Option<Value>,
    annotations: Option<Value>,
    audio: Option<Value>,
    function_call: Option<Value>,
    /// The content as the `openai` package parsed it.
    #[serde(rename = "parsed")]
    _parsed: Option<IgnoredAny>,
    /// Fields that `litellm` adds to an answer, with the thoughts in other providers' forms.
    #[serde(rename = "provider_specific_fields")]
    _provider_specific_fields: Option<IgnoredAny>,
    #[serde(rename = "thinking_blocks")]
    _thinking_blocks: Option<IgnoredAny>,
    #[serde(rename = "reasoning_details")]
    _reasoning_details: Option<IgnoredAny>,
    /// A mark for a cache; prefixes are always cached.
    #[serde(rename = "cache_control")]
    _cache_control: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MessageCall {
    #[serde(rename = "type")]
    kind: Option<String>,
    id: Option<String>,
    #[serde(rename = "index")]
    _index: Option<IgnoredAny>,
    #[serde(rename = "provider_specific_fields")]
    _provider_specific_fields: Option<IgnoredAny>,
    function: CalledFunction,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CalledFunction {
    name: String,
    arguments: Option<String>,
    /// The arguments as the `openai` package parsed them.
    #[serde(rename = "parsed_arguments")]
    _parsed: Option<IgnoredAny>,
}

impl<'a> Message<'a> {
    /// Converts the message at place `i`.
    pub(super) fn convert(self, i: usize, ignored_fields: &mut IgnoredFields) -> Result<ChatMessage<'a>, ApiError> {
        let at = |field: &str| format!("messages[{i}].{field}");
        let role = match &*self.role {
            "developer" | "system" => Role::System,
            "user" => Role::User,
            "assistant" => Role::Assistant,
            "tool" => Role::Tool,
            "function" => return Err(ApiError::unsupported(at("role"), "use role `tool`")),
            _ => return Err(ApiError::invalid(at("role"), "system, developer, user, assistant or tool")),
        };
        for (name, value) in [("audio", &self.audio), ("function_call", &self.function_call)] {
            if value.is_some() {
                return Err(ApiError::unsupported(at(name), "leave it out"));
            }
        }
        let empty = |v: &Value| v.as_array().is_some_and(Vec::is_empty);
        if self.annotations.as_ref().is_some_and(|v| !empty(v)) {
            return Err(ApiError::unsupported(at("annotations"), "leave it out"));
        }
        if self.refusal.as_ref().is_some_and(|v| v != "") {
            return Err(ApiError::unsupported(at("refusal"), "leave it out"));
        }
        let thoughts = [("reasoning_content", self.reasoning_content), ("reasoning", self.reasoning)];
        let thoughts = thoughts.into_iter().find_map(|(field, text)| Some((field, text?)));
        if let Some((field, _)) = thoughts.as_ref().filter(|_| role != Role::Assistant) {
            return Err(ApiError::invalid(at(field), "reasoning in an assistant's message only"));
        }
        let calls = self.tool_calls.unwrap_or_default();
        if !calls.is_empty() && role != Role::Assistant {
            return Err(ApiError::invalid(at("tool_calls"), "tool calls in an assistant's message only"));
        }
        if role == Role::Tool && self.tool_call_id.is_none() {
            let name = at("tool_call_id");
            let message = format!("`{name}` is required in a tool's message");
            return Err(ApiError::field("missing_required_parameter", name, message));
        }
        if role != Role::Tool && self.tool_call_id.is_some() {
            return Err(ApiError::invalid(at("tool_call_id"), "a call id in a tool's message only"));
        }
        let content = match self.content {
            Some(Content::Text(text)) => ChatMessage::new(role, text),
            // A tool's result may be empty.
            None if role == Role::Assistant || role == Role::Tool => ChatMessage::new(role, ""),
            None => {
                let name = at("content");
                let message = format!("`{name}` is required in a {}'s message", self.role);
                return Err(ApiError::field("missing_required_parameter", name, message));
            }
            Some(Content::Parts(parts)) => join_parts(role, parts, &at("content"), ignored_fields)?,
        };
        let mut converted = Vec::with_capacity(calls.len());
        for (j, call) in calls.into_iter().enumerate() {
            if call.kind.as_deref().is_some_and(|kind| kind != "function") {
                return Err(ApiError::unsupported(at(&format!("tool_calls[{j}].type")), "only \"function\" is"));
            }
            converted.push(ChatCall {
                id: call.id.map(Cow::Owned),
                name: call.function.name.into(),
                arguments: parse_arguments(call.function.arguments.as_deref().unwrap_or_default()),
            });
        }
        Ok(ChatMessage {
            name: self.name.map(Cow::Owned),
            reasoning: thoughts.map(|(_, text)| text.into()),
            calls: converted,
            tool_call_id: self.tool_call_id.map(Cow::Owned),
            ..content
        })
    }
}
