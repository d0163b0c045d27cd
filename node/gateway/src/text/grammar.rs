//! Grammars for answers with a required form: JSON by a schema, or calls of tools in the model's own form.
//!
//! They are written in llguidance's dialect of Lark, in which `%json` is a schema. The serving node compiles them.

use super::enforceable::enforceable;
use super::nullable;
use super::tools::{CALL_CLOSE, CALL_OPEN, CALL_TOKEN, MISTRAL_ARGUMENTS, MISTRAL_TAG, ThoughtTags, gemma};
use super::{ChatFormat, Thinking, ToolFormat};
use serde_json::{Map, Value, json};
use starling_protocol::wire::GRAMMAR_LEN_BYTES_MAX;
use std::cmp::Reverse;
use std::fmt::Write as _;

/// A function that may be called.
#[derive(Clone, Copy, Debug)]
pub struct Function<'a> {
    pub name: &'a str,
    /// JSON schema of its arguments; `None`: it takes none.
    pub parameters: Option<&'a Value>,
    /// Whether every keyword of the schema must hold.
    pub strict: bool,
}

/// A JSON schema that an answer must match.
#[derive(Clone, Debug, PartialEq)]
pub struct Output {
    pub schema: Value,
    /// Whether keywords that cannot be enforced are refused instead of left out.
    pub strict: bool,
}

/// The required form of an answer.
#[derive(Clone, Debug, Default)]
pub struct Form<'a> {
    /// Functions that may be called.
    pub functions: Vec<Function<'a>>,
    /// Whether the model knows further functions, which may not be called.
    pub only_these: bool,
    /// Whether there must be a call. Otherwise text or `output` may take its place.
    pub must_call: bool,
    /// Whether there may be at most one call.
    pub one_call: bool,
    /// Required form of an answer without calls; `None`: any text.
    pub output: Option<&'a Output>,
    /// The reasoning that may, or must, come first.
    pub thoughts: Thinking,
}

/// The rules of a grammar so far.
pub(super) struct Rules(String);

impl Rules {
    pub(super) fn add(&mut self, name: &str, body: &str) {
        let _ = writeln!(self.0, "{name}: {body}");
    }

    /// Adds the rules `call`, which is `opens` and the rule `body`, and `mixed`, for calls within text.
    pub(super) fn add_call_and_mixed(&mut self, opens: &str, one_call: bool) {
        self.add("call", &format!("{opens} body"));
        let times = if one_call { "?" } else { "*" };
        if opens.is_empty() {
            self.add("PLAIN", r"/([^\s{\[](?s:.*))?/");
            self.add("mixed", "calls | PLAIN");
        } else if opens.starts_with('<') {
            // A special token is never part of a text; a tag that is text ends the text before it.
            self.add("mixed", &format!("TEXT (call TEXT){times}"));
        } else {
            self.add("opening[lazy]", &format!("TEXT {opens}"));
            self.add("mixed", &format!("(opening body){times} TEXT"));
        }
    }

    /// Refuses the grammar if it has grown too long.
    pub(super) fn check(&self) -> Result<(), String> {
        Self::check_len(self.0.len())
    }

    /// Refuses a grammar, or a part of one, that is too long to be sent to a server.
    pub(super) fn check_len(len: usize) -> Result<(), String> {
        if len <= GRAMMAR_LEN_BYTES_MAX {
            return Ok(());
        }
        Err(format!("expected schemas of at most {GRAMMAR_LEN_BYTES_MAX} bytes together, got {len}"))
    }
}

/// Adds the white space that models write: one line, with a space after commas and colons or without. A fixed form also
/// keeps a weak model from writing white space for ever.
pub(super) fn spaced(mut schema: Map<String, Value>, strict: bool) -> Value {
    let style = json!({
        "whitespace_flexible": false, "item_separator": ", ?", "key_separator": ": ?", "lenient": !strict,
    });
    schema.insert("x-guidance".into(), style);
    Value::Object(schema)
}

/// Keywords whose meaning depends on properties beside them or in other subschemas.
const COMBINING: [&str; 8] = [
    "additionalProperties",
    "patternProperties",
    "unevaluatedProperties",
    "anyOf",
    "oneOf",
    "allOf",
    "$ref",
    "$dynamicRef",
];

/// Forbids further properties in objects that name theirs. The answer still matches the schema, and a model does not
/// invent properties.
fn close(schema: &mut Value) {
    let Value::Object(map) = schema else { return };
    let named = map.contains_key("properties");
    let combined = COMBINING.iter().any(|k| map.contains_key(*k));
    if named && !combined {
        map.insert("additionalProperties".into(), false.into());
    }
    for (key, value) in map.iter_mut() {
        match (key.as_str(), value) {
            ("properties" | "$defs" | "definitions", Value::Object(all)) => all.values_mut().for_each(close),
            ("items", value) => close(value),
            ("anyOf" | "oneOf" | "prefixItems", Value::Array(all)) if !named => all.iter_mut().for_each(close),
            _ => {}
        }
    }
}

fn closed(schema: &Value) -> Map<String, Value> {
    let mut schema = schema.clone();
    // Each part of an `allOf` must allow the properties that the other parts define.
    if !schema.to_string().contains("\"allOf\"") {
        close(&mut schema);
    }
    match schema {
        Value::Object(map) => map,
        // `true` and `false` are schemas too.
        other => Map::from_iter([("allOf".to_owned(), json!([other]))]),
    }
}

/// The schema that the grammar enforces.
pub(super) fn asked(schema: &Value, strict: bool) -> Map<String, Value> {
    if strict { closed(schema) } else { enforceable(closed(schema)) }
}

impl Function<'_> {
    /// Schema of the arguments, which are an object whatever the tool's schema says.
    pub(super) fn schema(&self) -> Value {
        let nothing = json!({ "type": "object", "properties": {}, "additionalProperties": false });
        let mut schema = asked(self.parameters.unwrap_or(&nothing), self.strict);
        schema.entry("type").or_insert_with(|| "object".into());
        spaced(schema, self.strict)
    }
}

/// A text in Lark's notation, which is that of JSON.
pub(super) fn literal(text: &str) -> String {
    Value::from(text).to_string()
}

impl ChatFormat {
    /// The grammar for `form`; `None` if any text will do.
    ///
    /// # Errors
    /// The reason why the schemas make no grammar, for the caller who sent them.
    pub fn grammar(&self, form: &Form<'_>) -> Result<Option<String>, String> {
        let bound_calls = form.must_call || form.only_these || form.functions.iter().any(|f| f.strict);
        if form.output.is_none() && !bound_calls {
            return Ok(None);
        }
        let mut rules = Rules(String::from("TEXT: /(?s:.*)/\n"));
        if !form.functions.is_empty() {
            let schemas: Vec<_> = form.functions.iter().map(|f| f.parameters.map(nullable::spelled_out)).collect();
            let functions = form.functions.iter().zip(&schemas);
            let functions = functions.map(|(f, schema)| Function { parameters: schema.as_ref(), ..*f }).collect();
            self.calls(&Form { functions, ..*form }, &mut rules)?;
        }
        if let Some(output) = form.output {
            let header = self.tool_format.headers().map(|it| self.spelled(it.answer) + " ").unwrap_or_default();
            let schema = spaced(asked(&nullable::spelled_out(&output.schema), output.strict), output.strict);
            rules.add("output", &format!("{header}%json {schema}"));
        }
        let answer = match (form.functions.is_empty(), form.output) {
            _ if form.must_call => "calls",
            (true, _) => "output",
            (false, Some(_)) => "calls | output",
            (false, None) => "mixed",
        };
        rules.add("answer", answer);
        let thoughts = form.thoughts;
        let ThoughtTags { open, label, close, .. } = self.thought_tags;
        let (opens, closes) = (self.spelled(&[open, label].concat()), self.spelled(close));
        let lazy = |body: String| match closes.starts_with('<') {
            true => ("thoughts", body),
            false => ("thoughts[lazy]", body),
        };
        match thoughts {
            Thinking::Never => rules.add("start", "answer"),
            Thinking::Sampled => {
                let (name, body) = lazy(format!("{opens} TEXT {closes}"));
                rules.add(name, &body);
                rules.add(
                    "start",
                    if self.thought_tags.is_message { "thoughts? answer" } else { "(thoughts GAP?)? answer" },
                );
            }
            Thinking::Opened => {
                let (name, body) = lazy(format!("TEXT {closes}"));
                rules.add(name, &body);
                rules.add("start", "thoughts GAP? answer");
            }
        }
        if thoughts != Thinking::Never {
            rules.add("GAP", r"/[ \t\r\n]{1,4}/");
        }
        rules.check()?;
        Ok(Some(rules.0))
    }

    /// A text in Lark's notation, with the special tokens in it by their ids.
    pub(super) fn spelled(&self, text: &str) -> String {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((at, Reverse(len), id)) = self.first_special(rest) {
            parts.extend((at > 0).then(|| literal(&rest[..at])));
            parts.push(format!("<[{id}]>"));
            rest = &rest[at + len..];
        }
        parts.extend((!rest.is_empty() || parts.is_empty()).then(|| literal(rest)));
        parts.join(" ")
    }

    /// The place, length and id of the first special token in `text`; of several at one place, the longest.
    fn first_special(&self, text: &str) -> Option<(usize, Reverse<usize>, u32)> {
        let specials = self.tags.iter().filter(|(_, token)| !token.is_empty());
        specials.filter_map(|(id, token)| Some((text.find(token)?, Reverse(token.len()), *id))).min()
    }

    /// Adds the rules `calls`, for calls alone, and `mixed`, for calls within text.
    fn calls(&self, form: &Form<'_>, rules: &mut Rules) -> Result<(), String> {
        let format = self.tool_format();
        if let Some(headers) = format.headers() {
            return self.channel_calls(headers, form, rules);
        }
        if let Some(list) = format.call_list() {
            return self.pythonic_calls(list, form, rules);
        }
        // The opening of a call is separate from its body, since the rule for text contains it.
        let opens = match (format.dialect(), format) {
            (Some(dialect), _) => {
                self.xml_text(dialect, rules);
                self.spelled(dialect.opening())
            }
            (None, ToolFormat::Hermes) => self.spelled(CALL_OPEN),
            (None, ToolFormat::StarlingByte) => self.spelled(CALL_TOKEN),
            (None, ToolFormat::MistralArgs) => self.spelled(MISTRAL_TAG),
            (None, ToolFormat::Gemma4) => {
                self.gemma_values(rules);
                self.spelled(gemma::OPEN)
            }
            (None, _) => String::new(),
        };
        let mut bodies = Vec::with_capacity(form.functions.len());
        for (i, function) in form.functions.iter().enumerate() {
            let name = format!("call_{i}");
            let arguments = || format!("%json {}", function.schema());
            let object = |key: &str| {
                let head = format!("{{\"name\": {}, \"{key}\": ", Value::from(function.name));
                format!("{} {}", literal(&head), arguments())
            };
            let body = match (format.dialect(), format) {
                (Some(dialect), _) => self.xml_call(dialect, function)?,
                (None, ToolFormat::Hermes) => {
                    format!(r#""\n" {} "}}\n" {}"#, object("arguments"), self.spelled(CALL_CLOSE))
                }
                (None, ToolFormat::StarlingByte) => format!("{} {}", literal(function.name), arguments()),
                (None, ToolFormat::Gemma4) => {
                    let head = literal(&[&gemma::HEAD[gemma::OPEN.len()..], function.name].concat());
                    format!("{head} {} {}", self.gemma_arguments(function, &name, rules)?, self.spelled(gemma::CLOSE))
                }
                (None, ToolFormat::Mistral) => {
                    format!(r#"{} /, "id": "[a-zA-Z0-9]{{9}}"/? "}}""#, object("arguments"))
                }
                (None, ToolFormat::MistralArgs) => {
                    format!("{} {} {}", literal(function.name), self.spelled(MISTRAL_ARGUMENTS), arguments())
                }
                (None, ToolFormat::Llama3) => format!(r#"{} "}}""#, object("parameters")),
                (None, _) => format!(r#"{} "}}""#, object("arguments")),
            };
            rules.add(&name, &body);
            rules.check()?;
            bodies.push(name);
        }
        rules.add("body", &bodies.join(" | "));
        let several = match format {
            ToolFormat::Mistral => {
                let more = if form.one_call { "" } else { r#"(", " call)*"# };
                &format!(r#"{} "[" call {more} "]""#, self.spelled(MISTRAL_TAG))
            }
            _ if form.one_call => "call",
            ToolFormat::Hermes | ToolFormat::QwenXml | ToolFormat::MiniCpmXml | ToolFormat::Glm45 => {
                r#"call ("\n" call)*"#
            }
            ToolFormat::StarlingByte | ToolFormat::Gemma4 | ToolFormat::Glm47 | ToolFormat::MistralArgs => "call+",
            ToolFormat::Llama3 => r#"call ("; " call)*"#,
            _ => r#"call | "[" call (", " call)* "]""#,
        };
        rules.add("calls", several);
        rules.add_call_and_mixed(&opens, form.one_call);
        Ok(())
    }
}
