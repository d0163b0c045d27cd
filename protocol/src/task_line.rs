//! A line of a task set as JSON.

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// The error in a line of JSON, its place, and the text there: a Python program writes `NaN`, for example.
#[must_use]
pub fn json_error(line: &str, error: &serde_json::Error) -> String {
    let message = error.to_string();
    let what = message.split(" at line ").next().unwrap_or_default();
    let at = line.floor_char_boundary(error.column().saturating_sub(1));
    let got: String = line[at..].chars().take(20).collect();
    if error.is_eof() { what.to_owned() } else { format!("{what} at column {}, got {got:?}", error.column()) }
}

/// A line of a task set has no usable `id`.
#[derive(Debug, thiserror::Error)]
pub enum TaskIdError {
    /// The line is not JSON.
    #[error("expected a JSON object: {}", json_error(.line, .cause))]
    Json {
        /// The line.
        line: String,
        /// What the parser found.
        cause: serde_json::Error,
    },
    /// The line is another JSON value than an object.
    #[error("expected a JSON object")]
    NotAnObject,
    /// The object has no `id`.
    #[error("field `id`: missing")]
    Missing,
    /// The `id` has another type.
    #[error("field `id`: expected a string or a number, got {0}")]
    WrongType(String),
}

/// The `id` of a task line, for [`crate::task::TaskIndexer`].
///
/// # Errors
/// [`TaskIdError`]
pub fn task_id(line: &str) -> Result<String, TaskIdError> {
    let not_json = |cause| TaskIdError::Json { line: line.to_owned(), cause };
    let mut parser = serde_json::Deserializer::from_str(line);
    let id = parser.deserialize_map(LastId).and_then(|id| parser.end().map(|()| id));
    let id = id.map_err(|cause| if cause.is_data() { TaskIdError::NotAnObject } else { not_json(cause) })?;
    let id = id.ok_or(TaskIdError::Missing)?.get();
    match serde_json::from_str(id) {
        Ok(serde_json::Value::String(id)) => Ok(id),
        Ok(serde_json::Value::Number(n)) => Ok(n.to_string()),
        _ => Err(TaskIdError::WrongType(id.to_owned())),
    }
}

/// Finds an object's last `id`, as [`columns`] would, without allocating for each of a set's millions of rows.
struct LastId;

impl<'de> Visitor<'de> for LastId {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut row: A) -> Result<Self::Value, A::Error> {
        #[derive(Deserialize)]
        #[serde(field_identifier, rename_all = "lowercase")]
        enum Column {
            Id,
            #[serde(other)]
            Other,
        }
        let mut id = None;
        while let Some((column, value)) = row.next_entry()? {
            if let Column::Id = column {
                id = Some(value);
            }
        }
        Ok(id)
    }
}

/// The columns of a row in their order, with the values as they were written: a parsed number may lose digits.
///
/// # Errors
/// When `line` is no JSON object.
pub fn columns(line: &str) -> serde_json::Result<Vec<(String, &RawValue)>> {
    let mut columns = Vec::from_iter(serde_json::from_str::<BTreeMap<String, &RawValue>>(line)?);
    // The values are slices of the line.
    columns.sort_unstable_by_key(|(_, value)| value.get().as_ptr());
    Ok(columns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_is_the_last_column_of_that_name_in_a_whole_object() {
        for (line, expected) in [
            (r#"{"a":{"id":1},"ID":2,"id":"x"}"#, "x"),
            (r#"{"id":"x","\u0069d":7}"#, "7"),
            (r#"{"a":{"id":1}}"#, "field `id`: missing"),
            (r#"{"id":null}"#, "field `id`: expected a string or a number, got null"),
            (r#"["x"]"#, "expected a JSON object"),
            (r#"{"id":1} 2"#, r#"expected a JSON object: trailing characters at column 10, got "2""#),
            (r#"{"id":1,"a":NaN}"#, r#"expected a JSON object: expected value at column 13, got "NaN}""#),
        ] {
            assert_eq!(task_id(line).unwrap_or_else(|error| error.to_string()), expected, "{line}");
        }
    }
}
