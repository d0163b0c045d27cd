//! The data of the dashboard's first page.

use super::Page;
use crate::admin;
use futures::future::join_all;
use serde::Serialize;
use serde_json::Value;
use starling_api::overview::{self, PACE_STEPS, Verdict, WaitGroup};
use starling_api::types::jobs::JobEntry;
use starling_api::types::status::Status;
use starling_api::wall_clock;
use starling_protocol::step::StepSummary;
use starling_protocol::words::Quotes;
use starling_protocol::{JobId, ModelName, PolicyVersion};

/// The largest number of jobs whose last steps are read at once.
const TIMED_MAX: usize = 8;

#[derive(Serialize)]
struct Now<'a> {
    verdict: Verdict,
    waits: Vec<WaitGroup<'a>>,
    running: Vec<RunningJob<'a>>,
    status: &'a Status,
}

/// The name and the progress are missing while the model's servers do not respond.
#[derive(Serialize)]
struct RunningJob<'a> {
    job: Option<JobId>,
    name: Option<&'a str>,
    model: &'a ModelName,
    steps: Option<u64>,
    of: Option<u64>,
    left_ms: Option<u64>,
}

impl Page {
    /// Whether anything is wrong, with the status that shows it.
    pub(super) async fn now(&self, quotes: Quotes) -> Result<Value, crate::error::AdminError> {
        let status = admin::status::status(&self.node, quotes);
        let jobs = admin::jobs::list(&self.node).await;
        let running = jobs.running();
        let steps = join_all(running.iter().take(TIMED_MAX).map(|job| self.last_steps(&status, job))).await.concat();
        let at = wall_clock();
        let running = running.into_iter().map(|entry| {
            let left = entry.known().and_then(|job| overview::left(job, &steps, at));
            RunningJob {
                job: entry.id(),
                name: entry.name(),
                model: entry.model(),
                steps: entry.known().map(|job| job.steps),
                of: entry.known().map(|job| job.of),
                left_ms: left.and_then(|left| left.as_millis().try_into().ok()),
            }
        });
        let (verdict, waits) = (overview::verdict(&status, &jobs, &steps, at), overview::waits(&status, at));
        super::data::to_json(&Now { verdict, waits, running: running.collect(), status: &status })
    }

    /// The last steps of a job's model.
    async fn last_steps(&self, status: &Status, job: &JobEntry) -> Vec<StepSummary> {
        if !self.node.core.invited().has_for(job.model(), self.node.core.node()) {
            return Vec::new();
        }
        let view = status.models.iter().find(|view| view.model == *job.model());
        let newest = view.and_then(|view| view.version).unwrap_or_default();
        let from = PolicyVersion(newest.0.saturating_sub(PACE_STEPS as u64));
        self.node.core.steps(job.model(), from).await.unwrap_or_default()
    }
}
