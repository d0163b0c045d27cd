//! HTTP for the command line and the operator: `/starling/v1`, behind the admin token.

use crate::commands::model::ModelChange;
use crate::export::{self, ExportPart, ExportRequest};
use crate::node::Node;
use crate::units::shortened;
use crate::{
    admin_agents, admin_jobs, admin_members, admin_pause, admin_rollouts, admin_store, allocator, arrivals, reach,
    submission, waits,
};
use axum::Json;
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::extract::{DefaultBodyLimit, FromRequest, FromRequestParts, Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde::Deserialize;
use serde_json::{Value, json};
use starling_core::consensus::ReopenError;
use starling_core::models::LeaderError;
use starling_protocol::control::ControlEntry;
use starling_protocol::status::ModelStatus;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::words::count;
use starling_protocol::{ModelName, NodeId};
use std::sync::Arc;

/// Longest admin request: the task files of a job.
const BODY_LEN_BYTES_MAX: usize = 256 << 20;

/// An answer that is not a success.
#[derive(Debug)]
pub struct AdminError(StatusCode, String);

impl AdminError {
    pub(crate) fn bad(e: impl ToString) -> Self {
        Self(StatusCode::BAD_REQUEST, e.to_string())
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
        (self.0, Json(json!({ "error": { "message": self.1 } }))).into_response()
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

impl From<QueryRejection> for AdminError {
    fn from(refused: QueryRejection) -> Self {
        Self::bad(refused.body_text())
    }
}

pub(crate) type Answer<T = Value> = Result<Json<T>, AdminError>;

/// The admin routes, for callers that bring `token`.
pub fn router(node: Node, token: String) -> axum::Router {
    let token: Arc<str> = token.into();
    routes().layer(middleware::from_fn(move |req, next| authorize(token.clone(), req, next))).with_state(node)
}

pub(crate) fn routes() -> axum::Router<Node> {
    let admin = axum::Router::new()
        .route("/status", get(status))
        .route("/nodes", get(nodes))
        .route("/doctor", get(crate::doctor::examine))
        .route("/ticket", get(admin_members::ticket))
        .route("/members", get(admin_members::members).post(admin_members::change))
        .route("/jobs", get(admin_jobs::jobs).post(submission::submit))
        .route("/jobs/{job}/stop", post(submission::stop))
        .route("/models", get(models))
        .route("/models/{*model}", get(model_status).post(change_model))
        .route("/steps/{*model}", get(admin_jobs::steps))
        .route("/checkpoints/{*model}", post(export))
        .route("/reopen/{*model}", post(reopen))
        .route("/agents", get(admin_agents::show).post(admin_agents::change))
        .route("/bundles", post(admin_agents::store))
        .route("/store", get(admin_store::store))
        .route("/drain", get(admin_store::drain_report).post(admin_store::drain))
        .route("/pause", get(admin_pause::pause_report).post(admin_pause::pause))
        .route("/resume", post(admin_pause::resume))
        .route("/rollouts", get(admin_rollouts::list))
        .route("/rollouts/{id}", get(admin_rollouts::show))
        .layer(DefaultBodyLimit::max(BODY_LEN_BYTES_MAX));
    axum::Router::new().nest("/starling/v1", admin)
}

pub(crate) async fn authorize(token: Arc<str>, req: Request, next: Next) -> Response {
    let given = req.headers().get(header::AUTHORIZATION).and_then(|v| v.to_str().ok());
    let given = given.and_then(|v| v.strip_prefix("Bearer ")).unwrap_or_default();
    // Hashes of similar tokens differ everywhere, so the time of the comparison tells nothing about the token.
    if blake3::hash(given.as_bytes()) == blake3::hash(token.as_bytes()) {
        next.run(req).await
    } else {
        AdminError(StatusCode::UNAUTHORIZED, "expected `Authorization: Bearer` with the node's admin token".into())
            .into_response()
    }
}

pub(crate) fn model_name(text: &str) -> Result<ModelName, AdminError> {
    text.parse().map_err(AdminError::bad)
}

async fn status(State(node): State<Node>) -> Json<Value> {
    let core = &node.core;
    let known = core.models().list();
    let models: Vec<Value> = known.iter().map(|a| model_json(&a.model, &core.model_status(&a.model))).collect();
    // The order of the facts: ongoing work, then what holds something up, then what is good to know.
    let (waits, held_up) = waits::look(&node);
    let mut goes_on = Vec::new();
    let (_lacks, mut facts) = admin_members::standing(&node);
    let is_only = core.membership().live_count() <= 1 && core.missed().is_empty();
    facts.extend(is_only.then(|| "this is the mesh's only node".to_owned()));
    let connected = core.transport().connected();
    let unreachable = node.mesh.reachability().into_iter().filter(|r| !connected.contains(&r.peer));
    let unreachable: Vec<Value> =
        unreachable.map(|r| json!({ "peer": r.peer, "address": r.address, "error": r.error })).collect();
    let runner = node.runner.as_ref().map(|r| {
        let s = r.stats();
        if s.running > 0 {
            goes_on.push(format!("agents run {}", count(s.running, "episode")));
        }
        json!({
            "running": s.running, "started": s.started, "ended": s.ended, "ending": s.ending, "aborted": s.aborted,
            "slots": s.slots, "worker_restarts": s.worker_restarts, "wait": s.wait, "last_failure": s.last_failure,
        })
    });
    goes_on.extend([node.arrivals.doing(), arrivals::loading(core)].concat());
    for (a, m) in known.iter().zip(&models) {
        let said = m["activity"]["doing"].as_str();
        goes_on.extend(said.map(|said| waits::of_model(known.len(), &a.model, said)));
    }
    goes_on.extend(node.pauses.ending(node.runner.as_ref()));
    let doing = [goes_on, held_up, facts].concat();
    Json(shortened(json!({
        "node": core.node(),
        "version": env!("CARGO_PKG_VERSION"),
        "network": node.network,
        "pid": std::process::id(),
        "process": {
            "tasks": tokio::runtime::Handle::current().metrics().num_alive_tasks(), "heap": allocator::heap(),
            "store_memory_bytes": core.store().memory_bytes(),
        },
        "paused": core.paused(),
        "device": core.device(),
        "gpu_unused": node.pauses.gpu_left().or_else(|| core.hosting().unused_gpu().map(|unused| unused.why)),
        "addresses": core.transport().addresses(),
        "reach": reach::name(node.mesh.reach()),
        "lines": reach::lines(&node.mesh).into_values().collect::<Vec<_>>(),
        "relays": reach::relayed(&node.mesh),
        "connected": core.transport().connected(),
        "members": core.membership().live(),
        "unreachable": unreachable,
        "serving": core.hosting().list(),
        "models": models,
        "agents": runner,
        "episodes_open": node.gateway.running().len(),
        "client": node.backend.client().counts(),
        "store": admin_store::holding(&node),
        "refused": admin_members::refusals(&node),
        "doing": doing,
        "waits": waits,
    })))
}

/// The status for people and tools, without the manifests of weights and files: those have as many hashes as MiB.
pub(crate) fn model_json(model: &ModelName, status: &ModelStatus) -> Value {
    let s = status;
    if !s.member {
        return json!({
            "model": model, "member": false, "version": s.version, "term": s.term, "leader": s.leader,
        });
    }
    json!({
        "model": model,
        "member": true,
        "version": s.version,
        "line": s.lineage.line,
        "forks": s.lineage.forks,
        "term": s.term,
        "leader": s.leader,
        "is_leader": s.is_leader,
        "fitness": s.fitness,
        "wait": s.wait,
        "voters": s.voters,
        "optimizer_state": s.optimizer_state,
        "reference": s.reference,
        "consumed": s.consumed,
        "terms": s.terms,
        "agents": s.agents,
        "activity": s.activity,
        "ledger": s.ledger,
        "jobs": s.jobs,
    })
}

async fn nodes(State(node): State<Node>) -> Json<Value> {
    let m = node.core.membership();
    let (live, mut lines) = (m.live(), reach::lines(&node.mesh));
    let list: Vec<Value> = m
        .records()
        .into_values()
        .map(|r| {
            let (is_live, has_left) = (live.contains(&r.node), m.has_left(r.node));
            let (is_self, line) = (r.node == node.core.node(), lines.remove(&r.node));
            json!({ "live": is_live, "left": has_left, "self": is_self, "line": line, "record": r })
        })
        .collect();
    Json(json!({ "nodes": list }))
}

/// Opens a new generation of a model whose group has lost its quorum for good.
async fn reopen(State(node): State<Node>, Path(model): Path<String>) -> Answer {
    let model = model_name(&model)?;
    let line = node.core.groups().reopen_line(&model).await.map_err(|e| match e {
        ReopenError::NoGroup(_) => AdminError::missing(e),
        ReopenError::Refused { .. } => AdminError::conflict(e),
        ReopenError::Group(_) => AdminError::failed(e),
    })?;
    Ok(Json(json!({ "model": model, "line": line })))
}

async fn models(State(node): State<Node>) -> Json<Value> {
    let core = &node.core;
    let line = |a: &ModelAnnouncement| {
        let moved_to = core.groups().state(&a.model).map(|state| state.borrow().servers.clone());
        let leads = |node: &NodeId| core.membership().is_live(*node) && waits::lost_quorum(core, a).is_none();
        let leader = a.leader.map(|(node, _)| node).filter(leads);
        json!({
            "model": a.model, "version": a.version, "leader": leader, "job": a.running_job,
            "served_by": core.models().servers_of(&a.model), "moved_to": moved_to,
        })
    };
    Json(json!({ "models": core.models().list().iter().map(line).collect::<Vec<_>>() }))
}

async fn change_model(
    State(node): State<Node>,
    Path(model): Path<String>,
    JsonBody(change): JsonBody<ModelChange>,
) -> Answer {
    let (core, model) = (&node.core, model_name(&model)?);
    let entry = match change {
        ModelChange::Drop => ControlEntry::ModelDropped,
        ModelChange::Move(to) => {
            let servers = core.membership().live_servers();
            let found = to.iter().map(|id| server(&servers, id));
            ControlEntry::ModelMoved { servers: found.collect::<Result<_, _>>()? }
        }
    };
    core.models().propose(&model, entry).await.map_err(|e| match e {
        LeaderError::UnknownModel(_) => AdminError::missing(e),
        LeaderError::Refused(_) => AdminError::conflict(e),
        LeaderError::NoLeader { .. } => AdminError::failed(e),
    })?;
    Ok(Json(json!({ "model": model })))
}

/// The server whose id begins with `id`.
fn server(servers: &[NodeId], id: &str) -> Result<NodeId, AdminError> {
    let mut fitting = servers.iter().filter(|node| !id.is_empty() && node.to_string().starts_with(id));
    match (fitting.next(), fitting.next()) {
        (Some(node), None) => Ok(*node),
        (None, _) => Err(AdminError::bad(format!("servers: expected the id of a live server, got {id:?}"))),
        (Some(_), Some(_)) => Err(AdminError::bad(format!("servers: expected more of the id, {id:?} fits several"))),
    }
}

/// Runs `work` to its end even if the caller hangs up, which drops the request's future.
pub(crate) async fn to_the_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, AdminError>> + Send + 'static,
) -> Result<T, AdminError> {
    tokio::spawn(work).await.map_err(AdminError::failed)?
}

#[derive(Debug, Deserialize)]
struct ModelQuery {
    /// `false`: the leader is not asked, so a silent leader delays no answer.
    #[serde(default = "yes")]
    at_leader: bool,
}

fn yes() -> bool {
    true
}

/// This node's status of a model, and under `at_leader` that of its leader.
async fn model_status(
    State(node): State<Node>,
    Path(model): Path<String>,
    QueryParams(q): QueryParams<ModelQuery>,
) -> Answer {
    let model = model_name(&model)?;
    let mut here = model_json(&model, &node.core.model_status(&model));
    if q.at_leader {
        let (said, why) = match node.core.status_at_leader(&model).await {
            Ok(said) => (json!({ "activity": said.activity, "ledger": said.ledger }), Value::Null),
            Err(why) => (Value::Null, json!(why)),
        };
        (here["at_leader"], here["at_leader_error"]) = (said, why);
    }
    Ok(Json(shortened(here)))
}

async fn export(State(node): State<Node>, Path(model): Path<String>, JsonBody(r): JsonBody<ExportRequest>) -> Answer {
    let model = model_name(&model)?;
    let work = async move {
        let exported = match r.part {
            ExportPart::Model => export::model(&node.core, &model, &r.out).await,
            ExportPart::Adapter => export::adapter(&node.core, &model, &r.out).await,
            ExportPart::Base => export::base(&node.core, &model, &r.out).await,
        };
        let version = exported.map_err(|e| AdminError::failed(format!("{e:#}")))?;
        Ok(Json(json!({ "model": model, "version": version, "out": r.out })))
    };
    to_the_end(work).await
}
