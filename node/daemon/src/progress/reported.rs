//! The lasting facts of a model that the owner has been told. They are kept in a file, so that a restart repeats none,
//! and a node reports those that came about while it was off.

use crate::notify::{Event, EventKind};
use serde::{Deserialize, Serialize};
use starling_protocol::status::{JobStatus, ModelStatus};
use starling_protocol::words::count;
use starling_protocol::{JobId, ModelName, Timestamp};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Reported {
    /// The jobs that this node has seen running.
    pub(super) running: BTreeSet<JobId>,
    ended: BTreeSet<JobId>,
}

impl Reported {
    /// The events that are new in `status`. A job that was over before the node's start at `started` is no news, unless
    /// the node had seen it running.
    pub(super) fn news(&mut self, model: &ModelName, status: &ModelStatus, started: Timestamp) -> Vec<Event> {
        let mut events = Vec::new();
        for job in status.jobs.iter().filter(|job| job.end.is_some()) {
            if (self.running.remove(&job.job) || job.at >= started) && self.ended.insert(job.job) {
                events.push(Event::new(EventKind::JobEnded, model, Some(&job.name), &describe_end(job)));
            }
        }
        events
    }
}

fn describe_end(job: &JobStatus) -> String {
    let steps = format!("{} of {}", job.steps, count(job.of, "step"));
    match (&job.failure, &job.end) {
        (None, Some(end)) => format!("{end} after {steps}"),
        (cause, _) => format!("failed after {steps}: {}", cause.as_deref().unwrap_or_default()),
    }
}
