//! `POST /v1/completions`: continues a text, without a chat template.

mod echo;
mod logprobs;
mod request;
mod response;
mod stream;
pub(crate) mod tokenizer;

use super::{ApiError, IgnoredFields, admit, sse};
use crate::call::Calls;
use crate::gateway::Gateway;
use crate::learning::Application;
use crate::request::Prompt;
use crate::target::Target;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use echo::Prompts;
use request::CompletionRequest;
use std::sync::Arc;

/// Answers with a whole completion or with a stream.
pub(crate) async fn complete(
    State(gateway): State<Gateway>,
    application: Option<Extension<Application>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let (caller, permit) = admit(&gateway, &headers)?;
    let body = gateway.body(body).await?;
    let request::Checked { model, prompts, begins, settings, mut options } =
        CompletionRequest::parse(&body)?.check()?;
    let target = Target::find(&gateway.0, caller.clone(), &model).await?;
    let mut prompts = Prompts::new(&target, prompts, begins).map_err(|e| e.about("prompt"))?;
    if options.echoes
        && let Some(response) = echo::echo(&gateway, &caller, &target, &settings, &mut options, &mut prompts).await?
    {
        return Ok(response);
    }
    let prompts = prompts.ids.into_iter().map(Prompt::Tokens).collect();
    let calls = Calls::of_prompts(Arc::clone(&gateway.0), caller.of(application), &model, prompts, settings, permit);
    let mut calls = calls.await.map_err(|e| e.about("prompt"))?;
    let mut warnings = IgnoredFields::default();
    let id = calls.id("cmpl-", &mut warnings);
    if options.stream {
        let heartbeat = gateway.0.config.heartbeat;
        return Ok(warnings.with(sse::stream(calls, stream::CompletionStream::new(id, options), heartbeat)));
    }
    calls.finish().await?;
    Ok(warnings.with(Json(response::whole(&id, &calls, &options)).into_response()))
}
