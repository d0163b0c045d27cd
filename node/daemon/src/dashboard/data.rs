//! The dashboard's data: the responses of control routes, and the actions that it may ask for.

use super::Page;
use super::access::Session;
use super::hide::{hidden, without_addresses};
use crate::admin;
use crate::error::AdminError;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Path, Query, RawQuery, State};
use axum::http::{Method, Request, StatusCode, Uri, header};
use axum::{Extension, Json};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use starling_api::routes::PREFIX;
use starling_api::types::ErrorResponse;
use starling_api::types::agents::AgentsChange;
use starling_api::types::feedback::FeedbackReport;
use starling_api::types::members::{MemberChange, MembersRequest};
use starling_api::units::shortened;
use starling_core::Recency;
use starling_protocol::deployment::Change;
use starling_protocol::job::JobSpec;
use starling_protocol::wire::history::RunDetails;
use starling_protocol::words::Quotes;
use starling_protocol::{JobId, ModelName};
use tower::ServiceExt;

/// Longest response: the nodes of a mesh of 10,000, or the steps of a long job.
const RESPONSE_LEN_BYTES_MAX: usize = 64 << 20;

/// The control routes that are passed on as they are, by the first segment of their path: none of them quotes an agent.
const PASSED_ON: [&str; 7] = ["drain", "jobs", "members", "nodes", "pause", "steps", "store"];

impl Page {
    /// Reads `path` below `/starling/v1`, with its query, as `session` may see it.
    pub(super) async fn read(&self, path: &str, session: Session) -> Result<Value, AdminError> {
        let quotes = if session.rights.sees_texts() { Quotes::Shown } else { Quotes::Hidden };
        let (what, rest) = path.split_once(['/', '?']).unwrap_or((path, ""));
        let model = rest.split('?').next().and_then(|rest| match what {
            "steps" => rest.parse::<ModelName>().ok(),
            "specs" | "tasks" => rest.split_once('/')?.1.parse().ok(),
            _ => None,
        });
        // The servers would refuse, and report each attempt to their owner.
        if model.is_some_and(|model| !self.node.core.invited().has_for(&model, self.node.core.node())) {
            return Err(AdminError::missing("only invited nodes may read a job's steps, settings and tasks"));
        }
        let data = match what {
            "agents" => self.agents(path, quotes).await,
            "episodes" => {
                let query: super::episodes::EpisodesQuery = query(path)?;
                // Searches would reveal the texts word by word.
                if query.text.is_some() && quotes == Quotes::Hidden {
                    return Err(AdminError::new(
                        StatusCode::FORBIDDEN,
                        "this link cannot search the texts of episodes",
                    ));
                }
                to_json(&self.episodes(query).await?)
            }
            "feedback" if admin::has_served_models(&self.node) => self.ask(Method::GET, what, Body::empty()).await,
            // Every page of a job or a model reads it, and the report asks all invited nodes.
            "feedback" => to_json(&FeedbackReport::default()),
            "leader" => self.at_leader(rest, quotes).await,
            "now" => self.now(quotes).await,
            "own" => self.own_work().await,
            "reach" => Ok(self.reach().await),
            "rollouts" if path.starts_with("rollouts/") => self.rollout(rest).await,
            "specs" => to_json(&self.settings(rest).await?),
            "tasks" if quotes == Quotes::Hidden => {
                Err(AdminError::new(StatusCode::FORBIDDEN, "this link does not show the text of tasks"))
            }
            "tasks" => {
                let (job, model) = job_and_model(rest.split('?').next().unwrap_or_default())?;
                // A resume may bring other task sets, so a row is read in those of the episode's own submission.
                let spec = self.node.core.job(&model, job).await.ok_or_else(|| unreported(&model, job))?;
                to_json(&self.tasks(&spec, query(path)?).await?)
            }
            "status" => to_json(&admin::status::status(&self.node, quotes)),
            // `leader` has the details of one model.
            _ if path == "models" || PASSED_ON.contains(&what) => self.ask(Method::GET, path, Body::empty()).await,
            _ => Err(AdminError::missing(format!("the dashboard cannot read {path:?}"))),
        };
        match quotes {
            Quotes::Shown => data,
            Quotes::Hidden => {
                data.map(hidden).map_err(|e| AdminError::new(e.status(), without_addresses(&e.to_string())))
            }
        }
    }

    async fn agents(&self, path: &str, quotes: Quotes) -> Result<Value, AdminError> {
        let mut report = admin::list_agents(self.node.clone(), query(path)?).await?;
        if quotes == Quotes::Hidden {
            report.deployments.redact();
        }
        to_json(&report)
    }

    /// A model as its leader sees it, also for nodes outside of its group.
    async fn at_leader(&self, model: &str, quotes: Quotes) -> Result<Value, AdminError> {
        let model = model.parse().map_err(AdminError::bad)?;
        let status = self.node.core.status_at_leader(&model).await.map_err(AdminError::failed)?;
        to_json(&admin::models::view(model, status, quotes))
    }

    /// A rollout of this node's store, or one that another node lets it read.
    async fn rollout(&self, id: &str) -> Result<Value, AdminError> {
        match (admin::rollouts::show(self.node.clone(), id.parse().map_err(AdminError::bad)?).await, id.parse()) {
            (Err(error), Ok(id)) if error.status() == StatusCode::NOT_FOUND => {
                to_json(&admin::rollouts::details(&self.node, id, self.episode(id).await?).await)
            }
            (found, _) => to_json(&found?),
        }
    }

    /// The current settings of a job, by `JOB/MODEL`.
    async fn settings(&self, path: &str) -> Result<JobSpec, AdminError> {
        let (job, model) = job_and_model(path)?;
        let run = self.node.core.run(&model, job, Recency::Any).await.ok().flatten();
        let RunDetails { status, spec, .. } = run.ok_or_else(|| unreported(&model, job))?;
        // The stored values of these keys describe only the newest submission.
        Ok(JobSpec { steps: status.of, resumes: None, start: None, origin: None, ..spec })
    }

    async fn ask(&self, method: Method, path: &str, body: Body) -> Result<Value, AdminError> {
        let request = Request::builder().method(method).uri(format!("{PREFIX}/{path}"));
        let request = request.header(header::CONTENT_TYPE, "application/json").body(body).map_err(AdminError::bad)?;
        let response = self.routes.clone().oneshot(request).await.unwrap_or_else(|never| match never {});
        let status = response.status();
        let body = to_bytes(response.into_body(), RESPONSE_LEN_BYTES_MAX).await.map_err(AdminError::failed)?;
        if status.is_success() {
            return serde_json::from_slice(&body).map_err(AdminError::failed);
        }
        let message = serde_json::from_slice(&body).map(|response: ErrorResponse| response.error.message);
        Err(AdminError::new(status, message.unwrap_or_else(|_no_json| status.to_string())))
    }
}

fn job_and_model(path: &str) -> Result<(JobId, ModelName), AdminError> {
    let (job, model) = path.split_once('/').unwrap_or((path, ""));
    Ok((job.parse().map_err(AdminError::bad)?, model.parse().map_err(AdminError::bad)?))
}

pub(super) fn unreported(model: &ModelName, job: JobId) -> AdminError {
    AdminError::missing(format!("no member of {model}'s group reports job {job}"))
}

fn query<T: DeserializeOwned>(path: &str) -> Result<T, AdminError> {
    let uri: Uri = format!("/{path}").parse().map_err(AdminError::bad)?;
    Ok(Query::try_from_uri(&uri)?.0)
}

pub(super) fn to_json(data: &impl Serialize) -> Result<Value, AdminError> {
    serde_json::to_value(data).map(shortened).map_err(AdminError::failed)
}

/// `GET /dashboard/data/…`.
pub(super) async fn read(
    State(page): State<Page>,
    Extension(session): Extension<Session>,
    Path(path): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Value>, AdminError> {
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    page.read(&format!("{path}{query}"), session).await.map(Json)
}

/// `POST /dashboard/data/…`: an action.
pub(super) async fn act(
    State(page): State<Page>,
    Extension(session): Extension<Session>,
    Path(path): Path<String>,
    body: Bytes,
) -> Result<Json<Value>, AdminError> {
    if !session.rights.may_act() {
        return Err(AdminError::new(
            StatusCode::FORBIDDEN,
            "this link is read-only: `starling dashboard` prints one with full access",
        ));
    }
    if !is_action(&path, &body) {
        return Err(AdminError::missing(format!("the dashboard has no action {path:?} with this body")));
    }
    let asked: Value = serde_json::from_slice(&body).unwrap_or_default();
    tracing::info!(action = %path, %asked, "asked for on the dashboard");
    page.ask(Method::POST, &path, body.into()).await.map(Json)
}

/// Whether the dashboard may ask for this. Requests that bring programs or keys are for the command line.
fn is_action(path: &str, body: &[u8]) -> bool {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["pause" | "resume" | "drain"] => true,
        ["jobs", job, "stop"] => job.bytes().all(|b| b.is_ascii_hexdigit()),
        ["agents"] => matches!(
            serde_json::from_slice(body),
            Ok(AgentsChange { change: Change::Rollback { .. } | Change::Pin { .. } | Change::Unpin, .. })
        ),
        ["members"] => {
            matches!(serde_json::from_slice(body), Ok(MembersRequest { change: MemberChange::Revoke { .. }, .. }))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
            assert!(is_action(path, body.to_string().as_bytes()), "{path} {body}");
        }
        let bundle = json!({ "name": "a", "archive": starling_protocol::manifest::Manifest::of(b"") });
        for (path, body) in [
            ("jobs", json!({ "name": "new" })),
            ("jobs/../pause/stop", json!({})),
            ("agents", json!({ "change": { "deploy": { "bundle": bundle, "percent": 100 } } })),
            ("members", json!({ "change": { "take_over": "key" } })),
            ("members", json!({ "change": { "own": "0a".repeat(32) } })),
            ("checkpoints/m", json!({ "out": "/etc" })),
            ("bundles", json!(null)),
        ] {
            assert!(!is_action(path, body.to_string().as_bytes()), "{path} {body}");
        }
    }
}
