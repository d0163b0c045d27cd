//! A request for a response: every field is honoured or refused by name.

use super::input;
use super::store::Shelf;
use super::tools::{self, Names, Tools};
use crate::api::fields::{self, LEAVE_IT_OUT, Object, cache_marks, default_tier, is_empty, is_false, never, zero};
use crate::api::openai_shared::{AS_MUCH_AS_IT_LIKES, Nesting, ONE_TIER, output, tool_choice};
use crate::api::{ApiError, IgnoredFields, template_variables};
use crate::request::{Chat, Message, Prompt, Request, Role};
use crate::settings::Settings;
use crate::text::Output;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use std::borrow::Cow;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ResponseRequest<'a> {
    #[serde(borrow)]
    model: Cow<'a, str>,
    input: Value,
    instructions: Option<String>,
    tools: Option<Value>,
    tool_choice: Option<Value>,
    parallel_tool_calls: Option<bool>,
    max_output_tokens: Option<u32>,
    temperature: Option<f32>,
    top_p: Option<f32>,
    top_k: Option<i64>,
    text: Option<Value>,
    reasoning: Option<Value>,
    chat_template_kwargs: Option<Value>,
    metadata: Option<Map<String, Value>>,
    previous_response_id: Option<String>,
    store: Option<bool>,
    stream: Option<bool>,
    stream_options: Option<StreamOptions>,
    // Labels for the provider's own books: they change no answer.
    user: Option<String>,
    safety_identifier: Option<String>,
    prompt_cache_key: Option<String>,
    #[serde(rename = "prompt_cache_retention")]
    _prompt_cache_retention: Option<IgnoredAny>,
    /// Names of Codex's session, turn and window.
    #[serde(rename = "client_metadata")]
    _client_metadata: Option<IgnoredAny>,
    // Fields that are not honoured; a value without an effect is accepted.
    truncation: Option<Value>,
    include: Option<Value>,
    background: Option<Value>,
    background_options: Option<Value>,
    context_management: Option<Value>,
    conversation: Option<Value>,
    image: Option<Value>,
    max_tool_calls: Option<Value>,
    moderation: Option<Value>,
    prompt: Option<Value>,
    prompt_cache_options: Option<Value>,
    service_tier: Option<Value>,
    top_logprobs: Option<Value>,
    access_programs: Option<Value>,
    storage_routing: Option<Value>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct StreamOptions {
    include_obfuscation: Option<bool>,
}

/// The part of a request that its response repeats.
#[derive(Debug)]
pub(super) struct Echo {
    pub(super) instructions: Option<String>,
    pub(super) tools: Value,
    /// Tools that are in namespaces.
    pub(super) names: Names,
    pub(super) tool_choice: Value,
    /// `text.format`.
    pub(super) format: Value,
    /// `reasoning.effort`.
    pub(super) effort: Option<String>,
    pub(super) max_output_tokens: Option<u32>,
    pub(super) metadata: Map<String, Value>,
    pub(super) previous_response_id: Option<String>,
    pub(super) store: bool,
    pub(super) user: Option<String>,
    pub(super) safety_identifier: Option<String>,
    pub(super) prompt_cache_key: Option<String>,
}

pub(super) struct Checked<'a> {
    pub(super) request: Request<'a>,
    pub(super) stream: bool,
    pub(super) stored: bool,
    /// The messages that a later `previous_response_id` continues, without the answer. Instructions are not inherited.
    pub(super) conversation: Vec<Message<'static>>,
    pub(super) echo: Echo,
    pub(super) ignored_fields: IgnoredFields,
}

const METADATA_MAX: usize = 16;
/// Values of `include` without an effect: reasoning is always there, and the others are parts of items that never are.
const WITHOUT_EFFECT: [&str; 6] = [
    "reasoning.encrypted_content",
    "code_interpreter_call.outputs",
    "computer_call_output.output.image_url",
    "file_search_call.results",
    "message.input_image.image_url",
    "web_search_call.action.sources",
];

impl<'a> ResponseRequest<'a> {
    pub(super) fn parse(body: &'a [u8]) -> Result<Self, ApiError> {
        fields::parse(body)
    }

    pub(super) fn check(self, shelf: &Shelf) -> Result<Checked<'a>, ApiError> {
        self.refuse_unhonoured()?;
        let mut ignored_fields = IgnoredFields::default();
        self.leave_out(&mut ignored_fields);
        let choice = self.tool_choice.clone().unwrap_or_else(|| "auto".into());
        let (tool_choice, one_call) = tool_choice(self.tool_choice, Nesting::Beside)?;
        let effort = self.reasoning.map(|r| read_reasoning(r, &mut ignored_fields)).transpose()?.flatten();
        let metadata = self.metadata.unwrap_or_default();
        if metadata.len() > METADATA_MAX || !metadata.values().all(Value::is_string) {
            return Err(ApiError::invalid("metadata", "at most 16 texts by name"));
        }
        let stream = self.stream.unwrap_or(false);
        if let Some(options) = &self.stream_options {
            if !stream {
                return Err(ApiError::field(
                    "invalid_value",
                    "stream_options",
                    "`stream_options` needs `stream`: true",
                ));
            }
            if options.include_obfuscation == Some(true) {
                return Err(ApiError::unsupported("stream_options.include_obfuscation", "events are not padded"));
            }
        }
        let (format, output) = read_text(self.text, &mut ignored_fields)?;
        let raw_tools = self.tools.unwrap_or_else(|| json!([]));
        let Tools { list: tools, strict, names } = tools::read(raw_tools.clone(), &tool_choice, &mut ignored_fields)?;
        let mut settings = Settings {
            is_streamed: self.stream.unwrap_or(false),
            temperature: fields::temperature(self.temperature, 2)?,
            top_p: fields::top_p(self.top_p)?,
            top_k: fields::top_k(self.top_k)?,
            max_tokens: fields::max_tokens("max_output_tokens", self.max_output_tokens)?,
            tool_choice,
            parallel_tool_calls: self.parallel_tool_calls.unwrap_or(true) && !one_call,
            output,
            output_field: "text.format",
            ..Settings::default()
        };
        settings.check_tools(&tools)?;
        let (variables, thinking) = template_variables::read(self.chat_template_kwargs, effort.as_deref())?;
        let mut conversation = Vec::new();
        if let Some(id) = &self.previous_response_id {
            let previous = shelf.get(id).ok_or_else(|| {
                let message =
                    format!("response {id:?} is not kept here for this key: it was never stored, or is forgotten");
                ApiError::field("previous_response_not_found", "previous_response_id", message)
            })?;
            conversation.extend(previous.iter().cloned());
        }
        input::read(self.input, &names, shelf, &mut ignored_fields, &mut conversation)?;
        let mut messages = Vec::with_capacity(conversation.len() + 1);
        messages.extend(self.instructions.as_ref().map(|text| Message::new(Role::System, text.clone())));
        messages.extend(conversation.iter().cloned());
        let stored = self.store.unwrap_or(true);
        let echo = Echo {
            effort,
            instructions: self.instructions,
            tools: raw_tools,
            names,
            tool_choice: choice,
            format,
            max_output_tokens: self.max_output_tokens,
            metadata,
            previous_response_id: self.previous_response_id,
            store: stored,
            user: self.user,
            safety_identifier: self.safety_identifier,
            prompt_cache_key: self.prompt_cache_key,
        };
        let chat = Chat { messages, tools, strict, thinking, variables };
        let request = Request { model: self.model, prompt: Prompt::Chat(chat), settings };
        Ok(Checked { request, stream, stored, conversation, echo, ignored_fields })
    }

    fn refuse_unhonoured(&self) -> Result<(), ApiError> {
        fn without_effect(v: &Value) -> bool {
            v.as_array().is_some_and(|all| all.iter().all(|i| WITHOUT_EFFECT.iter().any(|known| i == known)))
        }
        fields::refuse(&[
            (
                "include",
                &self.include,
                without_effect,
                "there is no such thing here; for logprobs use chat completions",
            ),
            ("background", &self.background, is_false, LEAVE_IT_OUT),
            ("background_options", &self.background_options, never, LEAVE_IT_OUT),
            ("conversation", &self.conversation, never, "use `previous_response_id`"),
            ("image", &self.image, never, LEAVE_IT_OUT),
            ("moderation", &self.moderation, never, LEAVE_IT_OUT),
            ("prompt", &self.prompt, never, LEAVE_IT_OUT),
            ("prompt_cache_options", &self.prompt_cache_options, cache_marks, "only `mode` and `ttl` are"),
            ("top_logprobs", &self.top_logprobs, zero, "use chat completions for logprobs"),
            ("access_programs", &self.access_programs, never, LEAVE_IT_OUT),
            ("storage_routing", &self.storage_routing, never, LEAVE_IT_OUT),
        ])
    }

    fn leave_out(&self, ignored_fields: &mut IgnoredFields) {
        let uncut = "history is never truncated: a prompt that is too long is refused";
        ignored_fields.leave_out(&[
            ("truncation", &self.truncation, |v| v == "disabled", uncut),
            ("context_management", &self.context_management, is_empty, uncut),
            ("max_tool_calls", &self.max_tool_calls, never, "it counts calls of built-in tools, and there are none"),
            ("service_tier", &self.service_tier, default_tier, ONE_TIER),
        ]);
    }
}

/// The format of the text as the request has it, and the form that it requires.
fn read_text(text: Option<Value>, ignored_fields: &mut IgnoredFields) -> Result<(Value, Option<Output>), ApiError> {
    let plain = json!({ "type": "text" });
    let Some(text) = text else { return Ok((plain, None)) };
    let mut text = Object::new("text", text)?;
    let format = text.take("format").unwrap_or(plain);
    if text.text("verbosity")?.is_some_and(|verbosity| verbosity != "medium") {
        ignored_fields.note("text.verbosity", AS_MUCH_AS_IT_LIKES);
    }
    text.finish()?;
    let output = output("text.format", format.clone(), Nesting::Beside)?;
    Ok((format, output))
}

/// Reads `reasoning` for its effort. Thoughts come whole, as an item of their own, so a summary adds nothing.
fn read_reasoning(reasoning: Value, ignored_fields: &mut IgnoredFields) -> Result<Option<String>, ApiError> {
    let mut reasoning = Object::new("reasoning", reasoning)?;
    let effort = reasoning.text("effort")?;
    for field in ["summary", "generate_summary"] {
        if reasoning.text(field)?.is_some_and(|summary| summary != "auto") {
            ignored_fields.note(reasoning.at(field), "reasoning is returned in full, not summarized");
        }
    }
    if reasoning.text("context")?.is_some_and(|context| context != "auto") {
        ignored_fields.note("reasoning.context", "the model's chat template decides which reasoning it sees again");
    }
    reasoning.refuse("mode", |v| v == "standard", LEAVE_IT_OUT)?;
    reasoning.refuse("experimental", is_empty, LEAVE_IT_OUT)?;
    reasoning.finish()?;
    Ok(effort)
}
