//! The routes that begin, end, abort and list episodes.

use super::{bearer, hash, unauthorized};
use crate::api::ApiError;
use crate::api::fields::parse;
use crate::backend::ClaimRequest;
use crate::call::Caller;
use crate::episode::{Episode, EpisodeOptions, KEY_PREFIX, Stage};
use crate::gateway::{EpisodeHandle, EpisodeInfo, Gateway, info};
use axum::Json;
use axum::body::Body;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use starling_protocol::cause::{AbortKind, Cause};
use starling_protocol::episode::{EpisodeEnd, EpisodeOutcome};
use starling_protocol::reward::Reward;
use starling_protocol::{EpisodeId, JobId, ModelName};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Begin {
    model: Option<ModelName>,
    job: Option<JobId>,
    agent: Option<String>,
    brings_task: Option<bool>,
    group: Option<bool>,
    worker: Option<String>,
}

#[derive(Serialize)]
pub(super) struct Begun {
    #[serde(flatten)]
    lease: Value,
    /// As it was written, because a parsed number may lose digits.
    task: Box<RawValue>,
}

/// Header with the scheme of the caller's URL, set by the end of its TLS: the node itself, or a proxy before it.
const FORWARDED_PROTO: &str = "x-forwarded-proto";

/// Longest name of an agent, in bytes: it is stored with every rollout.
const AGENT_LEN_BYTES_MAX: usize = 256;

/// The agent's base URL, with the address by which the caller reached this node, as that works for the caller.
pub(crate) fn base_url(headers: &HeaderMap, handle: &EpisodeHandle) -> String {
    callers_base_url(headers).unwrap_or_else(|| handle.base_url.clone())
}

/// A proxy names the caller's host and its own path prefix in `X-Forwarded-…`. Of several proxies, the caller's is first.
fn callers_base_url(headers: &HeaderMap) -> Option<String> {
    let first = |name: &str| Some(headers.get(name)?.to_str().ok()?.split(',').next()?.trim());
    let scheme = if first(FORWARDED_PROTO) == Some("https") { "https" } else { "http" };
    let host = first("x-forwarded-host").or_else(|| first(header::HOST.as_str()))?;
    let prefix = first("x-forwarded-prefix").filter(|prefix| prefix.starts_with('/')).unwrap_or_default();
    Some(format!("{scheme}://{host}{}/v1", prefix.trim_end_matches('/')))
}

pub(super) async fn begin(
    State(gateway): State<Gateway>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Begun>, ApiError> {
    let body = gateway.body(body).await?;
    let begin: Begin = parse(&body)?;
    let agent = begin.agent.unwrap_or_else(|| "http".into());
    if agent.len() > AGENT_LEN_BYTES_MAX {
        return Err(ApiError::invalid("agent", "at most 256 bytes"));
    }
    let brings_task = begin.brings_task.unwrap_or(false);
    let options = EpisodeOptions { worker: begin.worker.as_deref().map(hash), ..EpisodeOptions::default() };
    let handles = match (begin.group, begin.job) {
        (Some(true), Some(job)) if !brings_task => gateway.begin_group(job, &agent, options).await?,
        (Some(true), _) => return Err(ApiError::invalid("group", "it together with `job`, and without `brings_task`")),
        (_, job) => {
            vec![gateway.begin_as(ClaimRequest { model: begin.model, job, brings_task }, agent, options).await?]
        }
    };
    let (handle, a) = (&handles[0], &handles[0].assignment);
    let task = match serde_json::from_str(&a.task_line) {
        Ok(task) => task,
        Err(e) => {
            let cause = format!("task {:?} is not JSON: {e}", a.task.id);
            gateway.abort_all(&handles, &cause).await;
            return Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "task_malformed", cause));
        }
    };
    let mut lease = json!({
        "episode": a.episode, "api_key": handle.key.0, "base_url": base_url(&headers, handle), "model": a.model,
        "job": a.job, "task_id": a.task.id, "task_set": a.task.set, "seed": a.seed, "purpose": a.purpose,
        "policy_version": a.policy_version, "sampling": a.sampling, "environment_seed": a.environment_seed(),
        "lease_expires_ms": a.lease_expires, "lease_ttl_ms": a.lease_ttl_ms, "time_limit_s": a.budget.time_limit_s,
    });
    if begin.group == Some(true) {
        let own = |EpisodeHandle { assignment, key, .. }: &EpisodeHandle| {
            json!({
                "episode": assignment.episode, "api_key": key.0, "seed": assignment.seed,
                "environment_seed": assignment.environment_seed(),
            })
        };
        lease["rest_of_group"] = handles[1..].iter().map(own).collect();
    }
    Ok(Json(Begun { lease, task }))
}

/// The episode in the path, if the key belongs to it.
fn own(gateway: &Gateway, id: &str, headers: &HeaderMap) -> Result<Arc<Episode>, ApiError> {
    let unknown = |why: String| ApiError::new(StatusCode::NOT_FOUND, "episode_not_found", why);
    let id: EpisodeId = id.parse().map_err(|e| unknown(format!("{e}")))?;
    let key = bearer(headers)?.ok_or_else(|| unauthorized("missing_api_key", "the episode's key is required"))?;
    if gateway.is_http_token(key) {
        let episode = gateway.0.episodes().get(id);
        return episode.ok_or_else(|| unknown(format!("episode {id} is not known here")));
    }
    let episode = gateway.by_key(key)?;
    if episode.id() == id {
        Ok(episode)
    } else {
        Err(ApiError::new(StatusCode::FORBIDDEN, "wrong_episode", format!("this key is not the one of episode {id}")))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct End {
    reward: Reward,
    unscored: Option<bool>,
    mask: Option<bool>,
    end: Option<String>,
    metrics: Option<BTreeMap<String, Metric>>,
    metric_weights: Option<BTreeMap<String, f32>>,
    task_id: Option<String>,
}

/// A number, or a boolean as 0 or 1.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
struct Metric(f64);

impl TryFrom<Value> for Metric {
    type Error = String;

    fn try_from(value: Value) -> Result<Self, String> {
        let number = value.as_f64().or(value.as_bool().map(f64::from));
        number.map(Self).ok_or_else(|| format!("expected a number or a boolean, got {:.40}", value.to_string()))
    }
}

pub(super) async fn end(
    State(gateway): State<Gateway>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, ApiError> {
    let episode = own(&gateway, &id, &headers)?;
    let body = gateway.body(body).await?;
    let end: End = parse(&body)?;
    let metrics = end.metrics.into_iter().flatten().map(|(name, Metric(value))| (name, value)).collect();
    if end.metric_weights.iter().flatten().any(|(_, weight)| !weight.is_finite() || *weight <= 0.0) {
        return Err(ApiError::invalid("metric_weights", "finite numbers above 0").with_value(&headers, &body));
    }
    let reported = end.end.as_deref().map(EpisodeEnd::reported).transpose();
    let outcome = EpisodeOutcome {
        reward: end.reward,
        unscored: end.unscored.unwrap_or(false),
        masked: end.mask.unwrap_or(false),
        end: reported.map_err(|expected| ApiError::invalid("end", expected).with_value(&headers, &body))?,
        cause: String::new(),
        metric_weights: end.metric_weights.unwrap_or_default(),
    };
    let rollout = gateway.end_task(episode.id(), outcome, metrics, end.task_id.as_deref()).await?;
    Ok(Json(json!({ "episode": episode.id(), "rollout": rollout })))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Abort {
    cause: Option<String>,
    agent_failed: Option<bool>,
    end: Option<FailedEnd>,
    fault: Option<Fault>,
    task_id: Option<String>,
}

/// What has failed, if it is not the agent.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Fault {
    Environment,
    Client,
}

/// The end under which a failed episode is counted.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum FailedEnd {
    Error,
    Timeout,
}

pub(super) async fn abort(
    State(gateway): State<Gateway>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, ApiError> {
    let episode = own(&gateway, &id, &headers)?;
    let body = gateway.body(body).await?;
    let abort: Abort = parse(&body)?;
    let id = episode.id();
    let secrets = Arc::clone(&episode.state().secrets);
    let cause = short_cause(abort.cause.map(|cause| secrets.redact(&cause)));
    let agent_failed = abort.agent_failed == Some(true);
    let is_open = episode.state().stage == Stage::Open;
    if let Some(fault) = abort.fault.filter(|_| is_open) {
        let kind = match fault {
            Fault::Environment => AbortKind::Environment,
            Fault::Client => AbortKind::Client,
        };
        gateway.0.backend.report_failure(id, kind, Cause::from(cause.as_str())).await;
    } else if is_open && (agent_failed || abort.end.is_some()) {
        let failure = match abort.end {
            Some(FailedEnd::Timeout) => EpisodeEnd::Timeout,
            Some(FailedEnd::Error) | None => EpisodeEnd::Error,
        };
        let end = match episode.reached_limit().filter(|_| agent_failed) {
            Some(limit) => Some(limit),
            // Without `agent_failed` it was the caller's scoring that failed, which no limit explains.
            None => (gateway.end_after_failure(id, failure, Cause::from(cause.as_str())).await)
                .map(|end| if agent_failed { end } else { failure }),
        };
        // A caller that brought the task and does not name it leaves nothing to train on.
        if let Some(end) = end.filter(|_| abort.task_id.is_some() || episode.task_run(None).is_ok()) {
            let outcome = EpisodeOutcome::failed(end, cause);
            let rollout = gateway.end_task(id, outcome, BTreeMap::new(), abort.task_id.as_deref()).await?;
            return Ok(Json(json!({ "episode": id, "state": "ended", "end": end, "rollout": rollout })));
        }
    }
    gateway.abort(id, cause).await?;
    Ok(Json(json!({ "episode": episode.id(), "state": "aborted" })))
}

fn short_cause(cause: Option<String>) -> String {
    let mut cause = cause.unwrap_or_else(|| "the agent gave it up".into());
    cause.truncate(cause.floor_char_boundary(1024));
    cause
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AbortOfWorker {
    worker: String,
    cause: Option<String>,
}

/// A worker that dies may have episodes whose keys nobody has read.
pub(super) async fn abort_of_worker(State(gateway): State<Gateway>, body: Body) -> Result<Json<Value>, ApiError> {
    let abort: AbortOfWorker = parse(&gateway.body(body).await?)?;
    let aborted = gateway.abort_worker(&abort.worker, &short_cause(abort.cause)).await;
    Ok(Json(json!({ "aborted": aborted })))
}

#[derive(Deserialize)]
pub(super) struct ListQuery {
    worker: Option<String>,
}

/// Lists episodes: with an episode's key that one, with the HTTP token, or where none is set, all of them.
pub(super) async fn list(
    State(gateway): State<Gateway>,
    headers: HeaderMap,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Json<Value>, ApiError> {
    let Query(query) = query.map_err(|_repeated| ApiError::invalid("worker", "at most one name"))?;
    let list: Vec<EpisodeInfo> = match bearer(&headers)? {
        Some(key) if key.starts_with(KEY_PREFIX) => {
            let episode = gateway.by_key(key)?;
            // This is how an agent shows that it still runs during a long tool call.
            episode.state().last_activity = gateway.0.backend.now();
            vec![info(&gateway, &episode)]
        }
        _ => match query.worker {
            Some(worker) => gateway.open_of_worker(&worker).iter().map(|episode| info(&gateway, episode)).collect(),
            None => gateway.episodes(),
        },
    };
    Ok(Json(json!({ "object": "list", "data": list })))
}

/// What an agent may know of its episode: the names of its models, and the conversation of its newest completion.
pub(super) async fn show(State(gateway): State<Gateway>, headers: HeaderMap) -> Result<Json<Value>, ApiError> {
    let Caller::Episode(episode, agent) = gateway.caller(&headers)? else {
        return Err(unauthorized("invalid_api_key", "this is not the key of an episode"));
    };
    let roles = episode.assignment.roles.keys().map(String::as_str);
    let models: Vec<&str> = roles.chain([episode.assignment.model.as_str()]).chain(episode.roles.models()).collect();
    let state = episode.state();
    let messages = match state.tree.agents().iter().rposition(|caller| *caller == agent) {
        Some(turn) => state.log.conversation(turn).map(|(_, messages)| messages),
        None => Some(Vec::new()),
    };
    Ok(Json(json!({ "models": models, "messages": messages })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_url_is_the_one_that_the_caller_reaches() {
        let url = |all: &[(&str, &str)]| {
            callers_base_url(&all.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect())
        };
        let host = ("host", "127.0.0.1:10086");
        assert_eq!(url(&[host]).unwrap(), "http://127.0.0.1:10086/v1");
        let proxied = [
            host,
            (FORWARDED_PROTO, "https"),
            ("x-forwarded-host", "lab.example:8443, inner"),
            ("x-forwarded-prefix", "/proxy/10086/"),
        ];
        assert_eq!(url(&proxied).unwrap(), "https://lab.example:8443/proxy/10086/v1");
        assert_eq!(url(&[]), None);
    }
}
