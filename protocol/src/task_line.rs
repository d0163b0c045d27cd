//! A line of a task set as JSON.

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
    let columns =
        columns(line).map_err(|cause| if cause.is_data() { TaskIdError::NotAnObject } else { not_json(cause) })?;
    let id = columns.iter().find(|(name, _)| name == "id").ok_or(TaskIdError::Missing)?.1.get();
    match serde_json::from_str(id) {
        Ok(serde_json::Value::String(id)) => Ok(id),
        Ok(serde_json::Value::Number(n)) => Ok(n.to_string()),
        _ => Err(TaskIdError::WrongType(id.to_owned())),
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
