//! A request's wishes for its answers: sampling, length, and form.

use crate::answer::Parsing;
use crate::api::ApiError;
use crate::backend::BackendError;
use crate::text::{ChatFormat, Form, Output, Thinking};
use serde_json::Value;
use starling_protocol::job::Sampling;
use starling_protocol::penalties::Penalties;

/// Most answers to one prompt.
pub(crate) const CHOICES_MAX: u32 = 16;

/// Settings of the answers. The job decides on fields that are `None`, or outside an episode [`Sampling::default`].
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Settings {
    /// Whether the caller reads the tokens as they come.
    pub(crate) is_streamed: bool,
    pub(crate) temperature: Option<f32>,
    pub(crate) top_p: Option<f32>,
    pub(crate) top_k: Option<u32>,
    pub(crate) min_p: f32,
    pub(crate) penalties: Penalties,
    pub(crate) logit_bias: Vec<(u32, f32)>,
    /// Most tokens of an answer; `None` outside an episode: [`Settings::open_max_tokens`].
    pub(crate) max_tokens: Option<u32>,
    /// Default of the API outside an episode; `None`: all the room in the context.
    pub(crate) open_max_tokens: Option<u32>,
    pub(crate) stops: Vec<String>,
    pub(crate) seed: Option<u64>,
    /// Number of answers to each prompt, 1 to [`CHOICES_MAX`].
    pub(crate) choices: u32,
    pub(crate) logprobs: bool,
    pub(crate) top_logprobs: u8,
    /// Whether the response has the ids of prompt and answers.
    pub(crate) token_ids: bool,
    pub(crate) tool_choice: ToolChoice,
    /// Whether an answer may have several calls; otherwise it ends after the first.
    pub(crate) parallel_tool_calls: bool,
    /// Required form of an answer without tool calls.
    pub(crate) output: Option<Output>,
    /// The API's field for that form, for errors.
    pub(crate) output_field: &'static str,
}

/// The tools that an answer may call, and whether it must call one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum ToolChoice {
    /// No tool: calls are not looked for.
    #[default]
    None,
    /// The model decides; `None` for all offered tools.
    Auto(Option<Vec<String>>),
    /// At least one of these; `None` for all offered tools.
    Required(Option<Vec<String>>),
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            is_streamed: false,
            temperature: None,
            top_p: None,
            top_k: None,
            min_p: 0.0,
            penalties: Penalties::default(),
            logit_bias: Vec::new(),
            max_tokens: None,
            open_max_tokens: None,
            stops: Vec::new(),
            seed: None,
            choices: 1,
            logprobs: false,
            top_logprobs: 0,
            token_ids: false,
            tool_choice: ToolChoice::None,
            parallel_tool_calls: true,
            output: None,
            output_field: "response_format",
        }
    }
}

impl Settings {
    /// The job's sampling, replaced where the request has settings; with `greedy`, at temperature 0 in any case.
    pub(crate) fn sampling(&self, defaults: &Sampling, greedy: bool) -> Sampling {
        Sampling {
            temperature: if greedy { 0.0 } else { self.temperature.unwrap_or(defaults.temperature) },
            top_p: self.top_p.unwrap_or(defaults.top_p),
            top_k: self.top_k.unwrap_or(defaults.top_k),
            max_tokens: self.max_tokens.unwrap_or(defaults.max_tokens),
        }
    }

    /// Checks the choice of tools against the offered ones. Without offered tools there is no choice.
    pub(crate) fn check_tools(&mut self, tools: &[Value]) -> Result<(), ApiError> {
        let offered = |name: &String| tools.iter().any(|t| tool_name(t) == name);
        match &self.tool_choice {
            ToolChoice::Auto(Some(names)) | ToolChoice::Required(Some(names)) => {
                match names.iter().find(|n| !offered(n)) {
                    Some(name) => {
                        let expected = format!("tools that are offered; {name:?} is not among `tools`");
                        return Err(ApiError::invalid("tool_choice", &expected));
                    }
                    None if names.is_empty() => return Err(ApiError::invalid("tool_choice", "at least one tool")),
                    None => {}
                }
            }
            ToolChoice::Required(None) if tools.is_empty() => {
                return Err(ApiError::invalid("tool_choice", "`tools` to choose from"));
            }
            ToolChoice::Auto(None) if tools.is_empty() => self.tool_choice = ToolChoice::None,
            ToolChoice::None | ToolChoice::Auto(None) | ToolChoice::Required(None) => {}
        }
        Ok(())
    }

    /// Whether an answer may call the offered tool of this name.
    pub(crate) fn may_call(&self, name: &str) -> bool {
        match &self.tool_choice {
            ToolChoice::None => false,
            ToolChoice::Auto(names) | ToolChoice::Required(names) => {
                names.as_ref().is_none_or(|names| names.iter().any(|n| n == name))
            }
        }
    }

    /// The grammar that the answer to the conversation with the ids `prompt` must match, if any.
    pub(crate) fn grammar(
        &self,
        parsing: &Parsing,
        format: &ChatFormat,
        prompt: &[u32],
    ) -> Result<Option<String>, ApiError> {
        let form = Form {
            functions: parsing.functions(),
            only_these: matches!(self.tool_choice, ToolChoice::Auto(Some(_))),
            must_call: matches!(self.tool_choice, ToolChoice::Required(_)),
            one_call: !self.parallel_tool_calls,
            output: self.output.as_ref(),
            thoughts: match parsing.thinking(format, prompt) {
                Thinking::Sampled if parsing.no_thinking => Thinking::Never,
                thinking => thinking,
            },
        };
        format.grammar(&form).map_err(|reason| self.grammar_error(&reason))
    }

    /// The response for a backend's error; that of a refused grammar names the field that asked for it.
    pub(crate) fn engine_error(&self, e: BackendError) -> ApiError {
        match e {
            BackendError::Grammar(reason) => self.grammar_error(&reason),
            e => e.into(),
        }
    }

    fn grammar_error(&self, reason: &str) -> ApiError {
        let field = if self.output.is_some() { self.output_field } else { "tools" };
        ApiError::field("invalid_schema", field, format!("`{field}`: {reason}"))
    }
}

/// Name of a tool in OpenAI's chat shape.
pub(crate) fn tool_name(tool: &Value) -> &str {
    tool["function"]["name"].as_str().unwrap_or_default()
}
