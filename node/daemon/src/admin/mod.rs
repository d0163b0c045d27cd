//! The handlers of the control routes, behind the admin token. [`starling_api::routes`] declares the routes.

mod agents;
pub(crate) mod connect;
mod episode_export;
pub(crate) mod episode_texts;
mod export;
mod export_gguf;
mod feedback;
pub(crate) mod job_progress;
pub(crate) mod jobs;
mod members;
mod model_card;
pub(crate) mod models;
mod pause;
pub(crate) mod promotion;
pub(crate) mod rollouts;
mod router;
pub(crate) mod status;
mod store;
mod thanks;
mod tickets;
pub(crate) mod trained;
pub(crate) mod versions;

pub(crate) use agents::list as list_agents;
pub(crate) use feedback::has_served_models;
pub(crate) use router::Routes;

use crate::error::AdminError;
use crate::node::Node;
use crate::submission::{self, task_sets};
use futures::future::BoxFuture;
use starling_api::routes;
use starling_api::types::doctor::Diagnosis;
use starling_protocol::words::Quotes;
use std::sync::Arc;

/// Examines a running node. The program provides it, as the doctor's checks build on this crate.
pub type Doctor = Arc<dyn Fn(Node) -> BoxFuture<'static, anyhow::Result<Diagnosis>> + Send + Sync>;

/// The control routes.
pub(crate) fn router(node: Node, doctor: Doctor) -> axum::Router {
    let routes = routes().add(routes::DOCTOR, move |node, (), ()| {
        let diagnosis = doctor(node);
        async { diagnosis.await.map_err(|e| AdminError::failed(format!("{e:#}"))) }
    });
    routes.into_router().with_state(node)
}

/// The routes that the dashboard shares.
pub(crate) fn routes() -> Routes<Node> {
    Routes::new()
        .add(routes::STATUS, async |node, (), ()| Ok(status::status(&node, Quotes::Shown)))
        .add(routes::NODES, async |node, (), ()| Ok(members::without_private(&node, status::nodes(&node))))
        .add(routes::TICKET, async |node, (), query| tickets::ticket(&node, &query))
        .add(routes::CONNECT, |node, (), request| to_the_end(connect::connect(node, request)))
        .add(routes::MEMBERS, async |node, (), query| members::list(&node, query))
        .add(routes::CHANGE_MEMBERS, |node, (), request| to_the_end(members::change(node, request)))
        .add(routes::JOBS, async |node, (), query| jobs::query(&node, query).await)
        .add(routes::SUBMIT_JOB, |node, (), job| {
            to_the_end(async move { Box::pin(submission::submit_job(&node, job)).await })
        })
        .add(routes::CHECK_JOB, async |node, (), mut job| submission::check_job(&node, &mut job).await)
        .add(routes::PREVIEW_JOB, |node, (), request| submission::preview(node, request))
        .add(routes::STORE_TASK_CHUNK, |node, (), chunk| task_sets::store_chunk(node, chunk))
        .add(routes::STOP_JOB, |node, job, ()| submission::stop(node, job))
        .add(routes::RESUME_JOB, |node, job, request| to_the_end(Box::pin(submission::resume(node, job, request))))
        .add(routes::DELETE_JOB, |node, job, ()| to_the_end(Box::pin(jobs::delete(node, job))))
        .add(routes::STEPS, jobs::steps)
        .add(routes::MODELS, async |node, (), ()| Ok(models::list(&node)))
        .add(routes::MODEL, async |node, model, query| Ok(models::details(&node, model, &query).await))
        .add(routes::CHANGE_MODEL, |node, model, change| to_the_end(Box::pin(models::change(node, model, change))))
        .add(routes::EXPORT, |node, model, request| to_the_end(models::export(node, model, request)))
        .add(routes::CHECKPOINT, async |node, model, query| Box::pin(export::files(&node.core, &model, query)).await)
        .add(routes::REOPEN, |node, model, ()| models::reopen(node, model))
        .add(routes::FEEDBACK, async |node, (), ()| Ok(feedback::report(&node).await))
        .add(routes::RATE, |node, (), request| feedback::rate(node, request))
        .add(routes::FORGET, |node, (), request| to_the_end(feedback::forget(node, request)))
        .add(routes::AGENTS, |node, (), query| agents::list(node, query))
        .add(routes::CHANGE_AGENTS, |node, (), request| agents::change(node, request))
        .add(routes::STORE_BUNDLE, |node, (), archive| agents::store(node, archive))
        .add(routes::STORE, |node, (), ()| store::count(node))
        .add(routes::DRAIN_STATUS, async |node, (), ()| Ok(node.drain_status()))
        .add(routes::DRAIN, async |node, (), ()| store::drain(&node))
        .add(routes::PAUSE_STATUS, async |node, (), ()| Ok(pause::status(&node)))
        .add(routes::PAUSE, async |node, (), request| pause::pause(&node, &request))
        .add(routes::RESUME, async |node, (), ()| pause::resume(&node))
        .add(routes::ROLLOUTS, |node, (), query| rollouts::list(node, query))
        .add(routes::EXPORT_EPISODES, |node, (), request| episode_export::page(node, request))
        .add(routes::ROLLOUT, |node, id, ()| rollouts::show(node, id))
}

/// Runs `work` to its end even if the caller hangs up, which drops the request's future.
async fn to_the_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, AdminError>> + Send + 'static,
) -> Result<T, AdminError> {
    tokio::spawn(work).await.map_err(AdminError::failed)?
}
