//! The text side of a model: chat template, tokenizer, stop tokens and tool calls.

mod begin;
mod bounded;
pub mod byte_model;
mod channel_grammar;
mod detokenize;
mod enforceable;
mod gemma_grammar;
mod grammar;
mod jinja2;
mod nullable;
mod probe;
mod python;
mod pythonic_grammar;
mod response_template;
mod stop;
mod suffix;
mod template;
mod template_worker;
mod thinking;
mod tokenizer;
mod tool_prelude;
mod tools;
mod transcript;
mod vision;
mod xml_grammar;

pub use detokenize::Detokenizer;
pub use grammar::{Form, Function, Output};
pub use minijinja::Value as TemplateValue;
pub use probe::TemplateProblem;
pub(crate) use probe::{SHORT_ID_LEN, ToolSupport};
pub use stop::StopScanner;
pub use template::TemplateContext;
pub use template_worker::{RenderProgram, serve as serve_templates};
pub use thinking::Thinking;
pub(crate) use thinking::{EFFORT, FLAGS as THINKING_FLAGS};
pub(crate) use tools::complete_part;
pub use tools::{
    EmbeddedFormat, GemmaFormat, HermesFormat, JsonFormat, Piece, PlainText, ThoughtTags, Thoughts, ToolCallParser,
    ToolFormat, XmlFormat,
};
pub(crate) use transcript::{IMAGE, sampled};
pub use transcript::{TranscriptCall, TranscriptMessage};

use detokenize::ByteTable;
use response_template::{ParsedResponse, REASONING_FIELDS, Response};
use serde_json::Value;
use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, OnceLock};
use template::{ChatTemplate, TemplateSource};
use template_worker::Apart;
use thinking::Switch;
use tokenizer::added_tokens;
use tokenizers::Tokenizer;
use tools::channels::{CallBody, ChannelFormat};
use tools::described::DescribedFormat;

/// A model's files, as bytes of its Hugging Face folder.
#[derive(Clone, Copy, Debug, Default)]
pub struct ModelFiles<'a> {
    /// `tokenizer.json`.
    pub tokenizer: &'a [u8],
    /// `tokenizer_config.json`.
    pub tokenizer_config: Option<&'a [u8]>,
    /// `chat_template.jinja`; takes precedence over the template in `tokenizer_config.json`.
    pub chat_template: Option<&'a [u8]>,
    /// `config.json`.
    pub config: &'a [u8],
    /// `generation_config.json`.
    pub generation_config: Option<&'a [u8]>,
    /// The id of an image's placeholder, if the model has a vision tower and a processor.
    pub image_token: Option<u32>,
}

/// Why a model's files make no chat format, or a conversation cannot be rendered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// A file is malformed or incomplete. The model cannot be served.
    #[error("{file}: {reason}")]
    File { file: &'static str, reason: String },
    /// The template does not compile. The model cannot be served.
    #[error("chat template: {0}")]
    Template(String),
    /// The template refuses this conversation, with this message. The caller's fault.
    #[error("the model's chat template refuses the conversation: {0}")]
    Render(String),
    /// The model has no chat template. The caller's fault.
    #[error(
        "the model has no chat template, so it takes texts (`/v1/completions`) and no conversations; with a \
         `chat_template.jinja` in its directory it would take both"
    )]
    NoTemplate,
    /// The text was counted until it was certain to be too long; `about` is extrapolated from there. The caller's fault.
    #[error("expected at most {tokens_max} tokens, got about {about}; shorten or split the text")]
    TooLong { about: usize, tokens_max: usize },
    /// The tokenizer failed.
    #[error("tokenizer: {0}")]
    Encode(String),
}

impl FormatError {
    /// The template's own message, where there is one.
    fn reason(self) -> String {
        if let Self::Render(reason) = self { reason } else { self.to_string() }
    }
}

/// The place where a template is rendered.
#[derive(Debug)]
enum Template {
    /// The model has no template, as base models.
    None,
    Here(Box<ChatTemplate>),
    Apart(Box<Apart>),
}

impl Template {
    fn parse(&self, response: &Response) -> Result<ParsedResponse, FormatError> {
        match self {
            Self::None => Err(FormatError::NoTemplate),
            Self::Here(template) => template.parse(response),
            Self::Apart(template) => template.parse(response),
        }
    }
}

/// The conversion between messages and token ids for one model. Built once for a model, shared by all calls.
#[derive(Debug)]
pub struct ChatFormat {
    tokenizer: Tokenizer,
    template: Arc<Template>,
    has_response_template: bool,
    /// Whether the calls of the response template have a syntax that tells strings from other values.
    response_quotes_strings: bool,
    bytes: Option<ByteTable>,
    /// Special tokens and their text.
    specials: BTreeMap<u32, String>,
    /// The tokens that grammars name by their ids: the special ones, and added ones in angle brackets, such as Qwen's
    /// `</think>`. A model was trained on these tokens, and not on their text in pieces.
    tags: BTreeMap<u32, String>,
    /// Tokens by their names in `tokenizer_config.json`: `bos_token` and the like.
    named_tokens: Vec<(String, String)>,
    stop_ids: Vec<u32>,
    /// Whether the template ends an answer with a token. GLM stops at the token of the next message's role instead.
    has_end_token: bool,
    context_len: usize,
    tool_format: ToolFormat,
    /// What the template renders of tool use in requests with tools, and in those without: a model may have a
    /// template for each.
    with_tools: ToolSupport,
    without_tools: ToolSupport,
    thinks: bool,
    thought_tags: ThoughtTags,
    switches: Vec<Switch>,
    problems: Vec<TemplateProblem>,
    prints_tool_call_id: bool,
    prints_name: bool,
    /// Whether the template expects a message's reasoning under the key `thinking`.
    pub(crate) reads_thinking_key: bool,
    openings: OnceLock<Vec<transcript::Opening>>,
    /// Variables that the template reads.
    reads: HashSet<String>,
    vision: Option<vision::Vision>,
}

/// Tokens that `transformers` gives a template by these names, if the tokenizer has them.
const SPECIAL_TOKENS: [&str; 7] =
    ["bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token"];

fn parse_json(file: &'static str, bytes: &[u8]) -> Result<Value, FormatError> {
    serde_json::from_slice(bytes).map_err(|e| FormatError::File { file, reason: e.to_string() })
}

impl ChatFormat {
    /// Reads a model's files. The template is rendered in this process, whose memory it can exhaust.
    ///
    /// # Errors
    /// [`FormatError`] naming the wrong file or template.
    pub fn new(files: &ModelFiles<'_>) -> Result<Self, FormatError> {
        Self::rendered_by(None, files)
    }

    /// Reads a model's files, and renders the template in a process of its own, as it may come from anybody. The
    /// process may be started again for each rendering, and takes some 10 MiB while it is idle.
    ///
    /// # Errors
    /// [`FormatError`] naming the wrong file or template.
    pub fn apart(program: RenderProgram, files: &ModelFiles<'_>) -> Result<Self, FormatError> {
        Self::rendered_by(Some(program), files)
    }

    fn rendered_by(program: Option<RenderProgram>, files: &ModelFiles<'_>) -> Result<Self, FormatError> {
        let config = parse_json("config.json", files.config)?;
        let tokenizer_config = match files.tokenizer_config {
            Some(bytes) => parse_json("tokenizer_config.json", bytes)?,
            None => Value::Null,
        };
        let tokenizer = tokenizer::read(files, &tokenizer_config, &config)?;

        let generation_config = match files.generation_config {
            Some(bytes) => parse_json("generation_config.json", bytes)?,
            None => Value::Null,
        };
        let token_text = |key: &str| {
            let v = &tokenizer_config[key];
            v.as_str().or_else(|| v["content"].as_str())
        };
        let found = template_source(files, &tokenizer_config)?;
        let has_template = found.is_some();
        let (source, with_tools) = found.unwrap_or_default();
        let source = tool_prelude::without_prelude(source);
        let prints_tool_call_id = source.contains("tool_call_id");
        let prints_name = source.contains("message.name") || source.contains("message['name']");
        let reads_thinking_key = !source.contains("reasoning_content") && source.contains("thinking");
        let special_tokens: Vec<_> = SPECIAL_TOKENS
            .into_iter()
            .filter_map(|name| Some((name.to_owned(), token_text(name)?.to_owned())))
            .collect();
        let shown = with_tools.as_deref().unwrap_or(&source);
        let configured = tokenizer_config["tool_format"].as_str().map(ToolFormat::named).transpose()?;
        // A template that renders no calls may still describe their format to the model.
        // `<|call|>` means something else in the templates of others.
        let described = ToolFormat::marked_in(shown).filter(|format| *format != ToolFormat::StarlingByte);
        let tool_format = configured.or(described).unwrap_or(ToolFormat::Json);
        let has = |tags: &ThoughtTags| source.contains(tags.open) || shown.contains(tags.open);
        let thought_tags = ThoughtTags::ALL.into_iter().find(has);
        let context_len = [&config, &config["text_config"]]
            .iter()
            .find_map(|c| c["max_position_embeddings"].as_u64().or(c["n_positions"].as_u64()))
            .and_then(|n| usize::try_from(n).ok())
            .ok_or_else(|| FormatError::File {
                file: "config.json",
                reason: "max_position_embeddings: expected a number".into(),
            })?;
        let mut stop_ids = Vec::new();
        let configs = [&generation_config, &config, &config["text_config"]];
        let eos = configs.into_iter().map(|c| &c["eos_token_id"]).find(|e| !e.is_null());
        for id in eos.into_iter().flat_map(|e| e.as_array().map_or(std::slice::from_ref(e), Vec::as_slice)) {
            stop_ids.extend(id.as_u64().and_then(|id| u32::try_from(id).ok()));
        }
        stop_ids.extend(token_text("eos_token").and_then(|t| tokenizer.token_to_id(t)));
        let specials = added_tokens(&tokenizer, |token| token.special);
        let tags = added_tokens(&tokenizer, |t| t.special || (t.content.starts_with('<') && t.content.ends_with('>')));
        let bytes = is_byte_level(&serde_json::json!(tokenizer.get_decoder())).then(|| ByteTable::new(&tokenizer));
        let named_tokens = special_tokens.clone();
        let mut response = tokenizer_config["response_template"].clone();
        let has_response_template = !response.is_null();
        let response_quotes_strings =
            matches!(response["fields"]["tool_calls"]["content"].as_str(), Some("json" | "python-call-list"));
        // Reasoning between known tags is streamed before the response template gets the rest.
        if let Some(Value::Object(fields)) =
            response.get_mut("fields").filter(|_| thought_tags.is_some_and(|tags| !tags.is_message))
        {
            fields.retain(|name, _| !REASONING_FIELDS.contains(&name.as_str()));
        }
        let source = TemplateSource { text: source, with_tools, special_tokens, response };
        // The template is compiled here in any case, so that its mistakes are reported at once.
        let compiled = ChatTemplate::compile(&source)?;
        let reads = compiled.reads();
        let template = match program {
            _ if !has_template => Template::None,
            Some(program) => Template::Apart(Box::new(Apart::new(program, source))),
            None => Template::Here(Box::new(compiled)),
        };
        let mut format = Self {
            tokenizer,
            template: Arc::new(template),
            has_response_template,
            response_quotes_strings,
            bytes,
            specials,
            tags,
            named_tokens,
            stop_ids,
            has_end_token: false,
            context_len,
            tool_format,
            with_tools: ToolSupport::default(),
            without_tools: ToolSupport::default(),
            thinks: thought_tags.is_some(),
            thought_tags: thought_tags.unwrap_or(ThoughtTags::THINK),
            switches: Vec::new(),
            problems: Vec::new(),
            prints_tool_call_id,
            prints_name,
            reads_thinking_key,
            openings: OnceLock::new(),
            reads,
            vision: None,
        };
        if has_template {
            format.vision = files.image_token.and_then(|token| format.probe_vision(token));
            let end = format.find_end()?;
            format.stop_ids.extend(end);
            format.has_end_token = end.is_some_and(|token| !format.opens_user_message(token));
            format.switches = format.find_switches();
            format.probe_tools(configured.is_some());
            format.stop_ids.extend(format.result_opening());
        }
        format.stop_ids.sort_unstable();
        format.stop_ids.dedup();
        if format.stop_ids.is_empty() {
            let reason = "eos_token_id: expected a token that ends a completion".into();
            return Err(FormatError::File { file: "config.json", reason });
        }
        Ok(format)
    }

    /// Renders a whole conversation; with `gen_prompt`, up to where the assistant's answer begins.
    ///
    /// # Errors
    /// [`FormatError::Render`] when the template refuses it, [`FormatError::NoTemplate`] without one.
    pub fn render_full(
        &self,
        messages: &[TemplateValue],
        context: &TemplateContext,
        gen_prompt: bool,
    ) -> Result<String, FormatError> {
        let messages = &self.with_parts(messages);
        match &*self.template {
            Template::None => Err(FormatError::NoTemplate),
            Template::Here(template) => template.render(messages, context, gen_prompt),
            Template::Apart(template) => template.render(messages, context, gen_prompt),
        }
    }

    /// `text` with the names of special tokens split, so that a model reads them as text.
    #[must_use]
    pub fn as_text(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for name in self.specials.values().filter(|name| text.contains(*name)).collect::<Vec<_>>() {
            let (first, rest) = name.split_at(name.ceil_char_boundary(1));
            text = text.replace(name.as_str(), &format!("{first} {rest}"));
        }
        text
    }

    /// Ids to text, special tokens left out; bytes that are not UTF-8 as U+FFFD.
    #[must_use]
    pub fn decode(&self, ids: &[u32]) -> String {
        if let Some(table) = &self.bytes {
            let plain = ids.iter().filter(|id| !self.specials.contains_key(id));
            let bytes: Vec<u8> = plain.flat_map(|id| table.get(*id)).copied().collect();
            return String::from_utf8_lossy(&bytes).into_owned();
        }
        self.tokenizer.decode(ids, true).unwrap_or_default()
    }

    /// The bytes of one token, special ones included.
    #[must_use]
    pub fn token_bytes(&self, id: u32) -> Cow<'_, [u8]> {
        match &self.bytes {
            Some(table) => Cow::Borrowed(table.get(id)),
            None => Cow::Owned(self.tokenizer.decode(&[id], false).unwrap_or_default().into_bytes()),
        }
    }

    /// Whether each token stands for the same bytes wherever it is.
    pub(crate) fn is_byte_level(&self) -> bool {
        self.bytes.is_some()
    }

    /// Whether `id` is a token of the vocabulary.
    #[must_use]
    pub fn has_token(&self, id: u32) -> bool {
        self.tokenizer.id_to_token(id).is_some()
    }

    /// The text of a special token.
    #[must_use]
    pub fn special(&self, id: u32) -> Option<&str> {
        self.specials.get(&id).map(String::as_str)
    }

    /// Ids that end an answer, ascending; at least one.
    #[must_use]
    pub fn stop_ids(&self) -> &[u32] {
        &self.stop_ids
    }

    /// Most tokens of prompt and answer together.
    #[must_use]
    pub fn context_len(&self) -> usize {
        self.context_len
    }

    /// How the model writes tool calls.
    #[must_use]
    pub fn tool_format(&self) -> ToolFormat {
        self.tool_format
    }

    /// Whether the template prints a tool result's call id: then it is part of the conversation's identity.
    #[must_use]
    pub fn prints_tool_call_id(&self) -> bool {
        self.prints_tool_call_id
    }

    /// Whether the template prints a participant's name.
    #[must_use]
    pub fn prints_name(&self) -> bool {
        self.prints_name
    }

    /// Whether the template reads a variable of this name, which callers may set.
    #[must_use]
    pub fn reads(&self, variable: &str) -> bool {
        self.reads.contains(variable)
    }

    /// Whether the model takes conversations.
    #[must_use]
    pub fn has_template(&self) -> bool {
        !matches!(*self.template, Template::None)
    }

    /// What the template renders of tool use, in a request with or without tools.
    pub(crate) fn tool_support(&self, has_tools: bool) -> ToolSupport {
        if has_tools { self.with_tools } else { self.without_tools }
    }

    /// The defects of the template that sample conversations have shown.
    #[must_use]
    pub fn problems(&self) -> &[TemplateProblem] {
        &self.problems
    }

    /// A parser for one completion of the conversation `prompt`. Without `functions` it looks for no calls.
    #[must_use]
    pub fn parser(&self, functions: Option<&[Function<'_>]>, prompt: &[u32]) -> Box<dyn ToolCallParser> {
        self.parser_of(self.tool_format, functions, prompt)
    }

    fn parser_of(
        &self,
        format: ToolFormat,
        functions: Option<&[Function<'_>]>,
        prompt: &[u32],
    ) -> Box<dyn ToolCallParser> {
        let has_known_tags = self.thinks && !self.thought_tags.is_message;
        let described = |prompt_end| {
            Box::new(DescribedFormat::new(
                Arc::clone(&self.template),
                functions,
                prompt_end,
                self.response_quotes_strings,
            ))
        };
        let answer: Box<dyn ToolCallParser> = match (format, functions) {
            (ToolFormat::ResponseTemplate, _) if !has_known_tags => described(self.end_of(prompt)),
            (ToolFormat::ResponseTemplate, Some(_)) => described(String::new()),
            (_, Some(functions)) => format.parser(functions),
            (_, None) if format.headers().is_some() => Box::new(ChannelFormat::new(CallBody::Text)),
            (_, None) => Box::new(PlainText),
        };
        self.thinking_after(prompt).around(self.thought_tags, answer)
    }
}

/// The template, if the model has one, and its variant for conversations with tools, if it has that. Jinja2 ends every
/// line of a template by `\n`, on any system.
fn template_source(files: &ModelFiles<'_>, config: &Value) -> Result<Option<(String, Option<String>)>, FormatError> {
    let lines = |text: &str| text.replace("\r\n", "\n").replace('\r', "\n");
    if let Some(bytes) = files.chat_template {
        let text = std::str::from_utf8(bytes)
            .map_err(|e| FormatError::File { file: "chat_template.jinja", reason: e.to_string() })?;
        return Ok(Some((lines(text), None)));
    }
    let wrong = |reason: &str| FormatError::File { file: "tokenizer_config.json", reason: reason.to_owned() };
    match &config["chat_template"] {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some((lines(text), None))),
        Value::Array(list) => {
            let named = |name: &str| {
                let entry = list.iter().find(|t| t["name"] == name)?;
                entry["template"].as_str().map(lines)
            };
            let usual = named("default");
            let usual = usual.ok_or_else(|| wrong("chat_template: expected one of the name \"default\" among them"))?;
            Ok(Some((usual, named("tool_use"))))
        }
        _ => Err(wrong("chat_template: expected a text, or a list of named ones")),
    }
}

fn is_byte_level(decoder: &Value) -> bool {
    decoder["type"] == "ByteLevel" || decoder["decoders"].as_array().is_some_and(|list| list.iter().any(is_byte_level))
}

#[cfg(test)]
mod grammar_tests;
#[cfg(test)]
mod template_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod transcript_tests;
