//! AgentJet's swarm API: its unmodified Python `SwarmClient` works against this port. For users: `docs/getting-started/from-agentjet.md`.
//!
//! ```text
//! sync_train_config ─▶ start_engine ─▶ a job whose tasks come from callers           (the node's side: [`Training`])
//! claim_episode ─▶ episode ─▶ /v1/chat/completions … ─▶ end_episode ─▶ rollout ─▶ acknowledged
//! get_engine_status, …rollout_pool_information, agree_sync_weight ─▶ the leader's report on its batch  ([`engine`])
//! ```
//!
//! A client's number is public, so an episode is claimed under a name that only its claimer learns (`episodes`). Others
//! see the episode's id, which gives no access.

mod control;
mod engine;
mod episodes;
mod lifecycle;
mod pool;
mod refusal;

use crate::gateway::Gateway;
use crate::http::{arrive, bearer};
use crate::permissions::{Credential, Denied, NeedsKey, Rule};
use async_trait::async_trait;
use axum::Router;
use axum::body::Bytes;
use axum::extract::{FromRequest, Path, Request, State};
use axum::http::header::{AUTHORIZATION, HeaderValue, WARNING};
use axum::http::{StatusCode, Uri};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use engine::Engine;
use episodes::Episodes;
use parking_lot::{Mutex, MutexGuard};
pub use pool::collection_rule;
use refusal::Refusal;
use serde::de::DeserializeOwned;
use starling_protocol::collection::CollectionStatus;
use starling_protocol::permission::Permission;
use starling_protocol::{ModelName, PolicyVersion};
use std::fmt;
use std::sync::Arc;
use tower::ServiceExt;

/// The batch that is being collected.
#[derive(Clone, Debug, PartialEq)]
pub struct Round {
    pub model: ModelName,
    /// Progress of the batch, as its leader reports it.
    pub status: CollectionStatus,
}

/// Why there is no [`Round`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoRound {
    /// No job for callers' tasks runs or is queued.
    #[error("{0}")]
    Offline(String),
    /// A job is queued, or its leader loads it.
    #[error("{0}")]
    Booting(String),
    /// The leader does not answer now; the last known batch stays valid.
    #[error("{0}")]
    Unreachable(String),
}

/// Result of a configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configured {
    /// Keys without an effect here, each with the reason.
    pub ignored: Vec<(String, String)>,
    /// Keys that AgentJet does not know either.
    pub unknown: Vec<String>,
}

/// A refused value of a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{key}`: expected {expected}, got {got}")]
pub struct ConfigError {
    /// Path of the value in the YAML file; empty when the file itself does not parse.
    pub key: String,
    pub expected: String,
    pub got: String,
}

/// The node's side of AgentJet's API: jobs, and the leader's report.
#[async_trait]
pub trait Training: Send + Sync + 'static {
    /// Asks the leader for the batch's progress. `agreeing` are clients that agree to begin the step after `version`.
    async fn round(&self, version: PolicyVersion, agreeing: Vec<String>) -> Result<Round, NoRound>;
    /// Checks AgentJet's YAML file and keeps it for the next start.
    async fn configure(&self, yaml: &str) -> Result<Configured, ConfigError>;
    /// Submits the job of the configuration; returns when it is in the model's log.
    async fn start(&self) -> Result<(), String>;
    /// Ends the job; returns when that is in the model's log.
    async fn stop(&self) -> Result<(), String>;
    /// Keeps an archive of AgentJet's `ajet` package and returns its path. None of its code is run.
    async fn keep_code(&self, archive: Bytes) -> Result<String, String>;
    /// The folder in which the node stores everything.
    fn data_dir(&self) -> String;
}

/// The AgentJet service. Clones share one state.
#[derive(Clone)]
pub(crate) struct AgentJet {
    gateway: Gateway,
    training: Arc<dyn Training>,
    engine: Arc<Engine>,
    episodes: Arc<Mutex<Episodes>>,
}

impl fmt::Debug for AgentJet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AgentJet(..)")
    }
}

impl AgentJet {
    fn episodes(&self) -> MutexGuard<'_, Episodes> {
        self.episodes.lock()
    }
}

/// The rules of AgentJet's routes.
pub const RULES: &[Rule] = &[
    Rule {
        credential: Credential::HttpToken,
        permission: Permission::Connect,
        routes: &[
            "GET /get_engine_status",
            "GET /get_server_experiment_dir",
            "POST /can_continue_episode",
            "POST /abort_episode",
        ],
    },
    Rule {
        credential: Credential::HttpToken,
        permission: Permission::Work,
        routes: &[
            "GET /get_current_batch_rollout_pool_information",
            "POST /get_episode_buffer",
            "POST /claim_episode",
            "POST /end_episode",
            "POST /agree_sync_weight",
        ],
    },
    Rule {
        credential: Credential::AdminTokenIfExposed,
        permission: Permission::Member,
        routes: &["POST /sync_train_config", "POST /start_engine", "POST /stop_engine"],
    },
    Rule { credential: Credential::AdminToken, permission: Permission::Connect, routes: &["POST /sync_train_code"] },
    // The route behind the token has a rule of its own.
    Rule { credential: Credential::None, permission: Permission::Connect, routes: &["ANY /agentjet/{token}/{*path}"] },
];

fn refuse(denied: Denied, _: &Request) -> Response {
    let how = "use http://HOST:PORT/agentjet/TOKEN as the server's URL";
    match denied.lacks {
        Some(Credential::AdminToken | Credential::AdminTokenIfExposed) => {
            Refusal::new(StatusCode::FORBIDDEN, format!("{}; {how}", denied.message))
        }
        Some(_) => Refusal::unauthorized(format!("{}; {how}", denied.message)),
        None => Refusal::new(denied.status, denied.message),
    }
    .into_response()
}

/// The routes, at the root of the port as AgentJet has them, and once more below `/agentjet/{token}` together with the
/// model APIs: the client's only setting is a URL, so that is the place for a token.
pub fn router(gateway: &Gateway, training: Arc<dyn Training>) -> Router {
    let service = AgentJet { gateway: gateway.clone(), training, engine: Arc::default(), episodes: Arc::default() };
    let routes = Router::new()
        .route("/get_engine_status", get(pool::engine_status))
        .route("/get_current_batch_rollout_pool_information", get(pool::information))
        .route("/get_episode_buffer", post(pool::episode_buffer))
        .route("/claim_episode", post(lifecycle::claim))
        .route("/can_continue_episode", post(lifecycle::can_continue))
        .route("/end_episode", post(lifecycle::end))
        .route("/abort_episode", post(lifecycle::abort))
        .route("/agree_sync_weight", post(control::agree))
        .route("/sync_train_config", post(control::configure))
        .route("/sync_train_code", post(control::keep_code))
        .route("/start_engine", post(control::start))
        .route("/stop_engine", post(control::stop))
        .route("/get_server_experiment_dir", get(control::experiment_dir))
        .layer(axum::extract::DefaultBodyLimit::max(gateway.0.config.body_len_bytes_max))
        .layer(from_fn(name_unheeded))
        .layer(from_fn_with_state(gateway.clone(), arrive))
        .with_state(service);
    let behind_token = gateway.protect(routes.clone(), RULES, refuse).merge(gateway.router());
    let with_token = Router::new().route("/agentjet/{token}/{*path}", any(unwrap_token)).with_state(behind_token);
    gateway.protect(routes.merge(with_token), RULES, refuse)
}

/// Moves the token from the URL to the header in which the routes look for it.
async fn unwrap_token(
    State(inner): State<Router>,
    Path((token, path)): Path<(String, String)>,
    mut request: Request,
) -> Result<Response, Refusal> {
    let query = request.uri().query().map(|q| format!("?{q}")).unwrap_or_default();
    let uri: Uri = format!("/{path}{query}").parse().map_err(|_bad| Refusal::bad("the URL has no path that exists"))?;
    // An episode's own key in the header is kept.
    if bearer(request.headers()).is_ok_and(|key| key.is_none())
        && let Ok(bearer) = HeaderValue::from_str(&format!("Bearer {token}"))
    {
        request.headers_mut().insert(AUTHORIZATION, bearer);
    }
    *request.uri_mut() = uri;
    // The outer route's parameters would count as the inner one's.
    if let Some(needs_key) = std::mem::take(request.extensions_mut()).remove::<NeedsKey>() {
        request.extensions_mut().insert(needs_key);
    }
    let Ok(response) = inner.oneshot(request).await;
    Ok(response.into_response())
}

/// Paths of a request's fields that no code reads.
#[derive(Clone, Default)]
struct UnreadFields(Arc<Mutex<Vec<String>>>);

/// Longest list of fields in a `warning` header.
const WARNING_LEN_CHARS_MAX: usize = 1024;

/// Accepts unknown fields, as AgentJet's server does, and names them in the answer.
async fn name_unheeded(mut request: Request, next: Next) -> Response {
    let ignored_fields = UnreadFields::default();
    request.extensions_mut().insert(ignored_fields.clone());
    let mut response = next.run(request).await;
    let fields = ignored_fields.0.lock().join(", ");
    let fields: String = fields.chars().take(WARNING_LEN_CHARS_MAX).flat_map(char::escape_default).collect();
    if !fields.is_empty()
        && let Ok(warning) = format!("299 starling \"fields without a meaning here: {fields}\"").parse()
    {
        response.headers_mut().insert(WARNING, warning);
    }
    response
}

/// A JSON body; a field that is wrong is refused with its path, by 422 as AgentJet's own server does.
struct Body<T>(T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Refusal;

    async fn from_request(request: Request, state: &S) -> Result<Self, Refusal> {
        let ignored_fields = request.extensions().get::<UnreadFields>().cloned().unwrap_or_default();
        let body = Bytes::from_request(request, state).await.map_err(|e| Refusal::new(e.status(), e.body_text()))?;
        let mut json = serde_json::Deserializer::from_slice(&body);
        let mut names = ignored_fields.0.lock();
        // serde writes a `?` into the path for each option.
        let mut note = |path: serde_ignored::Path<'_>| names.push(path.to_string().replace(".?", ""));
        let json = serde_ignored::Deserializer::new(&mut json, &mut note);
        serde_path_to_error::deserialize(json).map(Self).map_err(|e| Refusal::malformed(&e))
    }
}
