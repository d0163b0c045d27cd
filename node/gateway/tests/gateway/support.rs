//! A scripted node, and functions that call the service.

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, Request, StatusCode};
use futures::StreamExt;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use starling_fixtures::TestKey;
use starling_gateway::null::{NullBackend, byte_format};
use starling_gateway::text::{ChatFormat, ModelFiles, byte_model};
use starling_gateway::{
    Backend, BackendError, ClaimError, ClaimRequest, CompletionEvent, Gateway, GatewayConfig, GenerateStream,
    ModelInfo, SealError,
};
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::cause::{AbortKind, Cause};
use starling_protocol::episode::EpisodeBudget;
use starling_protocol::image::Image;
use starling_protocol::job::Sampling;
use starling_protocol::rollout::{Rollout, TurnReceipt, VerifiedRollout, verify_rollout};
use starling_protocol::wire::{Generate, Scores, TokenFrame};
use starling_protocol::{EpisodeId, ModelName, NodeId, PolicyVersion, RolloutId, Timestamp};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tower::ServiceExt;

pub(crate) const MODEL: &str = "test/bytes";
pub(crate) const END: u32 = byte_model::END;

/// The key with which the scripted node signs its receipts and rollouts.
pub(crate) const KEY: TestKey = TestKey(NodeId([7; 32]));

/// The next generation's behaviour.
#[derive(Clone, Debug)]
pub(crate) enum Script {
    /// Samples these tokens, and signs them.
    Say(Vec<u32>),
    /// Samples these tokens, then nothing.
    Hang(Vec<u32>),
    /// Samples these tokens, then fails.
    Fail(Vec<u32>, bool),
    /// Samples these tokens, with a pause before each, then fails.
    Slowly(Vec<u32>, Duration),
    /// Reports progress so often, with a pause before each report, then samples these tokens.
    Late(u32, Duration, Vec<u32>),
    /// Refuses the grammar.
    RefuseGrammar(&'static str),
    /// Samples the first tokens, loses that server, and samples the others at the next one.
    Continued(Vec<u32>, Vec<u32>),
    /// Samples the first tokens, takes them back, and samples the others.
    Restarted(Vec<u32>, Vec<u32>),
}

pub(crate) struct Node {
    null: NullBackend,
    answers: Arc<Mutex<VecDeque<Vec<u32>>>>,
    scripts: Mutex<VecDeque<Script>>,
    pub(crate) requests: Mutex<Vec<Generate>>,
    pub(crate) aborted: Mutex<Vec<String>>,
    /// Generations whose stream was dropped while they hung.
    pub(crate) cancelled: Arc<AtomicUsize>,
    pub(crate) leased: AtomicBool,
    pub(crate) seal_failures: AtomicUsize,
    /// Why no server scores prompts.
    pub(crate) unscored: Mutex<Option<BackendError>>,
    pub(crate) wait: Mutex<Option<String>>,
    pub(crate) has_teacher: Mutex<bool>,
    pub(crate) budget: Mutex<EpisodeBudget>,
    pub(crate) failures: Mutex<Vec<AbortKind>>,
    /// Why models cannot be asked for yet that are on their way.
    pub(crate) not_yet: Mutex<Option<String>>,
    /// What its clock is ahead of the machine's.
    pub(crate) passed: Mutex<Duration>,
    /// Tokens of the newest scripted answer.
    message: AtomicUsize,
}

impl Node {
    /// Length of the last envelope.
    pub(crate) fn sealed_len_bytes(&self) -> usize {
        self.null.sealed().pop().unwrap().bytes.len()
    }

    /// Rollouts that were sealed.
    pub(crate) fn null_sealed(&self) -> usize {
        self.null.sealed().len()
    }
}

/// The bytes of `text`, special tokens as in the byte model, and the end token.
pub(crate) fn say(text: &str) -> Script {
    let mut ids = byte_format(64).unwrap().encode(text).unwrap();
    ids.push(END);
    Script::Say(ids)
}

pub(crate) fn bytes(text: &str) -> Vec<u32> {
    byte_format(64).unwrap().encode(text).unwrap()
}

#[async_trait]
impl Backend for Node {
    fn node(&self) -> NodeId {
        self.null.node()
    }
    fn now(&self) -> Timestamp {
        self.null.now() + *self.passed.lock()
    }
    async fn claim(&self, filter: ClaimRequest) -> Result<Assignment, ClaimError> {
        if let Some(reason) = self.wait.lock().clone() {
            return Err(ClaimError::Wait(reason));
        }
        self.null.claim(filter).await.map(|assignment| Assignment {
            has_teacher: *self.has_teacher.lock(),
            budget: *self.budget.lock(),
            ..assignment
        })
    }
    async fn group_size(&self, model: &ModelName) -> Result<usize, ClaimError> {
        if let Some(reason) = self.wait.lock().clone() {
            return Err(ClaimError::Wait(reason));
        }
        self.null.group_size(model).await
    }
    /// A placeholder for each column of pixels.
    async fn expand_image(&self, _: &ModelName, image: &Arc<Image>) -> Result<Arc<[u32]>, BackendError> {
        Ok(vec![super::images::PLACEHOLDER; image.upright_size().unwrap()[0]].into())
    }
    async fn generate(&self, request: Generate) -> Result<GenerateStream, BackendError> {
        self.requests.lock().push(request.clone());
        let script = self.scripts.lock().pop_front().expect("a script for each generation");
        let frame = |id: &u32| {
            let token = TokenFrame { id: *id, logprob: -0.5, version: PolicyVersion(1), forced: false, top: vec![] };
            Ok(CompletionEvent::Tokens(vec![token]))
        };
        match script {
            Script::Say(tokens) => {
                self.message.store(tokens.len(), Ordering::SeqCst);
                self.answers.lock().push_back(tokens);
                let bound = request.grammar.is_some();
                let answer = self.null.generate(request).await?;
                if !bound {
                    return Ok(answer);
                }
                // Tokens with signs count as forced by the grammar.
                let events = answer.map(|event| {
                    event.map(|event| match event {
                        CompletionEvent::Tokens(mut tokens) => {
                            tokens
                                .iter_mut()
                                .for_each(|t| t.forced = u8::try_from(t.id).is_ok_and(|b| !b.is_ascii_alphanumeric()));
                            CompletionEvent::Tokens(tokens)
                        }
                        other @ (CompletionEvent::Progress(_)
                        | CompletionEvent::Restart(_)
                        | CompletionEvent::End { .. }) => other,
                    })
                });
                Ok(GenerateStream::new(events, |_| {}))
            }
            Script::Late(reports, pause, tokens) => {
                self.answers.lock().push_back(tokens);
                let reports = futures::stream::iter(0..reports).then(move |computed| async move {
                    tokio::time::sleep(pause).await;
                    Ok(CompletionEvent::Progress(starling_protocol::wire::Delay::Prefill { computed }))
                });
                Ok(GenerateStream::new(reports.chain(self.null.generate(request).await?), |_| {}))
            }
            Script::RefuseGrammar(reason) => {
                let refusal = Err(BackendError::Grammar(reason.into()));
                Ok(GenerateStream::new(futures::stream::iter([refusal]), |_| {}))
            }
            Script::Hang(tokens) => {
                struct Guard(Arc<AtomicUsize>);
                impl Drop for Guard {
                    fn drop(&mut self) {
                        self.0.fetch_add(1, Ordering::SeqCst);
                    }
                }
                let guard = Guard(Arc::clone(&self.cancelled));
                let frames: Vec<_> = tokens.iter().map(frame).collect();
                let hang = futures::stream::poll_fn(move |_| {
                    let _ = &guard;
                    std::task::Poll::Pending
                });
                Ok(GenerateStream::new(futures::stream::iter(frames).chain(hang), |_| {}))
            }
            Script::Slowly(tokens, pause) => {
                let end = Err(BackendError::Unavailable("the server went away".into()));
                let frames: Vec<_> = tokens.iter().map(frame).chain([end]).collect();
                let frames = futures::stream::iter(frames).then(move |frame| async move {
                    tokio::time::sleep(pause).await;
                    frame
                });
                Ok(GenerateStream::new(frames, |_| {}))
            }
            Script::Continued(lost, rest) => {
                self.answers.lock().push_back(rest);
                let prompt = request.prompt.iter().chain(&lost).copied().collect();
                let continued = self.null.generate(Generate { prompt, ..request }).await?;
                let frames: Vec<_> = lost.iter().map(frame).collect();
                let unreceipted_len = u32::try_from(lost.len()).unwrap();
                let continued = continued.map(move |event| match event? {
                    CompletionEvent::End { finish, receipt } => {
                        let receipt = receipt.map(|r| TurnReceipt { unreceipted_len, earlier: Vec::new(), ..r });
                        Ok(CompletionEvent::End { finish, receipt })
                    }
                    other @ (CompletionEvent::Tokens(_)
                    | CompletionEvent::Restart(_)
                    | CompletionEvent::Progress(_)) => Ok(other),
                });
                Ok(GenerateStream::new(futures::stream::iter(frames).chain(continued), |_| {}))
            }
            Script::Restarted(dropped, tokens) => {
                self.answers.lock().push_back(tokens);
                let frames: Vec<_> = dropped.iter().map(frame).chain([Ok(CompletionEvent::Restart(vec![]))]).collect();
                Ok(GenerateStream::new(futures::stream::iter(frames).chain(self.null.generate(request).await?), |_| {}))
            }
            Script::Fail(tokens, retryable) => {
                let mut frames: Vec<_> = tokens.iter().map(frame).collect();
                let reason = "the server went away".to_owned();
                frames.push(Err(if retryable {
                    BackendError::Unavailable(reason)
                } else {
                    BackendError::Failed(reason)
                }));
                Ok(GenerateStream::new(futures::stream::iter(frames), |_| {}))
            }
        }
    }
    async fn score(&self, model: &ModelName, tokens: &[u32], top: u8) -> Result<Scores, BackendError> {
        if let Some(why) = self.unscored.lock().clone() {
            return Err(why);
        }
        let mut scores = self.null.score(model, tokens, top).await?;
        // Numbers whose decimal form depends on the type of float.
        scores.logprobs.iter_mut().skip(1).zip([-0.1, -2.3]).for_each(|(known, logprob)| *known = logprob);
        let first = usize::from(top);
        if let Some(own) = scores.top.get_mut(first) {
            own.1 = -0.1;
        }
        Ok(scores)
    }
    async fn seal(&self, rollouts: Vec<Rollout>) -> Result<Vec<RolloutId>, SealError> {
        let failures = self.seal_failures.load(Ordering::SeqCst);
        if failures > 0 {
            self.seal_failures.store(failures - 1, Ordering::SeqCst);
            return Err(SealError::Storage("only 1 of 2 holders answered".into()));
        }
        self.null.seal(rollouts).await
    }
    async fn report_failure(&self, _: EpisodeId, kind: AbortKind, _: Cause) {
        self.failures.lock().push(kind);
    }
    async fn abort(&self, _: &Assignment, cause: String) {
        self.aborted.lock().push(cause);
    }
    fn still_leased(&self, _: EpisodeId) -> bool {
        self.leased.load(Ordering::SeqCst)
    }
    fn models(&self) -> Vec<ModelInfo> {
        self.null.models()
    }
    fn absent(&self, model: &ModelName) -> BackendError {
        let not_yet = self.not_yet.lock().clone();
        not_yet.map_or_else(|| self.null.absent(model), BackendError::Unavailable)
    }
    async fn chat_format(&self, model: &ModelName) -> Result<Arc<ChatFormat>, BackendError> {
        self.null.chat_format(model).await.map_err(|_missing| self.absent(model))
    }
}

pub(crate) struct World {
    pub(crate) node: Arc<Node>,
    pub(crate) gateway: Gateway,
    pub(crate) router: Router,
}

impl World {
    pub(crate) fn new() -> Self {
        Self::with(GatewayConfig::default(), Purpose::Train, Sampling::default())
    }

    pub(crate) fn with(config: GatewayConfig, purpose: Purpose, sampling: Sampling) -> Self {
        Self::with_format(config, purpose, sampling, byte_format(1024).unwrap())
    }

    /// A world with the byte model's tokenizer and tool calls, and a template that keeps thoughts after the last
    /// question, as Qwen3's does.
    pub(crate) fn thinking() -> Self {
        Self::thinking_within(1024)
    }

    /// [`World::thinking`] with a context of so many tokens.
    pub(crate) fn thinking_within(context_len: usize) -> Self {
        let template = concat!(
            "{%- set ns = namespace(last=-1) %}{%- for m in messages %}{%- if m.role == 'user' %}",
            "{%- set ns.last = loop.index0 %}{%- endif %}{%- endfor %}{%- for m in messages %}<|{{ m.role }}|>",
            "{%- if m.role == 'assistant' and loop.index0 > ns.last and (loop.last or m.reasoning_content) %}",
            "{{- '<think>\\n' + (m.reasoning_content or '') + '\\n</think>\\n\\n' }}{%- endif %}{{- m.content }}",
            "{%- for c in m.tool_calls or [] %}<|call|>{{ c.function.name }}{{ c.function.arguments | tojson }}",
            "{%- endfor %}<|end|>{%- endfor %}{%- if add_generation_prompt %}<|assistant|>{%- endif %}{#- tools #}",
        );
        Self::templated_within(
            template,
            &json!({ "eos_token": "<|end|>", "tool_format": "starling-byte" }),
            context_len,
        )
    }

    /// A world with the byte model's tokenizer and another template.
    pub(crate) fn templated(template: &str, tokenizer_config: &Value) -> Self {
        Self::templated_within(template, tokenizer_config, 1024)
    }

    fn templated_within(template: &str, tokenizer_config: &Value, context_len: usize) -> Self {
        let format = ChatFormat::new(&ModelFiles {
            tokenizer: byte_model::tokenizer_json().as_bytes(),
            tokenizer_config: Some(tokenizer_config.to_string().as_bytes()),
            chat_template: Some(template.as_bytes()),
            config: json!({ "max_position_embeddings": context_len }).to_string().as_bytes(),
            generation_config: None,
            image_token: None,
        });
        Self::with_format(GatewayConfig::default(), Purpose::Train, Sampling::default(), format.unwrap())
    }

    pub(crate) fn with_format(config: GatewayConfig, purpose: Purpose, sampling: Sampling, format: ChatFormat) -> Self {
        let answers: Arc<Mutex<VecDeque<Vec<u32>>>> = Arc::default();
        let format = Arc::new(format);
        let queue = Arc::clone(&answers);
        let null = NullBackend::new(Arc::new(KEY), ModelName::new(MODEL).unwrap(), format, vec![])
            .answering(move |_| queue.lock().pop_front().unwrap())
            .assigning(purpose, sampling);
        let node = Arc::new(Node {
            null,
            answers,
            scripts: Mutex::default(),
            requests: Mutex::default(),
            aborted: Mutex::default(),
            cancelled: Arc::default(),
            leased: AtomicBool::new(true),
            seal_failures: AtomicUsize::new(0),
            unscored: Mutex::default(),
            wait: Mutex::default(),
            has_teacher: Mutex::default(),
            budget: Mutex::default(),
            failures: Mutex::default(),
            not_yet: Mutex::default(),
            passed: Mutex::default(),
            message: AtomicUsize::new(0),
        });
        let gateway = Gateway::new(Arc::clone(&node) as Arc<dyn Backend>, config);
        let router = gateway.router();
        Self { node, gateway, router }
    }

    pub(crate) fn script(&self, scripts: impl IntoIterator<Item = Script>) {
        self.node.scripts.lock().extend(scripts);
    }

    pub(crate) fn last_request(&self) -> Generate {
        self.node.requests.lock().last().unwrap().clone()
    }

    /// Number of tokens in the newest scripted answer, its end included.
    pub(crate) fn node_answer_len(&self) -> usize {
        self.node.message.load(Ordering::SeqCst)
    }

    pub(crate) async fn send(&self, method: &str, path: &str, key: Option<&str>, body: &str) -> (StatusCode, Value) {
        let mut request = Request::builder().method(method).uri(path).header("content-type", "application/json");
        if let Some(key) = key {
            request = request.header("authorization", format!("Bearer {key}"));
        }
        let request = request.body(Body::from(body.to_owned())).unwrap();
        let response = self.router.clone().oneshot(request).await.unwrap();
        let status = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, serde_json::from_slice(&body).unwrap_or_else(|_| json!(String::from_utf8_lossy(&body))))
    }

    /// Sends a request with any headers. Returns the response's status, headers and text.
    pub(crate) async fn post(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> (StatusCode, HeaderMap, String) {
        let mut request = Request::post(path).header("content-type", "application/json");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Body::from(body.to_string())).unwrap();
        let response = self.router.clone().oneshot(request).await.unwrap();
        let (parts, body) = response.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        (parts.status, parts.headers, String::from_utf8(body.to_vec()).unwrap())
    }

    /// The events of a whole stream: their names, empty if they have none, and their data.
    pub(crate) async fn events(&self, path: &str, key: Option<&str>, body: &Value) -> Vec<(String, Value)> {
        let bearer = key.map(|key| format!("Bearer {key}"));
        let headers: Vec<_> = bearer.iter().map(|b| ("authorization", b.as_str())).collect();
        let (status, headers, text) = self.post(path, &headers, body).await;
        assert_eq!(status, 200, "{text}");
        assert_eq!(headers["content-type"], "text/event-stream");
        events(&text)
    }

    pub(crate) async fn begin(&self) -> Agent<'_> {
        let (status, episode) = self.send("POST", "/v1/episodes", None, r#"{"agent": "tester"}"#).await;
        assert_eq!(status, 200, "{episode}");
        Agent {
            world: self,
            id: episode["episode"].as_str().unwrap().into(),
            key: episode["api_key"].as_str().unwrap().into(),
            episode,
        }
    }

    /// All sealed rollouts, verified.
    pub(crate) fn sealed(&self) -> Vec<Rollout> {
        let all = self.node.null.sealed();
        all.iter().map(|sealed| verify_rollout(sealed.id, &sealed.bytes, &KEY).unwrap().rollout).collect()
    }

    /// The last sealed rollout, verified.
    pub(crate) fn rollout(&self) -> VerifiedRollout {
        let sealed = self.node.null.sealed().pop().unwrap();
        verify_rollout(sealed.id, &sealed.bytes, &KEY).unwrap()
    }

    /// Serves on a real socket, for as long as the test runs.
    pub(crate) async fn listen(&self) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = self.router.clone();
        tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        format!("http://{address}")
    }
}

/// A client that reaches this machine directly, even if the environment names a proxy.
pub(crate) fn http_client() -> reqwest::Client {
    reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap()
}

/// Waits for a condition, five seconds at most.
pub(crate) async fn eventually(what: &str, condition: impl Fn() -> bool) {
    for _ in 0..1000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("not within 5 s: {what}");
}

/// An agent within its episode.
pub(crate) struct Agent<'w> {
    world: &'w World,
    pub(crate) id: String,
    pub(crate) key: String,
    pub(crate) episode: Value,
}

impl Agent<'_> {
    pub(crate) async fn chat(&self, body: Value) -> (StatusCode, Value) {
        self.world.send("POST", "/v1/chat/completions", Some(&self.key), &body.to_string()).await
    }

    /// The answer to `messages`, with the fields `more` in the request.
    pub(crate) async fn ask(&self, messages: Value, more: Value) -> Value {
        let (status, answer) = self.chat(request(messages, more)).await;
        assert_eq!(status, 200, "{answer}");
        answer
    }

    pub(crate) async fn end(&self, body: &str) -> (StatusCode, Value) {
        self.world.send("POST", &format!("/v1/episodes/{}/end", self.id), Some(&self.key), body).await
    }

    pub(crate) async fn done(&self) -> VerifiedRollout {
        let (status, answer) = self.end(r#"{"reward": 1}"#).await;
        assert_eq!(status, 200, "{answer}");
        self.world.rollout()
    }
}

pub(crate) fn request(messages: Value, more: Value) -> Value {
    let mut body = json!({ "model": MODEL, "messages": messages });
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

pub(crate) fn user(text: &str) -> Value {
    json!({ "role": "user", "content": text })
}

pub(crate) fn calc() -> Value {
    json!([{ "type": "function", "function": {
        "name": "calc", "description": "Calculates.",
        "parameters": { "type": "object", "properties": { "x": { "type": "string" } }, "required": ["x"] },
    } }])
}

pub(crate) fn code(answer: &Value) -> &str {
    answer["error"]["code"].as_str().unwrap_or("none")
}

/// The events of a stream; `[DONE]` as a text.
pub(crate) fn events(text: &str) -> Vec<(String, Value)> {
    let mut events = Vec::new();
    for block in text.split("\n\n").filter(|b| !b.is_empty() && !b.starts_with(':')) {
        let (name, data) = match block.strip_prefix("event: ") {
            Some(rest) => rest.split_once('\n').unwrap(),
            None => ("", block),
        };
        let data = data.strip_prefix("data: ").unwrap();
        let data = if data == "[DONE]" { json!(data) } else { serde_json::from_str(data).unwrap() };
        events.push((name.to_owned(), data));
    }
    events
}

/// The text of ids of the byte model, special tokens left out.
pub(crate) fn text_of(ids: &[u32]) -> String {
    let bytes: Vec<u8> = ids.iter().filter_map(|id| u8::try_from(*id).ok()).collect();
    String::from_utf8_lossy(&bytes).into_owned()
}
