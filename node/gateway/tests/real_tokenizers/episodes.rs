//! Whole episodes through the gateway. The model writes its answers in tokens that its tokenizer would not choose, so
//! any code that renders or tokenises history again is found out.

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use starling_fixtures::TestKey;
use starling_gateway::null::NullBackend;
use starling_gateway::text::ChatFormat;
use starling_gateway::{Backend, Gateway, GatewayConfig};
use starling_protocol::rollout::{Rollout, read_rollout};
use starling_protocol::{ModelName, NodeId};
use std::collections::VecDeque;
use std::sync::Arc;
use tower::ServiceExt;

/// The prompt that the engine got and the tokens that it sampled, for each call.
type EngineCalls = Arc<Mutex<Vec<(Vec<u32>, Vec<u32>)>>>;

/// Texts of several scripts, with characters of one to four bytes and some that are several code points.
const TEXTS: [&str; 6] = [
    "Größe: 5 µm, naïve façade",
    "東京の天気は晴れ、気温は21度です。",
    "Сколько будет 12 × 34?",
    "👩‍🔬🦀 e\u{301}\u{327} नमस्ते",
    "{\"π\": [3.14159, \"≈\"]}\n\tconst x = 'a';",
    "مرحبا بالعالم   بعد ثلاث مسافات",
];

/// Splits a text at every `step`-th character and tokenises the parts alone.
fn odd_tokens(format: &ChatFormat, text: &str, step: usize, end: u32) -> Vec<u32> {
    let characters: Vec<char> = text.chars().collect();
    let parts = characters.chunks(step).map(|part| part.iter().collect::<String>());
    parts.flat_map(|part| format.encode(&part).unwrap()).chain([end]).collect()
}

struct Agent {
    router: Router,
    key: String,
    model: String,
}

impl Agent {
    async fn post(&self, path: &str, body: Value) -> Value {
        let request = Request::post(path).header("authorization", format!("Bearer {}", self.key));
        let response = self.router.clone().oneshot(request.body(Body::from(body.to_string())).unwrap()).await.unwrap();
        let status = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(status, 200, "{}", String::from_utf8_lossy(&body));
        serde_json::from_slice(&body).unwrap()
    }

    /// The first answer's message, in the form in which a client sends it back.
    async fn ask(&self, messages: &[Value], n: u32) -> Value {
        let tools = json!([{ "type": "function", "function": { "name": "wetter", "description": "Temperatur in °C",
            "parameters": { "type": "object", "properties": { "ort": { "type": "string" } }, "required": ["ort"] } } }]);
        let body = json!({ "model": self.model, "messages": messages, "tools": tools, "n": n });
        self.post("/v1/chat/completions", body).await["choices"][0]["message"].clone()
    }
}

/// Runs an agent that calls tools and speaks in many scripts, and compares its rollout with what the engine saw.
pub(crate) fn what_the_engine_saw_is_what_trains(format: ChatFormat, end: u32) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let format = Arc::new(format);
    for step in [1, 2, 5] {
        let (rollout, seen) = runtime.block_on(episode(&format, end, step));
        assert_eq!(rollout.turns.len(), seen.len());
        let mut sampled = 0;
        for (turn, (prompt, completion)) in rollout.turns.iter().zip(&seen) {
            let t = &rollout.timelines[turn.timeline as usize];
            let (from, to) = (prompt.len(), prompt.len() + completion.len());
            assert_eq!((&t.tokens[..from], &t.tokens[from..to]), (&prompt[..], &completion[..]));
            assert!(t.loss_mask[from..to].iter().all(|trains| *trains));
            sampled += completion.len();
        }
        let trained: usize = rollout.timelines.iter().flat_map(|t| &t.loss_mask).map(|m| usize::from(*m)).sum();
        assert_eq!(trained, sampled, "each sampled token trains once");
        // One continued conversation, one answer beside another, and an edit.
        let causes: Vec<_> = rollout.turns.iter().filter_map(|t| t.fork_cause.as_deref()).collect();
        assert_eq!(causes, ["calls in parallel", "history edited at message 4"]);
        assert_eq!(rollout.timelines.len(), 3);
    }
}

async fn episode(format: &Arc<ChatFormat>, end: u32, step: usize) -> (Rollout, Vec<(Vec<u32>, Vec<u32>)>) {
    let call = |city: &str| {
        format!("<tool_call>\n{{\"name\": \"wetter\", \"arguments\": {{\"ort\": \"{city}\"}}}}\n</tool_call>")
    };
    let answers = [call("Zürich"), TEXTS[1].into(), TEXTS[3].into(), TEXTS[4].into(), call("東京"), TEXTS[5].into()];
    let answers: Mutex<VecDeque<String>> = Mutex::new(answers.into());
    let seen = EngineCalls::default();
    let model = ModelName::new("real").unwrap();
    let backend = {
        let (seen, format) = (Arc::clone(&seen), Arc::clone(format));
        NullBackend::new(Arc::new(TestKey(NodeId([7; 32]))), model.clone(), Arc::clone(&format), vec![]).answering(
            move |request| {
                let text = answers.lock().pop_front().unwrap();
                let sampled = odd_tokens(&format, &text, step, end);
                seen.lock().push((request.prompt.clone(), sampled.clone()));
                sampled
            },
        )
    };
    let backend = Arc::new(backend);
    let gateway = Gateway::new(Arc::clone(&backend) as Arc<dyn Backend>, GatewayConfig::default());
    let mut agent = Agent { router: gateway.router(), key: String::new(), model: model.to_string() };
    let begun = agent.post("/v1/episodes", json!({})).await;
    agent.key = begun["api_key"].as_str().unwrap().into();

    let message = |role: &str, text: &str| json!({ "role": role, "content": text });
    let mut messages = vec![message("system", TEXTS[0]), message("user", TEXTS[2])];
    messages.push(agent.ask(&messages, 1).await);
    let id = messages[2]["tool_calls"][0]["id"].clone();
    messages.push(if id.is_null() {
        message("user", "21 °C")
    } else {
        json!({ "role": "tool", "tool_call_id": id, "content": "21 °C" })
    });
    messages.push(agent.ask(&messages, 2).await);
    messages.push(message("user", TEXTS[5]));
    messages.push(agent.ask(&messages, 1).await);
    messages.push(message("user", "Und dort?"));
    agent.ask(&messages, 1).await;
    // An agent that cuts its history short.
    messages[4] = message("assistant", "…");
    agent.ask(&messages[..6], 1).await;
    agent.post(&format!("/v1/episodes/{}/end", begun["episode"].as_str().unwrap()), json!({ "reward": 1 })).await;
    let rollout = read_rollout(&backend.sealed().pop().unwrap().bytes).unwrap();
    let seen = seen.lock().clone();
    (rollout, seen)
}
