//! The `response_template` of `tokenizer_config.json`, in the format of `transformers`: patterns that divide a completion
//! into reasoning, content and tool calls. They come with the model, so a node compiles and runs them only in the process
//! of [`super::template_worker`].

mod call_list;
mod content;

use content::ContentParser;
use fancy_regex::{Captures, Regex, RegexBuilder};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The names that templates give the field with the reasoning.
pub(super) const REASONING_FIELDS: [&str; 3] = ["reasoning_content", "thinking", "reasoning"];
/// A search backtracks at least once for each character that it passes.
const BACKTRACKS_MAX: usize = 20_000_000;

/// A completion with its special tokens.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Response {
    /// The end of the prompt, which may already have opened a field.
    pub(super) prompt_end: String,
    pub(super) completion: String,
    /// Empty if the completion was cut off.
    pub(super) stop_token: String,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ParsedResponse {
    pub(super) reasoning: String,
    pub(super) content: String,
    pub(super) calls: Vec<ParsedCall>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ParsedCall {
    pub(super) name: String,
    #[serde(default)]
    pub(super) arguments: Map<String, Value>,
}

#[derive(Debug)]
pub(super) struct ResponseTemplate {
    /// Matches where the assistant's message begins in a prompt.
    start: Regex,
    fields: Vec<Field>,
}

#[derive(Debug)]
struct Field {
    name: String,
    /// `None` for the field that takes the text between the others.
    open: Option<Regex>,
    close: Option<Regex>,
    content: ContentParser,
    /// The text between its occurrences.
    join: String,
    transform: Value,
    transform_each: bool,
}

/// Compiles a pattern of Python's `regex` module, in which a dot also matches line breaks.
fn compile(pattern: &str) -> Result<Regex, String> {
    let pattern = format!("(?s){}", pattern.replace(r"\Z", r"\z"));
    RegexBuilder::new(&pattern).backtrack_limit(BACKTRACKS_MAX).build().map_err(|e| e.to_string())
}

/// The delimiter that `table` gives as one or several texts under `key`, or as a pattern under `{key}_pattern`.
fn delimiter(table: &Value, key: &str) -> Result<Option<Regex>, String> {
    if let Some(pattern) = table[format!("{key}_pattern")].as_str() {
        return compile(pattern).map(Some).map_err(|e| format!("{key}_pattern: {e}"));
    }
    let Some(given) = table.get(key) else { return Ok(None) };
    let texts: Option<Vec<&str>> = items(given).iter().map(Value::as_str).collect();
    let mut texts = texts.ok_or_else(|| format!("{key}: expected a text or a list of texts, got {given}"))?;
    texts.sort_by_key(|text| std::cmp::Reverse(text.len()));
    compile(&texts.into_iter().map(fancy_regex::escape).collect::<Vec<_>>().join("|")).map(Some)
}

/// The items of a list, or any other value as the only item.
fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// The match of a delimiter.
struct DelimiterMatch {
    start: usize,
    end: usize,
    groups: Map<String, Value>,
}

fn find(pattern: Option<&Regex>, text: &str, from: usize) -> Result<Option<DelimiterMatch>, String> {
    let Some(pattern) = pattern else { return Ok(None) };
    let read = |captures: Captures<'_>| {
        let whole = captures.get(0)?;
        let group = |name: &str| Some((name.to_owned(), captures.name(name)?.as_str().into()));
        let groups = pattern.capture_names().flatten().filter_map(group).collect();
        Some(DelimiterMatch { start: whole.start(), end: whole.end(), groups })
    };
    Ok(pattern.captures_from_pos(text, from).map_err(|e| e.to_string())?.and_then(read))
}

impl ResponseTemplate {
    pub(super) fn compile(template: &Value) -> Result<Self, String> {
        if template.get("version").is_some_and(|version| *version != 1) {
            return Err(format!("version: expected 1, got {}", template["version"]));
        }
        let start = delimiter(template, "start_anchor")?.ok_or("expected start_anchor or start_anchor_pattern")?;
        let fields = template["fields"].as_object().ok_or("fields: expected an object")?;
        let field =
            |(name, table): (&String, &Value)| Field::compile(name, table).map_err(|e| format!("fields.{name}.{e}"));
        Ok(Self { start, fields: fields.iter().map(field).collect::<Result<_, _>>()? })
    }

    pub(super) fn parse(&self, response: &Response) -> Result<ParsedResponse, String> {
        let Response { prompt_end, completion, stop_token } = response;
        let anchor = self.start.find_iter(prompt_end).map_while(Result::ok).last();
        let text = [anchor.map_or("", |anchor| &prompt_end[anchor.end()..]), completion, stop_token].concat();
        // A delimiter may include the stop token, but no field's text does.
        let text_end = text.len() - stop_token.len();
        let between = |from: usize, to: usize| &text[from.min(text_end)..to.min(text_end)];
        let rest_field = self.fields.iter().find(|field| field.open.is_none());
        let mut parsed = ParsedResponse::default();
        let mut at = 0;
        while at < text_end {
            let next = self.next_delimiter(&text, at)?;
            let rest = between(at, next.as_ref().map_or(text_end, |(_, found)| found.start));
            if let Some(field) = rest_field.filter(|_| !rest.is_empty()) {
                field.add(rest, Map::new(), &mut parsed)?;
            }
            let Some((field, DelimiterMatch { mut end, mut groups, .. })) = next else { break };
            if field.open.is_some() {
                let close = find(field.close.as_ref(), &text, end)?;
                let close = close.unwrap_or(DelimiterMatch { start: text.len(), end: text.len(), groups: Map::new() });
                groups.extend(close.groups);
                field.add(between(end, close.start), groups, &mut parsed)?;
                end = close.end;
            }
            if end == at {
                return Err(format!("fields.{}: its delimiters match without taking any text", field.name));
            }
            at = end;
        }
        Ok(parsed)
    }

    /// The first opening of a field, or the end of the field without an opening. Of several at one place, the longest.
    fn next_delimiter(&self, text: &str, from: usize) -> Result<Option<(&Field, DelimiterMatch)>, String> {
        let mut all = Vec::new();
        for field in &self.fields {
            all.extend(find(field.open.as_ref().or(field.close.as_ref()), text, from)?.map(|found| (field, found)));
        }
        Ok(all
            .into_iter()
            .min_by_key(|(field, found)| (found.start, std::cmp::Reverse(found.end), field.open.is_none())))
    }
}

impl Field {
    fn compile(name: &str, table: &Value) -> Result<Self, String> {
        Ok(Self {
            name: name.to_owned(),
            open: delimiter(table, "open")?,
            close: delimiter(table, "close")?,
            content: ContentParser::compile(&table["content"], &table["content_args"])
                .map_err(|e| format!("content: {e}"))?,
            join: table["join"].as_str().unwrap_or_default().to_owned(),
            transform: table["transform"].clone(),
            transform_each: table["transform_each"] == true,
        })
    }

    /// Adds one occurrence of the field. `groups` are the named groups of its delimiters.
    fn add(&self, text: &str, groups: Map<String, Value>, parsed: &mut ParsedResponse) -> Result<(), String> {
        let value = self.transformed(self.content.parse(text)?, groups)?;
        if self.name == "tool_calls" {
            for call in items(&value) {
                let call = ParsedCall::deserialize(call.get("function").unwrap_or(call));
                parsed.calls.push(call.map_err(|e| format!("fields.tool_calls: {e}"))?);
            }
            return Ok(());
        }
        // The APIs have no place for further fields, so their text becomes content.
        let is_reasoning = REASONING_FIELDS.contains(&self.name.as_str());
        let so_far = if is_reasoning { &mut parsed.reasoning } else { &mut parsed.content };
        if !so_far.is_empty() {
            so_far.push_str(&self.join);
        }
        so_far.push_str(value.as_str().unwrap_or(text));
        Ok(())
    }

    fn transformed(&self, content: Value, mut variables: Map<String, Value>) -> Result<Value, String> {
        if self.transform.is_null() {
            return Ok(content);
        }
        if !self.transform_each {
            variables.insert("content".into(), content);
            return filled(&self.transform, &variables.into());
        }
        let each = |item: &Value| {
            let own = item.as_object().cloned().unwrap_or_default();
            filled(&self.transform, &variables.clone().into_iter().chain(own).collect())
        };
        items(&content).iter().map(each).collect()
    }
}

/// `shape` with a variable's value in place of each text such as `{name}` or `{content.args}`.
fn filled(shape: &Value, variables: &Value) -> Result<Value, String> {
    let path =
        shape.as_str().and_then(|text| text.strip_prefix('{')?.strip_suffix('}')).filter(|path| !path.is_empty());
    match (shape, path) {
        (_, Some(path)) => {
            let value = path.split('.').try_fold(variables, |value, key| value.get(key));
            value.cloned().ok_or_else(|| format!("transform: nothing is named {path}"))
        }
        (Value::Array(items), _) => items.iter().map(|item| filled(item, variables)).collect(),
        (Value::Object(map), _) => map.iter().map(|(key, item)| Ok((key.clone(), filled(item, variables)?))).collect(),
        _ => Ok(shape.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn responses_are_parsed_as_by_transformers() {
        #[derive(Deserialize)]
        struct Case {
            template: Value,
            response: Response,
            parsed: Option<ParsedResponse>,
        }
        let cases: Vec<Case> = serde_json::from_str(include_str!("../../../../tests/goldens/responses.json")).unwrap();
        assert!(!cases.is_empty());
        for Case { template, response, parsed } in cases {
            assert_eq!(ResponseTemplate::compile(&template).unwrap().parse(&response).ok(), parsed, "{response:?}");
        }
    }

    #[test]
    fn a_faulty_template_is_named_and_never_loops() {
        let error = |field: Value| {
            let template = ResponseTemplate::compile(&json!({ "start_anchor": "A", "fields": { "content": field } }));
            template
                .and_then(|it| it.parse(&Response { completion: "a".repeat(64), ..Response::default() }))
                .unwrap_err()
        };
        assert!(error(json!({ "open_pattern": "(" })).starts_with("fields.content.open_pattern: "));
        assert!(error(json!({ "content": "yaml" })).ends_with(r#"got "yaml""#));
        assert!(error(json!({ "open_pattern": "", "close_pattern": "" })).contains("without taking any text"));
        assert!(error(json!({ "open_pattern": r"(a|(?=a)a)+\1b" })).contains("backtracking"));
    }
}
