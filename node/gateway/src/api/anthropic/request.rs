//! A request for a message: every field is honoured or refused by name.

use super::error::THREAD;
use super::response::INVALID_JSON;
use super::thoughts::{self, Thoughts};
use super::tools::Tools;
use crate::api::content::{self, text_or_parts};
use crate::api::fields::{self, LEAVE_IT_OUT, Object, is_empty, never, objects};
use crate::api::images::ImagePart;
use crate::api::{ApiError, IgnoredFields};
use crate::request::{Chat, Message, MessageCall, Prompt, Request, Role, parse_arguments};
use crate::settings::{Settings, ToolChoice};
use crate::text::Output;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use std::borrow::Cow;

const STOPS_MAX: usize = 16;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MessageRequest<'a> {
    #[serde(borrow)]
    model: Cow<'a, str>,
    messages: Value,
    system: Option<Value>,
    tools: Option<Value>,
    tool_choice: Option<Value>,
    max_tokens: Option<u32>,
    stop_sequences: Option<Vec<String>>,
    temperature: Option<f32>,
    top_p: Option<f32>,
    top_k: Option<i64>,
    stream: Option<bool>,
    // Labels and cache marks for the provider: they change no answer.
    #[serde(rename = "metadata")]
    _metadata: Option<IgnoredAny>,
    #[serde(rename = "cache_control")]
    _cache_control: Option<IgnoredAny>,
    thinking: Option<Value>,
    context_management: Option<Value>,
    output_config: Option<Value>,
    /// Former name of `output_config.format`.
    output_format: Option<Value>,
    // Fields that are not honoured; a value without an effect is accepted.
    service_tier: Option<Value>,
    speed: Option<Value>,
    container: Option<Value>,
    diagnostics: Option<Value>,
    inference_geo: Option<Value>,
    mcp_servers: Option<Value>,
    thread: Option<Value>,
}

pub(super) struct Checked<'a> {
    pub(super) request: Request<'a>,
    pub(super) stream: bool,
    pub(super) thoughts: Thoughts,
    pub(super) ignored_fields: IgnoredFields,
}

impl<'a> MessageRequest<'a> {
    pub(super) fn parse(body: &'a [u8]) -> Result<Self, ApiError> {
        fields::parse(body)
    }

    pub(super) fn check(mut self) -> Result<Checked<'a>, ApiError> {
        self.refuse_unhonoured()?;
        if self.max_tokens.is_none() {
            return Err(ApiError::field("missing_required_parameter", "max_tokens", "`max_tokens` is required"));
        }
        let stream = self.stream.unwrap_or(false);
        let (tool_choice, parallel_tool_calls) = tool_choice(self.tool_choice.take())?;
        let mut ignored_fields = IgnoredFields::default();
        let (output_field, output) = self.output(&mut ignored_fields)?;
        let (thinking, thoughts) = thoughts::read(self.thinking.take(), &mut ignored_fields)?;
        let mut settings = Settings {
            is_streamed: self.stream.unwrap_or(false),
            temperature: fields::temperature(self.temperature, 1)?,
            top_p: fields::top_p(self.top_p)?,
            top_k: fields::top_k(self.top_k)?,
            max_tokens: fields::max_tokens("max_tokens", self.max_tokens)?,
            stops: fields::stops("stop_sequences", self.stop_sequences.take().unwrap_or_default(), STOPS_MAX)?,
            tool_choice,
            parallel_tool_calls,
            output,
            output_field,
            ..Settings::default()
        };
        let (model, chat) = self.chat(thinking, &mut ignored_fields)?;
        settings.check_tools(&chat.tools)?;
        let request = Request { model, prompt: Prompt::Chat(chat), settings };
        Ok(Checked { request, stream, thoughts, ignored_fields })
    }

    /// Checks a request to count tokens: fields that concern only the answer are checked, but not required.
    pub(super) fn check_count(mut self) -> Result<(Cow<'a, str>, Chat<'static>, IgnoredFields), ApiError> {
        self.refuse_unhonoured()?;
        for (name, given) in [
            ("max_tokens", self.max_tokens.is_some()),
            ("stop_sequences", self.stop_sequences.is_some()),
            ("temperature", self.temperature.is_some()),
            ("top_p", self.top_p.is_some()),
            ("top_k", self.top_k.is_some()),
            ("stream", self.stream.is_some()),
        ] {
            if given {
                let message = format!("`{name}` is not a field of a count");
                return Err(ApiError::field("unknown_parameter", name, message));
            }
        }
        let mut ignored_fields = IgnoredFields::default();
        tool_choice(self.tool_choice.take())?;
        self.output(&mut ignored_fields)?;
        let (thinking, _) = thoughts::read(self.thinking.take(), &mut ignored_fields)?;
        let (model, chat) = self.chat(thinking, &mut ignored_fields)?;
        Ok((model, chat, ignored_fields))
    }

    /// The required form of the answer's text, with the field that asks for it.
    fn output(&mut self, ignored_fields: &mut IgnoredFields) -> Result<(&'static str, Option<Output>), ApiError> {
        let mut field = "output_format";
        let mut format = self.output_format.take();
        if let Some(config) = self.output_config.take() {
            let mut config = Object::new("output_config", config)?;
            // The effort is advice, and `high` is the default.
            if config.text("effort")?.is_some_and(|effort| effort != "high") {
                ignored_fields.note(config.at("effort"), "the model thinks as long as it likes");
            }
            if let Some(newer) = config.take("format") {
                (field, format) = ("output_config.format", Some(newer));
            }
            config.finish()?;
        }
        let Some(format) = format.filter(|f| !f.is_null()) else { return Ok((field, None)) };
        let mut format = Object::new(field, format)?;
        if format.need_text("type")? != "json_schema" {
            return Err(ApiError::unsupported(format.at("type"), "only \"json_schema\" is"));
        }
        let schema = format.need("schema")?;
        if !schema.is_object() {
            return Err(ApiError::invalid(format.at("schema"), "a JSON schema"));
        }
        format.finish()?;
        Ok((field, Some(Output { schema, strict: true })))
    }

    fn chat(
        self,
        thinking: Option<bool>,
        ignored_fields: &mut IgnoredFields,
    ) -> Result<(Cow<'a, str>, Chat<'static>), ApiError> {
        thoughts::read_edits(self.context_management, ignored_fields)?;
        let mut tools = Tools::read(self.tools, ignored_fields)?;
        let mut messages = Vec::new();
        if let Some(mut system) = self.system {
            drop_attribution(&mut system);
            messages.push(Message::new(Role::System, text_or_parts("system", system, "text")?));
        }
        let list = objects("messages", self.messages)?;
        if list.is_empty() {
            return Err(ApiError::invalid("messages", "at least one message"));
        }
        for message in list {
            read_message(message, &mut messages, &mut tools, ignored_fields)?;
        }
        if messages.last().is_some_and(|m| m.role == Role::Assistant) {
            let why = "the last message may not be the assistant's: prefilling a completion is not supported";
            return Err(ApiError::unsupported("messages", why));
        }
        let Tools { callable, strict, .. } = tools;
        Ok((self.model, Chat { messages, tools: callable, strict, thinking, ..Chat::default() }))
    }

    fn refuse_unhonoured(&self) -> Result<(), ApiError> {
        fields::refuse(&[
            ("service_tier", &self.service_tier, |v| v == "auto" || v == "standard_only", LEAVE_IT_OUT),
            ("speed", &self.speed, |v| v == "standard", LEAVE_IT_OUT),
            ("container", &self.container, never, LEAVE_IT_OUT),
            ("diagnostics", &self.diagnostics, never, LEAVE_IT_OUT),
            ("inference_geo", &self.inference_geo, never, LEAVE_IT_OUT),
            ("mcp_servers", &self.mcp_servers, is_empty, LEAVE_IT_OUT),
            (THREAD, &self.thread, never, "send the whole conversation"),
        ])
    }
}

/// Start of the line that Claude Code puts before a system prompt, for the provider's bills; models there never see it.
/// It differs from call to call, so that with it no call would continue another.
const ATTRIBUTION: &str = "x-anthropic-billing-header:";

fn drop_attribution(system: &mut Value) {
    let drop = |text: &mut Value| {
        if let Some(reply) = text.as_str().filter(|reply| reply.starts_with(ATTRIBUTION)) {
            *text = reply.split_once('\n').map_or("", |(_, rest)| rest).into();
        }
    };
    match system {
        Value::Array(blocks) => blocks.iter_mut().filter_map(|block| block.get_mut("text")).for_each(drop),
        text => drop(text),
    }
}

/// The tools that may be called, and whether there may be several calls.
fn tool_choice(choice: Option<Value>) -> Result<(ToolChoice, bool), ApiError> {
    let Some(choice) = choice else { return Ok((ToolChoice::Auto(None), true)) };
    let mut choice = Object::new("tool_choice", choice)?;
    let which = match choice.need_text("type")?.as_str() {
        "auto" => ToolChoice::Auto(None),
        "none" => ToolChoice::None,
        "any" => ToolChoice::Required(None),
        "tool" => ToolChoice::Required(Some(vec![choice.need_text("name")?])),
        _ => return Err(ApiError::invalid("tool_choice.type", "auto, any, tool or none")),
    };
    let one = choice.bool("disable_parallel_tool_use")?.unwrap_or(false);
    choice.finish()?;
    Ok((which, !one))
}

/// Reads one message. Results of tools become messages of their own, in their order, and so does the text between them.
fn read_message(
    mut message: Object,
    messages: &mut Vec<Message<'static>>,
    tools: &mut Tools,
    ignored_fields: &mut IgnoredFields,
) -> Result<(), ApiError> {
    let role = match message.need_text("role")?.as_str() {
        "user" => Role::User,
        "assistant" => Role::Assistant,
        "system" => Role::System,
        _ => return Err(ApiError::invalid(message.at("role"), "user, assistant or system")),
    };
    let content = message.need("content")?;
    let at = message.at("content");
    message.finish()?;
    let blocks = match content {
        Value::String(text) => {
            messages.push(Message::new(role, text));
            return Ok(());
        }
        Value::Array(_) => objects(&at, content)?,
        _ => return Err(ApiError::invalid(at, "a text or a list of blocks")),
    };
    // Text that waits for the next block: neighbouring blocks of text are one text.
    let mut text: Option<String> = None;
    let mut thoughts: Option<String> = None;
    let (mut calls, mut images) = (Vec::new(), Vec::new());
    let before = messages.len();
    for mut block in blocks {
        let kind = block.need_text("type")?;
        block.ignore(&["cache_control"]);
        match (kind.as_str(), role) {
            ("text", _) => {
                block.refuse("citations", is_empty, LEAVE_IT_OUT)?;
                let more = block.need_text("text")?;
                text.get_or_insert_default().push_str(&more);
            }
            ("image", Role::User) => {
                images.push(ImagePart::Anthropic.read(text.get_or_insert_default().len(), block));
                continue;
            }
            ("tool_use", Role::Assistant) => {
                block.refuse("caller", |v| v["type"] == "direct", LEAVE_IT_OUT)?;
                block.refuse("toolset_name", never, LEAVE_IT_OUT)?;
                let id = block.need_text("id")?;
                let name = block.need_text("name")?;
                let arguments = block.need("input")?;
                if !arguments.is_object() {
                    return Err(ApiError::invalid(block.at("input"), "an object"));
                }
                let arguments = arguments[INVALID_JSON].as_str().map(parse_arguments).unwrap_or(arguments);
                calls.push(MessageCall { id: Some(id.into()), name: name.into(), arguments });
            }
            ("tool_result", Role::User) => {
                if let Some(text) = text.take() {
                    messages.push(Message { images: std::mem::take(&mut images), ..Message::new(Role::User, text) });
                }
                block.refuse("toolset_name", never, LEAVE_IT_OUT)?;
                let id = block.need_text("tool_use_id")?;
                let at = block.at("content");
                let mut result = match block.take("content") {
                    Some(mut content) => {
                        tools.resolve(&at, &mut content)?;
                        content::message(Role::Tool, &at, content, ("text", ImagePart::Anthropic), ignored_fields)?
                    }
                    None => Message::new(Role::Tool, ""),
                };
                if block.bool("is_error")? == Some(true) {
                    // Chat templates have no flag for failed results, so the model reads it in the text.
                    result.prepend("Error: ");
                }
                messages.push(Message { tool_call_id: Some(id.into()), ..result });
            }
            ("thinking", Role::Assistant) => {
                // The signature is not checked: the model gets these thoughts as its own in any case.
                block.ignore(&["signature"]);
                let more = block.need_text("thinking")?;
                // Of thoughts that were not shown, the block comes back without text.
                if !more.is_empty() {
                    thoughts.get_or_insert_default().push_str(&more);
                }
            }
            ("tool_addition" | "tool_removal", Role::System) => {
                let change = tools.change(kind == "tool_addition", &mut block, ignored_fields)?;
                text.get_or_insert_default().push_str(&change);
            }
            ("tool_use" | "tool_result" | "thinking" | "image", _) => {
                let expected = "tool_use and thinking in an assistant's message, tool_result and image in a user's";
                return Err(ApiError::invalid(block.at("type"), expected));
            }
            (other, _) => {
                let why = format!("only text, image, thinking, tool_use and tool_result are, and this is {other:?}");
                return Err(ApiError::unsupported(block.at("type"), &why));
            }
        }
        block.finish()?;
    }
    // A message without blocks is still a message.
    if text.is_some() || !calls.is_empty() || messages.len() == before {
        let reasoning = thoughts.map(Cow::Owned);
        messages.push(Message { calls, reasoning, images, ..Message::new(role, text.unwrap_or_default()) });
    }
    Ok(())
}
