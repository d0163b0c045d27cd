//! Limits of one key, and bodies that are too long, too slow or without an end.

use super::support::{END, KEY, MODEL, Script, World, code, eventually, request, say, user};
use axum::body::{Body, Bytes};
use axum::http::{Request, StatusCode};
use futures::StreamExt;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use starling_gateway::null::{NullBackend, byte_format};
use starling_gateway::{ApiKey, Gateway, GatewayConfig, KeyLimits};
use starling_protocol::assignment::Purpose;
use starling_protocol::codec::encode;
use starling_protocol::job::Sampling;
use starling_protocol::wire::{FRAME_LEN_BYTES_MAX, Generate};
use std::num::{NonZeroU32, NonZeroUsize};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tower::ServiceExt;

const CHAT: &str = "/v1/chat/completions";

fn world(config: GatewayConfig) -> World {
    World::with(config, Purpose::Train, Sampling::default())
}

fn limits(requests_per_s: u32, calls_at_once: usize) -> KeyLimits {
    KeyLimits {
        requests_per_s: NonZeroU32::new(requests_per_s).unwrap(),
        calls_at_once: NonZeroUsize::new(calls_at_once).unwrap(),
        ..KeyLimits::default()
    }
}

/// Sends a body in pieces.
async fn stream(
    world: &World,
    path: &str,
    key: Option<&str>,
    pieces: impl futures::Stream<Item = Bytes> + Send + 'static,
) -> (StatusCode, Value) {
    let body = Body::from_stream(pieces.map(Ok::<_, std::io::Error>));
    let mut request = Request::post(path);
    if let Some(key) = key {
        request = request.header("x-api-key", key);
    }
    let response = world.router.clone().oneshot(request.body(body).unwrap()).await.unwrap();
    let status = response.status();
    (status, serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap())
}

#[tokio::test]
async fn a_key_that_asks_too_often_waits_and_others_do_not() {
    let world = world(GatewayConfig { episode_limits: limits(3, 8), ..GatewayConfig::default() });
    let (busy, other) = (world.begin().await, world.begin().await);
    world.script(std::iter::repeat_n(say("a"), 4));
    let body = request(json!([user("q")]), json!({})).to_string();
    for _ in 0..3 {
        assert_eq!(world.send("POST", CHAT, Some(&busy.key), &body).await.0, 200);
    }
    let headers = [("authorization", format!("Bearer {}", busy.key))];
    let headers = headers.each_ref().map(|(name, value)| (*name, value.as_str()));
    let (status, output, text) = world.post(CHAT, &headers, &request(json!([user("q")]), json!({}))).await;
    assert_eq!(status, 429, "{text}");
    assert!(text.contains("\"rate_limited\"") && text.contains("3 requests a second"), "{text}");
    assert_eq!(output["retry-after"], "1");
    let (status, _, text) = world.post("/v1/messages", &headers, &json!({})).await;
    assert_eq!(status, 429, "{text}");
    assert!(text.starts_with(r#"{"type":"error","error":{"type":"rate_limit_error""#), "{text}");
    assert_eq!(world.send("POST", CHAT, Some(&other.key), &body).await.0, 200);
}

#[tokio::test]
async fn a_key_has_so_many_calls_at_once_and_can_still_end_its_episode() {
    let world = world(GatewayConfig { episode_limits: limits(100, 1), ..GatewayConfig::default() });
    let (busy, other) = (world.begin().await, world.begin().await);
    world.script([Script::Hang(vec![65]), say("b")]);
    let ask = || request(json!([user("q")]), json!({}));
    let hanging = async {
        let (status, answer) = busy.chat(ask()).await;
        assert_eq!((status.as_u16(), code(&answer)), (409, "episode_ended"));
    };
    let meanwhile = async {
        eventually("the first call is under way", || world.node.requests.lock().len() == 1).await;
        let (status, answer) = busy.chat(ask()).await;
        assert_eq!((status.as_u16(), code(&answer)), (429, "too_many_calls"), "{answer}");
        assert!(answer["error"]["message"].as_str().unwrap().starts_with("1 calls of this key"), "{answer}");
        assert_eq!(other.chat(ask()).await.0, 200, "another key is another's");
        assert_eq!(busy.end(r#"{"reward": 0}"#).await.0, 200);
    };
    tokio::join!(hanging, meanwhile);
}

#[tokio::test]
async fn a_body_without_an_end_is_refused_at_its_limit_and_a_slow_one_in_time() {
    let body_time_max = Duration::from_millis(50);
    let world = world(GatewayConfig { body_len_bytes_max: 1 << 16, body_time_max, ..GatewayConfig::default() });
    let endless = futures::stream::repeat(Bytes::from_static(&[b' '; 1 << 16]));
    let (status, answer) = stream(&world, CHAT, None, endless).await;
    assert_eq!((status.as_u16(), code(&answer)), (413, "body_too_long"), "{answer}");
    let slow = futures::stream::iter([Bytes::from_static(b"{\"model\":")]).chain(futures::stream::pending());
    let (status, answer) = stream(&world, CHAT, None, slow).await;
    assert_eq!((status.as_u16(), code(&answer)), (408, "body_too_slow"), "{answer}");
}

#[tokio::test]
async fn of_a_caller_that_is_not_known_nothing_is_read() {
    let config = GatewayConfig { open_inference: false, http_token: Some("t".into()), ..GatewayConfig::default() };
    let (world, read) = (world(config), Arc::new(AtomicUsize::new(0)));
    for key in [None, Some("sk-starling-guessed"), Some("guessed")] {
        let counted = Arc::clone(&read);
        let pieces = futures::stream::repeat_with(move || {
            counted.fetch_add(1, Ordering::SeqCst);
            Bytes::from_static(b" ")
        });
        let (status, answer) = stream(&world, CHAT, key, pieces).await;
        assert_eq!(status, 401, "{answer}");
    }
    assert_eq!(read.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn a_named_key_may_ask_models_within_its_limits_and_nothing_else() {
    let key = "0123456789abcdef0123456789abcdef";
    let limits = KeyLimits { body_len_bytes_max: 200, ..limits(4, 2) };
    let keys = vec![ApiKey { name: "shop".into(), key: key.into(), limits }];
    let config =
        GatewayConfig { open_inference: false, http_token: Some("t".into()), keys, ..GatewayConfig::default() };
    let world = world(config);
    let (status, episode) = world.send("POST", "/v1/episodes", Some("t"), "{}").await;
    assert_eq!(status, 200, "{episode}");
    let end = format!("/v1/episodes/{}/end", episode["episode"].as_str().unwrap());
    for (method, path) in [("POST", "/v1/episodes"), ("GET", "/v1/episodes"), ("POST", end.as_str())] {
        let (status, answer) = world.send(method, path, Some(key), "{}").await;
        assert_eq!(status, 401, "{method} {path}: {answer}");
    }
    world.script([say("a")]);
    let body = json!({ "model": MODEL, "messages": [user("q")] }).to_string();
    assert_eq!(world.send("POST", CHAT, Some(key), &body).await.0, 200);
    let long = request(json!([user(&"x".repeat(200))]), json!({})).to_string();
    let (status, answer) = world.send("POST", CHAT, Some(key), &long).await;
    assert_eq!((status.as_u16(), code(&answer)), (413, "body_too_long"), "{answer}");
    let (status, answer) = world.send("POST", CHAT, Some(key), &body).await;
    assert_eq!((status.as_u16(), code(&answer)), (429, "rate_limited"), "refused requests count: {answer}");
}

#[tokio::test]
async fn a_message_may_be_four_times_as_long_and_takes_as_many_places() {
    let config = GatewayConfig { body_len_bytes_max: 1000, in_flight_max: 3, ..GatewayConfig::default() };
    let world = world(config);
    let ask = async |path: &str, len: usize| {
        // Spaces before the body count for its length.
        let body = json!({ "model": MODEL, "max_tokens": 5, "messages": [user("q")] }).to_string();
        let (status, answer) = world.send("POST", path, None, &format!("{body:>len$}")).await;
        (status.as_u16(), answer["error"]["message"].as_str().unwrap_or_default().to_owned())
    };
    world.script([say("a"), say("b")]);
    assert_eq!(ask("/v1/messages", 3000).await.0, 200);
    assert_eq!(ask("/v1/messages", 3000).await.0, 200, "the places are given back");
    let (status, message) = ask("/v1/messages", 3001).await;
    assert!(status == 429 && message.contains("3 calls"), "{message}");
    let (status, message) = ask("/v1/messages", 4001).await;
    assert!(status == 413 && message.contains("4000 bytes"), "{message}");
    let (status, message) = ask("/v1/completions", 1001).await;
    assert!(status == 413 && message.contains("1000 bytes"), "{message}");
}

#[tokio::test]
async fn a_body_that_finds_no_place_is_read_to_its_end() {
    let config = GatewayConfig { body_len_bytes_max: 1000, in_flight_max: 2, ..GatewayConfig::default() };
    let (world, read) = (world(config), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&read);
    let pieces = futures::stream::repeat_with(move || {
        counted.fetch_add(1, Ordering::SeqCst);
        Bytes::from_static(&[b' '; 1000])
    });
    // Most clients look for an answer only once they have sent everything.
    let (status, answer) = stream(&world, "/v1/messages", None, pieces.take(4)).await;
    assert_eq!((status.as_u16(), read.load(Ordering::SeqCst)), (429, 4), "{answer}");
}

/// The model's context is longer than a request can carry: `max_tokens` is an upper bound there too.
#[tokio::test]
async fn an_answer_is_cut_to_what_a_request_can_carry() {
    let (sent, mut asked) = tokio::sync::mpsc::channel(8);
    let format = Arc::new(byte_format(262_144).unwrap());
    let null = NullBackend::new(Arc::new(KEY), MODEL.parse().unwrap(), format, vec![]);
    let null = null.answering(move |request| {
        sent.try_send(request.clone()).unwrap();
        vec![END]
    });
    let router = Gateway::new(Arc::new(null), GatewayConfig::default()).router();
    let ask = async |more: Value| {
        let body = request(json!([user("q")]), more).to_string();
        let response = router.clone().oneshot(Request::post(CHAT).body(Body::from(body)).unwrap()).await.unwrap();
        let status = response.status().as_u16();
        (status, String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap())
    };
    let schema = json!({ "type": "json_schema", "json_schema": { "name": "s", "schema": { "type": "object" } } });
    for more in [json!({}), json!({ "max_tokens": 262_144 }), json!({ "response_format": schema })] {
        let (status, text) = ask(more).await;
        assert_eq!(status, 200, "{text}");
        let request = asked.recv().await.unwrap();
        assert_eq!(request.prompt.len() + request.max_tokens as usize, request.tokens_max());
        // The request that the mesh sends when another server continues the answer, with all room taken by the longest
        // ids.
        let full = Generate { prompt: vec![u32::MAX; request.tokens_max()], ..request };
        assert!(encode(&full).len() <= FRAME_LEN_BYTES_MAX);
    }
    let (status, text) = ask(json!({ "messages": [user(&"x".repeat(210_000))] })).await;
    let words = ["maximum context length is 208896 tokens", "prompt is too long", "context_length_exceeded"];
    assert!(status == 400 && words.iter().all(|known| text.contains(known)), "{text}");
}

#[tokio::test]
async fn a_refusal_says_what_came() {
    let world = World::new();
    let long = "é".repeat(80);
    for (more, got) in [
        (json!({ "temperature": 2.5 }), "`temperature`: expected a number from 0 to 2; got 2.5"),
        (json!({ "store": true }), "`store` is not supported by this server: leave it out; got true"),
        (json!({ "messages": [user("q"), { "role": "critic", "content": "" }] }), "; got \"critic\""),
        (json!({ "top_k": -2 }), "; got -2"),
        (json!({ "n": 99 }), "; got 99"),
        (json!({ "messages": [{ "role": long, "content": "" }] }), "éé…"),
        (json!({ "temperature": "hot" }), "invalid type: string \"hot\""),
    ] {
        let (status, answer) = world.send("POST", CHAT, None, &request(json!([user("q")]), more).to_string()).await;
        let message = answer["error"]["message"].as_str().unwrap();
        assert!(status == 400 && message.contains(got), "{got}: {answer}");
        assert_eq!(message.matches("got").count(), usize::from(!message.contains("invalid type")), "{message}");
    }
    let body = json!({ "model": MODEL, "max_tokens": 0, "messages": [user("q")] });
    let (status, headers, text) = world.post("/v1/messages", &[], &body).await;
    assert!(status == 400 && text.contains("; got 0") && headers.contains_key("request-id"), "{text}");
    let (_, _, text) = world.post("/v1/messages", &[("anthropic-version", "1999-01-01")], &body).await;
    assert!(text.contains("got \\\"1999-01-01\\\""), "{text}");
}

/// A completion at another temperature than 1 has a second logprob for each token, for which the rollout must have room.
#[tokio::test]
async fn tempered_completions_get_the_room_that_their_rollout_has() {
    // Two choices share 280,000 tokens less their prompts of 4; the second call has less by the first one's timelines.
    // A tree has the prompt of both choices once.
    for (temperature, first, second) in [(1.0, 139_998, 138_996), (0.6, 102_665, 101_663)] {
        let sampling = Sampling { temperature, max_tokens: 200_000, ..Sampling::default() };
        let world =
            World::with_format(GatewayConfig::default(), Purpose::Train, sampling, byte_format(1 << 18).unwrap());
        let agent = world.begin().await;
        let mut rooms = Vec::new();
        for question in ["a", "b"] {
            world.script([say(&"x".repeat(999)), say(&"y".repeat(999))]);
            agent.ask(json!([user(question)]), json!({ "n": 2 })).await;
            rooms.push(world.last_request().max_tokens);
        }
        assert_eq!(rooms, [first, second], "at temperature {temperature}");
        let tempered = agent.done().await.rollout.turns[0]
            .parts()
            .next()
            .unwrap()
            .1
            .tempered()
            .map(|(at, logprobs)| (at, logprobs.len()));
        assert_eq!(tempered, (temperature < 1.0).then_some((temperature, 1000)));
    }
}

#[tokio::test]
async fn each_distinct_grammar_is_stored_once_and_takes_room_in_the_rollout() {
    let world = World::new();
    let agent = world.begin().await;
    let call = async |nth: u32| {
        let schema = json!({ "enum": [nth, "x".repeat(240_000)] });
        let format = json!({ "type": "json_schema", "json_schema": { "name": "n", "strict": true, "schema": schema } });
        world.script([say("1")]);
        agent.chat(request(json!([user("q")]), json!({ "response_format": format }))).await
    };
    // 280,000 tokens of 11 bytes hold twelve such grammars.
    for nth in 0..12 {
        assert_eq!(call(nth).await.0, 200);
    }
    assert_eq!(call(3).await.0, 200);
    let sent = world.last_request().stored_grammar();
    assert_eq!(code(&call(12).await.1), "episode_too_long");
    let rollout = agent.done().await.rollout;
    assert!(rollout.turns.iter().map(|turn| turn.grammar.unwrap()).eq((0..12).chain([3])));
    assert_eq!((rollout.grammars.len(), rollout.grammar_of(&rollout.turns[12])), (12, sent.as_ref()));
}
