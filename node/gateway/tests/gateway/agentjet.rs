//! AgentJet's swarm API, route by route, with a scripted leader.

use super::support::{MODEL, World, request, say, user};
use async_trait::async_trait;
use axum::body::{Body, Bytes};
use axum::http::Request;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use starling_gateway::GatewayConfig;
use starling_gateway::agentjet::{self, ConfigError, Configured, NoRound, Round, Training};
use starling_protocol::assignment::Purpose;
use starling_protocol::collection::{ClientBacklog, CollectionStatus, EpisodeResult, TaskProgress};
use starling_protocol::job::{CollectionRule, Sampling};
use starling_protocol::{EpisodeId, JobId, ModelName, PolicyVersion};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, advance};
use tower::ServiceExt;

const TOKEN: &str = "st-admin";
const ALICE: &str = "2f1e7b1c-0000-4000-8000-00000000000a";
const BOB: &str = "2f1e7b1c-0000-4000-8000-00000000000b";

/// A leader with scripted answers.
struct Leader {
    says: Mutex<Result<Round, NoRound>>,
    configured: Mutex<Option<String>>,
    code: Mutex<Vec<Bytes>>,
}

#[async_trait]
impl Training for Leader {
    async fn round(&self, version: PolicyVersion, agreeing: Vec<String>) -> Result<Round, NoRound> {
        let mut round = self.says.lock().clone()?;
        for client in &mut round.status.clients {
            client.agrees |= version == round.status.version && agreeing.contains(&client.name);
        }
        Ok(round)
    }
    async fn configure(&self, yaml: &str) -> Result<Configured, ConfigError> {
        if yaml == "bad" {
            let (key, expected, got) = ("ajet.rollout.num_repeat".into(), "2 to 256".into(), "1".into());
            return Err(ConfigError { key, expected, got });
        }
        *self.configured.lock() = Some(yaml.into());
        Ok(Configured { ignored: vec![("hydra".into(), "why".into())], unknown: vec!["ajet.what".into()] })
    }
    async fn start(&self) -> Result<(), String> {
        let configured = self.configured.lock().is_some();
        if !configured {
            return Err("no configuration yet".into());
        }
        *self.says.lock() = Err(NoRound::Booting("the leader loads it".into()));
        Ok(())
    }
    async fn stop(&self) -> Result<(), String> {
        *self.says.lock() = Err(NoRound::Offline("it was stopped".into()));
        Ok(())
    }
    async fn keep_code(&self, archive: Bytes) -> Result<String, String> {
        self.code.lock().push(archive);
        Ok("/data/code.zip".into())
    }
    fn data_dir(&self) -> String {
        "/data".into()
    }
}

fn status(rule: CollectionRule) -> CollectionStatus {
    let episode = |n, reward, client| EpisodeResult { episode: EpisodeId([n; 16]), reward, client };
    let client = |name: &str| ClientBacklog { name: name.into(), must_agree: true, agrees: false };
    CollectionStatus {
        job: JobId([1; 16]),
        version: PolicyVersion(1),
        rule,
        groups_per_step: 4,
        group_size: 2,
        staleness_max: 1,
        training: false,
        running: 1,
        episodes: 3,
        whole_groups: 1,
        informative_groups: 1,
        clients: vec![client(ALICE), client(BOB)],
        tasks: vec![
            TaskProgress { task: "a".into(), episodes: vec![episode(1, 1.0, 0), episode(2, 0.0, 1)] },
            TaskProgress { task: "b".into(), episodes: vec![episode(3, 0.5, 1)] },
        ],
    }
}

struct Swarm {
    world: World,
    leader: Arc<Leader>,
}

impl Swarm {
    fn new() -> Self {
        Self::with(GatewayConfig::default())
    }

    fn with(config: GatewayConfig) -> Self {
        let config = GatewayConfig { admin_token: Some(TOKEN.into()), ..config };
        let mut world = World::with(config, Purpose::Train, Sampling::default());
        let says = Mutex::new(Err(NoRound::Offline("no job runs".into())));
        let leader = Arc::new(Leader { says, configured: Mutex::default(), code: Mutex::default() });
        let routes = agentjet::router(&world.gateway, Arc::clone(&leader) as Arc<dyn Training>);
        world.router = world.router.merge(routes);
        let swarm = Self { world, leader };
        swarm.rolls(CollectionRule::Groups);
        swarm
    }

    fn say(&self, says: Result<CollectionStatus, NoRound>) {
        let model = ModelName::new(MODEL).unwrap();
        *self.leader.says.lock() = says.map(|status| Round { model, status });
    }

    fn rolls(&self, rule: CollectionRule) {
        self.say(Ok(status(rule)));
    }

    async fn get(&self, path: &str) -> Value {
        let (status, answer) = self.world.send("GET", path, None, "").await;
        assert_eq!(status, 200, "{path}: {answer}");
        answer
    }

    async fn post(&self, path: &str, body: Value) -> (u16, Value) {
        let (status, answer) = self.world.send("POST", path, None, &body.to_string()).await;
        (status.as_u16(), answer)
    }

    /// The engine's state, asked for long after the last question.
    async fn state(&self) -> String {
        advance(Duration::from_secs(10)).await;
        self.get("/get_engine_status").await["engine_status"].as_str().unwrap().into()
    }

    async fn claim(&self, client: &str, kind: &str) -> Value {
        let (status, claimed) = self.post("/claim_episode", claim(client, kind)).await;
        assert_eq!(status, 200, "{claimed}");
        claimed
    }

    async fn begin(&self, client: &str, kind: &str) -> (String, String) {
        let claimed = self.claim(client, kind).await;
        assert_eq!(claimed["success"], true, "{claimed}");
        let text = |field: &str| claimed[field].as_str().unwrap().to_owned();
        (text("episode_uuid"), text("openai_api_key"))
    }
}

fn claim(client: &str, kind: &str) -> Value {
    json!({
        "client_uuid": client, "episode_type": kind, "discard_episode_timeout": 240.0,
        "throttle_policy": { "ratio": 1.5, "expected_batch_size": 4, "expected_num_repeat": 2, "current_task_id": "a" },
    })
}

fn end(client: &str, episode: &str, reward: Value) -> Value {
    json!({
        "client_uuid": client, "episode_uuid": episode, "task_id": "a", "declare_client_active": false,
        "workflow_output": {
            "reward": reward, "is_success": true, "metadata": { "task_id": "a", "any": "thing" },
            "log_metrics": { "steps": [1, 2], "tool_stats": { "calls": 3 }, "note": "text", "valid": [true, false] },
        },
    })
}

#[tokio::test(start_paused = true)]
async fn an_episode_is_claimed_called_and_ended_once() {
    let swarm = Swarm::new();
    let claimed = swarm.claim(ALICE, "train").await;
    assert_eq!((&claimed["client_uuid"], &claimed["fail_cause"]), (&json!(ALICE), &json!("")));
    assert!(claimed["openai_base_url"].as_str().unwrap().ends_with("/v1"));
    let (episode, key) = (claimed["episode_uuid"].as_str().unwrap(), claimed["openai_api_key"].as_str().unwrap());
    assert!(key.starts_with("sk-") && key.len() > 70);

    // Agents of AgentJet's users name any model.
    swarm.world.script([say("4")]);
    let mut chat = request(json!([user("2+2?")]), json!({}));
    chat["model"] = json!("agentjet-model");
    let (status, answer) = swarm.world.send("POST", "/v1/chat/completions", Some(key), &chat.to_string()).await;
    assert_eq!((status.as_u16(), &answer["choices"][0]["message"]["content"]), (200, &json!("4")));

    let named = json!({ "client_uuid": ALICE, "episode_uuid": episode });
    assert_eq!(swarm.post("/can_continue_episode", named.clone()).await.1, json!({ "can_continue": true }));
    for _ in 0..2 {
        let ended = swarm.post("/end_episode", end(ALICE, episode, json!(0.5))).await;
        assert_eq!(ended, (200, json!({ "success": true })));
    }
    let rollout = swarm.world.rollout().rollout;
    assert_eq!((rollout.task.id.as_str(), rollout.agent.as_str(), rollout.reward.value()), ("a", ALICE, 0.5));
    let metrics: Vec<_> = rollout.metrics.iter().map(|(name, v)| (name.as_str(), *v)).collect();
    let wanted = [
        ("declare_client_active", 0.0),
        ("is_success", 1.0),
        ("steps", 1.5),
        ("tool_stats/calls", 3.0),
        ("valid", 0.5),
    ];
    assert_eq!(metrics, wanted);
    assert_eq!(swarm.world.node.null_sealed(), 1);
    assert_eq!(swarm.post("/can_continue_episode", named.clone()).await.1, json!({ "can_continue": false }));
    assert_eq!(
        swarm.post("/abort_episode", named).await,
        (200, json!({ "success": true })),
        "too late, and no failure"
    );
}

#[tokio::test(start_paused = true)]
async fn nobody_ends_reads_or_aborts_the_episode_of_another() {
    let swarm = Swarm::new();
    let (episode, key) = swarm.begin(ALICE, "train").await;
    // Other callers see only these two answers.
    let pool = swarm.get("/get_current_batch_rollout_pool_information").await.to_string();
    let buffer = swarm.post("/get_episode_buffer", json!({})).await.1;
    assert_eq!(buffer["buffer"][0]["client_uuid"], ALICE);
    for seen in [&pool, &buffer.to_string()] {
        assert!(!seen.contains(&episode) && !seen.contains(&key), "{seen}");
    }
    let public = buffer["buffer"][0]["episode_uuid"].as_str().unwrap();
    for (client, name, status) in [(ALICE, public, 400), (BOB, &episode, 404)] {
        assert_eq!(swarm.post("/end_episode", end(client, name, json!(1))).await.0, status, "{client} {name}");
    }
    let by_bob = json!({ "client_uuid": BOB, "episode_uuid": episode });
    assert_eq!(swarm.post("/abort_episode", by_bob.clone()).await.0, 404);
    assert_eq!(swarm.post("/can_continue_episode", by_bob).await.1, json!({ "can_continue": false }));
    let by_name = json!({ "client_uuid": ALICE, "episode_uuid": public });
    assert_eq!(swarm.post("/abort_episode", by_name).await.0, 200, "nothing of that name, nothing to do");
    let own = json!({ "client_uuid": ALICE, "episode_uuid": episode });
    assert_eq!(swarm.post("/can_continue_episode", own).await.1, json!({ "can_continue": true }));
}

#[tokio::test(start_paused = true)]
async fn an_evaluation_is_given_back_and_never_sealed() {
    let swarm = Swarm::new();
    let (episode, _) = swarm.begin(ALICE, "eval").await;
    assert_eq!(swarm.post("/get_episode_buffer", json!({})).await.1["buffer"][0]["episode_type"], "eval");
    for _ in 0..2 {
        assert_eq!(swarm.post("/end_episode", end(ALICE, &episode, json!(1))).await.0, 200);
    }
    assert_eq!(swarm.world.node.null_sealed(), 0);
    assert!(swarm.world.node.aborted.lock()[0].contains("reward 1"));
    let (other, _) = swarm.begin(ALICE, "eval").await;
    swarm.post("/abort_episode", json!({ "client_uuid": ALICE, "episode_uuid": other })).await;
    let (status, refused) = swarm.post("/end_episode", end(ALICE, &other, json!(1))).await;
    assert_eq!(status, 200, "an evaluation that was given back is over: {refused}");
}

#[tokio::test(start_paused = true)]
async fn an_end_is_refused_when_it_could_not_count() {
    let swarm = Swarm::new();
    let (aborted, _) = swarm.begin(ALICE, "train").await;
    swarm.post("/abort_episode", json!({ "client_uuid": ALICE, "episode_uuid": aborted })).await;
    let (status, refused) = swarm.post("/end_episode", end(ALICE, &aborted, json!(1))).await;
    assert!(status == 400 && refused["detail"].as_str().unwrap().contains("aborted"), "{refused}");

    // Version 1 sampled it, and two steps were committed since.
    let (old, key) = swarm.begin(ALICE, "train").await;
    swarm.world.script([say("4")]);
    let chat = request(json!([user("2+2?")]), json!({})).to_string();
    swarm.world.send("POST", "/v1/chat/completions", Some(&key), &chat).await;
    swarm.say(Ok(CollectionStatus { version: PolicyVersion(3), ..status_of_groups() }));
    advance(Duration::from_secs(10)).await;
    let (status, refused) = swarm.post("/end_episode", end(ALICE, &old, json!(1))).await;
    assert!(status == 400 && refused["detail"].as_str().unwrap().contains("WEIGHT_SYNCING"), "{refused}");
    assert_eq!(swarm.world.node.null_sealed(), 0);

    // An end that is only not stored yet is tried again by the server, as clients do not try again.
    advance(Duration::from_secs(10)).await;
    let (episode, _) = swarm.begin(ALICE, "train").await;
    swarm.world.node.seal_failures.store(3, std::sync::atomic::Ordering::SeqCst);
    assert_eq!(swarm.post("/end_episode", end(ALICE, &episode, json!(1))).await.0, 200);
    assert_eq!(swarm.world.node.null_sealed(), 1);
}

fn status_of_groups() -> CollectionStatus {
    status(CollectionRule::Groups)
}

#[tokio::test(start_paused = true)]
async fn each_state_has_its_name_and_its_phrase() {
    let swarm = Swarm::new();
    let training = |rule| Ok(CollectionStatus { training: true, ..status(rule) });
    for (says, state, phrase) in [
        (Err(NoRound::Offline("no job".into())), "ENGINE.OFFLINE", "ENGINE.OFFLINE"),
        (Err(NoRound::Booting("it loads".into())), "ENGINE.BOOTING", "ENGINE.BOOTING"),
        (Ok(status_of_groups()), "ENGINE.ROLLING", ""),
        (training(CollectionRule::Groups), "ENGINE.ROLLING", ""),
        (training(CollectionRule::AllClientsAgree), "ENGINE.ROLLING_POST", "Engine is in post-rolling phase"),
        (
            Ok(CollectionStatus { version: PolicyVersion(2), ..status(CollectionRule::AllClientsAgree) }),
            "ENGINE.WEIGHT_SYNCING",
            "Engine is syncing weights",
        ),
    ] {
        swarm.say(says);
        assert_eq!(swarm.state().await, state);
        let claimed = swarm.claim(ALICE, "train").await;
        assert_eq!(claimed["success"], phrase.is_empty(), "{state}: {claimed}");
        assert!(claimed["fail_cause"].as_str().unwrap().contains(phrase), "{state}: {claimed}");
        if !phrase.is_empty() {
            assert_eq!([&claimed["episode_uuid"], &claimed["openai_api_key"], &claimed["openai_base_url"]], [""; 3]);
        }
    }
    let status = swarm.get("/get_engine_status").await;
    assert_eq!((&status["global_step"], &status["engine_status_detail"]), (&json!(2), &Value::Null));
    assert_eq!(swarm.state().await, "ENGINE.ROLLING");
    *swarm.world.node.wait.lock() = Some("24 of at most 24 episodes run".into());
    let claimed = swarm.claim(ALICE, "train").await;
    assert_eq!(claimed["fail_cause"], "No available episodes to claim. 24 of at most 24 episodes run");
}

#[tokio::test(start_paused = true)]
async fn the_pool_has_all_that_clients_throttle_themselves_by() {
    let swarm = Swarm::new();
    let (_, key) = swarm.begin(ALICE, "train").await;
    swarm.world.script([say("4")]);
    let chat = request(json!([user("2+2?")]), json!({})).to_string();
    swarm.world.send("POST", "/v1/chat/completions", Some(&key), &chat).await;
    let pool = swarm.get("/get_current_batch_rollout_pool_information").await;
    for (field, wanted) in [
        ("sample_collection_method", json!("rollout_until_finish_enough_tasks")),
        ("completed_episodes", json!(3)),
        ("completed_episode_target", json!(8)),
        ("completed_tasks", json!(1)),
        ("completed_task_target", json!(4)),
        ("completed_non_dummy_tasks", json!(1)),
        ("completed_non_dummy_task_target", json!(4)),
        ("task_expected_num_repeat", json!(2)),
        ("completed_tasks_rewards", json!({ "a": [1.0, 0.0], "b": [0.5] })),
        ("completed_tasks_client_uuids", json!({ "a": [ALICE, BOB], "b": [BOB] })),
        ("engine_status", json!("ENGINE.ROLLING")),
        ("global_step", json!(1)),
        ("training_model_path", json!(MODEL)),
    ] {
        assert_eq!(pool[field], wanted, "{field}");
    }
    assert_eq!(pool["completed_tasks_details"]["a"].as_array().unwrap().len(), 2);
    let running = pool["running_episode_details"].as_object().unwrap();
    let details = running.values().next().unwrap().as_object().unwrap();
    assert!(details.values().all(Value::is_string), "{details:?}");
    let wanted = [("client_uuid", ALICE), ("optional_task_id", "a"), ("llm_call_count", "1")];
    assert!(wanted.iter().all(|(field, v)| details[*field] == *v), "{details:?}");
    assert_eq!(details["discard_episode_timeout"], "240.0s");
    swarm.say(Err(NoRound::Offline("no job".into())));
    let pool = swarm.get("/get_current_batch_rollout_pool_information").await;
    assert_eq!((&pool["completed_episodes"], &pool["engine_status"]), (&json!(0), &json!("ENGINE.OFFLINE")));
}

#[tokio::test(start_paused = true)]
async fn the_engine_is_configured_started_and_stopped_in_that_order() {
    let swarm = Swarm::new();
    let config = |yaml: &str| json!({ "yaml_as_string": yaml });
    for (path, body) in [("/sync_train_config", config("ajet: {}")), ("/start_engine", json!({}))] {
        let (status, refused) = swarm.post(path, body).await;
        assert!(status == 400 && refused["detail"].as_str().unwrap().contains("ENGINE.OFFLINE"), "{path}: {refused}");
    }
    assert_eq!(swarm.post("/stop_engine", json!({})).await.1["success"], true);
    assert_eq!(swarm.state().await, "ENGINE.OFFLINE");
    assert_eq!(swarm.get("/get_server_experiment_dir").await, json!({ "server_experiment_dir": null }));
    let (status, started) = swarm.post("/start_engine", json!({})).await;
    assert_eq!((status, &started["success"]), (200, &json!(false)), "{started}");
    assert!(started["error"].as_str().unwrap().contains("configuration"));

    let (status, refused) = swarm.post("/sync_train_config", config("bad")).await;
    assert_eq!(status, 422);
    let message = refused["detail"][0]["msg"].as_str().unwrap();
    assert!(
        message.contains("ajet.rollout.num_repeat") && message.contains("2 to 256") && message.contains('1'),
        "{message}"
    );
    let (_, synced) = swarm.post("/sync_train_config", config("ajet: {}")).await;
    assert_eq!(synced, json!({ "success": true, "ignored": { "hydra": "why" }, "unknown": ["ajet.what"] }));
    let (_, started) = swarm.post("/start_engine", json!({})).await;
    assert!(started["success"] == true && started["pid"].is_u64(), "{started}");
    let status = swarm.get("/get_engine_status").await;
    assert_eq!(status["engine_status"], "ENGINE.BOOTING", "at once");
    assert_eq!(status["engine_status_detail"], "the leader loads it");
    assert!(swarm.get("/get_current_batch_rollout_pool_information").await["booting_start_time"].is_f64());
    assert_eq!(swarm.get("/get_server_experiment_dir").await, json!({ "server_experiment_dir": "/data" }));
}

/// AgentJet's client does not ask again for a state that it learnt less than half a second ago, and gives up if two of
/// them after its start say that the engine is offline.
#[tokio::test(start_paused = true)]
async fn a_start_outlasts_the_state_that_the_client_remembers() {
    let swarm = Swarm::new();
    swarm.say(Err(NoRound::Offline("no job".into())));
    swarm.post("/sync_train_config", json!({ "yaml_as_string": "ajet: {}" })).await;
    let mut remembered: Option<(Instant, String)> = None;
    let mut state = async || {
        let now = Instant::now();
        if remembered.as_ref().is_none_or(|(at, _)| now.duration_since(*at) >= Duration::from_millis(500)) {
            let status = swarm.get("/get_engine_status").await;
            remembered = Some((now, status["engine_status"].as_str().unwrap().to_owned()));
        }
        remembered.as_ref().unwrap().1.clone()
    };
    assert_eq!(state().await, "ENGINE.OFFLINE");
    assert_eq!(swarm.post("/start_engine", json!({})).await.1["success"], true);
    assert_eq!([state().await, state().await], ["ENGINE.BOOTING"; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_client_agrees_to_a_step_if_it_has_episodes_in_it_and_the_job_asks() {
    let swarm = Swarm::new();
    let agree = |client: &str| json!({ "client_uuid": client });
    let (_, refused) = swarm.post("/agree_sync_weight", agree(ALICE)).await;
    assert!(refused["success"] == false && refused["failure_reason"].as_str().unwrap().contains("method"), "{refused}");
    swarm.rolls(CollectionRule::AllClientsAgree);
    for stranger in ["", "stranger"] {
        let (_, refused) = swarm.post("/agree_sync_weight", agree(stranger)).await;
        assert!(
            refused["success"] == false && refused["failure_reason"].as_str().unwrap().contains("no episode"),
            "{refused}"
        );
    }
    let agreed = swarm.post("/agree_sync_weight", agree(ALICE)).await;
    assert_eq!(agreed, (200, json!({ "success": true, "failure_reason": "" })));
    // The step is committed; the client looks 5 s after its first look.
    swarm.say(Ok(CollectionStatus { version: PolicyVersion(2), ..status(CollectionRule::AllClientsAgree) }));
    advance(Duration::from_secs(1)).await;
    assert_eq!(swarm.get("/get_engine_status").await["engine_status"], "ENGINE.WEIGHT_SYNCING");
    advance(Duration::from_secs(5)).await;
    assert_eq!(swarm.get("/get_engine_status").await["engine_status"], "ENGINE.WEIGHT_SYNCING");
}

#[tokio::test(start_paused = true)]
async fn a_wrong_field_is_refused_with_its_path_what_was_expected_and_what_came() {
    let swarm = Swarm::new();
    let (episode, _) = swarm.begin(ALICE, "train").await;
    let with = |mut body: Value, pointer: &str, value: Value| {
        *body.pointer_mut(pointer).unwrap() = value;
        body
    };
    let claim = claim(ALICE, "train");
    let end = end(ALICE, &episode, json!(1));
    for (path, body, loc, expected, got) in [
        ("/claim_episode", with(claim.clone(), "/client_uuid", json!(7)), "client_uuid", "string", "7"),
        ("/claim_episode", with(claim.clone(), "/client_uuid", json!("")), "client_uuid", "1 to 128", "\"\""),
        (
            "/claim_episode",
            with(claim.clone(), "/discard_episode_timeout", json!(-1)),
            "discard_episode_timeout",
            "above 0",
            "-1",
        ),
        (
            "/claim_episode",
            with(claim.clone(), "/discard_episode_timeout", json!("x")),
            "discard_episode_timeout",
            "f64",
            "\"x\"",
        ),
        (
            "/claim_episode",
            with(claim, "/throttle_policy/current_task_id", json!(5)),
            "throttle_policy.current_task_id",
            "string",
            "5",
        ),
        ("/claim_episode", json!({}), "client_uuid", "a value", "nothing"),
        (
            "/end_episode",
            with(end.clone(), "/workflow_output/reward", json!(null)),
            "workflow_output.reward",
            "one finite number",
            "null",
        ),
        (
            "/end_episode",
            with(end.clone(), "/workflow_output/reward", json!([1, 2])),
            "workflow_output.reward",
            "one finite number",
            "[1,2]",
        ),
        (
            "/end_episode",
            with(end.clone(), "/workflow_output/reward", json!(1e99)),
            "workflow_output.reward",
            "32-bit",
            "1e+99",
        ),
        ("/end_episode", with(end.clone(), "/task_id", json!("")), "task_id", "1 to 128", "\"\""),
        (
            "/end_episode",
            with(end.clone(), "/workflow_output/metadata/task_id", json!("b")),
            "workflow_output.metadata.task_id",
            "\"a\"",
            "\"b\"",
        ),
        ("/end_episode", with(end, "/workflow_output", json!(1)), "workflow_output", "struct", "1"),
        ("/abort_episode", json!({ "client_uuid": ALICE }), "episode_uuid", "a value", "nothing"),
        ("/can_continue_episode", json!([]), "client_uuid", "", ""),
        ("/agree_sync_weight", json!({ "client_uuid": {} }), "client_uuid", "string", "map"),
        ("/sync_train_config", json!({ "yaml_as_string": 1 }), "yaml_as_string", "string", "1"),
    ] {
        let (status, refused) = swarm.post(path, body.clone()).await;
        let detail = &refused["detail"][0];
        let message = detail["msg"].as_str().unwrap_or_else(|| panic!("{path} {body}: {refused}"));
        assert_eq!(status, 422, "{path} {body}: {refused}");
        if !expected.is_empty() {
            let place: Vec<&str> = detail["loc"].as_array().unwrap().iter().map(|l| l.as_str().unwrap()).collect();
            assert_eq!((place[0], place[1..].join(".").as_str()), ("body", loc), "{refused}");
            assert!(
                message.contains(loc) && message.contains(expected) && message.contains(got),
                "{path} {body}: {message}"
            );
        }
    }
    let (status, refused) = swarm.post("/claim_episode", self::claim(ALICE, "test")).await;
    assert!(status == 400 && refused["detail"].as_str().unwrap().contains("\"test\""), "{refused}");
    assert_eq!(swarm.world.send("POST", "/end_episode", None, "{").await.0, 422);
    let still = json!({ "client_uuid": ALICE, "episode_uuid": episode });
    assert_eq!(swarm.post("/can_continue_episode", still).await.1["can_continue"], true, "a refused end ends nothing");
}

#[tokio::test(start_paused = true)]
async fn fields_without_a_meaning_are_taken_and_named() {
    let swarm = Swarm::new();
    let mut ask = claim(ALICE, "train");
    ask["mood \"ü\""] = json!([1]);
    let (status, headers, text) = swarm.world.post("/claim_episode", &[], &ask).await;
    assert_eq!(status, 200, "{text}");
    let warning = headers["warning"].to_str().unwrap();
    assert!(warning.contains("throttle_policy.ratio") && warning.contains(r#"mood \"\u{fc}\""#), "{warning}");
    assert!(!warning.contains("client_uuid") && !warning.contains("current_task_id"), "{warning}");
}

#[tokio::test(start_paused = true)]
async fn a_token_has_its_place_in_the_url_and_opens_what_it_is_for() {
    let config = GatewayConfig { http_token: Some("http".into()), open_inference: false, ..GatewayConfig::default() };
    let swarm = Swarm::with(config);
    let status = |path: &'static str| async { swarm.world.send("GET", path, None, "").await.0.as_u16() };
    assert_eq!(status("/get_engine_status").await, 401);
    assert_eq!(status("/agentjet/wrong/get_engine_status").await, 401);
    assert_eq!(status("/agentjet/http/get_engine_status").await, 200);
    assert_eq!(status("/agentjet/st-admin/get_engine_status").await, 200);
    for route in ["sync_train_config", "sync_train_code", "start_engine", "stop_engine"] {
        let (status, refused) = swarm.post(&format!("/agentjet/http/{route}"), json!({})).await;
        assert!(status == 403 && refused["detail"].as_str().unwrap().contains("admin token"), "{route}: {refused}");
    }
    let (status, claimed) = swarm.post("/agentjet/http/claim_episode", claim(ALICE, "train")).await;
    assert_eq!(status, 200, "{claimed}");
    // The client puts its URL before `/v1`, and the episode's key goes into the header.
    swarm.world.script([say("4")]);
    let key = claimed["openai_api_key"].as_str();
    let chat = request(json!([user("2+2?")]), json!({})).to_string();
    let (status, answer) = swarm.world.send("POST", "/agentjet/http/v1/chat/completions", key, &chat).await;
    assert_eq!(status, 200, "{answer}");
    // Anthropic's clients have another header for it.
    swarm.world.script([say("5")]);
    let ask = json!({ "model": MODEL, "max_tokens": 9, "messages": [user("2+3?")] });
    let headers = [("x-api-key", key.unwrap())];
    let (status, _, answer) = swarm.world.post("/agentjet/http/v1/messages", &headers, &ask).await;
    assert_eq!(status, 200, "{answer}");
    let episode = swarm.world.send("GET", "/v1/episodes", key, "").await.1;
    assert_eq!(episode["data"][0]["turns"], 2, "the calls are the episode's");
    assert_eq!(swarm.post("/agentjet/st-admin/stop_engine", json!({})).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn code_is_taken_from_whoever_has_the_nodes_admin_token() {
    let swarm = Swarm::new();
    swarm.say(Err(NoRound::Offline("no job".into())));
    let send = |path: &'static str| {
        let request = Request::post(path).header("content-type", "application/zip").body(Body::from("zip")).unwrap();
        let router = swarm.world.router.clone();
        async move {
            let response = router.oneshot(request).await.unwrap();
            let status = response.status().as_u16();
            let body = response.into_body().collect().await.unwrap().to_bytes();
            (status, serde_json::from_slice::<Value>(&body).unwrap())
        }
    };
    let (status, refused) = send("/sync_train_code").await;
    assert!(status == 403 && refused["detail"].as_str().unwrap().contains("admin token"), "{refused}");
    assert!(swarm.leader.code.lock().is_empty());
    let (status, kept) = send("/agentjet/st-admin/sync_train_code").await;
    assert_eq!((status, &kept["success"]), (200, &json!(true)));
    assert_eq!(kept["temp_ajet_code_path"], "/data/code.zip");
}
