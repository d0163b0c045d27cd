//! `POST /v1/responses`.

mod input;
mod request;
mod response;
mod store;
mod stream;
mod tools;

use super::{ApiError, admit, sse, template_variables};
use crate::call::{Caller, Calls};
use crate::gateway::Gateway;
use crate::learning::Application;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use request::ResponseRequest;
use std::sync::Arc;
pub(crate) use store::ResponseStore;
use store::Shelf;

/// Answers with a whole response or with a stream.
pub(crate) async fn create(
    State(gateway): State<Gateway>,
    application: Option<Extension<Application>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let (caller, permit) = admit(&gateway, &headers)?;
    let body = gateway.body(body).await?;
    let request = ResponseRequest::parse(&body)?;
    let shelf = match &caller {
        Caller::Episode(episode, _) => Shelf::Episode(Arc::clone(&gateway.0), Arc::clone(episode)),
        Caller::Open | Caller::Application(_) => Shelf::Open(Arc::clone(&gateway.0), gateway.scope(&headers)),
    };
    let checked = request.check(&shelf)?;
    let conversation = checked.stored.then(|| checked.conversation.clone());
    let variables = checked.request.variables();
    let mut ignored_fields = checked.ignored_fields;
    let calls =
        Calls::one(Arc::clone(&gateway.0), caller.of(application), checked.request, permit, &mut ignored_fields);
    let mut calls = calls.await.map_err(|e| e.about("input"))?;
    template_variables::note(&variables, &calls, "reasoning.effort", &mut ignored_fields);
    let shape = response::Shape::new(calls.id("resp_", &mut ignored_fields), checked.echo, &calls);
    let after = store::After { shelf, conversation, id: shape.id.clone() };
    if checked.stream {
        let renderer = stream::ResponseStream::new(shape, after);
        return Ok(ignored_fields.with(sse::stream(calls, renderer, gateway.0.config.heartbeat)));
    }
    calls.finish().await?;
    after.keep(calls.single().1, &shape);
    Ok(ignored_fields.with(Json(shape.complete(&calls)).into_response()))
}
