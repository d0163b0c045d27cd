//! The routes under `/v1`.

mod arrive;
mod episodes;
mod feedback;
mod limits;
mod models;
pub mod permissions;
mod redaction;
mod repeats;
mod services;

pub(crate) use arrive::arrive;
pub(crate) use episodes::base_url;
pub(crate) use limits::KeyUse;
pub use limits::{ApiKey, KeyLimits};
pub(crate) use repeats::Replies;

use crate::api::openai_completions::tokenizer;
use crate::api::{ApiError, anthropic, new_id, openai_chat, openai_completions, openai_responses};
use crate::call::Caller;
use crate::episode::{Episode, KEY_PREFIX};
use crate::gateway::Gateway;
use crate::one_to_many;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use axum::routing::{get, post};
use starling_protocol::Hash;
use starling_protocol::reward::MAIN_AGENT;
use std::sync::Arc;

/// All routes under `/v1`.
pub(crate) fn router(gateway: Gateway) -> Router {
    let calls = calls(&gateway);
    let many = one_to_many::router(gateway.clone(), calls.clone().with_state(gateway.clone()));
    let recorded = calls.clone().route_layer(axum::middleware::from_fn_with_state(gateway.clone(), feedback::mark));
    let more = Router::new()
        .merge(many)
        .merge(feedback::routes())
        .nest("/learn", recorded.merge(about_models()).merge(feedback::routes()))
        .route("/v1/episodes", post(episodes::begin).get(episodes::list))
        .route("/v1/episodes/abort", post(episodes::abort_of_worker))
        .route("/v1/episodes/{id}/end", post(episodes::end))
        .route("/v1/episodes/{id}/abort", post(episodes::abort));
    finished(calls.merge(more), gateway)
}

/// The routes that ask a model or describe it.
pub(crate) fn model_router(gateway: Gateway) -> Router {
    finished(calls(&gateway), gateway)
}

/// The routes that the providers' SDKs call besides those for completions.
fn about_models() -> Router<Gateway> {
    Router::new()
        .route("/v1/messages/count_tokens", post(anthropic::count_tokens))
        .route("/v1/models", get(models::list))
        // Names of models may contain slashes.
        .route("/v1/models/{*id}", get(models::show))
}

fn finished(routes: Router<Gateway>, gateway: Gateway) -> Router {
    let routes = routes
        .merge(about_models())
        .route("/v1/episode", get(episodes::show))
        .route("/tokenizer_info", get(tokenizer::info))
        .route("/tokenize", post(tokenizer::tokenize))
        .route("/detokenize", post(tokenizer::detokenize));
    // A known key's requests count against its limits even if they are denied.
    let routes = gateway.protect(routes, permissions::RULES, permissions::Denied::in_format_of);
    let routes = routes.layer(axum::middleware::from_fn_with_state(gateway.clone(), arrive));
    with_request_ids(
        routes.layer(axum::middleware::from_fn_with_state(gateway.clone(), note_overload)).with_state(gateway),
    )
}

/// A request that this node is too busy to read never reaches its route, and is no fault of the episode's model.
async fn note_overload(State(gateway): State<Gateway>, request: Request, next: Next) -> Response {
    let caller = gateway.caller(request.headers());
    let response = next.run(request).await;
    if let (StatusCode::TOO_MANY_REQUESTS, Ok(Caller::Episode(episode, _))) = (response.status(), caller) {
        episode.state().history.has_mesh_failed = true;
    }
    response
}

fn calls(gateway: &Gateway) -> Router<Gateway> {
    Router::new()
        .route("/v1/chat/completions", post(openai_chat::complete))
        .route("/v1/completions", post(openai_completions::complete))
        .route("/v1/responses", post(openai_responses::create))
        .route("/v1/messages", post(anthropic::create))
        .route_layer(axum::middleware::from_fn_with_state(gateway.clone(), redaction::redact))
        .route_layer(axum::middleware::from_fn_with_state(gateway.clone(), services::hand_on))
        .route_layer(axum::middleware::from_fn_with_state(gateway.clone(), repeats::once))
}

/// Gives an id to each answer of `router` that has none.
pub fn with_request_ids(router: Router) -> Router {
    router.layer(axum::middleware::map_response(name_request))
}

/// Header in which OpenAI's clients look for an id to report; Anthropic's answers have their own.
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

async fn name_request(mut response: Response) -> Response {
    if let Ok(id) = HeaderValue::from_str(&new_id("req_")) {
        response.headers_mut().entry(REQUEST_ID).or_insert(id);
    }
    response
}

/// Header in which Anthropic's clients send the key.
const X_API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// Separator between an episode's key and the name of the calling agent, for episodes of several agents.
const AGENT_MARK: char = '/';
/// Longest name of an agent, which is stored with every turn: 4096 of them are 256 KiB of a rollout's 4 MiB.
const AGENT_NAME_LEN_BYTES_MAX: usize = 64;

/// The key of `Authorization: Bearer …`, or of `x-api-key` without such a header.
pub(crate) fn bearer(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        let Some(key) = headers.get(X_API_KEY) else { return Ok(None) };
        let not_text = |_| unauthorized("invalid_api_key", "`x-api-key`: expected a key");
        return key.to_str().map(|key| Some(key.trim())).map_err(not_text);
    };
    let key = value.to_str().ok().and_then(|v| {
        // Programs that were given no key send the scheme alone.
        let (scheme, key) = v.split_once(' ').unwrap_or((v, ""));
        scheme.eq_ignore_ascii_case("bearer").then(|| Some(key.trim()).filter(|key| !key.is_empty()))
    });
    key.ok_or_else(|| unauthorized("invalid_api_key", "expected `Authorization: Bearer <key>`"))
}

fn unauthorized(code: &'static str, message: &str) -> ApiError {
    ApiError::new(StatusCode::UNAUTHORIZED, code, message)
}

impl Gateway {
    pub(crate) fn caller(&self, headers: &HeaderMap) -> Result<Caller, ApiError> {
        match bearer(headers)? {
            Some(key) if self.0.keys.contains_key(&hash(key)) => Ok(Caller::Open),
            Some(key) if key.starts_with(KEY_PREFIX) => {
                let (_, agent) = key.split_once(AGENT_MARK).unwrap_or((key, MAIN_AGENT));
                Ok(Caller::Episode(self.by_key(key)?, agent.to_owned()))
            }
            Some(key) if self.0.config.open_inference || self.is_http_token(key) => Ok(Caller::Open),
            None if self.0.config.open_inference => Ok(Caller::Open),
            Some(_) => Err(unauthorized("invalid_api_key", "this is not the key of an episode")),
            None => Err(unauthorized("missing_api_key", "an episode's key is required")),
        }
    }

    /// The scope of a caller's stored responses outside an episode: all callers with the same key share one.
    pub(crate) fn scope(&self, headers: &HeaderMap) -> Hash {
        hash(bearer(headers).ok().flatten().unwrap_or_default())
    }

    /// The episode of a key, which may name one of its agents.
    fn by_key(&self, key: &str) -> Result<Arc<Episode>, ApiError> {
        let (key, agent) = key.split_once(AGENT_MARK).unwrap_or((key, MAIN_AGENT));
        if !(1..=AGENT_NAME_LEN_BYTES_MAX).contains(&agent.len()) {
            return Err(unauthorized(
                "invalid_api_key",
                "behind the key and its `/`: expected an agent's name of 1 to 64 bytes",
            ));
        }
        let missing = || unauthorized("invalid_api_key", "this key belongs to no episode, or to one long over");
        self.0.episodes().by_key(key).ok_or_else(missing)
    }

    pub(crate) fn is_http_token(&self, key: &str) -> bool {
        self.0.config.http_token.as_ref().is_some_and(|token| hash(token) == hash(key))
    }

    /// A request's body, which `arrive` has read within the route's limit.
    pub(crate) async fn body(&self, body: Body) -> Result<Bytes, ApiError> {
        let longest = self.0.config.body_len_bytes_max.saturating_mul(arrive::MESSAGES_FACTOR);
        axum::body::to_bytes(body, longest).await.map_err(|e| {
            ApiError::new(StatusCode::BAD_REQUEST, "invalid_body", format!("the body cannot be read: {e}"))
        })
    }
}

/// Hash of a key. Comparing hashes takes a time that reveals nothing about the keys.
pub(crate) fn hash(key: &str) -> Hash {
    Hash::of(key.as_bytes())
}
