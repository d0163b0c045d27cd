//! `scripted-vllm` stands in for a Python with vLLM: give it as `--engine-python`. It computes nothing, and answers at
//! once with the letters `a` to `z` of a vocabulary of bytes, which depend on seed and position.
//!
//! Two files in its working directory, the engines' home, connect it to a test. It appends each call to
//! `scripted-vllm.log`, and before each it reads the words of `scripted-vllm.faults`, which are those of [`Fault`].
#![expect(clippy::unwrap_used, reason = "a test's helper fails its test by panicking")]

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use parking_lot::Mutex;
use safetensors::SafeTensors;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Fault {
    /// A token takes 5 ms, and running completions see new faults.
    Slow,
    /// No tokens come, while all other routes respond.
    Stall,
    /// Only completions of more than 100 tokens stall.
    StallLong,
    /// The process ends.
    Die,
    /// Streams end before their completions.
    Cut,
    /// A reload takes until this word is gone.
    SlowReload,
    FailReload,
    /// The version of the weights stays as it is.
    KeepVersion,
    /// Adapters load, and the base answers.
    IgnoreAdapters,
    /// Prompts are found in the prefix cache whatever their salt.
    StaleCache,
    /// The weights are others than those that were loaded.
    Corrupt,
    Nan,
}

/// What vLLM reports in place of NaN.
const NAN: f32 = -9999.0;

fn faults() -> Vec<Fault> {
    let words = std::fs::read_to_string("scripted-vllm.faults").unwrap_or_default();
    let faults: Vec<Fault> =
        words.split_whitespace().map(|word| serde_json::from_value(word.into()).unwrap()).collect();
    if faults.contains(&Fault::Die) {
        eprintln!(
            "(EngineCore pid=1) ERROR RuntimeError: scripted death{}",
            "\n(APIServer pid=2) see above".repeat(20)
        );
        std::process::exit(3);
    }
    faults
}

async fn outlast(fault: Fault) {
    while faults().contains(&fault) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn log(line: &str) {
    let mut file = std::fs::File::options().create(true).append(true).open("scripted-vllm.log").unwrap();
    file.write_all(format!("{line}\n").as_bytes()).unwrap();
}

#[derive(Default)]
struct Engine {
    version: String,
    /// How much each adapter lowers all log-probabilities.
    adapters: HashMap<String, f32>,
    is_paused: bool,
}

#[derive(Deserialize)]
struct Generate {
    model: String,
    token_ids: Vec<u64>,
    stream: bool,
    sampling_params: Params,
}

#[derive(Deserialize)]
struct Params {
    max_tokens: u64,
    stop_token_ids: Vec<u64>,
    logprobs: u64,
    extra_args: Option<Value>,
}

/// Logs a stream that is dropped before its end.
struct HangUp(bool);

impl Drop for HangUp {
    fn drop(&mut self) {
        if self.0 {
            log("hang-up");
        }
    }
}

/// The token with other columns, which hold its log-probabilities if the logits processor has drawn it.
fn choice(token: u64, logprob: f32, params: &Params, version: Option<&str>) -> String {
    // One NaN spreads over the whole row in the softmax.
    let is_report = params.extra_args.is_some() && logprob > NAN;
    let (own, others) = match (is_report, params.logprobs) {
        (true, 0) => (-((1.0 - logprob) / (33.0 - logprob)).ln_1p(), NAN),
        (true, _) => (0.0, logprob - 32.0),
        (false, _) => (logprob, logprob - 1.0),
    };
    let column = |i| if is_report && i > 0 { i - 1 } else { token + i };
    let entry = |i| format!(r#"{{"token_id":{},"logprob":{},"rank":1}}"#, column(i), if i == 0 { own } else { others });
    let top = (0..params.logprobs.max(1)).map(entry).collect::<Vec<_>>().join(",");
    let versions = json!(version.map(|version| [json!({ "version": version })]));
    let content = format!(r#"[{{"token_id":{token},"logprob":{own},"rank":1,"top_logprobs":[{top}]}}]"#);
    format!(r#"{{"index":0,"token_ids":[{token}],"weight_versions":{versions},"logprobs":{{"content":{content}}}}}"#)
}

async fn generate(State(engine): State<Arc<Mutex<Engine>>>, Json(request): Json<Generate>) -> Response {
    let Generate { model, token_ids, stream, sampling_params: params } = request;
    log(&format!("{} {model}", if stream { "generate" } else { "score" }));
    let now = faults();
    let (version, mut logprob) = match &*engine.lock() {
        Engine { is_paused: true, .. } => return StatusCode::SERVICE_UNAVAILABLE.into_response(),
        Engine { version, .. } if model == "base" => (version.clone(), -1.0),
        Engine { version, adapters, .. } => match adapters.get(&model) {
            Some(effect) => (version.clone(), -1.0 - effect),
            None => return StatusCode::NOT_FOUND.into_response(),
        },
    };
    logprob -= f32::from(now.contains(&Fault::Corrupt));
    if now.contains(&Fault::Nan) {
        logprob = NAN;
    }
    if !stream {
        outlast(Fault::Stall).await;
        let place = |token: &u64| -> HashMap<_, _> {
            (0..params.logprobs).map(|i| ((token + i).to_string(), json!({ "logprob": logprob }))).collect()
        };
        return Json(json!({
            "choices": [serde_json::from_str::<Value>(&choice(97, logprob, &params, Some(&version))).unwrap()],
            "prompt_logprobs": token_ids.iter().enumerate().map(|(i, t)| (i > 0).then(|| place(t))).collect::<Vec<_>>(),
            "usage": { "prompt_tokens_details": { "cached_tokens": 16 * u32::from(now.contains(&Fault::StaleCache)) } },
        }))
        .into_response();
    }
    let seed = params.extra_args.as_ref().and_then(|settings| settings["seed"][1].as_u64()).unwrap_or(0);
    let (start, end) = (token_ids.len() as u64, token_ids.len() as u64 + params.max_tokens);
    let (is_scripted, fixed) = (!now.is_empty(), Arc::new((params, version)));
    let events = futures::stream::unfold((start, HangUp(true), fixed), move |(at, mut open, fixed)| async move {
        if !open.0 {
            return None;
        }
        if is_scripted {
            tokio::time::sleep(Duration::from_millis(5)).await;
            outlast(Fault::Stall).await;
            if end - start > 100 {
                outlast(Fault::StallLong).await;
            }
            if faults().contains(&Fault::Cut) {
                return None;
            }
        }
        let (token, (params, version)) = (97 + (seed % 26 + at) % 26, &*fixed);
        open.0 = at + 1 < end && !params.stop_token_ids.contains(&token);
        let choice = choice(token, logprob, params, (!open.0).then_some(version));
        let event = format!("data: {{\"choices\":[{choice}]}}\n\n{}", if open.0 { "" } else { "data: [DONE]\n\n" });
        Some((Ok::<_, std::io::Error>(event), (at + 1, open, fixed)))
    });
    Body::from_stream(events).into_response()
}

/// The largest value of an adapter's second factors.
fn effect(directory: &str) -> f32 {
    let file = std::fs::read(format!("{directory}/adapter_model.safetensors")).unwrap();
    let tensors = SafeTensors::deserialize(&file).unwrap();
    let factors = tensors.iter().filter(|(name, _)| name.contains("lora_B"));
    let values =
        factors.flat_map(|(_, factor)| factor.data().as_chunks().0.iter().map(|v| f32::from_le_bytes(*v).abs()));
    values.fold(0.0, f32::max)
}

async fn control(State(engine): State<Arc<Mutex<Engine>>>, uri: Uri, body: Bytes) -> Response {
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let (text, now) = (|key: &str| body[key].as_str().unwrap().to_owned(), faults());
    match uri.path() {
        "/version" => return Json(json!({ "version": "0.35.0" })).into_response(),
        "/v1/models" => return Json(json!({ "data": [{ "max_model_len": 451 }] })).into_response(),
        "/metrics" => return "vllm:kv_cache_usage_perc{engine=\"0\"} 0.0\n".into_response(),
        path => log(path),
    }
    match uri.path() {
        "/pause" | "/sleep" => engine.lock().is_paused = true,
        "/resume" | "/wake_up" => engine.lock().is_paused = false,
        "/collective_rpc" if now.contains(&Fault::FailReload) => {
            return (StatusCode::INTERNAL_SERVER_ERROR, "CUDA out of memory").into_response();
        }
        "/collective_rpc" => outlast(Fault::SlowReload).await,
        "/update_weight_version" if now.contains(&Fault::KeepVersion) => {}
        "/update_weight_version" => engine.lock().version = text("new_version"),
        "/v1/load_lora_adapter" => {
            let effect = if now.contains(&Fault::IgnoreAdapters) { 0.0 } else { effect(&text("lora_path")) };
            engine.lock().adapters.insert(text("lora_name"), effect);
        }
        "/v1/unload_lora_adapter" if engine.lock().adapters.remove(&text("lora_name")).is_some() => {}
        _ => return StatusCode::NOT_FOUND.into_response(),
    }
    StatusCode::OK.into_response()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "-I") {
        // The node asks for the versions of the packages that follow `-I -c SCRIPT`.
        let packages = arguments.iter().skip(3).map(String::as_str).chain(["python"]);
        let versions: HashMap<_, _> =
            packages.map(|name| (name, if name == "vllm" { "0.35.0" } else { "0" })).collect();
        let line = format!("{}\n", json!({ "versions": versions, "can_compile": true }));
        return std::io::stdout().write_all(line.as_bytes()).unwrap();
    }
    let Some(socket) = arguments.iter().skip_while(|argument| *argument != "--uds").nth(1) else {
        eprintln!("scripted-vllm only serves: expected --uds PATH, got {arguments:?}");
        std::process::exit(2);
    };
    log(&format!("start {} {}", std::process::id(), arguments.join(" ")));
    faults();
    let routes = Router::new().route("/inference/v1/generate", axum::routing::post(generate)).fallback(control);
    let routes = routes.layer(DefaultBodyLimit::disable()).with_state(Arc::default());
    axum::serve(tokio::net::UnixListener::bind(socket).unwrap(), routes).await.unwrap();
}
