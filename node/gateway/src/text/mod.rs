//! The text side of a model: chat template, tokenizer, stop tokens and tool calls.

mod begin;
pub mod byte_model;
mod detokenize;
mod enforceable;
mod grammar;
mod jinja2;
mod python;
mod stop;
mod suffix;
mod template;
mod template_worker;
mod tokenizer;
mod tools;
mod transcript;

pub use detokenize::Detokenizer;
pub use grammar::{Form, Function, Output};
pub use minijinja::Value as TemplateValue;
pub use stop::StopScanner;
pub use template::TemplateContext;
pub use template_worker::{RenderProgram, serve as serve_templates};
pub(crate) use tools::complete_part;
pub use tools::{EmbeddedFormat, HermesFormat, JsonFormat, Piece, PlainText, Thoughts, ToolCallParser};
pub use transcript::{TranscriptCall, TranscriptMessage};

use detokenize::ByteTable;
use serde_json::Value;
use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use template::{ChatTemplate, TemplateSource};
use template_worker::Apart;
use tokenizers::Tokenizer;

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
    /// The tokenizer failed.
    #[error("tokenizer: {0}")]
    Encode(String),
}

/// The model's form of tool calls: `tool_format` in `tokenizer_config.json`, or the form in its chat template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ToolFormat {
    /// `starling-byte`, see [`EmbeddedFormat`].
    StarlingByte,
    /// `hermes`, of templates with `<tool_call>`, see [`HermesFormat`].
    Hermes,
    /// `llama3`, of templates with `<|python_tag|>`: [`JsonFormat`] with `parameters`.
    Llama3,
    /// `json`, of all others, see [`JsonFormat`].
    Json,
}

impl ToolFormat {
    const ALL: [(&'static str, Self); 4] = [
        ("hermes", Self::Hermes),
        ("llama3", Self::Llama3),
        ("json", Self::Json),
        ("starling-byte", Self::StarlingByte),
    ];

    /// The format with this name, else the one that the template contains.
    fn find(name: Option<&str>, template: &str) -> Result<Self, FormatError> {
        let Some(name) = name else {
            return Ok(match template {
                t if t.contains(tools::CALL_OPEN) => Self::Hermes,
                t if t.contains("<|python_tag|>") => Self::Llama3,
                _ => Self::Json,
            });
        };
        let known = Self::ALL.iter().find(|(n, _)| *n == name);
        known.map(|(_, format)| *format).ok_or_else(|| {
            let names: Vec<_> = Self::ALL.iter().map(|(n, _)| *n).collect();
            let reason = format!("tool_format: expected one of {}, got {name:?}", names.join(", "));
            FormatError::File { file: "tokenizer_config.json", reason }
        })
    }
}

/// Whether the model thinks before it answers, between `<think>` and `</think>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thinking {
    /// The template has no thoughts.
    Never,
    /// The model writes the opening tag, if it thinks.
    Sampled,
    /// The template's generation prompt has the opening tag.
    Opened,
}

/// The place where a template is rendered.
#[derive(Debug)]
enum Template {
    /// The model has no template, as base models.
    None,
    Here(ChatTemplate),
    Apart(Apart),
}

/// The conversion between messages and token ids for one model. Built once for a model, shared by all calls.
#[derive(Debug)]
pub struct ChatFormat {
    tokenizer: Tokenizer,
    template: Template,
    bytes: Option<ByteTable>,
    /// Special tokens and their text.
    specials: BTreeMap<u32, String>,
    /// Tokens by their names in `tokenizer_config.json`: `bos_token` and the like.
    named_tokens: Vec<(String, String)>,
    stop_ids: Vec<u32>,
    context_len: usize,
    tool_format: ToolFormat,
    thinking: Thinking,
    prints_tools: bool,
    prints_tool_call_id: bool,
    prints_name: bool,
    /// Variables that the template reads.
    reads: HashSet<String>,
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
        let tokenizer_json = parse_json("tokenizer.json", files.tokenizer)?;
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
        let prints_tool_call_id = source.contains("tool_call_id");
        let prints_name = source.contains("message.name") || source.contains("message['name']");
        let special_tokens: Vec<_> = SPECIAL_TOKENS
            .into_iter()
            .filter_map(|name| Some((name.to_owned(), token_text(name)?.to_owned())))
            .collect();
        let shown = with_tools.as_deref().unwrap_or(&source);
        let tool_format = ToolFormat::find(tokenizer_config["tool_format"].as_str(), shown)?;
        let prints_tools = shown.contains("tools");
        let thinks = source.contains(tools::THINK_OPEN);
        let context_len = [&config, &config["text_config"]]
            .iter()
            .find_map(|c| c["max_position_embeddings"].as_u64())
            .and_then(|n| usize::try_from(n).ok())
            .ok_or_else(|| FormatError::File {
                file: "config.json",
                reason: "max_position_embeddings: expected a number".into(),
            })?;
        let mut stop_ids = Vec::new();
        let eos = [&generation_config, &config].into_iter().map(|c| &c["eos_token_id"]).find(|e| !e.is_null());
        for id in eos.into_iter().flat_map(|e| e.as_array().map_or(std::slice::from_ref(e), Vec::as_slice)) {
            stop_ids.extend(id.as_u64().and_then(|id| u32::try_from(id).ok()));
        }
        stop_ids.extend(token_text("eos_token").and_then(|t| tokenizer.token_to_id(t)));
        let specials = tokenizer
            .get_added_tokens_decoder()
            .into_iter()
            .filter(|(_, token)| token.special)
            .map(|(id, token)| (id, token.content))
            .collect();
        let bytes = is_byte_level(&tokenizer_json["decoder"]).then(|| ByteTable::new(&tokenizer));
        let named_tokens = special_tokens.clone();
        let source = TemplateSource { text: source, with_tools, special_tokens };
        // The template is compiled here in any case, so that its mistakes are reported at once.
        let compiled = ChatTemplate::compile(&source)?;
        let reads = compiled.reads();
        let template = match program {
            _ if !has_template => Template::None,
            Some(program) => Template::Apart(Apart::new(program, source)),
            None => Template::Here(compiled),
        };
        let mut format = Self {
            tokenizer,
            template,
            bytes,
            specials,
            named_tokens,
            stop_ids,
            context_len,
            tool_format,
            thinking: Thinking::Never,
            prints_tools,
            prints_tool_call_id,
            prints_name,
            reads,
        };
        if thinks {
            format.thinking = format.find_thinking()?;
        }
        if has_template {
            let end = format.find_end()?;
            format.stop_ids.extend(end);
        }
        format.stop_ids.sort_unstable();
        format.stop_ids.dedup();
        if format.stop_ids.is_empty() {
            let reason = "eos_token_id: expected a token that ends a completion".into();
            return Err(FormatError::File { file: "config.json", reason });
        }
        Ok(format)
    }

    /// Finds the token that the template prints at the end of an answer, by a sample conversation.
    fn find_end(&self) -> Result<Option<u32>, FormatError> {
        let message = |role: &str, content: &str| {
            TemplateValue::from_iter([("role", TemplateValue::from(role)), ("content", content.into())])
        };
        let conversation = [message("user", "a"), message("assistant", suffix::MARK)];
        let text = self.render_full(&conversation, &TemplateContext::default(), false)?;
        let Some((_, frame)) = text.rsplit_once(suffix::MARK) else {
            return Err(FormatError::Template("an assistant's content is not printed".into()));
        };
        Ok(self.encode(frame)?.into_iter().find(|id| self.specials.contains_key(id)))
    }

    /// Finds out from a generation prompt whether the template opens the thoughts.
    fn find_thinking(&self) -> Result<Thinking, FormatError> {
        let question = TemplateValue::from_iter([("role", TemplateValue::from("user")), ("content", "a".into())]);
        let prompt = self.render_full(&[question], &TemplateContext::default(), true)?;
        Ok(if prompt.trim_end().ends_with(tools::THINK_OPEN) { Thinking::Opened } else { Thinking::Sampled })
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
        match &self.template {
            Template::None => Err(FormatError::NoTemplate),
            Template::Here(template) => template.render(messages, context, gen_prompt),
            Template::Apart(template) => template.render(messages, context, gen_prompt),
        }
    }

    /// Text to ids; special tokens in the text become their ids, and none is added.
    ///
    /// # Errors
    /// [`FormatError::Encode`] when the tokenizer fails.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, FormatError> {
        let encoding = self.tokenizer.encode_fast(text, false).map_err(|e| FormatError::Encode(e.to_string()))?;
        Ok(encoding.get_ids().to_vec())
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
        !matches!(self.template, Template::None)
    }

    /// Whether the template shows the model its tools.
    #[must_use]
    pub fn prints_tools(&self) -> bool {
        self.prints_tools
    }

    /// The place of thoughts in the model's answers.
    #[must_use]
    pub fn thinking(&self) -> Thinking {
        self.thinking
    }

    /// Closed thoughts, which go after the generation prompt so that the model answers without thinking.
    #[must_use]
    pub fn no_thoughts(&self) -> &'static str {
        match self.thinking {
            Thinking::Never => "",
            Thinking::Sampled => "<think>\n\n</think>\n\n",
            Thinking::Opened => "\n</think>\n\n",
        }
    }

    /// A parser for one answer; `tools` are the functions that may be called, if any, and without `thoughts` the prompt
    /// ends with [`ChatFormat::no_thoughts`].
    #[must_use]
    pub fn parser(&self, tools: Option<Vec<String>>, thoughts: bool) -> Box<dyn ToolCallParser> {
        let answer: Box<dyn ToolCallParser> = match (tools, self.tool_format) {
            (None, _) => Box::new(PlainText),
            (Some(_), ToolFormat::StarlingByte) => Box::<EmbeddedFormat>::default(),
            (Some(_), ToolFormat::Hermes) => Box::<HermesFormat>::default(),
            (Some(names), ToolFormat::Llama3 | ToolFormat::Json) => Box::new(JsonFormat::new(names)),
        };
        match self.thinking {
            Thinking::Sampled if thoughts => Box::new(Thoughts::new(false, answer)),
            Thinking::Opened if thoughts => Box::new(Thoughts::new(true, answer)),
            _ => answer,
        }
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
