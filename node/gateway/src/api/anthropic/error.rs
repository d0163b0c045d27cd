//! Errors in Anthropic's shape: `{"type": "error", "error": {"type", "message"}, "request_id"}`.

use crate::api::ApiError;
use crate::api::error::Overlong;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

/// Kind of object in refusals of server-side conversations. The packages' tool loops ask for one, and continue without
/// it when the refusal names this.
pub(super) const THREAD: &str = "thread";

/// This API's own status for an overloaded server, by which its packages tell it from a broken one.
const OVERLOADED: StatusCode = match StatusCode::from_u16(529) {
    Ok(status) => status,
    Err(_) => StatusCode::SERVICE_UNAVAILABLE,
};

/// Anthropic's name for an error of this status.
fn kind(error: &ApiError) -> &'static str {
    match error.status.as_u16() {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        409 => "conflict_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        503 => "overloaded_error",
        504 => "timeout_error",
        400..=499 => "invalid_request_error",
        _ => "api_error",
    }
}

/// The body of an error. The message begins with our code, for which this shape has no field, and names the field. That
/// of an overlong prompt begins with the words that Claude Code and others look for.
pub(super) fn body(error: &ApiError, request_id: &str) -> Value {
    let message = match (&error.param, error.overlong) {
        (_, Some(Overlong { prompt_len, is_estimate, context_len })) => {
            let estimated = if is_estimate { " (estimated)" } else { "" };
            format!("prompt is too long: {prompt_len} tokens > {} maximum{estimated}", context_len.saturating_sub(1))
        }
        (Some(param), None) if !error.message.contains(&**param) => {
            format!("{}: `{param}`: {}", error.code, error.message)
        }
        _ => format!("{}: {}", error.code, error.message),
    };
    let mut body =
        json!({ "type": "error", "error": { "type": kind(error), "message": message }, "request_id": request_id });
    if error.param.as_deref() == Some(THREAD) {
        body["error"]["details"] = json!({ "error_code": "thread_unsupported_request", "unsupported": ["thread"] });
    }
    body
}

pub(super) fn response(error: &ApiError, request_id: &str) -> Response {
    let body = body(error, request_id);
    // The headers for retries are the same for all APIs.
    let (mut parts, _) = error.clone().into_response().into_parts();
    if parts.status == StatusCode::SERVICE_UNAVAILABLE {
        parts.status = OVERLOADED;
    }
    parts.headers.remove(axum::http::header::CONTENT_LENGTH);
    let mut response = (parts.status, parts.headers, axum::Json(body)).into_response();
    response.extensions_mut().extend(parts.extensions);
    response
}
