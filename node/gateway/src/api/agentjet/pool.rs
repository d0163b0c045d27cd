//! The routes that clients and their dashboards poll: the engine's state, the batch, the running episodes.

use super::AgentJet;
use super::episodes::Claim;
use super::refusal::Refusal;
use crate::gateway::EpisodeInfo;
use axum::Json;
use axum::extract::State;
use serde_json::{Value, json};
use starling_protocol::EpisodeId;
use starling_protocol::collection::{CollectionStatus, EpisodeResult};
use starling_protocol::job::CollectionRule;
use starling_protocol::words::shortest;
use std::collections::{BTreeMap, HashMap};
use std::time::{SystemTime, UNIX_EPOCH};

/// AgentJet's names of the collection rules.
const METHODS: [(CollectionRule, &str); 5] = [
    (CollectionRule::Episodes, "rollout_until_finish_enough_episodes"),
    (CollectionRule::Groups, "rollout_until_finish_enough_tasks"),
    (CollectionRule::InformativeGroups, "rollout_until_finish_enough_non_dummy_tasks"),
    (CollectionRule::AnyClientAgrees, "rollout_until_any_client_agree_sync_weight"),
    (CollectionRule::AllClientsAgree, "rollout_until_all_clients_agree_sync_weight"),
];

/// The rule that AgentJet calls `method`.
#[must_use]
pub fn collection_rule(method: &str) -> Option<CollectionRule> {
    METHODS.iter().find(|(_, name)| *name == method).map(|(rule, _)| *rule)
}

fn method(rule: CollectionRule) -> &'static str {
    METHODS.iter().find(|(r, _)| *r == rule).map_or("", |(_, name)| name)
}

fn seconds(at: SystemTime) -> f64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

pub(super) async fn engine_status(State(jet): State<AgentJet>) -> Result<Json<Value>, Refusal> {
    let view = jet.engine.view(&*jet.training).await;
    Ok(Json(json!({
        "engine_status": view.phase, "engine_status_detail": view.detail, "global_step": view.global_step(),
    })))
}

/// AgentJet's `CurrentBatchRolloutPoolInformation`.
pub(super) async fn information(State(jet): State<AgentJet>) -> Result<Json<Value>, Refusal> {
    // The clients' throttle depends on it, so it asks the leader each time.
    let view = jet.engine.view_again(&*jet.training).await;
    let status = view.round.as_ref().map(|r| &r.status);
    let of_tasks = |what: fn(&CollectionStatus, &EpisodeResult) -> Value| -> Value {
        let tasks = status.into_iter().flat_map(|s| s.tasks.iter().map(move |t| (s, t)));
        // A task has two groups while one of them is trained.
        let mut all: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
        for (status, task) in tasks {
            all.entry(&task.task).or_default().extend(task.episodes.iter().map(|e| what(status, e)));
        }
        json!(all)
    };
    let count = |f: fn(&CollectionStatus) -> u64| status.map_or(0, f);
    let running: BTreeMap<String, Value> =
        jet.running().into_iter().map(|r| (r.info.episode.to_string(), r.details())).collect();
    Ok(Json(json!({
        "sample_collection_method": status.map_or("", |s| method(s.rule)),
        "completed_episodes": count(|s| s.episodes),
        "completed_episode_target": count(|s| u64::from(s.groups_per_step) * u64::from(s.group_size)),
        "completed_tasks": count(|s| s.whole_groups),
        "completed_task_target": count(|s| u64::from(s.groups_per_step)),
        "completed_non_dummy_tasks": count(|s| s.informative_groups),
        "completed_non_dummy_task_target": count(|s| u64::from(s.groups_per_step)),
        "task_expected_num_repeat": count(|s| u64::from(s.group_size)),
        "completed_tasks_details": of_tasks(|_, e| json!(e.episode)),
        "completed_tasks_rewards": of_tasks(|_, e| json!(shortest(e.reward))),
        "completed_tasks_client_uuids":
            of_tasks(|s, e| json!(s.clients.get(e.client as usize).map_or("", |c| c.name.as_str()))),
        "running_episode_details": (!running.is_empty()).then_some(running),
        "engine_status": view.phase,
        "global_step": view.global_step(),
        "booting_start_time": view.booting_since.map(seconds),
        "training_model_path": view.round.as_ref().map(|r| &r.model),
        "swarm_client_instruction": null,
    })))
}

/// An episode that runs at this node.
struct Running {
    claim: Claim,
    info: EpisodeInfo,
    idle_s: f64,
}

impl Running {
    /// The client's type has text values only.
    fn details(&self) -> Value {
        json!({
            "episode_status": "claimed",
            "time_since_last_activity": format!("{:.1}s", self.idle_s),
            "discard_episode_timeout": format!("{:.1}s", self.claim.patience.as_secs_f64()),
            "llm_call_count": self.info.turns.to_string(),
            "client_uuid": self.claim.client,
            "optional_task_id": self.claim.task,
        })
    }
}

impl AgentJet {
    fn running(&self) -> Vec<Running> {
        let now = self.gateway.0.backend.now();
        let open: HashMap<EpisodeId, EpisodeInfo> =
            self.gateway.episodes().into_iter().filter(|e| e.state == "open").map(|e| (e.episode, e)).collect();
        let episodes = self.episodes();
        let found = episodes.all().filter_map(|c| Some((c.clone(), open.get(&c.episode)?.clone())));
        let running = |(claim, info): (Claim, EpisodeInfo)| {
            let idle_s = if info.in_flight > 0 { 0.0 } else { now.since(info.last_activity).as_secs_f64() };
            Running { claim, info, idle_s }
        };
        found.map(running).collect()
    }
}

/// AgentJet's `EpisodeStatus` of every episode that runs on this node. Keys and addresses are left out, as they give
/// access.
pub(super) async fn episode_buffer(State(jet): State<AgentJet>) -> Result<Json<Value>, Refusal> {
    let status = |r: Running| {
        json!({
            "episode_uuid": r.info.episode,
            "episode_status": "claimed",
            "episode_type": r.claim.kind,
            "openai_base_url": "",
            "openai_api_key": "",
            "client_uuid": r.claim.client,
            "zmq_listen_result_addr": "",
            "latest_activity_timestamp": seconds(SystemTime::now()) - r.idle_s,
            "discard_episode_timeout": r.claim.patience.as_secs_f64(),
            "llm_call_count": r.info.turns,
            "debug_log": [],
            "optional_task_id": r.claim.task,
        })
    };
    let buffer: Vec<Value> = jet.running().into_iter().map(status).collect();
    Ok(Json(json!({ "buffer": buffer })))
}
