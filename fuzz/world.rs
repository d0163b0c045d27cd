//! A gateway over a null engine, for targets that go through its routes.

use async_trait::async_trait;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::{Request, StatusCode};
use http_body_util::BodyExt;
use serde_json::Value;
use starling_gateway::agentjet::{self, ConfigError, Configured, NoRound, Round, Training};
use starling_gateway::null::{NullBackend, byte_format};
use starling_gateway::text::byte_model;
use starling_gateway::{Gateway, GatewayConfig, KeyLimits};
use starling_protocol::collection::CollectionStatus;
use starling_protocol::job::CollectionRule;
use starling_protocol::signed::{Signer, Verifier};
use starling_protocol::{Hash, JobId, ModelName, NodeId, PolicyVersion};
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use tower::ServiceExt;

/// The model's name.
pub const MODEL: &str = "m";

/// Signs with a hash: quick, and as good as any here.
pub struct Notary;

impl Signer for Notary {
    fn node_id(&self) -> NodeId {
        NodeId([7; 32])
    }
    fn sign(&self, message: &[u8]) -> Vec<u8> {
        Hash::of(message).0.repeat(2)
    }
}

impl Verifier for Notary {
    fn verify(&self, _: NodeId, message: &[u8], signature: &[u8]) -> bool {
        self.sign(message) == signature
    }
}

/// A leader whose batch is never full.
struct Collecting;

#[async_trait]
impl Training for Collecting {
    async fn round(&self, version: PolicyVersion, _: Vec<String>) -> Result<Round, NoRound> {
        let status = CollectionStatus {
            job: JobId([1; 16]),
            version,
            rule: CollectionRule::AnyClientAgrees,
            groups_per_step: 4,
            group_size: 2,
            staleness_max: 1,
            training: false,
            running: 0,
            episodes: 0,
            whole_groups: 0,
            informative_groups: 0,
            clients: vec![],
            tasks: vec![],
        };
        Ok(Round { model: MODEL.parse().expect("a name"), status })
    }
    async fn configure(&self, _: &str) -> Result<Configured, ConfigError> {
        Ok(Configured::default())
    }
    async fn start(&self) -> Result<(), String> {
        Ok(())
    }
    async fn stop(&self) -> Result<(), String> {
        Ok(())
    }
    async fn keep_code(&self, _: Bytes) -> Result<String, String> {
        Ok("/code.zip".into())
    }
    fn data_dir(&self) -> String {
        "/data".into()
    }
}

/// The service and what its engine says next.
pub struct World {
    router: Router,
    runtime: tokio::runtime::Runtime,
    answer: Arc<Mutex<Vec<u32>>>,
}

impl Default for World {
    fn default() -> Self {
        let answer = Arc::new(Mutex::new(vec![u32::from(b'a'), byte_model::END]));
        let output = answer.clone();
        let format = Arc::new(byte_format(4096).expect("the files of the byte model fit together"));
        let engine = NullBackend::new(Arc::new(Notary), MODEL.parse::<ModelName>().expect("a name"), format, vec![])
            .answering(move |_| output.lock().expect("one thread").clone());
        let episode_limits = KeyLimits { requests_per_s: NonZeroU32::MAX, ..KeyLimits::default() };
        let config = GatewayConfig { episode_limits, ended_kept: 4, ..GatewayConfig::default() };
        let gateway = Gateway::new(Arc::new(engine), config);
        let router = gateway.router().merge(agentjet::router(&gateway, Arc::new(Collecting)));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        Self { router, runtime, answer }
    }
}

impl World {
    /// Sets the tokens of the next answers.
    pub fn answer(&self, tokens: Vec<u32>) {
        *self.answer.lock().expect("one thread") = tokens;
    }

    /// Sends a request, and takes its whole answer.
    pub fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: Vec<u8>) -> (StatusCode, Vec<u8>) {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Body::from(body)).expect("a request");
        self.runtime.block_on(async {
            let response = self.router.clone().oneshot(request).await.expect("it never fails");
            let status = response.status();
            (status, response.into_body().collect().await.expect("a body").to_bytes().to_vec())
        })
    }

    /// Runs `inside` with the name and the key of an episode that an AgentJet client `c` claims; it is aborted afterwards.
    pub fn claim<T>(&self, inside: impl FnOnce(&str, &str) -> T) -> T {
        let ask = br#"{"client_uuid":"c","episode_type":"train","discard_episode_timeout":60}"#;
        let (_, claimed) = self.send("POST", "/claim_episode", &[], ask.to_vec());
        let claimed: Value = serde_json::from_slice(&claimed).expect("JSON");
        assert_eq!(claimed["success"], true, "{claimed}");
        let (name, key) =
            (claimed["episode_uuid"].as_str().expect("a name"), claimed["openai_api_key"].as_str().expect("a key"));
        let result = inside(name, key);
        let abort = format!(r#"{{"client_uuid":"c","episode_uuid":"{name}"}}"#);
        assert_eq!(self.send("POST", "/abort_episode", &[], abort.into()).0, 200);
        result
    }

    /// Runs `inside` with the key of a new episode, which ends afterwards.
    pub fn episode<T>(&self, inside: impl FnOnce(&str, &str) -> T) -> T {
        let (status, begun) = self.send("POST", "/v1/episodes", &[], b"{}".to_vec());
        assert_eq!(status, 200);
        let begun: Value = serde_json::from_slice(&begun).expect("JSON");
        let (id, key) = (begun["episode"].as_str().expect("an id"), begun["api_key"].as_str().expect("a key"));
        let result = inside(id, key);
        let (status, output) =
            self.send("POST", &format!("/v1/episodes/{id}/end"), &[("x-api-key", key)], br#"{"reward":1}"#.to_vec());
        // It may have been ended or aborted inside.
        assert!(status == 200 || status == 409, "{status} {}", String::from_utf8_lossy(&output));
        result
    }
}

/// The data of each server-sent event; `[DONE]` is left out. Panics where the framing is broken.
pub fn events(bytes: &[u8]) -> Vec<Value> {
    let text = std::str::from_utf8(bytes).expect("a stream is UTF-8");
    assert!(text.ends_with("\n\n"), "the last event is complete: {text:?}");
    let mut events = Vec::new();
    for event in text.split("\n\n").filter(|e| !e.is_empty()) {
        let mut data = Vec::new();
        for line in event.lines() {
            match line.split_once(':') {
                Some(("", _)) | Some(("event", _)) => {}
                Some(("data", rest)) => data.push(rest.trim_start()),
                _ => panic!("no field of an event: {line:?}"),
            }
        }
        match &data[..] {
            [] | ["[DONE]"] => {}
            [one] => events.push(serde_json::from_str(one).expect("data is JSON")),
            _ => panic!("more than one line of data: {event:?}"),
        }
    }
    events
}
