//! The command line's side of the admin routes.

use crate::BadInput;
use crate::checkpoint::{self, CheckpointFiles, CheckpointVersion, STEP_HEADER, VERSION_HEADER};
use crate::data_dir::DataDir;
use crate::progress::Progress;
use crate::routes::{self, Input, PREFIX, Query, Route};
use crate::types::ErrorResponse;
use crate::types::models::CheckpointQuery;
use crate::units::show_bytes;
use anyhow::{Context, anyhow};
use bytes::Bytes;
use reqwest::{Request, Response, StatusCode};
use serde::de::DeserializeOwned;
use starling_protocol::PolicyVersion;
use std::path::Path;
use std::time::Duration;

/// Time limit of a request: a change waits for an election.
const LIMIT: Duration = Duration::from_secs(60);
/// Time limit of a request for which the node reads or writes a whole model.
const LONG_LIMIT: Duration = Duration::from_secs(24 * 3600);
/// How often a node that has not answered yet is asked what it does.
const LOOK_EVERY: Duration = Duration::from_secs(1);

const OTHER_RELEASE: &str = "the node's response is not what this release expects: restart the node with this program";

/// Settings for plain HTTP to this machine. They load no CA certificates, which takes time and fails where there are
/// none.
pub fn local_http() -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().tls_certs_only([])
}

/// The node does not know what a request names.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotFound(String);

/// Talks to the node that runs on a data folder.
#[derive(Debug, Clone)]
pub struct AdminClient {
    http: reqwest::Client,
    base: String,
    token: String,
}

impl AdminClient {
    /// Finds the node that runs on `data`.
    ///
    /// # Errors
    /// When no node runs on it.
    pub fn of(data: &DataDir) -> anyhow::Result<Self> {
        let running = data.running()?;
        Self::new(&running.http, data.admin_token()?)
    }

    /// [`Self::of`], but waits for a node that is just starting. Blocks the thread meanwhile.
    ///
    /// # Errors
    /// When no node runs on it, or starts in time.
    pub fn of_starting(data: &DataDir) -> anyhow::Result<Self> {
        data.running_soon()?;
        Self::of(data)
    }

    /// A client for the node at `http`.
    ///
    /// # Errors
    /// When no HTTP client can be made.
    pub fn new(http: &str, token: String) -> anyhow::Result<Self> {
        let client = local_http().build()?;
        Ok(Self { http: client, base: format!("{http}{PREFIX}"), token })
    }

    /// Calls a route that takes no input.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub async fn fetch<O: DeserializeOwned>(&self, route: Route<(), O>) -> anyhow::Result<O> {
        self.call(route, &()).await
    }

    /// Calls a route.
    ///
    /// # Errors
    /// The node's message, as [`BadInput`] if the request was at fault, or why the node cannot be reached.
    pub async fn call<I: Input, O: DeserializeOwned>(&self, route: Route<I, O>, input: &I::Value) -> anyhow::Result<O> {
        self.send(self.request(route, input, LIMIT)?).await
    }

    /// Calls a route for which the node may read or write a whole model. If that takes long, standard error shows the
    /// node's progress, or `work`.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub async fn call_long<I: Input, O: DeserializeOwned>(
        &self,
        route: Route<I, O>,
        input: &I::Value,
        work: impl Fn() -> String,
    ) -> anyhow::Result<O> {
        self.with_progress(self.send(self.request(route, input, LONG_LIMIT)?), work).await
    }

    /// Downloads a checkpoint into the directory `out`, and returns its version. Needs a multi-threaded runtime.
    ///
    /// # Errors
    /// As [`Self::call`], or with the path that cannot be written.
    pub async fn download(
        &self,
        route: Route<Query<CheckpointQuery>, CheckpointFiles>,
        query: &CheckpointQuery,
        out: &Path,
    ) -> anyhow::Result<CheckpointVersion> {
        let response = self.respond(self.request(route, query, LONG_LIMIT)?);
        let response = self.with_progress(response, || "it reads the weights".into()).await?;
        let number = |header| response.headers().get(header).and_then(|value| value.to_str().ok()?.parse().ok());
        let version = PolicyVersion(number(VERSION_HEADER).context(OTHER_RELEASE)?);
        let version = CheckpointVersion { version, step: number(STEP_HEADER) };
        let len_bytes = response.content_length().unwrap_or_default();
        let body = Download { response, rest: Bytes::new(), read_bytes: 0, len_bytes, progress: Progress::default() };
        tokio::task::block_in_place(|| checkpoint::unpack(body, out))?;
        Ok(version)
    }

    async fn with_progress<T>(&self, response: impl Future<Output = T>, work: impl Fn() -> String) -> T {
        let mut response = std::pin::pin!(response);
        let mut progress = Progress::default();
        loop {
            if let Ok(response) = tokio::time::timeout(LOOK_EVERY, &mut response).await {
                return response;
            }
            let loading = self.fetch(routes::STATUS).await.map(|status| status.loading).unwrap_or_default();
            let longest = loading.into_iter().max_by_key(|loading| loading.left_ms);
            progress.say(&format!("waiting for the node: {}", longest.map_or_else(&work, |loading| loading.text)));
        }
    }

    fn request<I: Input, O>(&self, route: Route<I, O>, input: &I::Value, limit: Duration) -> anyhow::Result<Request> {
        let request = self.http.request(route.method, format!("{}{}", self.base, route.path));
        let mut request = request.bearer_auth(&self.token).timeout(limit).build()?;
        I::encode(input, &mut request)?;
        Ok(request)
    }

    async fn send<O: DeserializeOwned>(&self, request: Request) -> anyhow::Result<O> {
        serde_json::from_slice(&self.respond(request).await?.bytes().await?).context(OTHER_RELEASE)
    }

    /// The node's response, if it is a success.
    async fn respond(&self, request: Request) -> anyhow::Result<Response> {
        let response = self.http.execute(request).await.map_err(|e| {
            let why = match e.is_timeout() && !e.is_connect() {
                true => format!("the node at {} has not responded in time; the operation continues there", self.base),
                false => format!("cannot reach the node at {}: is it still running?", self.base),
            };
            anyhow::Error::new(e).context(why)
        })?;
        let status = response.status();
        anyhow::ensure!(status != StatusCode::METHOD_NOT_ALLOWED, OTHER_RELEASE);
        if !status.is_success() {
            let body = response.bytes().await?;
            let message = serde_json::from_slice(&body).map(|response: ErrorResponse| response.error.message);
            let message = message.unwrap_or_else(|_no_json| format!("the node returned {status}"));
            return Err(match status {
                // An error that the node finds in the request is the caller's to mend, as if the command had found it.
                StatusCode::BAD_REQUEST => BadInput::wrap(anyhow!(message)),
                StatusCode::NOT_FOUND => NotFound(message).into(),
                _ => anyhow!(message),
            });
        }
        Ok(response)
    }
}

/// The body of a response for a reader that blocks. Standard error shows its progress.
struct Download {
    response: Response,
    /// The unread part of the last chunk.
    rest: Bytes,
    read_bytes: u64,
    len_bytes: u64,
    progress: Progress,
}

impl std::io::Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        while self.rest.is_empty() {
            let chunk = tokio::runtime::Handle::current().block_on(self.response.chunk());
            let ended =
                |e| anyhow::Error::new(e).context("the node has ended the download early, and its log says why");
            let Some(chunk) = chunk.map_err(|e| std::io::Error::other(ended(e)))? else { return Ok(0) };
            self.read_bytes += chunk.len() as u64;
            self.rest = chunk;
            let (read, all) = (show_bytes(self.read_bytes), show_bytes(self.len_bytes));
            self.progress.say(&format!("writing the checkpoint: {read} of {all}"));
        }
        let part = self.rest.split_to(buffer.len().min(self.rest.len()));
        buffer[..part.len()].copy_from_slice(&part);
        Ok(part.len())
    }
}
