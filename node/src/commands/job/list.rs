//! `starling job list` and `starling job stop`.

use super::choice::meant;
use super::scores::scores;
use starling_api::client::AdminClient;
use starling_api::print;
use starling_api::routes;
use starling_api::types::jobs::{Job, JobEntry, JobsQuery};

/// `job list`.
///
/// # Errors
/// When the node cannot be asked.
pub async fn list(client: &AdminClient, dropped: bool, json: bool) -> anyhow::Result<()> {
    let list = client.call(routes::JOBS, &JobsQuery { progress_of: None, model: None, dropped }).await?;
    print(json, &list, || {
        let entry = |entry: &JobEntry| {
            let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
            let (id, name, job) =
                (or_dash(entry.id().map(|id| id.to_string())), entry.name().unwrap_or("-"), entry.known());
            let (steps, of) =
                (or_dash(job.map(|job| job.steps.to_string())), or_dash(job.map(|job| job.of.to_string())));
            let end = match entry {
                JobEntry::Known(job) => state(job),
                JobEntry::Unavailable(jobs) if jobs.job.is_some() => "running".into(),
                JobEntry::Unavailable(jobs) => format!("unknown: {}", starling_api::terminal::plain(&jobs.error)),
            };
            let scores: String =
                job.iter().flat_map(|job| &job.evaluations).map(|e| format!("\n{}", indent(&scores(e)))).collect();
            format!("{id}  {name:<20} {:<20} {steps:>5}/{of:<5} {end}{scores}", entry.model().as_str())
        };
        if list.jobs.is_empty() { "no jobs".into() } else { list.jobs.iter().map(entry).collect::<Vec<_>>().join("\n") }
    })
}

/// How the job ended, who had a hand in it, and what it resumes.
fn state(job: &Job) -> String {
    let mut parts = vec![match (&job.failure, job.stopped_by) {
        (Some(cause), _) => format!("failed, because {cause}"),
        (None, Some(node)) => format!("stopped by {}", node.short()),
        (None, None) => job.end.as_ref().map_or("running".into(), ToString::to_string),
    }];
    parts.extend(job.submitted_by.map(|node| format!("submitted by {}", node.short())));
    parts.extend(job.resumes.as_ref().map(|it| format!("resumes {} after step {}", it.job.short(), it.steps)));
    parts.extend(job.dropped.then(|| "its model was dropped".into()));
    parts.join("  ")
}

fn indent(text: &str) -> String {
    text.lines().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

/// `job stop`.
///
/// # Errors
/// [`starling_api::BadInput`] for the id, or the node's refusal.
pub async fn stop(client: &AdminClient, job: &str, json: bool) -> anyhow::Result<()> {
    let job = meant(client, job).await?;
    let stopped = client.fetch(routes::STOP_JOB.at(&job)).await?;
    print(json, &stopped, || format!("job {job} is stopped"))
}
