//! `POST /v1/chat/completions`.

mod message;
mod request;
mod response;
mod stream;

use super::{ApiError, IgnoredFields, admit, sse, template_variables};
use crate::call::Calls;
use crate::gateway::Gateway;
use crate::learning::Application;
use crate::request::{Chat, Prompt};
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use request::ChatRequest;
use std::sync::Arc;

/// The conversation in the body of a request.
pub(crate) fn chat_of(body: &[u8]) -> Result<Chat<'_>, ApiError> {
    match ChatRequest::parse(body)?.into_request(&mut IgnoredFields::default())?.prompt {
        Prompt::Chat(chat) => Ok(chat),
        Prompt::Text(_) | Prompt::Tokens(_) => Err(ApiError::invalid("messages", "a conversation")),
    }
}

/// Answers with a whole completion or with a stream.
pub(crate) async fn complete(
    State(gateway): State<Gateway>,
    application: Option<Extension<Application>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let (caller, permit) = admit(&gateway, &headers)?;
    let body = gateway.body(body).await?;
    let request = ChatRequest::parse(&body)?;
    let options = request.options()?;
    let mut ignored_fields = IgnoredFields::default();
    let request = request.into_request(&mut ignored_fields)?;
    let variables = request.variables();
    let mut calls =
        Calls::one(Arc::clone(&gateway.0), caller.of(application), request, permit, &mut ignored_fields).await?;
    template_variables::note(&variables, &calls, "reasoning_effort", &mut ignored_fields);
    let id = calls.id("chatcmpl-", &mut ignored_fields);
    if options.stream {
        let renderer = stream::ChatStream::new(id, options.include_usage);
        return Ok(ignored_fields.with(sse::stream(calls, renderer, gateway.0.config.heartbeat)));
    }
    calls.finish().await?;
    Ok(ignored_fields.with(Json(response::whole(&id, &calls)).into_response()))
}
