//! Chat templates: minijinja with the functions that `transformers` gives a template.

use super::FormatError;
use super::python::{self, JsonStyle};
use super::response_template::{ParsedResponse, Response, ResponseTemplate};
use minijinja::value::{Kwargs, Value};
use minijinja::{Environment, Error, ErrorKind, context};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;
use std::sync::OnceLock;

/// The source of a template.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TemplateSource {
    pub(super) text: String,
    /// The variant for conversations with tools, if the model has one.
    pub(super) with_tools: Option<String>,
    /// `bos_token`, `eos_token` and the like; one that the model lacks is undefined in the template.
    pub(super) special_tokens: Vec<(String, String)>,
    /// The response template, or null.
    pub(super) response: serde_json::Value,
}

/// A compiled chat template with its special tokens.
#[derive(Debug)]
pub(super) struct ChatTemplate {
    env: Environment<'static>,
    has_tool_variant: bool,
    response_source: serde_json::Value,
    /// Compiled at its first use, which is never in the node's own process.
    response: OnceLock<Result<ResponseTemplate, String>>,
}

/// Most instructions of one rendering. Real templates need some hundreds a message: this is enough for 10,000 messages,
/// and takes a tenth of a second.
const FUEL: u64 = 2_000_000;
/// Stack of one rendering. With its fuel a template can nest lists 200,000 deep, which are printed and dropped by
/// recursion: up to 1.7 KiB a level, as the compiler lays it out. Unused pages cost nothing.
const STACK_LEN_BYTES: usize = 512 << 20;

/// A template's input besides the messages.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TemplateContext {
    /// Tools in OpenAI's chat shape; null without any.
    pub tools: Value,
    /// Variables that callers set, by name.
    pub variables: BTreeMap<String, Value>,
}

impl TemplateContext {
    /// A context with tools and no variables.
    #[must_use]
    pub fn of_tools(tools: Value) -> Self {
        Self { tools, variables: BTreeMap::new() }
    }
}

impl Default for TemplateContext {
    fn default() -> Self {
        Self::of_tools(Value::from(()))
    }
}

const DEFAULT: &str = "chat";
const WITH_TOOLS: &str = "chat_with_tools";

impl ChatTemplate {
    pub(super) fn compile(source: &TemplateSource) -> Result<Self, FormatError> {
        let mut env = Environment::new();
        env.set_fuel(Some(FUEL));
        env.set_trim_blocks(true);
        env.set_lstrip_blocks(true);
        env.set_auto_escape_callback(|_| minijinja::AutoEscape::None);
        env.set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
        env.set_formatter(|out, _, value| match value.as_str() {
            Some(text) => Ok(out.write_str(text)?),
            None => Ok(out.write_str(&python::str(value))?),
        });
        super::jinja2::add_to(&mut env);
        env.add_filter("string", python::str);
        env.add_filter("tojson", tojson);
        env.add_function("raise_exception", |message: String| -> Result<Value, Error> {
            Err(Error::new(ErrorKind::InvalidOperation, message))
        });
        env.add_function("strftime_now", strftime_now);
        for (name, text) in &source.special_tokens {
            env.add_global(name.clone(), text.as_str());
        }
        let bad = |e: Error| FormatError::Template(chain(&e));
        env.add_template_owned(DEFAULT, without_generation_marks(&source.text)).map_err(bad)?;
        if let Some(text) = &source.with_tools {
            env.add_template_owned(WITH_TOOLS, without_generation_marks(text)).map_err(bad)?;
        }
        Ok(Self {
            env,
            has_tool_variant: source.with_tools.is_some(),
            response_source: source.response.clone(),
            response: OnceLock::new(),
        })
    }

    pub(super) fn parse(&self, response: &Response) -> Result<ParsedResponse, FormatError> {
        let template = self.response.get_or_init(|| ResponseTemplate::compile(&self.response_source));
        template.as_ref().map_err(String::clone).and_then(|it| it.parse(response)).map_err(FormatError::Render)
    }

    /// Variables that the template's variants read without having set them.
    pub(super) fn reads(&self) -> HashSet<String> {
        let mut names = HashSet::new();
        for (_, template) in self.env.templates() {
            names.extend(template.undeclared_variables(false));
            names.extend(defaulted(template.source()).map(str::to_owned));
        }
        names
    }

    pub(super) fn render(
        &self,
        messages: &[Value],
        context: &TemplateContext,
        gen_prompt: bool,
    ) -> Result<String, FormatError> {
        let TemplateContext { tools, variables } = context;
        let name = if self.has_tool_variant && tools.is_true() { WITH_TOOLS } else { DEFAULT };
        let template = self.env.get_template(name).map_err(|e| FormatError::Template(chain(&e)))?;
        let mut variables = variables.clone();
        variables.entry("documents".to_owned()).or_insert_with(|| Value::from(()));
        let render = move || {
            template.render(context! {
                messages => messages,
                tools => tools,
                add_generation_prompt => gen_prompt,
                ..Value::from(variables)
            })
        };
        stacker::grow(STACK_LEN_BYTES, render).map_err(|e| FormatError::Render(chain(&e)))
    }
}

/// The variables that get a default by `{% set x = x if x is defined else … %}`. minijinja counts them as set before
/// they are read.
fn defaulted(source: &str) -> impl Iterator<Item = &str> {
    source.split("{%").filter_map(|tag| {
        let statement = tag.split_once("%}")?.0.trim_start_matches(['-', '+']).trim_start();
        let (name, value) = statement.strip_prefix("set ")?.split_once('=')?;
        value.split(|c: char| !c.is_alphanumeric() && c != '_').find(|word| *word == name.trim())
    })
}

/// Replaces `transformers`' own block `generation`, which marks an assistant's text, by a block that always holds: the
/// control of white space around it stays.
fn without_generation_marks(source: &str) -> String {
    let mut out = String::with_capacity(source.len());
    let mut rest = source;
    while let Some(start) = rest.find("{%") {
        let (before, tag) = rest.split_at(start);
        out.push_str(before);
        // The search starts after the opening, as `{%}` closes no tag.
        let Some(end) = tag[2..].find("%}").map(|end| end + 2) else {
            rest = tag;
            break;
        };
        let (tag, after) = tag.split_at(end + 2);
        let inner = tag[2..tag.len() - 2].trim_matches(['-', '+']).trim();
        match inner {
            "generation" => out.push_str(&tag.replace("generation", "if true")),
            "endgeneration" => out.push_str(&tag.replace("endgeneration", "endif")),
            _ => out.push_str(tag),
        }
        rest = after;
    }
    out.push_str(rest);
    out
}

/// A template error in one line: the message of `raise_exception` alone, others with their place.
fn chain(e: &Error) -> String {
    match (e.kind(), e.detail()) {
        (ErrorKind::InvalidOperation, Some(detail)) => detail.to_owned(),
        _ => e.to_string(),
    }
}

/// The local time by a format of C's `strftime`, as `datetime.now().strftime(format)`.
fn strftime_now(format: &str) -> Result<String, Error> {
    let mut out = String::new();
    // chrono reports an unknown directive only while it writes.
    write!(out, "{}", chrono::Local::now().format(format)).map_err(|e| {
        Error::new(ErrorKind::InvalidOperation, format!("strftime_now: no such format: {format}")).with_source(e)
    })?;
    Ok(out)
}

/// Most spaces of a level of JSON.
const INDENT_MAX: usize = 16;

/// `tojson` as `transformers` defines it: Python's `json.dumps(ensure_ascii=False)`. minijinja's own escapes HTML.
fn tojson(value: &Value, kwargs: Kwargs) -> Result<String, Error> {
    let bad = |reason: String| Error::new(ErrorKind::BadSerialization, format!("tojson: {reason}"));
    let separators = match kwargs.get::<Option<Vec<String>>>("separators")? {
        None => None,
        Some(list) => {
            let wrong = |list: Vec<String>| bad(format!("separators: expected two texts, got {}", list.len()));
            Some(<[String; 2]>::try_from(list).map_err(wrong)?)
        }
    };
    let indent = kwargs.get::<Option<usize>>("indent")?;
    if indent.is_some_and(|spaces| spaces > INDENT_MAX) {
        return Err(bad(format!("indent: expected at most {INDENT_MAX} spaces")));
    }
    let style = JsonStyle {
        indent,
        separators,
        sort_keys: kwargs.get::<Option<bool>>("sort_keys")?.unwrap_or(false),
        ensure_ascii: kwargs.get::<Option<bool>>("ensure_ascii")?.unwrap_or(false),
    };
    kwargs.assert_all_used()?;
    if value.is_undefined() {
        return Err(Error::new(ErrorKind::UndefinedError, "tojson of an undefined value"));
    }
    python::json(value, style).map_err(bad)
}
