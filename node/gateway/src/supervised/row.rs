//! The forms in which datasets have transcripts and prompts.

use super::messages::{as_openai, has_rounded_argument, tools_of};
use super::{Difference, Note, TranscriptError};
use crate::api::images;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use starling_protocol::task_line::columns;
use std::collections::BTreeSet;

/// verl's datasets have this text where an image goes.
const VERL_MARK: &str = "<image>";
/// Marks a message or a `completion` that a limit cut off. It gets no end token, which would teach the model to stop there.
const TRUNCATED: &str = "truncated";

/// A row, as far as it can be read without a model.
#[derive(Debug)]
pub struct Row {
    pub(super) content: Content,
    pub(super) notes: BTreeSet<Note>,
    pub(super) unused_columns: Vec<String>,
}

#[derive(Debug)]
pub(super) enum Content {
    /// The body of a chat request, and the messages that train.
    Chat {
        body: String,
        answers: Vec<TrainedMessage>,
    },
    Text {
        prompt: String,
        completion: String,
        is_truncated: bool,
    },
}

/// A message that trains.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrainedMessage {
    pub(super) at: usize,
    pub(super) is_truncated: bool,
}

/// The columns that have not been read yet.
struct Columns<'a>(Vec<(String, &'a RawValue)>);

impl<'a> Columns<'a> {
    fn of(line: &'a str) -> Result<Self, TranscriptError> {
        let mut all = columns(line).map_err(|e| TranscriptError::Refused(e.to_string()))?;
        all.retain(|(name, value)| name != "id" && value.get() != "null");
        Ok(Self(all))
    }

    /// Spreadsheets often capitalize their headings, so any letter case counts unless the exact name is there too.
    fn position(&self, name: &str) -> Option<usize> {
        let exact = self.0.iter().position(|(own, _)| own == name);
        exact.or_else(|| self.0.iter().position(|(own, _)| own.eq_ignore_ascii_case(name)))
    }

    fn has(&self, name: &str) -> bool {
        self.position(name).is_some()
    }

    /// The first of `names` that has a value. A table's cell may be empty.
    fn first_of(&self, names: &[&'static str]) -> Option<&'static str> {
        names.iter().copied().find(|name| self.position(name).is_some_and(|at| self.0[at].1.get() != "\"\""))
    }

    fn take(&mut self, name: &str) -> Result<Value, TranscriptError> {
        let Some(at) = self.position(name) else { return Ok(Value::Null) };
        serde_json::from_str(self.0.remove(at).1.get()).map_err(|e| TranscriptError::Refused(format!("`{name}`: {e}")))
    }

    /// The messages in a column, or else its value.
    fn messages(&mut self, name: &str) -> Result<Result<Vec<Value>, Value>, TranscriptError> {
        let value = self.take(name)?;
        if value.as_str().is_some_and(|text| text.starts_with("[{'") && text.contains("'role': '")) {
            return Err(TranscriptError::Refused(format!(
                "`{name}`: expected messages in JSON, got them as Python prints them, which `to_csv` does; save the table \
                 with to_json(…, orient=\"records\", lines=True) or to_parquet"
            )));
        }
        Ok(messages_in(value))
    }

    fn text(&mut self, name: &str) -> Result<String, TranscriptError> {
        match self.take(name)? {
            Value::Null => Ok(String::new()),
            Value::String(text) => Ok(text),
            Value::Number(number) => Ok(number.to_string()),
            other => Err(TranscriptError::value(name, "a text", &other)),
        }
    }

    fn names(&self) -> Vec<String> {
        let is_empty = |name: &str, value: &str| value == "\"\"" || name == "images" && value == "[]";
        self.0.iter().filter(|(name, value)| !is_empty(name, value.get())).map(|(name, _)| name.clone()).collect()
    }
}

/// Tables hold lists and objects as JSON strings.
pub(super) fn decoded(value: Value) -> Value {
    match &value {
        Value::String(text) if text.trim().is_empty() => Value::Null,
        Value::String(text) => serde_json::from_str(text).unwrap_or(value),
        _ => value,
    }
}

/// The messages in `value`, or `value` again if it has none.
fn messages_in(value: Value) -> Result<Vec<Value>, Value> {
    let is_message = |message: &Value| message.get("role").or_else(|| message.get("from")).is_some();
    match value {
        Value::Array(messages) => Ok(messages.into_iter().map(decoded).collect()),
        Value::String(ref text) => {
            serde_json::from_str(text).ok().filter(|all: &Vec<Value>| all.iter().any(is_message)).ok_or(value)
        }
        other => Err(other),
    }
}

fn has_role(message: &Value, role: &str) -> bool {
    ["role", "from"].iter().any(|key| message[key].as_str().is_some_and(|written| written.eq_ignore_ascii_case(role)))
}

fn message(role: &str, content: &str) -> Value {
    json!({ "role": role, "content": content })
}

impl Row {
    /// Reads a transcript: a conversation in OpenAI's or ShareGPT's form, `prompt` and `completion` as messages or as
    /// texts, or Alpaca's `instruction`, `input` and `output`.
    ///
    /// # Errors
    /// [`TranscriptError`] for a row in no such form, or without an assistant's message.
    pub fn read(line: &str) -> Result<Self, TranscriptError> {
        let (mut columns, mut notes) = (Columns::of(line)?, BTreeSet::new());
        let mut differs = |difference| notes.insert(Note::UnlikeTrl(difference));
        let (mut messages, mut given) = if let Some(name) = columns.first_of(&["messages", "conversations"]) {
            let messages = columns.messages(name)?;
            (messages.map_err(|got| TranscriptError::value(name, "a list of messages", &got))?, 0)
        } else if columns.has("prompt") && columns.has("completion") {
            match (columns.messages("prompt")?, columns.messages("completion")?) {
                (Ok(prompt), Ok(completion)) => {
                    let given = prompt.len();
                    ([prompt, completion].concat(), given)
                }
                (Err(Value::String(prompt)), Err(Value::String(completion))) => {
                    let is_truncated = columns.take(TRUNCATED)? == true;
                    if is_truncated {
                        differs(Difference::Reads(TRUNCATED));
                    }
                    return Ok(Self {
                        content: Content::Text { prompt, completion, is_truncated },
                        notes,
                        unused_columns: columns.names(),
                    });
                }
                (Ok(_), Err(got)) => {
                    return Err(TranscriptError::value("completion", "messages, as in `prompt`", &got));
                }
                (Err(Value::String(_)), Err(got)) => return Err(TranscriptError::value("completion", "a text", &got)),
                (Err(got), _) => {
                    return Err(TranscriptError::value("prompt", "the same type as in `completion`", &got));
                }
            }
        } else if columns.has("instruction") && columns.has("output") {
            differs(Difference::Reads("instruction"));
            (alpaca(&mut columns)?, 0)
        } else {
            return Err(TranscriptError::UnknownForm(columns.names()));
        };
        if messages.len() > given + 1 {
            differs(Difference::AssistantOnly);
        }
        let has_system = messages.first().is_some_and(|first| has_role(first, "system"));
        if let Some(name) = columns.first_of(&["system", "system_prompt"]).filter(|_| !has_system) {
            differs(Difference::Reads(name));
            messages.insert(0, message("system", &columns.text(name)?));
            given += 1;
        }
        let name = columns.first_of(&["tools", "tool_defs", "functions"]).unwrap_or("tools");
        if name != "tools" {
            differs(Difference::Reads(name));
        }
        let (tools, mut answers) = (tools_of(columns.take(name)?, &mut notes), Vec::new());
        for (at, message) in messages.iter_mut().enumerate() {
            let is_truncated = message.as_object_mut().and_then(|it| it.shift_remove(TRUNCATED)) == Some(true.into());
            notes.extend(is_truncated.then_some(Note::UnlikeTrl(Difference::Reads(TRUNCATED))));
            if !as_openai(at, message, &tools, &mut notes)? || at < given.max(1) {
                continue;
            }
            if has_rounded_argument(message, line) {
                notes.insert(Note::RoundedArgument);
            } else {
                answers.push(TrainedMessage { at, is_truncated });
            }
        }
        let roles: Vec<_> = messages[given..].iter().filter_map(|message| message["role"].as_str()).collect();
        if !roles.contains(&"assistant") {
            return Err(TranscriptError::Refused(format!(
                "expected an assistant's message to train on, got the roles {roles:?}"
            )));
        }
        let variables = decoded(columns.take("chat_template_kwargs")?);
        let body = json!({ "model": "", "messages": messages, "tools": tools, "chat_template_kwargs": variables });
        Ok(Self { content: Content::Chat { body: body.to_string(), answers }, notes, unused_columns: columns.names() })
    }

    /// Reads the `prompt` of a task, which the model gets with `tools` where reward functions score it.
    ///
    /// # Errors
    /// [`TranscriptError`] if it is neither a text nor a list of messages.
    pub fn read_prompt(line: &str, takes_images: bool, tools: &[Value]) -> Result<Self, TranscriptError> {
        let (mut columns, mut notes) = (Columns::of(line)?, BTreeSet::new());
        let images = takes_images.then(|| image_column(line)).flatten();
        let images = images.map(|name| check_images(name, &columns.take(name)?)).transpose()?.unwrap_or(0);
        let content = match columns.messages("prompt")? {
            Err(prompt @ Value::String(_)) if images > 0 => {
                return Err(TranscriptError::value("prompt", "messages in a row with images", &prompt));
            }
            Err(Value::String(prompt)) => Content::Text { prompt, completion: String::new(), is_truncated: false },
            Ok(mut messages) => {
                if takes_images {
                    place_images(&mut messages, images)?;
                }
                for (at, message) in messages.iter_mut().enumerate() {
                    as_openai(at, message, &Value::Null, &mut notes)?;
                }
                let variables = decoded(columns.take("chat_template_kwargs")?);
                let body =
                    json!({ "model": "", "messages": messages, "tools": tools, "chat_template_kwargs": variables });
                Content::Chat { body: body.to_string(), answers: Vec::new() }
            }
            Err(_) => return Err(TranscriptError::NoPrompt(columns.names())),
        };
        notes.retain(|note| matches!(note, Note::UnusedKey(_)));
        notes.extend((images > 0).then_some(Note::ImagesNotCounted));
        Ok(Self { content, notes, unused_columns: columns.names() })
    }
}

/// The column with the row's images, in the form in which `datasets` stores them.
pub(super) fn image_column(line: &str) -> Option<&'static str> {
    let mut columns = Columns::of(line).ok()?;
    let is_image = |value: Value| value.get(0).unwrap_or(&value)["bytes"].is_string();
    ["images", "image"].into_iter().find(|name| columns.take(name).is_ok_and(is_image))
}

/// The column that names image files, in a row that has no images themselves.
pub(super) fn image_path_column(line: &str) -> Option<&'static str> {
    let mut columns = Columns::of(line).ok().filter(|_| image_column(line).is_none())?;
    let is_path = |value: Value| {
        let first = value.get(0).unwrap_or(&value);
        let path = first.get("path").unwrap_or(first).as_str().unwrap_or_default().to_lowercase();
        path.contains("://") || [".png", ".jpg", ".jpeg", ".webp"].iter().any(|ending| path.ends_with(ending))
    };
    ["images", "image"].into_iter().find(|name| columns.take(name).is_ok_and(is_path))
}

/// Checks the files in a column as the API will, and returns their number.
fn check_images(name: &str, column: &Value) -> Result<usize, TranscriptError> {
    let files = column.as_array().map_or(std::slice::from_ref(column), Vec::as_slice);
    for text in files.iter().filter_map(|file| file["bytes"].as_str()) {
        images::decode(name, text).map_err(|error| TranscriptError::Refused(error.message))?;
    }
    Ok(files.len())
}

/// Gives `count` images their parts, as `_images.py` of the Python package does.
fn place_images(messages: &mut [Value], count: usize) -> Result<(), TranscriptError> {
    let marks = |message: &Value| message["content"].as_str().map_or(0, |text| text.matches(VERL_MARK).count());
    if messages.iter().map(marks).sum::<usize>() == count {
        for message in messages.iter_mut().filter(|message| marks(message) > 0) {
            let texts = message["content"].as_str().unwrap_or_default().split(VERL_MARK);
            let parts = texts.flat_map(|text| [json!({ "type": "image" }), json!({ "type": "text", "text": text })]);
            message["content"] = parts.skip(1).filter(|part| part["text"] != "").collect();
        }
    } else if let Some(first) = messages.iter_mut().find(|message| has_role(message, "user"))
        && first["content"].is_string()
        && count > 0
    {
        let content = &mut first["content"];
        let text = json!({ "type": "text", "text": content });
        *content = std::iter::repeat_n(json!({ "type": "image" }), count).chain([text]).collect();
    }
    let parts = messages.iter().filter_map(|message| message["content"].as_array()).flatten();
    match parts.filter(|part| part["type"] == "image" && part["image"].is_null()).count() {
        places if places == count => Ok(()),
        places => Err(TranscriptError::Refused(format!(
            "expected an image in `image` or `images` for each of the prompt's {places} image parts, got {count}"
        ))),
    }
}

/// The instruction and the input are one user's message, after the pairs of `history` if there are any.
fn alpaca(columns: &mut Columns<'_>) -> Result<Vec<Value>, TranscriptError> {
    let history = decoded(columns.take("history")?);
    let pairs = serde_json::from_value::<Option<Vec<[String; 2]>>>(history.clone());
    let mut pairs =
        pairs.map_err(|_json| TranscriptError::value("history", "pairs of texts", &history))?.unwrap_or_default();
    let mut asked = vec![columns.text("instruction")?, columns.text("input")?];
    asked.retain(|part| !part.is_empty());
    pairs.push([asked.join("\n"), columns.text("output")?]);
    Ok(pairs.iter().flat_map(|[asked, answer]| [message("user", asked), message("assistant", answer)]).collect())
}
