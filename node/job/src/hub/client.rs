//! Requests about one repository: their authorization, their errors, and when they are repeated.

use super::{HubName, RepositoryKind, configured_path, is_set, variable};
use crate::http_client::explain;
use anyhow::{Context, anyhow};
use reqwest::header::{HeaderMap, RANGE};
use reqwest::{Response, StatusCode, Url};
use std::sync::OnceLock;
use std::time::Duration;

const CONNECT_TIME_MAX: Duration = Duration::from_secs(30);
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The Hub counts requests in windows of five minutes. This is four of them.
const RATE_LIMIT_WAIT_MAX: Duration = Duration::from_secs(1200);
/// The wait after a 429 that names none.
const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(30);
const EXPLANATION_CHARS_MAX: usize = 400;
const LOG_IN: &str = "log in with `hf auth login`, or set HF_TOKEN";

/// A request failed. The errors name no URL, because those of downloads are signed.
#[derive(Debug)]
pub(super) enum Failure {
    Permanent(anyhow::Error),
    Transient(anyhow::Error),
    RateLimited(anyhow::Error, Duration),
}

impl Failure {
    pub(super) fn broken(name: &HubName, error: reqwest::Error) -> Self {
        Self::Transient(anyhow!("cannot get {name} from the Hugging Face Hub: {}", explain(error)))
    }

    /// For a caller that has another source, and so need not wait for minutes.
    pub(super) fn without_rate_limit_wait(self) -> Self {
        if let Self::RateLimited(error, _) = self { Self::Transient(error) } else { self }
    }

    pub(super) fn error(&self) -> &anyhow::Error {
        let (Self::Permanent(error) | Self::Transient(error) | Self::RateLimited(error, _)) = self;
        error
    }
}

/// The failures of one request so far.
pub(super) struct Retries {
    failed: u32,
    max: u32,
    rate_limited: Duration,
}

impl Retries {
    /// Up to `max` repetitions, after 1, 2, 4 and more seconds. Waits for a rate limit do not count.
    pub(super) fn up_to(max: u32) -> Self {
        Self { failed: 0, max, rate_limited: Duration::ZERO }
    }

    /// Waits until the request may be repeated, or returns its error.
    pub(super) async fn wait(&mut self, failure: Failure) -> anyhow::Result<()> {
        let (error, pause) = match failure {
            Failure::Transient(error) if self.failed < self.max => {
                self.failed += 1;
                (error, Duration::from_secs(1 << (self.failed - 1)))
            }
            Failure::RateLimited(error, pause) if self.rate_limited + pause <= RATE_LIMIT_WAIT_MAX => {
                self.rate_limited += pause;
                (error, pause)
            }
            Failure::Permanent(error) | Failure::Transient(error) | Failure::RateLimited(error, _) => {
                return Err(error);
            }
        };
        tracing::warn!("{error:#}; trying again in {} s", pause.as_secs());
        tokio::time::sleep(pause).await;
        Ok(())
    }
}

/// It has no `Debug`, which would print the token.
pub(super) struct HubClient<'a> {
    http: reqwest::Client,
    endpoint: Url,
    token: Option<String>,
    /// The Hub's explanation, once it has refused the token. Later requests are anonymous.
    token_refusal: OnceLock<String>,
    kind: RepositoryKind,
    name: &'a HubName,
}

impl<'a> HubClient<'a> {
    /// A client with the user's token, if there is one.
    pub(super) fn new(kind: RepositoryKind, name: &'a HubName) -> anyhow::Result<Self> {
        let stored = || std::fs::read_to_string(configured_path(&["HF_TOKEN_PATH"], "token")).ok();
        let token = variable("HF_TOKEN")
            .or_else(|| variable("HUGGING_FACE_HUB_TOKEN"))
            .or_else(stored)
            .map(|token| token.trim().to_owned());
        let token = token.filter(|token| !token.is_empty() && !is_set("HF_HUB_DISABLE_IMPLICIT_TOKEN"));
        Ok(Self { token, ..Self::anonymous(kind, name)? })
    }

    pub(super) fn anonymous(kind: RepositoryKind, name: &'a HubName) -> anyhow::Result<Self> {
        let endpoint = variable("HF_ENDPOINT").unwrap_or_else(|| "https://huggingface.co".into());
        let endpoint: Url = endpoint.parse().context("HF_ENDPOINT: expected a URL")?;
        let http = reqwest::Client::builder().connect_timeout(CONNECT_TIME_MAX).read_timeout(SILENCE_MAX);
        let http = http.user_agent(concat!("starling/", env!("CARGO_PKG_VERSION"))).build();
        let http =
            http.context("expected CA certificates for the Hub, found none: install the package ca-certificates")?;
        Ok(Self { http, endpoint, token: None, token_refusal: OnceLock::new(), kind, name })
    }

    pub(super) fn api_url(&self, route: &str, revision: &str) -> Url {
        self.url(["api", &format!("{}s", self.kind), &self.name.owner, &self.name.name, route, revision])
    }

    pub(super) fn file_url(&self, commit: &str, file: &str) -> Url {
        let kind = (self.kind == RepositoryKind::Dataset).then_some("datasets");
        self.url(kind.into_iter().chain([&*self.name.owner, &self.name.name, "resolve", commit]).chain(file.split('/')))
    }

    fn url<'s>(&self, segments: impl IntoIterator<Item = &'s str>) -> Url {
        let mut url = self.endpoint.clone();
        if let Ok(mut path) = url.path_segments_mut() {
            path.pop_if_empty().extend(segments);
        }
        url
    }

    /// Asks for the bytes from `offset` on. The token is not passed on to the host that a download is redirected to.
    pub(super) async fn get(&self, url: Url, offset: u64) -> Result<Response, Failure> {
        let (kind, name) = (self.kind, self.name);
        let switch = ["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"].into_iter().find(|name| variable(name).is_some());
        if let Some(switch) = switch.filter(|switch| is_set(switch)) {
            return Err(Failure::Permanent(anyhow!("cannot download {name}, because {switch} is set")));
        }
        let token = self.token.as_deref().filter(|_| self.token_refusal.get().is_none());
        let mut response = self.send(url.clone(), offset, token).await?;
        // An expired token is refused for public repositories too.
        if response.status() == StatusCode::UNAUTHORIZED && token.is_some() {
            let why = self.token_refusal.get_or_init(|| explanation(response.headers()));
            tracing::warn!("the Hugging Face Hub has refused your token, so {name} is requested without it{why}");
            response = self.send(url, offset, None).await?;
        }
        let why = match self.token_refusal.get() {
            Some(why) => format!("; your token is invalid or has expired{why}"),
            None => explanation(response.headers()),
        };
        let status = response.status();
        let refused = || anyhow!("cannot get {name} from the Hugging Face Hub, which responds with {status}{why}");
        Err(match (status.as_u16(), header(response.headers(), "x-error-code")) {
            (200..300, _) => return Ok(response),
            (_, Some("GatedRepo")) => Failure::Permanent(anyhow!(
                "the {kind} {name} is gated: accept its terms on its page of the Hugging Face Hub, and {LOG_IN}{why}"
            )),
            (_, Some("RevisionNotFound")) => Failure::Permanent(anyhow!(
                "{name}: expected a branch, a tag or a commit of this {kind}, got {:?}{why}",
                name.revision()
            )),
            // The Hub sends files of more than 50 GB only through its own protocol.
            (400 | 413, _) => Failure::Permanent(anyhow!(
                "{}; `hf download {} --repo-type {kind}` also gets very large files into the cache",
                refused(),
                name.repository()
            )),
            // The Hub does not tell a private repository from a missing one.
            (401 | 404, _) => Failure::Permanent(anyhow!(
                "{name} is neither a path on this machine nor a {kind} of the Hugging Face Hub; if it is private or gated, {LOG_IN}{why}"
            )),
            (408 | 429 | 500.., _) => match asked_pause(status, response.headers()) {
                Some(pause) => Failure::RateLimited(refused(), pause),
                None => Failure::Transient(refused()),
            },
            _ => Failure::Permanent(refused()),
        })
    }

    async fn send(&self, url: Url, offset: u64, token: Option<&str>) -> Result<Response, Failure> {
        let mut request = self.http.get(url);
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        if offset > 0 {
            request = request.header(RANGE, format!("bytes={offset}-"));
        }
        request.send().await.map_err(|error| self.broken(error))
    }

    pub(super) fn broken(&self, error: reqwest::Error) -> Failure {
        Failure::broken(self.name, error)
    }
}

pub(super) fn header<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

/// The Hub's own words about a refusal, in parentheses after a space; empty if it has none.
fn explanation(headers: &HeaderMap) -> String {
    let Some(message) = headers.get("x-error-message") else { return String::new() };
    let text: String = String::from_utf8_lossy(message.as_bytes()).chars().take(EXPLANATION_CHARS_MAX).collect();
    format!(" (the Hub says: {text:?})")
}

/// The wait that a response asks for. `RateLimit: "api";r=0;t=55` has the seconds until the next window, rounded down.
fn asked_pause(status: StatusCode, headers: &HeaderMap) -> Option<Duration> {
    let is_limited = status == StatusCode::TOO_MANY_REQUESTS;
    let limit = header(headers, "ratelimit").filter(|_| is_limited);
    let reset = limit.and_then(|limit| limit.split([';', ',']).find_map(|part| part.trim().strip_prefix("t=")));
    let seconds = reset.or_else(|| header(headers, "retry-after")).and_then(|seconds| seconds.parse::<u32>().ok());
    seconds.map(|seconds| Duration::from_secs(u64::from(seconds) + 1)).or(is_limited.then_some(RATE_LIMIT_PAUSE))
}
