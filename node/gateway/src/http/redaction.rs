//! Keeps secrets out of an episode's prompts, which its rollout stores. They get there in the results of tools, such as an
//! error that quotes a URL, or a listing of the environment.

use crate::call::Caller;
use crate::gateway::Gateway;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use std::sync::Arc;

pub(super) async fn redact(State(gateway): State<Gateway>, request: Request, next: Next) -> Response {
    let Ok(Caller::Episode(episode, _)) = gateway.caller(request.headers()) else { return next.run(request).await };
    let (parts, body) = request.into_parts();
    let body = match gateway.body(body).await {
        Ok(body) => body,
        Err(error) => return error.into_response(),
    };
    let secrets = Arc::clone(&episode.state().secrets);
    let body = secrets.redact_request(&body).map_or_else(|| Body::from(body.clone()), Body::from);
    next.run(Request::from_parts(parts, body)).await
}
