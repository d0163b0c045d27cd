//! The routes of an episode: claim, end and abort.

use super::engine::{Phase, View};
use super::episodes::{Claim, Kind};
use super::refusal::Refusal;
use super::{AgentJet, Body};
use crate::backend::{ClaimError, ClaimRequest, SealError};
use crate::episode::{EpisodeOptions, Stage};
use crate::gateway::{BeginError, EndError};
use crate::http::base_url;
use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use starling_protocol::ledger::CLIENT_ACTIVE_METRIC;
use starling_protocol::{EpisodeId, PolicyVersion};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Longest name of a client or task, in bytes.
const NAME_LEN_BYTES_MAX: usize = 128;
/// Longest silence that an agent may ask for, in seconds: a week.
const PATIENCE_S_MAX: f64 = 604_800.0;
/// Time for which an end is tried again that is not stored durably: clients wait 30 s for an answer, and do not ask
/// twice.
const SEAL_TRIED_FOR: Duration = Duration::from_secs(20);
const SEAL_RETRY: Duration = Duration::from_millis(500);
/// The text that clients look for.
const NONE_AVAILABLE: &str = "No available episodes to claim.";

#[derive(Deserialize)]
pub(super) struct ClaimEpisode {
    client_uuid: String,
    episode_type: String,
    discard_episode_timeout: f64,
    throttle_policy: Option<TaskHint>,
    /// Sent by older clients.
    partition_limit: Option<TaskHint>,
}

/// A client's hint for its next task. Clients slow down by themselves, by the batch that they see, so the server needs
/// the task only.
#[derive(Deserialize)]
struct TaskHint {
    current_task_id: Option<String>,
}

fn client(uuid: &str) -> Result<(), Refusal> {
    if (1..=NAME_LEN_BYTES_MAX).contains(&uuid.len()) {
        Ok(())
    } else {
        Err(Refusal::field("client_uuid", "the client's id, 1 to 128 bytes", uuid))
    }
}

/// Always 200, unless the request itself is wrong: `fail_cause` says why there is no episode.
pub(super) async fn claim(
    State(jet): State<AgentJet>,
    headers: HeaderMap,
    Body(ask): Body<ClaimEpisode>,
) -> Result<Json<Value>, Refusal> {
    client(&ask.client_uuid)?;
    let kind = match ask.episode_type.as_str() {
        "train" => Kind::Train,
        "eval" => Kind::Eval,
        other => return Err(Refusal::bad(format!("`episode_type`: expected \"train\" or \"eval\", got {other:?}"))),
    };
    if !(ask.discard_episode_timeout > 0.0 && ask.discard_episode_timeout <= PATIENCE_S_MAX) {
        let expected = "seconds, above 0 and at most 604800";
        return Err(Refusal::field("discard_episode_timeout", expected, ask.discard_episode_timeout));
    }
    let hint = ask.throttle_policy.or(ask.partition_limit).and_then(|h| h.current_task_id).unwrap_or_default();
    let none = |why: String| {
        Json(json!({
            "success": false, "client_uuid": ask.client_uuid, "episode_uuid": "", "openai_base_url": "",
            "openai_api_key": "", "fail_cause": why,
        }))
    };
    let view = jet.engine.view(&*jet.training).await;
    let round = match (&view.round, why_no_claims(&view)) {
        (_, Some(why)) => return Ok(none(why)),
        (None, None) => return Ok(none(NONE_AVAILABLE.into())),
        (Some(round), None) => round,
    };
    let patience = Duration::from_secs_f64(ask.discard_episode_timeout);
    let filter = ClaimRequest { model: Some(round.model.clone()), job: None, brings_task: true };
    let options = EpisodeOptions { idle_max: Some(patience), any_model: true, worker: None };
    let handle = match jet.gateway.begin_as(filter, ask.client_uuid.clone(), options).await {
        Ok(handle) => handle,
        Err(BeginError::Claim(ClaimError::Wait(why))) => return Ok(none(format!("{NONE_AVAILABLE} {why}"))),
        Err(e) => return Ok(none(e.to_string())),
    };
    let claim = Claim {
        episode: handle.assignment.episode,
        client: ask.client_uuid.clone(),
        kind,
        task: hint,
        patience,
        evaluated: false,
    };
    let name = jet.episodes().add(claim);
    Ok(Json(json!({
        "success": true, "client_uuid": ask.client_uuid, "episode_uuid": name,
        "openai_base_url": base_url(&headers, &handle), "openai_api_key": handle.key.0, "fail_cause": "",
    })))
}

/// Why no episode is given out in this state, in the words that clients look for.
fn why_no_claims(view: &View) -> Option<String> {
    let because = view.detail.as_ref().map(|d| format!(": {d}")).unwrap_or_default();
    match view.phase {
        Phase::Rolling => None,
        Phase::WeightSyncing => {
            Some("Engine is syncing weights. A step was just committed; try again in a moment.".into())
        }
        Phase::RollingPost => Some("Engine is in post-rolling phase. A step is being trained.".into()),
        Phase::Offline | Phase::Booting => {
            Some(format!("Engine is not ready to serve, it is {}{because}", view.phase.name()))
        }
    }
}

#[derive(Deserialize)]
pub(super) struct Named {
    client_uuid: String,
    episode_uuid: String,
}

pub(super) async fn can_continue(State(jet): State<AgentJet>, Body(ask): Body<Named>) -> Result<Json<Value>, Refusal> {
    let claim = jet.episodes().of(&ask.episode_uuid, &ask.client_uuid).ok().flatten();
    let can = claim.is_some_and(|c| jet.is_open(c.episode) && jet.gateway.0.backend.still_leased(c.episode));
    Ok(Json(json!({ "can_continue": can })))
}

#[derive(Deserialize)]
pub(super) struct EndEpisode {
    client_uuid: String,
    episode_uuid: String,
    workflow_output: WorkflowOutput,
    task_id: String,
    declare_client_active: Option<bool>,
}

#[derive(Deserialize)]
struct WorkflowOutput {
    reward: Value,
    is_success: Option<bool>,
    #[serde(default)]
    metadata: Option<serde_json::Map<String, Value>>,
    #[serde(default)]
    log_metrics: Option<serde_json::Map<String, Value>>,
}

impl EndEpisode {
    /// The checked reward and metrics. Refuses an end that names no task, or two different ones.
    fn outcome(&self) -> Result<(f64, BTreeMap<String, f64>), Refusal> {
        let output = &self.workflow_output;
        let Some(reward) = output.reward.as_f64() else {
            return Err(Refusal::field("workflow_output.reward", "one finite number", output.reward.clone()));
        };
        if reward.abs() > f64::from(f32::MAX) {
            return Err(Refusal::field("workflow_output.reward", "a finite 32-bit number", output.reward.clone()));
        }
        if !(1..=NAME_LEN_BYTES_MAX).contains(&self.task_id.len()) {
            return Err(Refusal::field(
                "task_id",
                "the id of the task that was run, 1 to 128 bytes",
                self.task_id.as_str(),
            ));
        }
        let noted = output.metadata.as_ref().and_then(|m| m.get("task_id"));
        if noted.is_some_and(|noted| *noted != self.task_id) {
            let expected = format!("{:?}, as in `task_id`", self.task_id);
            return Err(Refusal::field(
                "workflow_output.metadata.task_id",
                &expected,
                noted.cloned().unwrap_or_default(),
            ));
        }
        let mut metrics = BTreeMap::new();
        for (name, value) in output.log_metrics.iter().flatten() {
            flatten(name, value, &mut metrics);
        }
        if let Some(success) = output.is_success {
            metrics.insert("is_success".into(), f64::from(u8::from(success)));
        }
        if self.declare_client_active == Some(false) {
            metrics.insert(CLIENT_ACTIVE_METRIC.into(), 0.0);
        }
        Ok((reward, metrics))
    }
}

/// Flattens metrics: numbers by name, a list as its mean, an object's fields below its name. Booleans count as 0 and 1,
/// and other values are dropped.
fn flatten(name: &str, value: &Value, metrics: &mut BTreeMap<String, f64>) {
    let number = |value: &Value| value.as_f64().or(value.as_bool().map(f64::from));
    match value {
        Value::Number(_) | Value::Bool(_) => metrics.extend(number(value).map(|n| (name.to_owned(), n))),
        Value::Array(list) => {
            let numbers: Vec<f64> = list.iter().filter_map(number).collect();
            if !numbers.is_empty() {
                metrics.insert(name.to_owned(), numbers.iter().sum::<f64>() / numbers.len() as f64);
            }
        }
        Value::Object(fields) => fields.iter().for_each(|(field, v)| flatten(&format!("{name}/{field}"), v, metrics)),
        Value::Null | Value::String(_) => {}
    }
}

/// Answers success once nodes hold the episode durably and it can still train; a second end gets the same answer.
pub(super) async fn end(State(jet): State<AgentJet>, Body(ask): Body<EndEpisode>) -> Result<Json<Value>, Refusal> {
    let (reward, metrics) = ask.outcome()?;
    let Some(claim) = jet.episodes().of(&ask.episode_uuid, &ask.client_uuid)? else {
        return Err(Refusal::bad(format!("episode {} is not claimed at this node", ask.episode_uuid)));
    };
    let success = Json(json!({ "success": true }));
    if claim.kind == Kind::Eval {
        if !claim.evaluated {
            let cause = format!("an evaluation, which ended with reward {reward}");
            let given_back = jet.gateway.abort(claim.episode, cause).await;
            given_back.map_err(|e| Refusal::bad(e.to_string()))?;
            jet.episodes().note_evaluated(&ask.episode_uuid);
            tracing::info!(client = claim.client, task = ask.task_id, reward, "evaluated");
        }
        return Ok(success);
    }
    jet.refuse_stale(&claim).await?;
    let deadline = Instant::now() + SEAL_TRIED_FOR;
    loop {
        match jet.gateway.end_task(claim.episode, reward.into(), metrics.clone(), Some(&ask.task_id)).await {
            Ok(_rollout) => return Ok(success),
            Err(EndError::Seal(SealError::Storage(_))) if Instant::now() < deadline => {
                tokio::time::sleep(SEAL_RETRY).await;
            }
            Err(e) => return Err(jet.refused_end(&e).await),
        }
    }
}

impl AgentJet {
    fn is_open(&self, episode: EpisodeId) -> bool {
        self.gateway.0.episodes().get(episode).is_some_and(|e| e.state().stage == Stage::Open)
    }

    /// The oldest version that sampled a token of an open episode.
    fn oldest_version(&self, episode: EpisodeId) -> Option<PolicyVersion> {
        let episode = self.gateway.0.episodes().get(episode)?;
        let (timelines, _) = episode.state().tree.timelines();
        let trained = timelines.iter().flat_map(|t| t.loss_mask.iter().zip(&t.policy_versions).filter(|(m, _)| **m));
        trained.map(|(_, version)| *version).min()
    }

    /// Gives back an episode with more steps behind it than the job allows: its end would be acknowledged and never
    /// train.
    async fn refuse_stale(&self, claim: &Claim) -> Result<(), Refusal> {
        let view = self.engine.view(&*self.training).await;
        let Some(round) = view.round.filter(|_| self.is_open(claim.episode)) else { return Ok(()) };
        let (version, allowed) = (round.status.version, u64::from(round.status.staleness_max));
        let begun = self.gateway.0.episodes().get(claim.episode).map(|e| e.assignment.policy_version);
        let behind = |v: PolicyVersion| version.steps().saturating_sub(v.steps());
        // Only an episode that began so many steps ago can have such tokens, and searching for them takes a while.
        if begun.is_none_or(|v| behind(v) <= allowed) {
            return Ok(());
        }
        let Some(steps) = self.oldest_version(claim.episode).map(behind).filter(|steps| *steps > allowed) else {
            return Ok(());
        };
        let why = format!("{steps} steps were committed since its first completion, at most {allowed} may be");
        let _ = self.gateway.abort(claim.episode, why.clone()).await;
        Err(Refusal::bad(format!("the episode is of no use after ENGINE.WEIGHT_SYNCING: {why}")))
    }

    async fn refused_end(&self, e: &EndError) -> Refusal {
        match e {
            EndError::NotFinite { field, got } => {
                let path = if field == "reward" {
                    "workflow_output.reward".into()
                } else {
                    field.replace("metrics.", "workflow_output.log_metrics.")
                };
                Refusal::field(&path, "a finite 32-bit number", *got)
            }
            EndError::Seal(SealError::Storage(_)) => Refusal::new(StatusCode::SERVICE_UNAVAILABLE, e.to_string()),
            EndError::Seal(SealError::Invalid(_)) => Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()),
            EndError::Unknown(_)
            | EndError::Reward { .. }
            | EndError::WrongTask { .. }
            | EndError::TaskUnnamed { .. }
            | EndError::Aborted { .. }
            | EndError::LeaseLost(_)
            | EndError::Seal(SealError::LeaseLost(_)) => {
                let phase = self.engine.view(&*self.training).await.phase;
                let offline = if phase == Phase::Offline { "; the engine is ENGINE.OFFLINE" } else { "" };
                Refusal::bad(format!("{e}{offline}"))
            }
        }
    }
}

#[derive(Deserialize)]
pub(super) struct AbortEpisode {
    client_uuid: String,
    episode_uuid: String,
}

/// Gives an episode back. Succeeds also for an episode that is over or forgotten.
pub(super) async fn abort(State(jet): State<AgentJet>, Body(ask): Body<AbortEpisode>) -> Result<Json<Value>, Refusal> {
    let claim = jet.episodes().of(&ask.episode_uuid, &ask.client_uuid)?;
    if let Some(claim) = claim
        && let Err(e) = jet.gateway.abort(claim.episode, "its client aborted it").await
    {
        tracing::debug!(episode = %claim.episode.short(), error = %e, "nothing to abort");
    }
    Ok(Json(json!({ "success": true })))
}
