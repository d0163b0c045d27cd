//! vLLM's HTTP API, over its Unix socket.

use super::SamplerError;
use super::draw::Params;
use super::images::ContentPart;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

pub(super) const GENERATE: &str = "/inference/v1/generate";
/// An event has the tokens since the last one, at 250 bytes each without top log-probabilities.
const EVENT_LEN_BYTES_MAX: usize = 64 << 20;
/// Characters of a refusal that are shown.
const REFUSAL_LEN_MAX: usize = 500;
/// Time for the routes that ask nothing of the engine.
const LOOK_UP: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize)]
pub(super) struct Generate<'a> {
    pub(super) model: &'a str,
    pub(super) cache_salt: &'a str,
    pub(super) token_ids: &'a [u32],
    pub(super) sampling_params: Params<'a>,
    pub(super) stream: bool,
    /// Lower goes first.
    pub(super) priority: i32,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub(super) content_parts: &'a [ContentPart<'a>],
    /// Whether the first event has the prompt with its placeholders expanded.
    pub(super) return_token_ids: bool,
}

/// A whole response, or one event of a stream.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Output {
    pub(super) choices: Vec<Choice>,
    pub(super) prompt_logprobs: Option<Vec<Option<HashMap<u32, PromptLogprob>>>>,
    pub(super) usage: Option<Usage>,
    pub(super) prompt_token_ids: Option<Vec<u32>>,
    error: Option<Refusal>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Choice {
    pub(super) logprobs: Option<Logprobs>,
    /// Only at the end of a completion.
    pub(super) weight_versions: Option<Vec<WeightVersion>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Logprobs {
    pub(super) content: Vec<Logprob>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Logprob {
    pub(super) token_id: u32,
    pub(super) logprob: f32,
    /// The token itself and the likeliest ones.
    #[serde(default)]
    pub(super) top_logprobs: Vec<Logprob>,
}

#[derive(Debug, Deserialize)]
pub(super) struct PromptLogprob {
    pub(super) logprob: Option<f32>,
}

#[derive(Debug, Deserialize)]
pub(super) struct WeightVersion {
    pub(super) version: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct Usage {
    pub(super) prompt_tokens_details: Option<PromptTokens>,
}

#[derive(Debug, Deserialize)]
pub(super) struct PromptTokens {
    pub(super) cached_tokens: Option<u32>,
}

#[derive(Debug, Deserialize)]
struct Refusal {
    message: String,
}

/// What `/metrics` tells of the engine.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Metrics {
    /// The part of the KV cache that running sequences have.
    pub(super) cache_used: f64,
    pub(super) prompt_tokens: f64,
    pub(super) cached_tokens: f64,
}

#[derive(Debug)]
pub(super) struct Client(reqwest::Client);

fn failed(route: &'static str, error: &dyn std::error::Error) -> SamplerError {
    let causes = std::iter::successors(Some(error), |error| error.source());
    SamplerError::Call { route, what: causes.last().map(ToString::to_string).unwrap_or_default() }
}

async fn send(route: &'static str, request: reqwest::RequestBuilder) -> Result<reqwest::Response, SamplerError> {
    let response = request.send().await.map_err(|e| failed(route, &e))?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let text: String = response.text().await.unwrap_or_default().chars().take(REFUSAL_LEN_MAX).collect();
    if status == reqwest::StatusCode::BAD_REQUEST {
        let refusal = serde_json::from_str(&text).ok().and_then(|output: Output| output.error);
        return Err(SamplerError::BadRequest { route, what: refusal.map_or(text, |it| it.message) });
    }
    Err(SamplerError::Call { route, what: format!("{status}: {text}") })
}

fn url(route: &str) -> String {
    format!("http://localhost{route}")
}

fn parse(json: &[u8]) -> Result<Output, SamplerError> {
    match serde_json::from_slice(json).map_err(|e| failed(GENERATE, &e))? {
        Output { error: Some(Refusal { message }), .. } => Err(SamplerError::Call { route: GENERATE, what: message }),
        output => Ok(output),
    }
}

impl Client {
    pub(super) fn new(socket: PathBuf) -> Result<Self, SamplerError> {
        starling_machine::Capability::Vllm.check().map_err(|e| failed("client", &e))?;
        // A connection costs next to nothing, and a kept one may be closed by vLLM just as it is used again.
        let builder = reqwest::Client::builder().no_proxy().pool_max_idle_per_host(0);
        #[cfg(unix)]
        let builder = builder.unix_socket(socket);
        #[cfg(not(unix))]
        drop(socket);
        builder.tls_certs_only([]).build().map(Self).map_err(|e| failed("client", &e))
    }

    pub(super) async fn version(&self) -> Result<String, SamplerError> {
        #[derive(Deserialize)]
        struct Version {
            version: String,
        }
        let response = send("/version", self.0.get(url("/version")).timeout(LOOK_UP)).await?;
        response.json::<Version>().await.map(|v| v.version).map_err(|e| failed("/version", &e))
    }

    pub(super) async fn max_model_len(&self) -> Result<usize, SamplerError> {
        let response = send("/v1/models", self.0.get(url("/v1/models")).timeout(6 * LOOK_UP)).await?;
        let models: serde_json::Value = response.json().await.map_err(|e| failed("/v1/models", &e))?;
        usize::deserialize(&models["data"][0]["max_model_len"]).map_err(|e| failed("/v1/models", &e))
    }

    pub(super) async fn metrics(&self) -> Result<Metrics, SamplerError> {
        let response = send("/metrics", self.0.get(url("/metrics")).timeout(LOOK_UP)).await?;
        let text = response.text().await.map_err(|e| failed("/metrics", &e))?;
        let value = |name: &str| {
            let line = text.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{')));
            line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or_default()
        };
        Ok(Metrics {
            cache_used: value("vllm:kv_cache_usage_perc"),
            prompt_tokens: value("vllm:prompt_tokens_total"),
            cached_tokens: value("vllm:prompt_tokens_cached_total"),
        })
    }

    /// Calls a route that only succeeds or fails.
    pub(super) async fn post(&self, route: &'static str, body: serde_json::Value) -> Result<(), SamplerError> {
        send(route, self.0.post(url(route)).json(&body)).await.map(drop)
    }

    pub(super) async fn generate(&self, request: &Generate<'_>) -> Result<Output, SamplerError> {
        let response = send(GENERATE, self.0.post(url(GENERATE)).json(request)).await?;
        parse(&response.bytes().await.map_err(|e| failed(GENERATE, &e))?)
    }

    pub(super) async fn stream(&self, request: &Generate<'_>) -> Result<Events, SamplerError> {
        let response = send(GENERATE, self.0.post(url(GENERATE)).json(request)).await?;
        Ok(Events { response, buffer: Vec::new(), read: 0 })
    }
}

/// The server-sent events of a completion. Dropping them hangs up, which makes vLLM abort it.
#[derive(Debug)]
pub(super) struct Events {
    response: reqwest::Response,
    buffer: Vec<u8>,
    /// Bytes of the buffer that have been handed out.
    read: usize,
}

impl Events {
    /// The caller knows a completion's last token, so the end of the stream is an error.
    pub(super) async fn next(&mut self) -> Result<Output, SamplerError> {
        let broken = |what: &str| Err(SamplerError::Call { route: GENERATE, what: what.into() });
        loop {
            while let Some(len) = self.buffer[self.read..].iter().position(|byte| *byte == b'\n') {
                let line = &self.buffer[self.read..self.read + len];
                self.read += len + 1;
                if let Some(json) = line.strip_prefix(b"data: ").filter(|json| *json != b"[DONE]") {
                    return parse(json);
                }
            }
            self.buffer.drain(..std::mem::take(&mut self.read));
            if self.buffer.len() > EVENT_LEN_BYTES_MAX {
                return broken("an event does not end");
            }
            match self.response.chunk().await.map_err(|e| failed(GENERATE, &e))? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None => return broken("the stream ended before the completion"),
            }
        }
    }
}
