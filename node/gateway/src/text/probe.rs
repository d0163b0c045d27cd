//! What a chat template does, found by rendering sample conversations when the model is loaded.

use super::response_template::Response;
use super::suffix::MARK;
use super::thinking::{FLAGS, Switch};
use super::{
    ChatFormat, FormatError, Function, TemplateContext, TemplateValue, Thinking, ToolFormat, TranscriptMessage,
};
use serde_json::{Value, json};

/// A defect of a template that still lets its model load.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateProblem {
    /// Chat requests fail. The text is the template's error.
    #[error("the chat template cannot render a user's message: {0}")]
    Prompt(String),
    /// The node describes the tools itself, in a format that the model may not know. The text is the template's error.
    #[error("the chat template cannot render tools: {0}")]
    Tools(String),
    /// The node writes earlier calls itself, in a format that the model may not know. The text is the template's error.
    #[error("the chat template cannot render a tool call: {0}")]
    Calls(String),
    /// The model's calls reach agents as text.
    #[error("the chat template renders tool calls that the `{}` parser cannot read: {rendered}", format.name())]
    UnreadableCalls { format: ToolFormat, rendered: String },
    /// The model's calls reach agents as text.
    #[error("the `response_template` of tokenizer_config.json cannot read the chat template's tool calls: {0}")]
    ResponseTemplate(String),
}

/// The parts of tool use that a template renders. The node writes the others into the messages' text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ToolSupport {
    pub(crate) definitions: bool,
    /// Most calls in one message that the template renders.
    pub(crate) calls_max: usize,
    pub(crate) results: bool,
    /// Whether ids of calls must be [`SHORT_ID_LEN`] letters and digits, as for Mistral's templates.
    pub(crate) short_ids: bool,
    /// Whether the template renders a system message, into which definitions can go.
    pub(crate) system: bool,
}

pub(crate) const SHORT_ID_LEN: usize = 9;
const SHORT_ID: &str = "a1b2c3d4e";
/// An id like those that the node gives to calls.
const LONG_ID: &str = "call_0123456789abcdef01234567";
const FUNCTION: &str = "starling_forecast";
/// Most bytes of a template's output that a problem quotes.
const QUOTE_LEN_BYTES_MAX: usize = 200;

fn message(role: &str, content: &str) -> Value {
    json!({ "role": role, "content": content })
}

fn question() -> Value {
    message("user", "a")
}

fn parameters() -> Value {
    let city = json!({ "type": "string", "description": "The city." });
    let days = json!({ "type": "integer", "description": "The number of days." });
    json!({ "type": "object", "properties": { "city": city, "days": days }, "required": ["city"] })
}

fn arguments() -> Value {
    json!({ "city": "Ulm", "days": 3 })
}

fn calls(id: &str, count: usize) -> Value {
    let call = json!({ "type": "function", "id": id, "function": { "name": FUNCTION, "arguments": arguments() } });
    json!({ "role": "assistant", "content": "", "tool_calls": vec![call; count] })
}

fn result(id: &str) -> Value {
    json!({ "role": "tool", "content": MARK, "tool_call_id": id })
}

impl ChatFormat {
    fn sample(&self, messages: &[Value], context: &TemplateContext, gen_prompt: bool) -> Result<String, FormatError> {
        let messages: Vec<_> = messages.iter().map(TemplateValue::from_serialize).collect();
        self.render_full(&messages, context, gen_prompt)
    }

    /// Finds the token that the template prints at the end of an assistant's message.
    pub(super) fn find_end(&self) -> Result<Option<u32>, FormatError> {
        let text = self.sample(&[question(), message("assistant", MARK)], &TemplateContext::default(), false)?;
        let Some((_, frame)) = text.rsplit_once(MARK) else {
            return Err(FormatError::Template("an assistant's content is not printed".into()));
        };
        let frame = self.encode(frame)?;
        // In a format that only a response template describes, an earlier token may end just one part of the answer.
        let configured = frame.iter().find(|id| self.has_response_template && self.stop_ids.contains(id));
        Ok(configured.or(frame.iter().find(|id| self.specials.contains_key(id))).copied())
    }

    /// Whether `token` directly precedes the text of a user's message.
    pub(super) fn opens_user_message(&self, token: u32) -> bool {
        let text = self.sample(&[message("user", MARK)], &TemplateContext::default(), true).unwrap_or_default();
        text.split_once(MARK).is_some_and(|(before, _)| before.trim_end().ends_with(&self.decode_all(&[token])))
    }

    /// Finds the variables that change the prompt when they turn reasoning off.
    pub(super) fn find_switches(&self) -> Vec<Switch> {
        let prompt = |switch: Switch, on: bool| {
            let (name, value) = switch.variable(on);
            let variables = [(name.to_owned(), TemplateValue::from_serialize(value))].into();
            let context = TemplateContext { variables, ..TemplateContext::default() };
            self.reads(name).then(|| self.sample(&[question()], &context, true).ok()).flatten()
        };
        let all = FLAGS.map(Switch::Flag).into_iter().chain([Switch::Effort]);
        all.filter(|switch| prompt(*switch, false).is_some_and(|off| prompt(*switch, true) != Some(off))).collect()
    }

    /// Finds what the template renders of tool use, and in which format. `self.tool_format` is kept if it is
    /// `configured`, or if the template renders no call that a parser reads.
    pub(super) fn probe_tools(&mut self, configured: bool) {
        let plain = TemplateContext::default();
        if let Err(e) = self.sample(&[question()], &plain, true) {
            self.problems.push(TemplateProblem::Prompt(e.reason()));
        }
        let function = json!({ "name": FUNCTION, "description": "Forecasts the weather.", "parameters": parameters() });
        let tools = TemplateValue::from_serialize(json!([{ "type": "function", "function": function }]));
        let with_tools = TemplateContext::of_tools(tools);
        let definitions = match self.sample(&[question()], &with_tools, true) {
            Ok(prompt) => prompt.contains(FUNCTION),
            Err(e) => {
                if self.problems.is_empty() {
                    self.problems.push(TemplateProblem::Tools(e.reason()));
                }
                false
            }
        };
        let context = if definitions { &with_tools } else { &plain };
        let renders = |id| self.sample(&[question(), calls(id, 1), result(id)], context, true).is_ok();
        let short_ids = !renders(LONG_ID) && renders(SHORT_ID);
        let id = if short_ids { SHORT_ID } else { LONG_ID };
        let mut readable = false;
        match self.rendered_calls(context, id, 1) {
            Ok(Some(call)) => {
                let rendered = self.decode_all(&call);
                let unmarked = if rendered.contains("\"parameters\"") { ToolFormat::Llama3 } else { ToolFormat::Json };
                let format =
                    if configured { self.tool_format } else { ToolFormat::marked_in(&rendered).unwrap_or(unmarked) };
                readable = format != ToolFormat::ResponseTemplate && self.reads_call(format, &call);
                // A built-in parser is preferred, because it streams and has grammars.
                if readable {
                    self.tool_format = format;
                } else if self.has_response_template && (!configured || format == ToolFormat::ResponseTemplate) {
                    match self.check_response_template(context, id) {
                        Ok(()) => {
                            self.tool_format = ToolFormat::ResponseTemplate;
                            readable = true;
                        }
                        Err(cause) => self.problems.push(TemplateProblem::ResponseTemplate(cause)),
                    }
                } else if definitions {
                    let rendered = quoted(&rendered);
                    self.problems.push(TemplateProblem::UnreadableCalls { format: self.tool_format, rendered });
                }
            }
            Err(e) if definitions => self.problems.push(TemplateProblem::Calls(e.reason())),
            Ok(None) | Err(_) => {}
        }
        let system = self.sample(&[message("system", MARK), question()], &plain, true).is_ok_and(|p| p.contains(MARK));
        // A model is shown its calls in the format that it was told, by the template or else by the node.
        let support = |context: &TemplateContext| {
            let renders =
                |count| (definitions || readable) && matches!(self.rendered_calls(context, id, count), Ok(Some(_)));
            let calls_max = match renders(1) {
                true if renders(2) => usize::MAX,
                one => usize::from(one),
            };
            let call = if calls_max > 0 { calls(id, 1) } else { message("assistant", "b") };
            let results = (definitions || calls_max > 0)
                && self.sample(&[question(), call, result(id)], context, true).is_ok_and(|p| p.contains(MARK));
            ToolSupport { definitions, calls_max, results, short_ids, system }
        };
        (self.without_tools, self.with_tools) = (support(&plain), support(context));
    }

    /// The tokens that a model samples for a message with `count` calls; `None` if the template leaves any out.
    fn rendered_calls(
        &self,
        context: &TemplateContext,
        id: &str,
        count: usize,
    ) -> Result<Option<Vec<u32>>, FormatError> {
        let with_text = self.sample(&[question(), message("assistant", MARK)], context, false)?;
        let (before, after) = with_text.rsplit_once(MARK).unwrap_or_default();
        let (before, after) = (self.encode(before)?, self.encode(after)?);
        let mut ids = self.encode(&self.sample(&[question(), calls(id, count)], context, false)?)?;
        ids.drain(..before.iter().zip(&ids).take_while(|(a, b)| a == b).count());
        ids.truncate(ids.len() - after.iter().rev().zip(ids.iter().rev()).take_while(|(a, b)| a == b).count());
        let complete = self.decode_all(&ids).matches(FUNCTION).count() >= count;
        ids.truncate(ids.iter().position(|id| self.stop_ids.contains(id)).unwrap_or(ids.len()));
        Ok(complete.then_some(ids))
    }

    /// Whether the parser of `format` finds the sample call in `ids`, and nothing else.
    fn reads_call(&self, format: ToolFormat, ids: &[u32]) -> bool {
        let parameters = parameters();
        let function = Function { name: FUNCTION, parameters: Some(&parameters), strict: false };
        is_sample_call(&self.parse(Thinking::Sampled.around(self.thought_tags, format.parser(&[function])), ids))
    }

    /// Checks that the response template finds the sample call in what the chat template renders.
    fn check_response_template(&self, context: &TemplateContext, id: &str) -> Result<(), String> {
        self.template.parse(&Response::default()).map_err(FormatError::reason)?;
        let tokens = |messages: &[Value], is_prompt| self.encode(&self.sample(messages, context, is_prompt)?);
        let prompt = tokens(&[question()], true).map_err(FormatError::reason)?;
        let whole = tokens(&[question(), calls(id, 1)], false).map_err(FormatError::reason)?;
        let (prompt, rest) = whole.split_at(prompt.iter().zip(&whole).take_while(|(a, b)| a == b).count());
        let completion = rest.split_inclusive(|id| self.stop_ids.contains(id)).next().unwrap_or_default();
        let parameters = parameters();
        let function = Function { name: FUNCTION, parameters: Some(&parameters), strict: false };
        let parser = self.parser_of(ToolFormat::ResponseTemplate, Some(&[function]), prompt);
        if is_sample_call(&self.parse(parser, completion)) { Ok(()) } else { Err(quoted(&self.decode_all(completion))) }
    }
}

fn quoted(rendered: &str) -> String {
    format!("{:?}", rendered[..rendered.floor_char_boundary(QUOTE_LEN_BYTES_MAX)].trim())
}

fn is_sample_call(message: &TranscriptMessage) -> bool {
    let [call] = &message.tool_calls[..] else { return false };
    let is_same = serde_json::from_str::<Value>(&call.arguments).is_ok_and(|read| read == arguments());
    call.name == FUNCTION && is_same && message.content.trim().is_empty()
}
