//! `GET /metrics`: figures for Prometheus and its like, read when they are asked for.

mod episodes;
mod feedback;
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

use crate::node::Node;
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use page::{Format, Page};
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

impl Metrics {
    pub(crate) fn new(meter: Arc<crate::guest::traffic::TrafficMeter>) -> Self {
        let traffic = Arc::new(network::Traffic::new(meter));
        let (writes, requests, steps) = Default::default();
        Self { started: Instant::now(), traffic, writes, requests, steps }
    }
}

impl Metrics {
    /// `routes`, whose requests are counted.
    pub(crate) fn count_requests(&self, routes: Router) -> Router {
        routes.layer(middleware::from_fn_with_state(self.requests.clone(), requests::count))
    }
}

pub(crate) fn router(node: Node) -> Router {
    Router::new().route("/metrics", get(metrics)).with_state(node)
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
    feedback::show(&mut page.ours(), node);
    process::show(&mut page.of_process());
    page
}
