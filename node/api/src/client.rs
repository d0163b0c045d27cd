//! The command line's side of the admin routes.

use crate::BadInput;
use crate::data_dir::DataDir;
use crate::progress::Progress;
use crate::routes::{self, Input, PREFIX, Route};
use crate::types::ErrorResponse;
use anyhow::{Context, anyhow};
use reqwest::{Request, StatusCode};
use serde::de::DeserializeOwned;
use std::time::Duration;

/// Time limit of a request: a change waits for an election.
const LIMIT: Duration = Duration::from_secs(60);
/// Time limit of a request for which the node reads or writes a whole model.
const LONG_LIMIT: Duration = Duration::from_secs(24 * 3600);
/// How often a node that has not answered yet is asked what it does.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Settings for plain HTTP to this machine. They load no CA certificates, which takes time and fails where there are
/// none.
pub fn local_http() -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().tls_certs_only([])
}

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
        let mut response = std::pin::pin!(self.send(self.request(route, input, LONG_LIMIT)?));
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
        let response = self.http.execute(request).await.map_err(|e| {
            let why = match e.is_timeout() && !e.is_connect() {
                true => format!("the node at {} has not responded in time; the operation continues there", self.base),
                false => format!("cannot reach the node at {}: is it still running?", self.base),
            };
            anyhow::Error::new(e).context(why)
        })?;
        let status = response.status();
        let body = response.bytes().await?;
        if !status.is_success() {
            let message = serde_json::from_slice(&body).map(|response: ErrorResponse| response.error.message);
            let error = anyhow!(message.unwrap_or_else(|_no_json| format!("the node returned {status}")));
            // An error that the node finds in the request is the caller's to mend, as if the command had found it.
            return Err(if status == StatusCode::BAD_REQUEST { BadInput::wrap(error) } else { error });
        }
        serde_json::from_slice(&body)
            .context("the node's response is not what this release expects: restart the node with this program")
    }
}
