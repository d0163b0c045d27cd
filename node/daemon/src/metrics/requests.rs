//! HTTP requests by route and status.

use super::page::Part;
use axum::extract::{MatchedPath, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use std::sync::Arc;
use std::time::Instant;

/// A route's template, which has no ids, and the answer's status.
type Labels = [(&'static str, String); 2];

/// Requests since the node started.
#[derive(Debug)]
pub(crate) struct Requests {
    count: Family<Labels, Counter>,
    times: Family<Labels, Histogram, fn() -> Histogram>,
}

impl Default for Requests {
    fn default() -> Self {
        let times: fn() -> Histogram = || Histogram::new([0.005, 0.02, 0.1, 0.5, 2.0, 10.0, 60.0, 300.0]);
        Self { count: Family::default(), times: Family::new_with_constructor(times) }
    }
}

impl Requests {
    pub(super) fn show(&self, page: &mut Part<'_>) {
        page.add("http_requests", "HTTP requests", self.count.clone());
        let help = "Time until an HTTP response began, excluding the rest of a stream";
        page.add("http_request_duration_seconds", help, self.times.clone());
    }
}

pub(super) async fn count(State(requests): State<Arc<Requests>>, request: Request, next: Next) -> Response {
    let route = request.extensions().get::<MatchedPath>().map_or("none", MatchedPath::as_str).to_owned();
    let begun = Instant::now();
    let response = next.run(request).await;
    let labels = [("route", route), ("status", response.status().as_u16().to_string())];
    requests.count.get_or_create(&labels).inc();
    requests.times.get_or_create(&labels).observe(begun.elapsed().as_secs_f64());
    response
}
