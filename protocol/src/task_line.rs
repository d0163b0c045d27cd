//! A line of a task set as JSON.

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
    WrongType(serde_json::Value),
}

/// The `id` of a task line, for [`crate::task::TaskIndexer`].
///
/// # Errors
/// [`TaskIdError`]
pub fn task_id(line: &str) -> Result<String, TaskIdError> {
    let value: serde_json::Value =
        serde_json::from_str(line).map_err(|cause| TaskIdError::Json { line: line.to_owned(), cause })?;
    match value.get("id") {
        Some(serde_json::Value::String(id)) => Ok(id.clone()),
        Some(serde_json::Value::Number(n)) => Ok(n.to_string()),
        Some(other) => Err(TaskIdError::WrongType(other.clone())),
        None if value.is_object() => Err(TaskIdError::Missing),
        None => Err(TaskIdError::NotAnObject),
    }
}
