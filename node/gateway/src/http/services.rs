//! Calls of an episode to a role behind an outside service: they are passed on unchanged, and not recorded.
//! Every call of an episode passes here, so this also notes those that fail through no fault of the agent.

use crate::api::{ApiError, anthropic};
use crate::call::{Caller, refuse_closed};
use crate::episode::Episode;
use crate::gateway::Gateway;
use crate::role_bindings::RoleTarget;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::{Map, Value};
use std::borrow::Cow;
use std::sync::Arc;

#[derive(Deserialize)]
struct Named<'a> {
    #[serde(borrow)]
    model: Cow<'a, str>,
}

pub(super) async fn hand_on(State(gateway): State<Gateway>, request: Request, next: Next) -> Response {
    let Ok(Caller::Episode(episode, _)) = gateway.caller(request.headers()) else { return next.run(request).await };
    let response = if episode.roles.has_services() {
        let (path, headers) = (request.uri().path().to_owned(), request.headers().clone());
        match hand_on_in(&gateway, &episode, request, next).await {
            Ok(response) => response,
            Err(e) if path.starts_with("/v1/messages") => anthropic::refuse(e, &headers),
            Err(e) => e.into_response(),
        }
    } else {
        next.run(request).await
    };
    if response.status().is_server_error() || response.status() == StatusCode::TOO_MANY_REQUESTS {
        episode.state().history.has_mesh_failed = true;
    }
    response
}

async fn hand_on_in(
    gateway: &Gateway,
    episode: &Arc<Episode>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let body = gateway.body(body).await?;
    // The route refuses wrong bodies.
    let named = serde_json::from_slice::<Named<'_>>(&body).ok();
    let target = named.as_ref().and_then(|named| episode.target(&named.model));
    let Some(RoleTarget::Service { name, model }) = target else {
        return Ok(next.run(Request::from_parts(parts, Body::from(body))).await);
    };
    refuse_closed(episode, &episode.state().stage)?;
    // serde reads `Named` from an array too, which is refused here.
    let mut asked: Map<String, Value> =
        serde_json::from_slice(&body).map_err(|e| ApiError::invalid("model", &format!("a JSON object: {e}")))?;
    asked.insert("model".into(), model.as_str().into());
    episode.state().last_activity = gateway.0.backend.now();
    Ok(gateway.0.backend.call_service(name, parts.uri.path(), Value::Object(asked).to_string()).await?)
}
