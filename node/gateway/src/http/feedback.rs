//! The routes by which an application has its calls recorded, rates them, and has a user forgotten.

use super::{bearer, hash};
use crate::api::ApiError;
use crate::api::fields::parse;
use crate::call::Caller;
use crate::gateway::Gateway;
use crate::learning::Application;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use starling_protocol::PolicyVersion;
use starling_protocol::feedback::{
    CallState, DEFAULT_APPLICATION, DropCause, Forgotten, Rater, Rating, RatingError, RecordingId, user_hash,
};
use starling_protocol::words::shortest;
use std::collections::BTreeMap;

pub(super) fn routes() -> Router<Gateway> {
    Router::new()
        .route("/v1/feedback", post(rate))
        .route("/v1/feedback/forget", post(forget))
        .route("/v1/feedback/{id}", get(show))
}

/// The fields in which the APIs name an end user. The route itself checks their types.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EndUser {
    user: Value,
    safety_identifier: Value,
    metadata: Value,
}

/// Marks a call as an application's. That of an episode stays what it is, so that the application's own code can run the
/// evaluations.
pub(super) async fn mark(State(gateway): State<Gateway>, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    let body = match gateway.body(body).await {
        Ok(body) => body,
        Err(error) => return error.into_response(),
    };
    let EndUser { user, safety_identifier, metadata } = serde_json::from_slice(&body).unwrap_or_default();
    let text = |id: &Value| id.as_str().map(str::to_owned).or_else(|| id.as_number().map(ToString::to_string));
    let users = [&user, &safety_identifier, &metadata["user_id"]].into_iter().filter_map(text);
    let name = gateway.key_name(&parts.headers).unwrap_or(DEFAULT_APPLICATION).to_owned();
    parts.extensions.insert(Application { name, users: users.map(|user| user_hash(&user)).collect() });
    next.run(Request::from_parts(parts, Body::from(body))).await
}

impl Gateway {
    fn key_name(&self, headers: &HeaderMap) -> Option<&str> {
        let given = self.scope(headers);
        self.0.config.keys.iter().find(|key| hash(&key.key) == given).map(|key| key.name.as_str())
    }

    fn rater(&self, headers: &HeaderMap) -> Result<Rater, ApiError> {
        if let Caller::Episode(..) = self.caller(headers)? {
            let message = "an episode's key rates nothing; an episode gets its reward when it ends";
            return Err(ApiError::new(StatusCode::FORBIDDEN, "permission_denied", message));
        }
        Ok(match bearer(headers)? {
            Some(key) if self.is_http_token(key) => Rater::Operator,
            _ => Rater::Application(self.key_name(headers).unwrap_or(DEFAULT_APPLICATION).to_owned()),
        })
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RateRequest {
    ids: Vec<String>,
    reward: f32,
    metrics: Option<BTreeMap<String, f32>>,
}

async fn rate(State(gateway): State<Gateway>, headers: HeaderMap, body: Body) -> Result<Json<Value>, ApiError> {
    let rater = gateway.rater(&headers)?;
    let RateRequest { ids, reward, metrics } = parse(&gateway.body(body).await?)?;
    let rating = Rating { reward, metrics: metrics.unwrap_or_default() };
    rating.check(ids.len())?;
    gateway.0.recorder()?.rate(rater, RecordingId::of_responses(&ids)?, rating).await?;
    Ok(Json(json!({ "rated": ids.len() })))
}

#[derive(Serialize)]
struct CallStatus {
    id: String,
    state: &'static str,
    reward: Option<f64>,
    version: Option<PolicyVersion>,
    cause: Option<DropCause>,
}

async fn show(
    State(gateway): State<Gateway>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Json<CallStatus>, ApiError> {
    let rater = gateway.rater(&headers)?;
    let recording = RecordingId::of_response(&id).ok_or(RatingError::Unknown { index: 0 })?;
    let (state, reward) = gateway.0.recorder()?.state(rater, recording).await?;
    let (state, version, cause) = match state {
        CallState::Waiting => ("waiting", None, None),
        CallState::Rated => ("rated", None, None),
        CallState::Sealed => ("sealed", None, None),
        CallState::Trained(version) => ("trained", Some(version), None),
        CallState::Dropped(cause) => ("dropped", None, Some(cause)),
    };
    Ok(Json(CallStatus { id, state, reward: reward.map(shortest), version, cause }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ForgetRequest {
    user: String,
    #[serde(default)]
    skip: Vec<String>,
}

async fn forget(State(gateway): State<Gateway>, headers: HeaderMap, body: Body) -> Result<Json<Forgotten>, ApiError> {
    let rater = gateway.rater(&headers)?;
    let ForgetRequest { user, skip } = parse(&gateway.body(body).await?)?;
    Ok(Json(gateway.0.recorder()?.forget(rater, user, skip).await?))
}

impl From<RatingError> for ApiError {
    fn from(mut error: RatingError) -> Self {
        let of_call = error.index_mut().map(|index| format!("ids[{index}]"));
        let (code, param) = match &error {
            RatingError::Field { field, .. } => ("invalid_value", Some(field.clone())),
            RatingError::Unknown { .. } => ("call_not_found", of_call),
            RatingError::Expired { .. } => ("call_expired", of_call),
            RatingError::Evicted { .. } => ("call_evicted", of_call),
            RatingError::Sealed { .. } => ("call_sealed", of_call),
            RatingError::Unavailable(_) => ("gateway_unavailable", None),
        };
        let status = StatusCode::from_u16(error.http_status()).unwrap_or(StatusCode::BAD_REQUEST);
        Self { param: param.map(Into::into), ..Self::new(status, code, error.to_string()) }
    }
}
