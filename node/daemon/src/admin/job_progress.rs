//! The progress of a model's jobs, for callers that ask several times a second.

use parking_lot::Mutex;
use starling_api::types::jobs::{Job, JobEntry, JobList, UnavailableJobs};
use starling_core::NodeCore;
use starling_protocol::status::JobStatus;
use starling_protocol::{JobId, ModelName, PolicyVersion};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A model's announcement shows new steps and the end of its running job. Other changes appear after this time.
const REUSED_FOR: Duration = Duration::from_secs(2);

/// The latest reply of each leader whose group this node is not in.
#[derive(Debug, Default)]
pub(crate) struct ProgressCache(Mutex<BTreeMap<ModelName, LeaderReply>>);

#[derive(Debug)]
struct LeaderReply {
    received: Instant,
    /// The model's announced version, running job and run when the leader was asked.
    announced: (PolicyVersion, Option<JobId>, Option<JobId>),
    jobs: JobList,
}

impl ProgressCache {
    /// The open and last few jobs of `model` without their evaluations. A model that was dropped has none.
    pub(crate) async fn of(&self, core: &NodeCore, model: &ModelName) -> JobList {
        if core.models().is_dropped(model) {
            return JobList::default();
        }
        if let Some(state) = core.groups().state(model) {
            return job_list(model, starling_core::recent_jobs(&state.get()));
        }
        let unavailable = |(version, _, job), error| {
            let entry = UnavailableJobs { model: model.clone(), job, version, member: false, error };
            JobList { jobs: vec![JobEntry::Unavailable(entry)] }
        };
        let Some(announced) = core.models().get(model).map(|it| (it.version, it.running_job, it.running_run)) else {
            return unavailable(Default::default(), format!("no server of {model} has reached this node yet"));
        };
        self.0.lock().retain(|_, reply| reply.received.elapsed() < REUSED_FOR);
        if let Some(reply) = self.0.lock().get(model).filter(|reply| reply.announced == announced) {
            return reply.jobs.clone();
        }
        match core.status_at_group(model).await {
            Ok(status) => {
                let jobs = job_list(model, status.jobs);
                let reply = LeaderReply { received: Instant::now(), announced, jobs: jobs.clone() };
                self.0.lock().insert(model.clone(), reply);
                jobs
            }
            Err(error) => unavailable(announced, error.to_string()),
        }
    }
}

fn job_list(model: &ModelName, jobs: impl IntoIterator<Item = JobStatus>) -> JobList {
    let entry = |job| JobEntry::Known(Job::new(model, &job));
    JobList { jobs: jobs.into_iter().map(entry).collect() }
}
