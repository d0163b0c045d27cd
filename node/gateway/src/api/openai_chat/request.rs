//! A chat request: every field is honoured, noted as left out where the answer is right without it, or refused by name.

use super::message::Message;
use crate::api::fields::{
    self, LEAVE_IT_OUT, Stop, StreamOptions, cache_marks, default_tier, in_range, is_empty, is_false, is_true, never,
    zero,
};
use crate::api::openai_shared::{AS_MUCH_AS_IT_LIKES, Nesting, ONE_TIER, output, tool_choice};
use crate::api::{ApiError, IgnoredFields, template_variables};
use crate::request::{Chat, Prompt, Request};
use crate::settings::{CHOICES_MAX, Settings};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

const STOPS_MAX: usize = 4;

/// The body as clients send it. Fields that OpenAI knows and this service does not honour are listed too, to be refused
/// by name.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ChatRequest<'a> {
    #[serde(borrow)]
    model: Cow<'a, str>,
    #[serde(borrow)]
    messages: Vec<Message<'a>>,
    tools: Option<Vec<Value>>,
    tool_choice: Option<Value>,
    parallel_tool_calls: Option<bool>,
    temperature: Option<f32>,
    top_p: Option<f32>,
    top_k: Option<i64>,
    min_p: Option<f32>,
    presence_penalty: Option<f32>,
    frequency_penalty: Option<f32>,
    repetition_penalty: Option<f32>,
    logit_bias: Option<BTreeMap<String, f32>>,
    max_tokens: Option<u32>,
    max_completion_tokens: Option<u32>,
    stop: Option<Stop>,
    seed: Option<i64>,
    n: Option<u32>,
    stream: Option<bool>,
    stream_options: Option<StreamOptions>,
    logprobs: Option<bool>,
    top_logprobs: Option<u8>,
    response_format: Option<Value>,
    reasoning_effort: Option<String>,
    chat_template_kwargs: Option<Value>,
    return_token_ids: Option<bool>,
    // Labels for the provider's own books: they change no answer.
    #[serde(rename = "user")]
    _user: Option<IgnoredAny>,
    #[serde(rename = "metadata")]
    _metadata: Option<IgnoredAny>,
    #[serde(rename = "safety_identifier")]
    _safety_identifier: Option<IgnoredAny>,
    #[serde(rename = "prompt_cache_key")]
    _prompt_cache_key: Option<IgnoredAny>,
    #[serde(rename = "prompt_cache_retention")]
    _prompt_cache_retention: Option<IgnoredAny>,
    #[serde(rename = "request_id")]
    _request_id: Option<IgnoredAny>,
    /// Concerns special tokens, which are not shown here.
    #[serde(rename = "spaces_between_special_tokens")]
    _spaces_between_special_tokens: Option<IgnoredAny>,
    // Fields that are not honoured; a value without an effect is accepted.
    store: Option<Value>,
    service_tier: Option<Value>,
    modalities: Option<Value>,
    audio: Option<Value>,
    prediction: Option<Value>,
    verbosity: Option<Value>,
    web_search_options: Option<Value>,
    functions: Option<Value>,
    function_call: Option<Value>,
    prompt_cache_options: Option<Value>,
    moderation: Option<Value>,
    // Further fields of vLLM and SGLang, whose clients send the defaults too.
    add_generation_prompt: Option<Value>,
    add_special_tokens: Option<Value>,
    continue_final_message: Option<Value>,
    echo: Option<Value>,
    ignore_eos: Option<Value>,
    include_reasoning: Option<Value>,
    include_stop_str_in_output: Option<Value>,
    length_penalty: Option<Value>,
    min_tokens: Option<Value>,
    priority: Option<Value>,
    separate_reasoning: Option<Value>,
    skip_special_tokens: Option<Value>,
    stop_token_ids: Option<Value>,
    use_beam_search: Option<Value>,
}

/// Settings for the form of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) stream: bool,
    pub(super) include_usage: bool,
}

impl<'a> ChatRequest<'a> {
    pub(super) fn parse(body: &'a [u8]) -> Result<Self, ApiError> {
        fields::parse(body)
    }

    pub(super) fn options(&self) -> Result<Options, ApiError> {
        let stream = self.stream.unwrap_or(false);
        Ok(Options { stream, include_usage: StreamOptions::check(self.stream_options, stream)? })
    }

    /// Checks every field.
    pub(super) fn into_request(mut self, ignored_fields: &mut IgnoredFields) -> Result<Request<'a>, ApiError> {
        self.refuse_unhonoured()?;
        self.leave_out(ignored_fields);
        let mut settings = self.settings()?;
        let effort = self.reasoning_effort.as_deref();
        let (variables, thinking) = template_variables::read(self.chat_template_kwargs, effort)?;
        if self.messages.is_empty() {
            return Err(ApiError::invalid("messages", "at least one message"));
        }
        let messages = self.messages.into_iter().enumerate().map(|(i, m)| m.convert(i, ignored_fields));
        let messages = messages.collect::<Result<_, _>>()?;
        let mut tools = self.tools.unwrap_or_default();
        let strict = check_tools(&mut tools)?;
        settings.check_tools(&tools)?;
        let chat = Chat { messages, tools, strict, thinking, variables };
        Ok(Request { model: self.model, prompt: Prompt::Chat(chat), settings })
    }

    fn settings(&mut self) -> Result<Settings, ApiError> {
        let max_tokens = match (self.max_completion_tokens, self.max_tokens) {
            (Some(a), Some(b)) if a != b => {
                let message = "`max_tokens` and `max_completion_tokens` differ: send one of them";
                return Err(ApiError::field("invalid_value", "max_tokens", message));
            }
            (given @ Some(_), _) => fields::max_tokens("max_completion_tokens", given)?,
            (None, given) => fields::max_tokens("max_tokens", given)?,
        };
        let choices = self.n.unwrap_or(1);
        in_range("n", choices, (1..=CHOICES_MAX).contains(&choices), "1 to 16")?;
        let logprobs = self.logprobs.unwrap_or(false);
        let top_logprobs = self.top_logprobs.unwrap_or(0);
        in_range("top_logprobs", top_logprobs, top_logprobs <= 20, "0 to 20")?;
        if top_logprobs > 0 && !logprobs {
            return Err(ApiError::field("invalid_value", "top_logprobs", "`top_logprobs` needs `logprobs`: true"));
        }
        let (tool_choice, one_call) = tool_choice(self.tool_choice.take(), Nesting::Inner)?;
        let response_format = self.response_format.take();
        let output = response_format.map(|f| output("response_format", f, Nesting::Inner)).transpose()?;
        Ok(Settings {
            is_streamed: self.stream.unwrap_or(false),
            temperature: fields::temperature(self.temperature, 2)?,
            top_p: fields::top_p(self.top_p)?,
            top_k: fields::top_k(self.top_k)?,
            min_p: fields::min_p(self.min_p)?,
            penalties: fields::penalties(self.presence_penalty, self.frequency_penalty, self.repetition_penalty)?,
            logit_bias: fields::logit_bias(self.logit_bias.take())?,
            max_tokens,
            open_max_tokens: None,
            stops: fields::stops("stop", self.stop.take().unwrap_or_default().0, STOPS_MAX)?,
            seed: fields::seed(self.seed),
            choices,
            logprobs,
            top_logprobs,
            token_ids: self.return_token_ids.unwrap_or(false),
            tool_choice,
            parallel_tool_calls: self.parallel_tool_calls.unwrap_or(true) && !one_call,
            output: output.flatten(),
            output_field: "response_format",
        })
    }

    fn refuse_unhonoured(&self) -> Result<(), ApiError> {
        let text = |v: &Value| *v == serde_json::json!(["text"]);
        fields::refuse(&[
            ("store", &self.store, is_false, LEAVE_IT_OUT),
            ("modalities", &self.modalities, text, LEAVE_IT_OUT),
            ("audio", &self.audio, never, LEAVE_IT_OUT),
            ("functions", &self.functions, never, "use `tools`"),
            ("function_call", &self.function_call, never, "use `tools`"),
            ("prompt_cache_options", &self.prompt_cache_options, cache_marks, "only `mode` and `ttl` are"),
            ("moderation", &self.moderation, never, LEAVE_IT_OUT),
            ("add_generation_prompt", &self.add_generation_prompt, is_true, "each request begins a new completion"),
            ("add_special_tokens", &self.add_special_tokens, is_false, "the chat template has them"),
            ("continue_final_message", &self.continue_final_message, is_false, "each request begins a new completion"),
            ("echo", &self.echo, is_false, LEAVE_IT_OUT),
            ("ignore_eos", &self.ignore_eos, is_false, LEAVE_IT_OUT),
            ("include_stop_str_in_output", &self.include_stop_str_in_output, is_false, LEAVE_IT_OUT),
            ("length_penalty", &self.length_penalty, |v| v.as_f64() == Some(1.0), "it is of beam search"),
            ("min_tokens", &self.min_tokens, zero, LEAVE_IT_OUT),
            ("skip_special_tokens", &self.skip_special_tokens, is_true, "`return_token_ids` gives all tokens"),
            ("stop_token_ids", &self.stop_token_ids, is_empty, "use `stop`"),
            ("use_beam_search", &self.use_beam_search, is_false, LEAVE_IT_OUT),
        ])
    }

    fn leave_out(&self, ignored_fields: &mut IgnoredFields) {
        let apart = "reasoning is returned separately, in `reasoning_content`";
        ignored_fields.leave_out(&[
            ("verbosity", &self.verbosity, |v| v == "medium", AS_MUCH_AS_IT_LIKES),
            ("service_tier", &self.service_tier, default_tier, ONE_TIER),
            ("prediction", &self.prediction, never, "it would only be a matter of speed"),
            ("web_search_options", &self.web_search_options, never, "there is no web search here"),
            ("include_reasoning", &self.include_reasoning, is_true, apart),
            ("separate_reasoning", &self.separate_reasoning, is_true, apart),
            ("priority", &self.priority, zero, ONE_TIER),
        ]);
    }
}

/// Checks the tools. Returns the names of those whose arguments must match their schema, which templates are not told.
fn check_tools(tools: &mut [Value]) -> Result<BTreeSet<String>, ApiError> {
    let mut strict = BTreeSet::new();
    for (i, tool) in tools.iter_mut().enumerate() {
        let at = |field: &str| format!("tools[{i}].{field}");
        match tool["type"].as_str() {
            Some("function") => {}
            Some(_) => return Err(ApiError::unsupported(at("type"), "only \"function\" is")),
            None => return Err(ApiError::invalid(at("type"), "\"function\"")),
        }
        let function = &mut tool["function"];
        let name = function["name"].as_str().filter(|name| !name.is_empty()).map(str::to_owned);
        let name = name.ok_or_else(|| ApiError::invalid(at("function.name"), "a name"))?;
        if !function["parameters"].is_null() && !function["parameters"].is_object() {
            return Err(ApiError::invalid(at("function.parameters"), "a JSON schema"));
        }
        match function.as_object_mut().and_then(|f| f.shift_remove("strict")) {
            None | Some(Value::Null | Value::Bool(false)) => {}
            Some(Value::Bool(true)) => drop(strict.insert(name)),
            Some(_) => return Err(ApiError::invalid(at("function.strict"), "true or false")),
        }
    }
    Ok(strict)
}
