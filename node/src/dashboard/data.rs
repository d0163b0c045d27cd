//! The page's data: answers of the admin routes, and those of its actions that a page may ask for.

use super::Page;
use super::access::Session;
use super::hide::hidden;
use super::now;
use crate::admin::{AdminError, model_json};
use crate::node::wall_clock;
use crate::units::{shortened, text};
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Path, RawQuery, State};
use axum::http::{Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures::future::join_all;
use serde_json::{Value, json};
use starling_protocol::{JobId, ModelName};
use tower::ServiceExt;

/// Longest answer: the nodes of a mesh of 10,000, or the steps of a long job.
const ANSWER_LEN_BYTES_MAX: usize = 64 << 20;

/// What pages read, by the first part of a route below `/starling/v1`.
const READ: [&str; 11] =
    ["agents", "drain", "jobs", "members", "models", "nodes", "pause", "rollouts", "status", "steps", "store"];

/// Most jobs whose last steps are read at once.
const TIMED_MAX: usize = 8;

/// An answer of an admin route.
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) body: Value,
}

impl Page {
    /// Reads `path` below `/starling/v1`, with its query, as a page with `session` may see it.
    pub(super) async fn read(&self, path: &str, session: Session) -> Answer {
        let (what, rest) = path.split_once(['/', '?']).unwrap_or((path, ""));
        let mut answer = match what {
            "leader" => self.at_leader(rest).await.into(),
            "now" => self.now(session).await,
            "own" => self.own_work().await.into(),
            "reach" => Answer { status: StatusCode::OK, body: self.reach().await },
            "rollouts" => self.rollouts(path, rest).await,
            "specs" => self.spec(rest).await.into(),
            what if READ.contains(&what) => self.ask(Method::GET, path, Body::empty()).await,
            _ => Answer::refused(StatusCode::NOT_FOUND, &format!("pages do not read {path:?}")),
        };
        if !session.rights.sees_texts() {
            answer.body = hidden(answer.body);
        }
        answer
    }

    /// A model as its leader sees it, also for nodes outside of its group.
    async fn at_leader(&self, model: &str) -> Result<Value, AdminError> {
        let model = model.parse().map_err(AdminError::bad)?;
        let said = self.node.core.status_at_leader(&model).await.map_err(AdminError::failed)?;
        Ok(shortened(model_json(&model, &said)))
    }

    /// Whether anything is wrong, with the status that says so.
    async fn now(&self, session: Session) -> Answer {
        let mut status = self.ask(Method::GET, "status", Body::empty()).await;
        if !status.status.is_success() {
            return status;
        }
        // The waits quote what agents said.
        if !session.rights.sees_texts() {
            status.body = hidden(status.body);
        }
        let jobs = self.ask(Method::GET, "jobs", Body::empty()).await.body;
        let running = now::running(&jobs).into_iter().take(TIMED_MAX);
        let steps = join_all(running.map(|job| self.last_steps(&status.body, job)));
        let steps = steps.await.concat();
        Answer { status: status.status, body: now::page(status.body, &jobs, &steps, wall_clock()) }
    }

    /// Episodes of this node's store; without any, those that this node ran.
    async fn rollouts(&self, path: &str, rest: &str) -> Answer {
        let answer = self.ask(Method::GET, path, Body::empty()).await;
        if answer.status == StatusCode::NOT_FOUND
            && let Ok(id) = rest.parse()
        {
            return self.own_episode(id).await.into();
        }
        let job = answer.body["job"].as_str().and_then(|job| job.parse().ok());
        match job.filter(|_| answer.body["rollouts"].as_array().is_some_and(Vec::is_empty)) {
            Some(job) => self.own_episodes(job).await.into(),
            None => answer,
        }
    }

    /// The last steps of a job's model.
    async fn last_steps(&self, status: &Value, job: &Value) -> Vec<Value> {
        let model = text(&job["model"]);
        let known = status["models"].as_array().into_iter().flatten().find(|known| known["model"] == model);
        let newest = known.and_then(|known| known["version"].as_u64()).unwrap_or_default();
        let path = format!("steps/{model}?from={}", newest.saturating_sub(now::PACE_STEPS as u64));
        let steps = self.ask(Method::GET, &path, Body::empty()).await.body;
        steps["steps"].as_array().cloned().unwrap_or_default()
    }

    /// What a job's file said, by `JOB/MODEL`.
    async fn spec(&self, path: &str) -> Result<Value, AdminError> {
        let (job, model) = path.split_once('/').unwrap_or((path, ""));
        let (job, model): (JobId, ModelName) =
            (job.parse().map_err(AdminError::bad)?, model.parse().map_err(AdminError::bad)?);
        let spec = self.node.core.job(&model, job).await;
        let spec =
            spec.ok_or_else(|| AdminError::missing(format!("no member of {model}'s group tells of job {job}")))?;
        Ok(shortened(serde_json::to_value(&spec).map_err(AdminError::failed)?))
    }

    async fn ask(&self, method: Method, path: &str, body: Body) -> Answer {
        let request = Request::builder()
            .method(method)
            .uri(format!("/starling/v1/{path}"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(body);
        let response = match request {
            Ok(request) => self.routes.clone().oneshot(request).await,
            Err(e) => return Answer::refused(StatusCode::BAD_REQUEST, &e.to_string()),
        };
        let response = response.unwrap_or_else(|never| match never {});
        let status = response.status();
        match to_bytes(response.into_body(), ANSWER_LEN_BYTES_MAX).await {
            Ok(bytes) => Answer { status, body: serde_json::from_slice(&bytes).unwrap_or_default() },
            Err(e) => Answer::refused(StatusCode::SERVICE_UNAVAILABLE, &e.to_string()),
        }
    }
}

impl Answer {
    fn refused(status: StatusCode, why: &str) -> Self {
        Self { status, body: json!({ "error": { "message": why } }) }
    }
}

impl From<Result<Value, AdminError>> for Answer {
    fn from(answer: Result<Value, AdminError>) -> Self {
        match answer {
            Ok(body) => Self { status: StatusCode::OK, body },
            Err(e) => {
                let why = e.to_string();
                Self::refused(e.into_response().status(), &why)
            }
        }
    }
}

impl IntoResponse for Answer {
    fn into_response(self) -> Response {
        (self.status, Json(self.body)).into_response()
    }
}

/// `GET /dashboard/data/…`.
pub(super) async fn read(
    State(page): State<Page>,
    Extension(session): Extension<Session>,
    Path(path): Path<String>,
    RawQuery(query): RawQuery,
) -> Answer {
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    page.read(&format!("{path}{query}"), session).await
}

/// `POST /dashboard/data/…`: an action.
pub(super) async fn act(
    State(page): State<Page>,
    Extension(session): Extension<Session>,
    Path(path): Path<String>,
    body: Bytes,
) -> Answer {
    if !session.rights.may_act() {
        return Answer::refused(
            StatusCode::FORBIDDEN,
            "this link only reads: `starling dashboard` prints one that acts",
        );
    }
    let asked: Value = serde_json::from_slice(&body).unwrap_or_default();
    if !is_action(&path, &asked) {
        return Answer::refused(StatusCode::NOT_FOUND, &format!("pages have no action {path:?} with this body"));
    }
    tracing::info!(action = %path, %asked, "asked for on the dashboard");
    page.ask(Method::POST, &path, body.into()).await
}

/// Whether a page may ask for this. What brings programs or keys is for the command line.
fn is_action(path: &str, asked: &Value) -> bool {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["pause" | "resume" | "drain"] => true,
        ["jobs", job, "stop"] => job.bytes().all(|b| b.is_ascii_hexdigit()),
        ["agents"] => {
            asked["change"] == "unpin" || !(asked["change"]["rollback"].is_null() && asked["change"]["pin"].is_null())
        }
        ["members"] => asked["change"]["revoke"].is_object(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_ask_for_what_their_buttons_say() {
        for (path, body) in [
            ("pause", json!({ "for_ms": 1000 })),
            ("resume", json!(null)),
            ("drain", json!(null)),
            ("jobs/0a1b/stop", json!({})),
            ("agents", json!({ "model": "m", "change": { "rollback": { "to": null } } })),
            ("agents", json!({ "model": "m", "change": { "pin": { "bundle": null } } })),
            ("agents", json!({ "model": "m", "change": "unpin" })),
            ("members", json!({ "change": { "revoke": { "whom": "0a1b" } } })),
        ] {
            assert!(is_action(path, &body), "{path} {body}");
        }
        for (path, body) in [
            ("jobs", json!({ "name": "new" })),
            ("jobs/../pause/stop", json!({})),
            ("agents", json!({ "change": { "deploy": { "percent": 100 } } })),
            ("members", json!({ "change": { "take_over": "key" } })),
            ("members", json!({ "change": { "own": "0a1b" } })),
            ("checkpoints/m", json!({ "out": "/etc" })),
            ("bundles", json!(null)),
        ] {
            assert!(!is_action(path, &body), "{path} {body}");
        }
    }
}
