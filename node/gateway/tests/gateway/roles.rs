//! Episodes of several models: which of them answers, which learns, and their common end.

use super::support::{KEY, eventually, user};
use async_trait::async_trait;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::response::Response;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use starling_gateway::null::{NullBackend, byte_format};
use starling_gateway::text::ChatFormat;
use starling_gateway::{
    Backend, BackendError, ClaimError, ClaimRequest, Gateway, GatewayConfig, GenerateStream, ModelInfo, SealError,
};
use starling_protocol::assignment::Assignment;
use starling_protocol::role::{RoleSpec, Roles};
use starling_protocol::rollout::{Rollout, verify_rollout};
use starling_protocol::wire::Generate;
use starling_protocol::{EpisodeId, ModelName, NodeId, RolloutId, TaskRef, Timestamp};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tower::ServiceExt;

const PLANNER: &str = "planner-1b";
const SOLVER: &str = "solver-1b";

/// Two models, and a service that returns the request that it got.
struct Pair {
    planner: NullBackend,
    solver: NullBackend,
    /// Rollouts in the groups in which they were sealed.
    sealed: Mutex<Vec<Vec<Rollout>>>,
    aborted: Mutex<Vec<EpisodeId>>,
    lost: Mutex<Option<EpisodeId>>,
    has_solver: AtomicBool,
}

fn name(name: &str) -> ModelName {
    ModelName::new(name).unwrap()
}

impl Pair {
    fn of(&self, model: &ModelName) -> &NullBackend {
        if *model == name(SOLVER) { &self.solver } else { &self.planner }
    }
}

#[async_trait]
impl Backend for Pair {
    fn node(&self) -> NodeId {
        self.planner.node()
    }
    fn now(&self) -> Timestamp {
        self.planner.now()
    }
    async fn claim(&self, filter: ClaimRequest) -> Result<Assignment, ClaimError> {
        if filter.brings_task {
            assert_eq!(filter.model, Some(name(SOLVER)));
            if !self.has_solver.load(Ordering::SeqCst) {
                return Err(ClaimError::Wait("no job runs".into()));
            }
            let a = self.solver.claim(filter).await?;
            return Ok(Assignment { episode: EpisodeId([a.episode.0[7] + 100; 16]), ..a });
        }
        let learns = RoleSpec::Learns(name(SOLVER));
        let service = RoleSpec::Service { name: "rival".into(), model: PLANNER.into() };
        let roles = Roles::from([
            ("planner".to_owned(), RoleSpec::Own),
            ("solver".to_owned(), learns),
            ("judge".to_owned(), RoleSpec::Frozen(name(SOLVER))),
            ("opponent".to_owned(), service),
        ]);
        let task = TaskRef { set: "sums".into(), index: 0, id: "t-1".into() };
        Ok(Assignment { roles, task, ..self.planner.claim(filter).await? })
    }
    async fn group_size(&self, model: &ModelName) -> Result<usize, ClaimError> {
        self.planner.group_size(model).await
    }
    async fn generate(&self, request: Generate) -> Result<GenerateStream, BackendError> {
        self.of(&request.model).generate(request).await
    }
    async fn seal(&self, rollouts: Vec<Rollout>) -> Result<Vec<RolloutId>, SealError> {
        let ids = self.planner.seal(rollouts).await?;
        let all = self.planner.sealed();
        let read = |id: &RolloutId| {
            let sealed = all.iter().find(|s| s.id == *id).unwrap();
            verify_rollout(*id, &sealed.bytes, &KEY).unwrap().rollout
        };
        self.sealed.lock().push(ids.iter().map(read).collect());
        Ok(ids)
    }
    async fn abort(&self, assignment: &Assignment, _: String) {
        self.aborted.lock().push(assignment.episode);
    }
    fn still_leased(&self, episode: EpisodeId) -> bool {
        *self.lost.lock() != Some(episode)
    }
    fn models(&self) -> Vec<ModelInfo> {
        self.planner.models()
    }
    async fn chat_format(&self, model: &ModelName) -> Result<Arc<ChatFormat>, BackendError> {
        self.of(model).chat_format(model).await
    }
    fn has_service(&self, name: &str) -> bool {
        name == "rival"
    }
    async fn call_service(&self, name: &str, path: &str, body: String) -> Result<Response, BackendError> {
        Ok(Response::new(Body::from(format!("{name} {path} {body}"))))
    }
}

struct World {
    pair: Arc<Pair>,
    gateway: Gateway,
}

impl World {
    fn new() -> Self {
        let format = Arc::new(byte_format(1024).unwrap());
        let null = |model| NullBackend::new(Arc::new(KEY), name(model), Arc::clone(&format), vec![65, 66, 257]);
        let pair = Arc::new(Pair {
            planner: null(PLANNER),
            solver: null(SOLVER),
            sealed: Mutex::default(),
            aborted: Mutex::default(),
            lost: Mutex::default(),
            has_solver: AtomicBool::new(true),
        });
        Self { gateway: Gateway::new(Arc::clone(&pair) as Arc<dyn Backend>, GatewayConfig::default()), pair }
    }

    async fn send(&self, path: &str, key: &str, body: &Value) -> (StatusCode, String) {
        let request = Request::post(path).header("authorization", format!("Bearer {key}"));
        let request = request.body(Body::from(body.to_string())).unwrap();
        let response = self.gateway.router().oneshot(request).await.unwrap();
        let status = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    async fn ask(&self, key: &str, model: &str) -> (StatusCode, String) {
        let body = json!({ "model": model, "messages": [user("hi")], "max_tokens": 3 });
        self.send("/v1/chat/completions", key, &body).await
    }

    async fn begin(&self) -> (EpisodeId, String) {
        let handle = self.gateway.begin(ClaimRequest::default(), "tester").await.unwrap();
        (handle.assignment.episode, handle.key.0)
    }
}

#[tokio::test]
async fn each_model_is_called_by_role_or_name_and_ends_with_its_own_reward() {
    let w = World::new();
    let (episode, key) = w.begin().await;
    for model in [PLANNER, "planner", "solver", SOLVER, "solver", "judge"] {
        let (status, message) = w.ask(&key, model).await;
        assert_eq!(status, 200, "{model}: {message}");
    }
    let (status, message) = w.ask(&key, "critic").await;
    assert_eq!(status, 404, "{message}");
    assert!(message.contains("role \\\"solver\\\"") && message.contains("got \\\"critic\\\""), "{message}");
    let (_, message) = w.ask(&key, "opponent").await;
    assert!(
        message.starts_with("rival /v1/chat/completions {") && message.contains(&format!("\"model\":{PLANNER:?}")),
        "{message}"
    );

    // The end is refused as a whole: all episodes stay open.
    let refused = json!({ "reward": { "planner": 1 } });
    let (status, message) = w.send(&format!("/v1/episodes/{episode}/end"), &key, &refused).await;
    assert_eq!(status, 400, "{message}");
    assert!(message.contains("role \\\"solver\\\""), "{message}");
    let reward = json!({ "reward": { "planner": 1, "solver": 0.25 } });
    let (status, message) = w.send(&format!("/v1/episodes/{episode}/end"), &key, &reward).await;
    assert_eq!(status, 200, "{message}");
    let sealed = w.pair.sealed.lock().clone();
    let [together] = &sealed[..] else { panic!("{} times", sealed.len()) };
    let [planner, solver] = &together[..] else { panic!("{} rollouts", together.len()) };
    assert_eq!((planner.model.as_str(), planner.turns.len(), planner.reward.value()), (PLANNER, 2, 1.0));
    assert_eq!((solver.model.as_str(), solver.turns.len(), solver.reward.value()), (SOLVER, 3, 0.25));
    assert_eq!((planner.task.id.as_str(), solver.task.id.as_str()), ("t-1", "sums/t-1"));
    assert_eq!((&planner.ended_with[..], &solver.ended_with[..]), (&[solver.episode][..], &[episode][..]));
    assert!(w.pair.aborted.lock().is_empty() && w.gateway.running().is_empty());
}

#[tokio::test]
async fn a_wait_for_any_model_of_the_mesh_stops_the_agents_clock() {
    let w = World::new();
    let (episode, key) = w.begin().await;
    for model in ["planner", "solver", "judge"] {
        let body = json!({ "model": model, "messages": [user("hi")], "stream": true }).to_string();
        let request = Request::post("/v1/chat/completions").header("authorization", format!("Bearer {key}"));
        let response = w.gateway.router().oneshot(request.body(Body::from(body)).unwrap()).await.unwrap();
        assert!(w.gateway.awaits_model(episode), "{model}");
        response.into_body().collect().await.unwrap();
        assert!(!w.gateway.awaits_model(episode), "{model}");
    }
}

#[tokio::test]
async fn a_model_that_was_not_called_learns_nothing() {
    let w = World::new();
    let (episode, key) = w.begin().await;
    assert_eq!(w.ask(&key, PLANNER).await.0, 200);
    assert_eq!(w.gateway.running().len(), 2, "both leases are renewed");
    w.gateway.end(episode, 1.0, Default::default()).await.unwrap();
    assert_eq!(w.pair.sealed.lock()[0].len(), 1);
    assert_eq!(w.pair.aborted.lock().len(), 1);
    assert!(w.gateway.running().is_empty());
}

#[tokio::test]
async fn an_episode_begins_with_all_of_its_models_and_is_given_up_with_all() {
    let w = World::new();
    w.pair.has_solver.store(false, Ordering::SeqCst);
    let refused = w.gateway.begin(ClaimRequest::default(), "tester").await.unwrap_err();
    assert_eq!(refused.to_string(), "no episode to run now: role \"solver\": no episode to run now: no job runs");
    assert_eq!(w.pair.aborted.lock().len(), 1);

    w.pair.has_solver.store(true, Ordering::SeqCst);
    let (episode, key) = w.begin().await;
    let solver = w.gateway.running().into_iter().find(|id| *id != episode).unwrap();
    // The solver's leader gave its episode to another node.
    *w.pair.lost.lock() = Some(solver);
    let (status, message) = w.ask(&key, PLANNER).await;
    assert!(status == 409 && message.contains("lease_lost"), "{message}");
    let listed = w.gateway.episodes().into_iter().find(|listed| listed.episode == episode).unwrap();
    assert_eq!((listed.state, listed.cause.as_deref()), ("aborted", Some("the lease was lost")));
    assert_eq!(w.gateway.reap().await, [episode]);
    eventually("all is given back", || w.pair.aborted.lock().len() == 3).await;
    let (status, message) = w.ask(&key, "solver").await;
    assert_eq!(status, 409, "{message}");
    assert!(w.pair.sealed.lock().is_empty());
}
