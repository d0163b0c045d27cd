//! JSON objects in the forms that people and programs write: one a line, over several lines, or as the items of one
//! list.

use anyhow::{anyhow, bail, ensure};
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny};
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use starling_core::json_error;
use std::borrow::Cow;

/// The objects of `text`, each on one line, with the line where each begins. Only their boundaries are parsed.
///
/// # Errors
/// Names the line.
pub(super) fn objects(text: &str) -> anyhow::Result<Vec<(usize, Cow<'_, str>)>> {
    if text.trim_start().starts_with('[') {
        let items: Vec<&RawValue> =
            serde_json::from_str(text).map_err(|e| wrong_in(text, "a list of JSON objects", &e))?;
        return Ok(on_one_line(text, &items));
    }
    let mut lines = text.lines().enumerate().map(|(i, line)| (i + 1, line.trim())).filter(|(_, line)| !line.is_empty());
    let Some((line, first)) = lines.clone().next() else { return Ok(Vec::new()) };
    let Err(wrong) = serde_json::from_str::<IgnoredAny>(first) else {
        return Ok(lines.by_ref().map(|(i, line)| (i, Cow::Borrowed(line))).collect());
    };
    let items = serde_json::Deserializer::from_str(text).into_iter::<&RawValue>().collect::<Result<Vec<_>, _>>();
    match items {
        Ok(items) if wrong.is_eof() => Ok(on_one_line(text, &items)),
        // The first object spans several lines, down to the mistake.
        Err(e) if wrong.is_eof() && !e.is_eof() => Err(wrong_in(text, "a JSON object", &e)),
        _ if first.starts_with('{') => bail!("line {line}: expected a JSON object: {}", json_error(first, &wrong)),
        _ => {
            let start: String = first.chars().take(40).collect();
            bail!(
                "line {line}: expected a JSON object, got {start:?}; the name of a table's file has to end in .csv or .tsv"
            )
        }
    }
}

fn wrong_in(text: &str, expected: &str, e: &serde_json::Error) -> anyhow::Error {
    let line = text.lines().nth(e.line().saturating_sub(1)).unwrap_or_default();
    anyhow!("line {}: expected {expected}: {}", e.line(), json_error(line, e))
}

/// Removes line ends from JSON: they stand between its parts, never within a string.
fn on_one_line<'a>(text: &'a str, items: &[&'a RawValue]) -> Vec<(usize, Cow<'a, str>)> {
    let (mut at, mut line) = (0, 1);
    let place = |item: &&'a RawValue| {
        let json = item.get();
        let begins = json.as_ptr().addr() - text.as_ptr().addr();
        line += text[at..begins].matches('\n').count();
        at = begins;
        let whole =
            if json.contains('\n') { json.lines().map(str::trim).collect::<String>().into() } else { json.into() };
        (line, whole)
    };
    items.iter().map(place).collect()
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
    let fields: Map<String, Value> = serde_json::from_str(object)?;
    ensure!(!fields.is_empty(), "expected tasks, got an empty object");
    let are_columns = fields.values().all(|value| value.get("0").is_some());
    // A conversation is a list of objects, too.
    let is_task = |item: &Value| item.is_object() && item.get("role").is_none();
    let is_set = |value: &Value| value.as_array().is_some_and(|items| items.iter().any(is_task));
    let all = fields.iter().find(|(_, value)| are_columns || is_set(value));
    if let Some((name, _)) = all {
        bail!(
            "expected an object for each task, got a single one with all of them in {name:?}: write one a line, with pandas by \
             to_json(…, orient=\"records\", lines=True)"
        );
    }
    Ok(())
}
