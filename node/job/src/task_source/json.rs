//! JSON objects in the forms that people and programs write: one a line, over several lines, or as the items of one
//! list.

use super::text::Text;
use crate::error::LineError;
use anyhow::{Context, anyhow, bail, ensure};
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny};
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use starling_protocol::task::TASK_LINE_LEN_BYTES_MAX;
use starling_protocol::task_line::json_error;

/// Longest object in a source: a task's line, and as much again for indentation.
const OBJECT_LEN_BYTES_MAX: usize = 2 * TASK_LINE_LEN_BYTES_MAX;

/// Takes an object on one line, with the line where it begins.
type Add<'a> = dyn FnMut(usize, &str) -> anyhow::Result<()> + 'a;

/// The first line that is not blank, if it begins as an object does.
pub(super) fn first_object_line<'a>(text: &'a mut Text<'_>) -> anyhow::Result<Option<&'a str>> {
    match text.peek_visible()? {
        Some((at, '{')) => text.line_from(at, OBJECT_LEN_BYTES_MAX),
        _ => Ok(None),
    }
}

/// Hands each object of `text` to `add`. Only their boundaries are parsed.
///
/// # Errors
/// Names the line.
pub(super) fn each_object(text: &mut Text<'_>, add: &mut Add<'_>) -> anyhow::Result<()> {
    match text.skip_space()? {
        None => return Ok(()),
        Some('[') => return each_item(text, add),
        Some(_) => {}
    }
    let line = text.position().0;
    let first = text.line_from(0, OBJECT_LEN_BYTES_MAX)?.with_context(|| LineError::too_long(line))?.trim_end();
    match serde_json::from_str::<IgnoredAny>(first) {
        Ok(IgnoredAny) => each_line(text, add),
        // The first object spans several lines.
        Err(wrong) if wrong.is_eof() => {
            while text.skip_space()?.is_some() {
                add_value(text, "a JSON object", add)?;
            }
            Ok(())
        }
        Err(wrong) if first.starts_with('{') => {
            bail!("line {line}: expected a JSON object: {}", json_error(first, &wrong))
        }
        Err(_) => {
            let start: String = first.chars().take(40).collect();
            bail!(
                "line {line}: expected a JSON object, got {start:?}; the name of a table's file has to end in .csv or .tsv"
            )
        }
    }
}

fn each_line(text: &mut Text<'_>, add: &mut Add<'_>) -> anyhow::Result<()> {
    while text.skip_space()?.is_some() {
        let line = text.position().0;
        let object = text.line_from(0, OBJECT_LEN_BYTES_MAX)?.with_context(|| LineError::too_long(line))?;
        add(line, object.trim_end())?;
        let len = object.len();
        text.consume(len);
    }
    Ok(())
}

/// Reads the list with which `text` begins.
fn each_item(text: &mut Text<'_>, add: &mut Add<'_>) -> anyhow::Result<()> {
    const LIST: &str = "a list of JSON objects";
    text.consume(1);
    let mut next = text.skip_space()?;
    while next != Some(']') {
        if next.is_some() {
            add_value(text, LIST, add)?;
        }
        next = text.skip_space()?;
        match next {
            None => bail!("line {}: expected {LIST}: EOF while parsing a list", text.position().0),
            Some(']') => {}
            Some(',') => {
                text.consume(1);
                next = text.skip_space()?;
                ensure!(next != Some(']'), wrong_here(text, LIST, "trailing comma"));
            }
            Some(_) => return Err(wrong_here(text, LIST, "expected `,` or `]`")),
        }
    }
    text.consume(1);
    ensure!(text.skip_space()?.is_none(), wrong_here(text, LIST, "trailing characters"));
    Ok(())
}

/// Hands the value with which `text` begins to `add`, without its line ends: they stand between its parts, never within
/// a string.
fn add_value(text: &mut Text<'_>, expected: &str, add: &mut Add<'_>) -> anyhow::Result<()> {
    let line = text.position().0;
    let wrong = loop {
        let wrong = match <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(text.rest())) {
            Ok(value) => {
                let (json, len) = (value.get(), value.get().len());
                match json.contains('\n') {
                    true => add(line, &json.lines().map(str::trim).collect::<String>())?,
                    false => add(line, json)?,
                }
                text.consume(len);
                return Ok(());
            }
            Err(wrong) => wrong,
        };
        // Where the text at hand ends within a number, the error does not say that more is needed.
        let len = text.rest().len();
        if len > OBJECT_LEN_BYTES_MAX {
            ensure!(!wrong.is_eof(), LineError::too_long(line));
            break wrong;
        }
        text.fill((2 * len).min(OBJECT_LEN_BYTES_MAX) + 1)?;
        if text.rest().len() == len {
            break wrong;
        }
    };
    let message = wrong.to_string();
    let what = message.split(" at line ").next().unwrap_or_default();
    ensure!(!wrong.is_eof(), "line {line}: expected {expected}: {what}");
    let above: usize = text.rest().split_inclusive('\n').take(wrong.line().saturating_sub(1)).map(str::len).sum();
    text.consume(text.rest().floor_char_boundary((above + wrong.column()).saturating_sub(1)));
    Err(wrong_here(text, expected, what))
}

/// The error for a mistake at the start of `text`.
fn wrong_here(text: &Text<'_>, expected: &str, what: &str) -> anyhow::Error {
    let (line, before) = text.position();
    let got: String = text.rest().chars().take_while(|c| *c != '\n').take(20).collect();
    anyhow!("line {line}: expected {expected}: {what} at column {}, got {got:?}", before + 1)
}

/// Whether a JSON object has a field `id`.
pub(super) fn has_id(object: &str) -> serde_json::Result<bool> {
    #[derive(Deserialize)]
    #[serde(expecting = "an object")]
    struct Row {
        #[serde(default, deserialize_with = "given")]
        id: bool,
    }
    fn given<'de, D: Deserializer<'de>>(d: D) -> Result<bool, D::Error> {
        IgnoredAny::deserialize(d).map(|_| true)
    }
    serde_json::from_str::<Row>(object).map(|row| row.id)
}

/// Refuses an object that holds all tasks together: columns, as pandas writes them by default, or lists by name.
///
/// # Errors
/// Says how to write the tasks.
pub(super) fn ensure_one_task(object: &str) -> anyhow::Result<()> {
    // A number beyond f64 is no `Value`, and may well be in a task.
    let lenient = |(name, raw): (String, &RawValue)| (name, serde_json::from_str(raw.get()).unwrap_or_default());
    let fields: Map<String, Value> = starling_protocol::task_line::columns(object)?.into_iter().map(lenient).collect();
    ensure!(!fields.is_empty(), "expected tasks, got an empty object");
    let is_index = |cells: &Map<String, Value>| !cells.is_empty() && cells.keys().all(|key| key.parse::<i64>().is_ok());
    let is_message = |item: &Value| item.get("role").or_else(|| item.get("from")).is_some();
    let column_len = |value: &Value| value.as_array().filter(|cells| !cells.iter().any(is_message)).map(Vec::len);
    let rows = fields.values().next().and_then(column_len).filter(|rows| *rows > 1);
    let are_columns = fields.values().all(|value| value.as_object().is_some_and(is_index))
        || rows.is_some() && fields.len() > 1 && fields.values().all(|value| column_len(value) == rows);
    // A conversation is a list of objects, too.
    let is_task = |item: &Value| item.is_object() && item.get("role").is_none();
    // Beside a prompt, a list of objects is a column, such as tools or test cases.
    let is_row = ["prompt", "messages", "conversations"]
        .iter()
        .any(|name| fields.keys().any(|key| key.eq_ignore_ascii_case(name)));
    let is_set = |value: &Value| value.as_array().is_some_and(|items| items.iter().any(is_task));
    let all = fields.iter().find(|(_, value)| are_columns || !is_row && is_set(value));
    if let Some((name, _)) = all {
        bail!(
            "expected an object for each task, got a single one with all of them in {name:?}: write one a line, with pandas by \
             to_json(…, orient=\"records\", lines=True)"
        );
    }
    Ok(())
}
