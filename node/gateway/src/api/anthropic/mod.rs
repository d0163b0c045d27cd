//! `POST /v1/messages` and `POST /v1/messages/count_tokens`.

mod error;
pub(crate) mod models;
mod request;
mod response;
mod stream;
mod thoughts;
mod tools;

use super::{ApiError, IgnoredFields, admit, new_id, sse};
use crate::call::Calls;
use crate::gateway::Gateway;
use crate::learning::Application;
use crate::target::Target;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use request::MessageRequest;
use serde_json::json;
use std::sync::Arc;

const VERSION: HeaderName = HeaderName::from_static("anthropic-version");
const REQUEST_ID: HeaderName = HeaderName::from_static("request-id");
/// Headers without an effect, each with the reason. The features of a beta header are in fields, which are honoured or
/// refused with or without it; there are no workspaces, and a key is its own profile.
const UNHEEDED: [(&str, &str); 3] = [
    ("anthropic-beta", "a beta's fields are taken or refused by themselves"),
    ("anthropic-user-profile-id", "a key has no profiles"),
    ("anthropic-workspace-id", "a key has no workspaces"),
];
/// Versions of the API whose requests and events this service speaks. The later one refuses more; the requests that it
/// accepts mean the same in the earlier one, and the sampling fields that it dropped are honoured here in both.
const KNOWN_VERSIONS: [&str; 2] = ["2023-06-01", "2026-10-21"];

/// Answers with a whole message or with a stream.
pub(crate) async fn create(
    State(gateway): State<Gateway>,
    application: Option<Extension<Application>>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let id = new_id("req_");
    let result = answer(&gateway, application, &headers, body, &id).await;
    finish(result, &headers, &id)
}

/// The response for a request that was refused before its route.
pub(crate) fn refuse(error: ApiError, headers: &HeaderMap) -> Response {
    finish(Err(error), headers, &new_id("req_"))
}

/// Counts the tokens of a prompt without sampling.
pub(crate) async fn count_tokens(State(gateway): State<Gateway>, headers: HeaderMap, body: Body) -> Response {
    let id = new_id("req_");
    let result = count(&gateway, &headers, body).await;
    finish(result, &headers, &id)
}

async fn answer(
    gateway: &Gateway,
    application: Option<Extension<Application>>,
    headers: &HeaderMap,
    body: Body,
    request_id: &str,
) -> Result<Response, ApiError> {
    check_version(headers)?;
    let (caller, permit) = admit(gateway, headers)?;
    let body = gateway.body(body).await?;
    let request::Checked { request, stream, thoughts, mut ignored_fields } = MessageRequest::parse(&body)?.check()?;
    let mut calls =
        Calls::one(Arc::clone(&gateway.0), caller.of(application), request, permit, &mut ignored_fields).await?;
    let id = calls.id("msg_", &mut ignored_fields);
    let mut response = if stream {
        let renderer = stream::MessageStream::new(id, request_id.to_owned(), thoughts);
        sse::stream(calls, renderer, gateway.0.config.heartbeat)
    } else {
        calls.finish().await?;
        Json(response::whole(&id, &calls, thoughts)).into_response()
    };
    ignored_fields.write(response.headers_mut());
    Ok(response)
}

async fn count(gateway: &Gateway, headers: &HeaderMap, body: Body) -> Result<Response, ApiError> {
    check_version(headers)?;
    let (caller, _permit) = admit(gateway, headers)?;
    let body = gateway.body(body).await?;
    let (model, chat, mut ignored_fields) = MessageRequest::parse(&body)?.check_count()?;
    let target = Target::find(&gateway.0, caller, &model).await?;
    let input_tokens = target.count(&gateway.0, chat, &mut ignored_fields).await?;
    let mut response = Json(json!({ "input_tokens": input_tokens })).into_response();
    ignored_fields.write(response.headers_mut());
    Ok(response)
}

fn check_version(headers: &HeaderMap) -> Result<(), ApiError> {
    match headers.get(VERSION) {
        Some(version) if !KNOWN_VERSIONS.iter().any(|known| version == known) => {
            let expected = format!("the version {} in this header", KNOWN_VERSIONS.join(" or "));
            Err(ApiError::invalid("anthropic-version", &expected))
        }
        _ => Ok(()),
    }
}

/// Errors in this API's shape, and the headers that go with every answer.
fn finish(result: Result<Response, ApiError>, headers: &HeaderMap, id: &str) -> Response {
    let mut response = result.unwrap_or_else(|e| error::response(&e, id));
    if let Ok(id) = HeaderValue::from_str(id) {
        response.headers_mut().insert(REQUEST_ID, id);
    }
    let mut ignored_fields = IgnoredFields::default();
    for (name, why) in UNHEEDED.iter().filter(|(name, _)| headers.contains_key(*name)) {
        ignored_fields.note(*name, format!("{why}; the header was ignored"));
    }
    ignored_fields.write(response.headers_mut());
    response
}
