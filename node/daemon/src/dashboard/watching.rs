//! `POST /dashboard/watch`: what a page shows, and then its differences for as long as the page is open.
//!
//! Each line is a JSON object with the `path` that it is about. An empty line says that nothing changed.

use super::Page;
use super::access::Session;
use super::diff::diff;
use crate::error::{AdminError, JsonBody};
use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use futures::stream;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_machine::threads::cpu_time;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Pages that may watch at a time.
pub(super) const WATCHERS_MAX: usize = 64;
/// Most answers that a page watches.
const PATHS_MAX: usize = 8;
/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A look is followed by a pause of this many times the processor time that it took: a page costs 1 % of a core.
const REST: u32 = 99;

#[derive(Debug, Deserialize)]
pub(super) struct WatchRequest {
    paths: Vec<String>,
}

/// What a page has been told so far.
struct Watcher {
    page: Page,
    headers: HeaderMap,
    session: Session,
    reported: Vec<(String, Value)>,
    next: Duration,
    _place: OwnedSemaphorePermit,
}

pub(super) async fn watch(
    State(page): State<Page>,
    Extension(session): Extension<Session>,
    headers: HeaderMap,
    JsonBody(asked): JsonBody<WatchRequest>,
) -> Result<Response, AdminError> {
    if asked.paths.len() > PATHS_MAX {
        return Err(AdminError::bad(format!("field `paths`: expected at most {PATHS_MAX}, got {}", asked.paths.len())));
    }
    let place = page.watchers.clone().try_acquire_owned();
    let place =
        place.map_err(|_full| AdminError::failed(format!("{WATCHERS_MAX} dashboards watch this node already")))?;
    let reported = asked.paths.into_iter().map(|path| (path, Value::Null)).collect();
    let watcher = Watcher { page, headers, session, reported, next: Duration::ZERO, _place: place };
    let lines = stream::unfold(watcher, async |mut watcher| {
        let lines = watcher.look().await?;
        Some((Ok::<_, Infallible>(lines), watcher))
    });
    let kind = [(header::CONTENT_TYPE, "application/x-ndjson"), (header::CACHE_CONTROL, "no-store")];
    // nginx would otherwise hold lines back until its buffer is full.
    Ok((kind, [("x-accel-buffering", "no")], Body::from_stream(lines)).into_response())
}

impl Watcher {
    /// The next lines; `None` once the page may not look any more, or the node ends.
    async fn look(&mut self) -> Option<Bytes> {
        let ends = self.page.node.core.membership().left();
        tokio::select! {
            () = ends => return None,
            () = tokio::time::sleep(self.next) => {}
        }
        self.session = self.page.auth.session(&self.headers).await?;
        let (lines, busy) = timed(news(&self.page, self.session, &mut self.reported)).await;
        self.next = LOOK_EVERY.max(busy * REST);
        Some(lines.into())
    }
}

/// A line for each answer that changed; an empty one if none did.
async fn news(page: &Page, session: Session, reported: &mut [(String, Value)]) -> String {
    let mut lines = String::new();
    for (path, old) in reported {
        let new = match page.read(path, session).await {
            Ok(data) => json!({ "data": data }),
            Err(error) => json!({ "error": { "message": error.to_string() } }),
        };
        let steps = diff(old, &new);
        if !steps.is_empty() {
            lines += &format!("{}\n", json!({ "path": path, "steps": steps }));
            *old = new;
        }
    }
    if lines.is_empty() { "\n".into() } else { lines }
}

/// The outcome of `work`, and the time in which it kept its thread busy. By the wall clock, a busy machine that holds
/// the thread up for a third of a second would silence the page for half a minute.
async fn timed<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let (mut work, mut busy) = (pin!(work), Duration::ZERO);
    let done = poll_fn(|context| {
        let begun = cpu_time();
        let polled = work.as_mut().poll(context);
        busy += cpu_time().saturating_sub(begun);
        polled
    });
    let done = done.await;
    (done, busy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiting_costs_nothing() {
        let (done, busy) = timed(async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            // As when the thread waits for a processor.
            std::thread::sleep(Duration::from_millis(50));
            7
        })
        .await;
        assert_eq!(done, 7);
        assert!(busy < Duration::from_millis(40), "{busy:?}");
    }
}
