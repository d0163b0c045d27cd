//! The error format of the control routes.

use axum::Json;
use axum::extract::rejection::{BytesRejection, JsonRejection, QueryRejection};
use axum::extract::{FromRequest, FromRequestParts, Query};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use starling_api::types::{ErrorMessage, ErrorResponse};

/// A response that is not a success.
#[derive(Debug)]
pub(crate) struct AdminError(StatusCode, String);

impl AdminError {
    pub(crate) fn bad(e: impl ToString) -> Self {
        Self(StatusCode::BAD_REQUEST, e.to_string())
    }
    pub(crate) fn new(status: StatusCode, e: impl ToString) -> Self {
        Self(status, e.to_string())
    }
    pub(crate) fn status(&self) -> StatusCode {
        self.0
    }
    pub(crate) fn missing(e: impl ToString) -> Self {
        Self(StatusCode::NOT_FOUND, e.to_string())
    }
    pub(crate) fn conflict(e: impl ToString) -> Self {
        Self(StatusCode::CONFLICT, e.to_string())
    }
    pub(crate) fn failed(e: impl ToString) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, e.to_string())
    }
}

impl std::fmt::Display for AdminError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.1)
    }
}

impl IntoResponse for AdminError {
    fn into_response(self) -> Response {
        (self.0, Json(ErrorResponse { error: ErrorMessage { message: self.1 } })).into_response()
    }
}

/// A request's JSON body; a malformed one is refused in this API's error format.
#[derive(FromRequest)]
#[from_request(via(Json), rejection(AdminError))]
pub(crate) struct JsonBody<T>(pub(crate) T);

/// A request's query; a malformed one is refused in this API's error format.
#[derive(FromRequestParts)]
#[from_request(via(Query), rejection(AdminError))]
pub(crate) struct QueryParams<T>(pub(crate) T);

impl From<JsonRejection> for AdminError {
    fn from(refused: JsonRejection) -> Self {
        let too_long = refused.status() == StatusCode::PAYLOAD_TOO_LARGE;
        Self(if too_long { refused.status() } else { StatusCode::BAD_REQUEST }, refused.body_text())
    }
}

impl From<BytesRejection> for AdminError {
    fn from(refused: BytesRejection) -> Self {
        Self(refused.status(), refused.body_text())
    }
}

impl From<QueryRejection> for AdminError {
    fn from(refused: QueryRejection) -> Self {
        Self::bad(refused.body_text())
    }
}
