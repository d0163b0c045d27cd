//! Errors. They print in OpenAI's shape, `{"error": {"message", "type", "param", "code"}}`; Anthropic's is in
//! [`super::anthropic`].

use crate::backend::{BackendError, SealError};
use crate::gateway::{AbortError, BeginError, EndError};
use crate::text::FormatError;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use std::borrow::Cow;

/// A refused or failed request. `code` is what programs match on; see the table in `docs/reference/http.md`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) code: &'static str,
    pub(crate) message: String,
    pub(crate) param: Option<Cow<'static, str>>,
    /// Whether the message still lacks the value that came: [`ApiError::with_value`].
    pub(crate) lacks_value: bool,
    /// Lengths of an overlong prompt. Each provider has words for it that clients look for, to shorten their history
    /// then.
    pub(crate) overlong: Option<Overlong>,
}

/// A prompt that leaves no room for an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Overlong {
    /// Tokens of the prompt.
    pub(crate) prompt_len: usize,
    /// Whether only the beginning of the prompt was counted.
    pub(crate) is_estimate: bool,
    /// Most tokens of prompt and answer together.
    pub(crate) context_len: usize,
}

/// Header that the providers' SDKs heed before the status.
const SHOULD_RETRY: HeaderName = HeaderName::from_static("x-should-retry");

/// Most bytes of a value that an error repeats.
const SHOWN_LEN_BYTES_MAX: usize = 100;

impl ApiError {
    pub(crate) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), param: None, lacks_value: false, overlong: None }
    }

    /// Status 400 for one field.
    pub(crate) fn field(code: &'static str, param: impl Into<Cow<'static, str>>, message: impl Into<String>) -> Self {
        let param = Some(param.into());
        Self { param, ..Self::new(StatusCode::BAD_REQUEST, code, message) }
    }

    /// Status 400 for a value that is out of range or of the wrong kind.
    pub(crate) fn invalid(param: impl Into<Cow<'static, str>>, expected: &str) -> Self {
        let param = param.into();
        let message = format!("`{param}`: expected {expected}");
        Self { lacks_value: true, ..Self::field("invalid_value", param, message) }
    }

    /// Status 400 in the words of OpenAI's APIs, followed by those that LangChain looks for.
    pub(crate) fn overlong(overlong: Overlong) -> Self {
        let Overlong { prompt_len, is_estimate, context_len } = overlong;
        let about = if is_estimate { "about " } else { "" };
        let message = format!(
            "This model's maximum context length is {context_len} tokens. However, your messages resulted in \
             {about}{prompt_len} tokens: the prompt is too long, as an answer needs at least one."
        );
        Self { overlong: Some(overlong), ..Self::field("context_length_exceeded", "messages", message) }
    }

    /// Status 400 for a field or value of OpenAI's API that this service does not honour.
    pub(crate) fn unsupported(param: impl Into<Cow<'static, str>>, why: &str) -> Self {
        let param = param.into();
        let message = format!("`{param}` is not supported by this server: {why}");
        Self { lacks_value: true, ..Self::field("unsupported_parameter", param, message) }
    }

    /// Adds the value that came in the error's field, or in the header of that name.
    pub(crate) fn with_value(mut self, headers: &HeaderMap, body: &[u8]) -> Self {
        self.lacks_value = false;
        let Some(param) = self.param.as_deref() else { return self };
        let body: Value = serde_json::from_slice(body).unwrap_or_default();
        let header = || headers.get(param).and_then(|v| v.to_str().ok()).map(Value::from);
        let Some(mut got) = value_at(&body, param).cloned().or_else(header).map(|v| v.to_string()) else { return self };
        if got.len() > SHOWN_LEN_BYTES_MAX {
            got.truncate(got.floor_char_boundary(SHOWN_LEN_BYTES_MAX));
            got.push('…');
        }
        self.message = format!("{}; got {got}", self.message);
        self
    }

    /// Sets the field in which this API has its conversation, if the error is about the conversation.
    pub(crate) fn about(mut self, field: &'static str) -> Self {
        if self.param.as_deref() == Some("messages") {
            self.param = Some(field.into());
        }
        self
    }

    fn kind(&self) -> &'static str {
        match self.status.as_u16() {
            401 | 403 => "authentication_error",
            429 => "rate_limit_error",
            400..=499 => "invalid_request_error",
            _ => "server_error",
        }
    }

    pub(crate) fn body(&self) -> Value {
        json!({ "error": {
            "message": self.message, "type": self.kind(), "param": self.param, "code": self.code,
        } })
    }

    /// The error for wrong JSON syntax or a wrong shape of `what`, with the field's path.
    pub(crate) fn json(e: &serde_path_to_error::Error<serde_json::Error>) -> Self {
        let reason = e.inner().to_string();
        // A `?` is a place without a name: the body ended, or was no JSON, before a name came.
        let path = e.path().to_string();
        let path = Some(path.trim_end_matches(['.', '?']).to_owned()).filter(|p| !p.is_empty());
        // serde names a field that is missing or unknown only in its message.
        let quoted = reason.split('`').nth(1).map(str::to_owned);
        if let (Some(name), true) = (&quoted, reason.starts_with("unknown field")) {
            let name = match path.as_deref().map(|p| p.strip_suffix(name.as_str()).unwrap_or(p)) {
                Some(parent) if !parent.is_empty() => format!("{}.{name}", parent.trim_end_matches('.')),
                _ => name.clone(),
            };
            let message = format!("`{name}` is not a field that this server knows");
            return Self::field("unknown_parameter", name, message);
        }
        if let (Some(name), true) = (&quoted, reason.starts_with("missing field")) {
            let name = path.map_or_else(|| name.clone(), |p| format!("{p}.{name}"));
            return Self::field("missing_required_parameter", name.clone(), format!("`{name}` is required"));
        }
        match path {
            Some(path) => {
                let message = format!("`{path}`: {reason}");
                Self::field("invalid_value", path, message)
            }
            None => Self::new(StatusCode::BAD_REQUEST, "invalid_json", format!("the body is not valid JSON: {reason}")),
        }
    }
}

/// The value at a path such as `messages[1].role`.
fn value_at<'v>(body: &'v Value, path: &str) -> Option<&'v Value> {
    path.split('.').try_fold(body, |value, part| {
        let mut steps = part.split('[');
        let field = steps.next().filter(|field| !field.is_empty());
        let value = field.map_or(Some(value), |field| value.get(field))?;
        steps.try_fold(value, |value, index| value.get(index.strip_suffix(']')?.parse::<usize>().ok()?))
    })
}

/// The response carries the error along, since layers around the routes may add to its message.
impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, axum::Json(self.body())).into_response();
        response.extensions_mut().insert(self.clone());
        match self.status {
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
                response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
            }
            // Another attempt would fail the same way, as when an episode is over. SDKs repeat such a call unless they
            // are told.
            StatusCode::CONFLICT | StatusCode::INTERNAL_SERVER_ERROR => {
                response.headers_mut().insert(SHOULD_RETRY, HeaderValue::from_static("false"));
            }
            _ => {}
        }
        response
    }
}

impl From<FormatError> for ApiError {
    fn from(e: FormatError) -> Self {
        match e {
            FormatError::Render(_) | FormatError::NoTemplate => {
                Self::field("template_refused", "messages", e.to_string())
            }
            FormatError::TooLong { .. } => Self::field("context_length_exceeded", "messages", e.to_string()),
            FormatError::File { .. } | FormatError::Template(_) | FormatError::Encode(_) => {
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "chat_format_failed", e.to_string())
            }
        }
    }
}

impl From<BackendError> for ApiError {
    fn from(e: BackendError) -> Self {
        let message = e.to_string();
        match e {
            BackendError::NoModel(_) | BackendError::Dropped(_) => {
                let error = Self::field("model_not_found", "model", message);
                Self { status: StatusCode::NOT_FOUND, ..error }
            }
            BackendError::Grammar(_) => Self::field("invalid_schema", "response_format", message),
            BackendError::Image(_) => super::images::refusal("messages", message),
            BackendError::Unavailable(_) => Self::new(StatusCode::SERVICE_UNAVAILABLE, "engine_unavailable", message),
            BackendError::Failed(_) => Self::new(StatusCode::INTERNAL_SERVER_ERROR, "engine_failed", message),
        }
    }
}

impl From<BeginError> for ApiError {
    fn from(e: BeginError) -> Self {
        use crate::backend::ClaimError;
        match e {
            BeginError::Claim(ClaimError::Wait(reason)) => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, "no_work", reason)
            }
            BeginError::Claim(e @ ClaimError::NoModel(_)) => {
                Self { status: StatusCode::NOT_FOUND, ..Self::field("model_not_found", "model", e.to_string()) }
            }
            BeginError::Claim(e @ ClaimError::NeedsModel) => {
                Self::field("missing_required_parameter", "model", e.to_string())
            }
            BeginError::Claim(e @ ClaimError::NoJob(_)) => {
                Self { status: StatusCode::NOT_FOUND, ..Self::field("job_not_found", "job", e.to_string()) }
            }
            BeginError::Format(e) => e.into(),
        }
    }
}

impl From<EndError> for ApiError {
    fn from(e: EndError) -> Self {
        let message = e.to_string();
        match e {
            EndError::Unknown(_) => Self::new(StatusCode::NOT_FOUND, "episode_not_found", message),
            EndError::NotFinite { field, .. } => Self::field("not_finite", field, message),
            EndError::Reward { .. } => Self::field("wrong_reward", "reward", message),
            EndError::WrongTask { .. } => Self::field("wrong_task", "task_id", message),
            EndError::TaskUnnamed { .. } => Self::field("missing_required_parameter", "task_id", message),
            EndError::Aborted { .. } => Self::new(StatusCode::CONFLICT, "episode_aborted", message),
            EndError::LeaseLost(_) | EndError::Seal(SealError::LeaseLost(_)) => {
                Self::new(StatusCode::CONFLICT, "lease_lost", message)
            }
            EndError::Seal(SealError::Storage(_)) => Self::new(StatusCode::SERVICE_UNAVAILABLE, "not_durable", message),
            EndError::Seal(SealError::Invalid(_)) => {
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "rollout_invalid", message)
            }
        }
    }
}

impl From<AbortError> for ApiError {
    fn from(e: AbortError) -> Self {
        match e {
            AbortError::Unknown(_) => Self::new(StatusCode::NOT_FOUND, "episode_not_found", e.to_string()),
            AbortError::Ended(_) => Self::new(StatusCode::CONFLICT, "episode_ended", e.to_string()),
        }
    }
}
