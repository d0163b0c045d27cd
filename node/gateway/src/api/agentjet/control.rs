//! The engine's switches: configuration, start, stop, and the clients' agreement to a step.

use super::engine::{Phase, View};
use super::refusal::Refusal;
use super::{AgentJet, Body};
use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_protocol::job::CollectionRule;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Shortest duration of a start. The client remembers the engine's state for half a second: a state from before its
/// start would tell it that the start has failed.
const START_TIME_MIN: Duration = Duration::from_millis(600);
/// The most keys that the log names for one reason to ignore them. The response has all.
const LOGGED_KEYS_MAX: usize = 8;

impl AgentJet {
    /// Refuses `what` while an engine runs.
    async fn need_offline(&self, what: &str) -> Result<(), Refusal> {
        let phase = self.engine.view_again(&*self.training).await.phase;
        if phase == Phase::Offline {
            return Ok(());
        }
        Err(Refusal::bad(format!("{what}: expected the engine to be ENGINE.OFFLINE, it is {}", phase.name())))
    }
}

#[derive(Deserialize)]
pub(super) struct TrainConfig {
    yaml_as_string: String,
}

/// Keeps a configuration for the next start. `ignored` and `unknown` name what has no effect here.
pub(super) async fn configure(
    State(jet): State<AgentJet>,
    Body(ask): Body<TrainConfig>,
) -> Result<Json<Value>, Refusal> {
    jet.need_offline("cannot sync the configuration").await?;
    let configured = jet.training.configure(&ask.yaml_as_string).await.map_err(|e| {
        let path = if e.key.is_empty() { "yaml_as_string".to_owned() } else { format!("yaml_as_string.{}", e.key) };
        let got = serde_json::from_str(&e.got).unwrap_or(Value::String(e.got));
        Refusal::field(&path, &e.expected, got)
    })?;
    let mut by_reason = BTreeMap::<&str, Vec<&str>>::new();
    for (key, why) in &configured.ignored {
        by_reason.entry(why).or_default().push(key);
    }
    for (why, keys) in by_reason {
        let first = &keys[..keys.len().min(LOGGED_KEYS_MAX)];
        tracing::info!(count = keys.len(), ?first, why, "keys of AgentJet's configuration have no effect");
    }
    for key in &configured.unknown {
        tracing::warn!(key, "an unknown key in AgentJet's configuration");
    }
    let ignored: serde_json::Map<String, Value> = configured.ignored.into_iter().map(|(k, v)| (k, v.into())).collect();
    Ok(Json(json!({ "success": true, "ignored": ignored, "unknown": configured.unknown })))
}

/// Submits the job. Its steps begin as soon as a leader has loaded it, which `get_engine_status` shows.
pub(super) async fn start(State(jet): State<AgentJet>) -> Result<Json<Value>, Refusal> {
    let came = Instant::now();
    let turn = jet.engine.switch().await;
    jet.need_offline("cannot start the engine").await?;
    if let Err(why) = jet.training.start().await {
        return Ok(Json(json!({ "success": false, "error": why })));
    }
    jet.engine.view_again(&*jet.training).await;
    drop(turn);
    sleep_until(came + START_TIME_MIN).await;
    Ok(Json(json!({ "success": true, "pid": std::process::id() })))
}

/// Ends the job. Running episodes are aborted.
pub(super) async fn stop(State(jet): State<AgentJet>) -> Result<Json<Value>, Refusal> {
    let _turn = jet.engine.switch().await;
    if let Err(why) = jet.training.stop().await {
        return Ok(Json(json!({ "success": false, "failure_reason": why })));
    }
    jet.engine.view_again(&*jet.training).await;
    Ok(Json(json!({ "success": true, "failure_reason": "" })))
}

#[derive(Deserialize)]
pub(super) struct Agree {
    client_uuid: String,
}

/// Records that a client agrees to begin the next step.
pub(super) async fn agree(State(jet): State<AgentJet>, Body(ask): Body<Agree>) -> Result<Json<Value>, Refusal> {
    let view = jet.engine.agree(&*jet.training, &ask.client_uuid).await;
    let why = why_not_agreed(&view, &ask.client_uuid);
    Ok(Json(json!({ "success": why.is_none(), "failure_reason": why.unwrap_or_default() })))
}

fn why_not_agreed(view: &View, client: &str) -> Option<String> {
    let Some(round) = &view.round else { return Some(format!("the engine is {}", view.phase.name())) };
    let status = &round.status;
    if !matches!(status.rule, CollectionRule::AnyClientAgrees | CollectionRule::AllClientsAgree) {
        return Some("this job's sample collection method does not ask clients when to sync weights".into());
    }
    // The agreed step has begun already.
    let agrees = status.clients.iter().any(|c| c.name == client && c.agrees);
    if agrees || matches!(view.phase, Phase::RollingPost | Phase::WeightSyncing) {
        return None;
    }
    Some(format!("client {client:?} has ended no episode since the last weight sync that has arrived yet"))
}

/// Keeps AgentJet's training code, sent with the node's admin token. The trainer is part of the node and runs none of
/// it.
pub(super) async fn keep_code(State(jet): State<AgentJet>, archive: Bytes) -> Result<Json<Value>, Refusal> {
    jet.need_offline("cannot sync code").await?;
    let path = jet.training.keep_code(archive).await.map_err(Refusal::bad)?;
    let message = "kept for agents on this machine; training does not run it";
    Ok(Json(json!({ "success": true, "message": message, "temp_ajet_code_path": path })))
}

/// The node's data folder, while an engine runs.
pub(super) async fn experiment_dir(State(jet): State<AgentJet>) -> Result<Json<Value>, Refusal> {
    let running = jet.engine.view(&*jet.training).await.phase != Phase::Offline;
    Ok(Json(json!({ "server_experiment_dir": running.then(|| jet.training.data_dir()) })))
}
