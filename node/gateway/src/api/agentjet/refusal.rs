//! Refusals in AgentJet's shape, which is FastAPI's: `{"detail": "…"}`, and for a field a list of `{type, loc, msg,
//! input}`.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Refusal {
    status: StatusCode,
    detail: Value,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self { status, detail: Value::String(detail.into()) }
    }

    /// Status 400.
    pub(super) fn bad(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail)
    }

    pub(super) fn unauthorized(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, detail)
    }

    /// Status 422 for the field at `path`, whose parts are joined by dots.
    pub(super) fn field(path: &str, expected: &str, got: impl Into<Value>) -> Self {
        let got = got.into();
        let msg = format!("`{path}`: expected {expected}, got {}", shown(&got));
        Self::at("value_error", path, msg, got)
    }

    fn at(kind: &str, path: &str, msg: String, input: Value) -> Self {
        let loc: Vec<&str> = std::iter::once("body").chain(path.split('.').filter(|p| !p.is_empty())).collect();
        let detail = json!([{ "type": kind, "loc": loc, "msg": msg, "input": input }]);
        Self { status: StatusCode::UNPROCESSABLE_ENTITY, detail }
    }

    /// Status 422 from serde's error, which has the expected value and the one that came.
    pub(super) fn malformed(e: &serde_path_to_error::Error<serde_json::Error>) -> Self {
        let message = e.inner().to_string();
        let path = e.path().to_string();
        let path = path.trim_end_matches(['.', '?']);
        // serde names a missing field only in its message.
        if let Some(name) = message.strip_prefix("missing field `").and_then(|rest| rest.split('`').next()) {
            let path = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
            let msg = format!("`{path}`: expected a value, got nothing");
            return Self::at("missing", &path, msg, Value::Null);
        }
        let msg = if path.is_empty() { message } else { format!("`{path}`: {message}") };
        Self::at("value_error", path, msg, Value::Null)
    }
}

/// A value, cut to the length that a message has room for.
fn shown(value: &Value) -> String {
    let text = value.to_string();
    if text.len() <= 80 { text } else { format!("{}…", &text[..text.floor_char_boundary(80)]) }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.status, Json(json!({ "detail": self.detail }))).into_response()
    }
}
