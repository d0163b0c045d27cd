//! The parsers that a response template can name for the text of a field.

use super::{call_list, compile};
use fancy_regex::Regex;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::{HashMap, HashSet};

#[derive(Debug)]
pub(super) struct ContentParser {
    syntax: Syntax,
    /// Whether texts lose the white space at their ends.
    strips: bool,
}

#[derive(Debug)]
enum Syntax {
    Text,
    Number,
    Bool,
    Json(JsonDialect),
    Tags(Box<Tags>),
    Lines { line_separator: String, key_separator: String, values: Box<ContentParser> },
    PythonCalls,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct JsonDialect {
    unquoted_keys: bool,
    /// Further quotes, between which nothing is escaped.
    string_delims: Vec<(String, String)>,
    allow_non_json: bool,
}

#[derive(Debug)]
struct Tags {
    /// Has the groups `key` and `value`.
    pattern: Regex,
    values: ContentParser,
    /// A group of the pattern whose text chooses another parser for the value.
    choosing_group: String,
    chosen_values: HashMap<String, ContentParser>,
    merges_duplicates: bool,
}

impl ContentParser {
    pub(super) fn compile(name: &Value, arguments: &Value) -> Result<Self, String> {
        let text = |key: &str, default: &str| arguments[key].as_str().unwrap_or(default).to_owned();
        let syntax = match name.as_str().unwrap_or("text") {
            "text" => Syntax::Text,
            "int" | "float" => Syntax::Number,
            "bool" => Syntax::Bool,
            "json" => Syntax::Json(Option::deserialize(arguments).map_err(|e| e.to_string())?.unwrap_or_default()),
            "xml-inline" => Syntax::Tags(Box::new(Tags::compile(arguments)?)),
            "kv-lines" => Syntax::Lines {
                line_separator: text("line_sep", "\n"),
                key_separator: text("kv_sep", ":"),
                values: Box::new(Self::of_values(&arguments["value_parser"])?),
            },
            "python-call-list" => Syntax::PythonCalls,
            _ => {
                return Err(format!(
                    "expected text, int, float, bool, json, xml-inline, kv-lines or python-call-list, got {name}"
                ));
            }
        };
        Ok(Self { syntax, strips: arguments["strip"] != false })
    }

    /// Values without a parser stay exactly as they are.
    fn of_values(table: &Value) -> Result<Self, String> {
        if table.is_null() {
            return Ok(Self { syntax: Syntax::Text, strips: false });
        }
        Self::compile(&table["name"], &table["args"])
    }

    fn stripped<'a>(&self, text: &'a str) -> &'a str {
        if self.strips { text.trim() } else { text }
    }

    pub(super) fn parse(&self, text: &str) -> Result<Value, String> {
        match &self.syntax {
            Syntax::Text => Ok(self.stripped(text).into()),
            Syntax::Number => serde_json::from_str(text).map(Value::Number).map_err(|e| e.to_string()),
            Syntax::Bool => Ok(matches!(self.stripped(text).to_lowercase().as_str(), "true" | "1").into()),
            Syntax::Json(dialect) => match serde_json::from_str(&dialect.to_json(text)) {
                Err(_) if dialect.allow_non_json => Ok(self.stripped(text).into()),
                parsed => parsed.map_err(|e| e.to_string()),
            },
            Syntax::Tags(tags) => tags.parse(text),
            Syntax::Lines { line_separator, key_separator, values } => {
                let pairs = text.split(line_separator).filter_map(|line| line.split_once(key_separator));
                pairs.map(|(key, value)| Ok((self.stripped(key), values.parse(self.stripped(value))?))).collect()
            }
            Syntax::PythonCalls => call_list::parse(text).ok_or_else(|| "expected a list of calls in Python".into()),
        }
    }
}

impl JsonDialect {
    fn to_json(&self, text: &str) -> String {
        let mut json = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(first) = rest.chars().next() {
            if let Some((string, after)) = self.string_at(rest) {
                json += &Value::from(string).to_string();
                rest = after;
                continue;
            }
            let word_len = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
            let (word, after) = rest.split_at(word_len.max(first.len_utf8()));
            let is_key = self.unquoted_keys && word_len > 0 && after.trim_start().starts_with(':');
            let quote = if is_key { "\"" } else { "" };
            json.extend([quote, word, quote]);
            rest = after;
        }
        json
    }

    /// The string with which `text` begins, in any quotes, and the text after it.
    fn string_at<'a>(&self, text: &'a str) -> Option<(String, &'a str)> {
        let mut quotes = self.string_delims.iter().filter(|(open, _)| !open.is_empty());
        if let Some((string, rest)) = quotes.find_map(|(open, close)| text.strip_prefix(open)?.split_once(close)) {
            return Some((string.to_owned(), rest));
        }
        text.strip_prefix('"')?;
        let mut strings = serde_json::Deserializer::from_str(text).into_iter();
        Some((strings.next()?.ok()?, &text[strings.byte_offset()..]))
    }
}

impl Tags {
    fn compile(arguments: &Value) -> Result<Self, String> {
        let choice = &arguments["value_parser_by"];
        let chosen = choice["parsers"].as_object().into_iter().flatten();
        let chosen = chosen.map(|(text, table)| Ok((text.clone(), ContentParser::of_values(table)?)));
        Ok(Self {
            pattern: compile(arguments["tag_pattern"].as_str().ok_or("expected a tag_pattern for xml-inline")?)?,
            values: ContentParser::of_values(&arguments["value_parser"])?,
            choosing_group: choice["group"].as_str().unwrap_or_default().to_owned(),
            chosen_values: chosen.collect::<Result<_, String>>()?,
            merges_duplicates: arguments["merge_duplicates"] == true,
        })
    }

    fn parse(&self, text: &str) -> Result<Value, String> {
        let mut members = Map::new();
        let mut merged = HashSet::new();
        for captures in self.pattern.captures_iter(text) {
            let captures = captures.map_err(|e| e.to_string())?;
            let group = |name: &str| captures.name(name).map(|found| found.as_str());
            let key = group("key").ok_or("tag_pattern: expected a group named key")?;
            let parser = group(&self.choosing_group).and_then(|text| self.chosen_values.get(text));
            let value = parser.unwrap_or(&self.values).parse(group("value").unwrap_or_default())?;
            match members.get_mut(key).filter(|_| self.merges_duplicates) {
                Some(Value::Array(earlier)) if merged.contains(key) => earlier.push(value),
                Some(earlier) => {
                    *earlier = json!([earlier.take(), value]);
                    merged.insert(key);
                }
                None => drop(members.insert(key.to_owned(), value)),
            }
        }
        Ok(members.into())
    }
}
