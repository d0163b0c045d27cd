//! `GET /metrics`: figures for Prometheus and its like, read when they are asked for.

mod episodes;
mod models;
mod network;
mod nodes;
mod page;
mod process;
mod requests;
mod steps;
mod store;

pub(crate) use episodes::{CompletionTimer, Ended, Episodes};
pub(crate) use network::Counted as CountedTransport;
pub(crate) use steps::follow as follow_steps;
pub(crate) use store::Counted as CountedStore;

use crate::http::settings::HttpSettings;
use crate::node::Node;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use page::{Format, Page};
use serde_json::json;
use starling_core::runtime::blocking;
use std::sync::Arc;
use std::time::Instant;

/// What is counted where it happens.
#[derive(Debug)]
pub struct Metrics {
    started: Instant,
    pub(crate) traffic: Arc<network::Traffic>,
    pub(crate) writes: Arc<store::Writes>,
    pub(crate) requests: Arc<requests::Requests>,
    steps: steps::Steps,
}

impl Default for Metrics {
    fn default() -> Self {
        let (traffic, writes, requests, steps) = Default::default();
        Self { started: Instant::now(), traffic, writes, requests, steps }
    }
}

impl Metrics {
    /// `routes`, whose requests are counted.
    pub(crate) fn count_requests(&self, routes: Router) -> Router {
        routes.layer(middleware::from_fn_with_state(self.requests.clone(), requests::count))
    }
}

/// The route. Whoever reaches a port without a token may read it; else it takes a key for metrics, the HTTP token or
/// `admin_token`.
pub(crate) fn router(node: Node, settings: &HttpSettings, admin_token: &str) -> Router {
    let keys = settings.token.iter().map(String::as_str).chain([admin_token]);
    let keys = keys.chain(settings.metrics_keys.iter().map(String::as_str));
    // Hashes of similar keys differ everywhere, so the time of a comparison tells nothing about them.
    let keys: Arc<[blake3::Hash]> = keys.map(|key| blake3::hash(key.as_bytes())).collect();
    let route = Router::new().route("/metrics", get(metrics)).with_state(node);
    if settings.token.is_none() {
        return route;
    }
    route.layer(middleware::from_fn(move |request, next| authorize(keys.clone(), request, next)))
}

async fn authorize(keys: Arc<[blake3::Hash]>, request: Request, next: Next) -> Response {
    let given = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let given = blake3::hash(given.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default().as_bytes());
    if keys.contains(&given) {
        return next.run(request).await;
    }
    let message = "expected `Authorization: Bearer` with a key of --http-keys that has may = \"metrics\"";
    (StatusCode::UNAUTHORIZED, axum::Json(json!({ "error": { "message": message } }))).into_response()
}

async fn metrics(State(node): State<Node>, headers: HeaderMap) -> Response {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let format = Format::accepted(accept);
    // The store and the system's tables are read, which may wait for the disk.
    match blocking(move || page_of(&node).text(format)).await {
        Ok(Ok(text)) => ([(header::CONTENT_TYPE, format.content_type())], text).into_response(),
        Ok(Err(_)) | Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

fn page_of(node: &Node) -> Page {
    let mut page = Page::default();
    nodes::show(&mut page, node);
    models::show(&mut page.ours(), node);
    process::show(&mut page.of_process());
    page
}
