//! `starling job list`, `stop` and `delete`.

use super::choice::meant;
use super::scores::{headline, scores};
use starling_api::client::AdminClient;
use starling_api::terminal::plain;
use starling_api::types::jobs::{Job, JobEntry, JobList, JobsQuery};
use starling_api::units::{show_bytes, show_length, show_time};
use starling_api::{print, routes};
use std::time::Duration;

/// `job list`.
///
/// # Errors
/// When the node cannot be asked.
pub async fn list(client: &AdminClient, dropped: bool, json: bool) -> anyhow::Result<()> {
    let mut list = client.call(routes::JOBS, &JobsQuery { dropped, ..JobsQuery::default() }).await?;
    list.jobs.sort_by_key(|entry| entry.known().map(|job| job.submitted));
    print(json, &list, || if list.jobs.is_empty() { "no jobs".into() } else { table(&list) })
}

/// A row for each job, and below it the later evaluations of its versions.
fn table(list: &JobList) -> String {
    let evaluated = |job: &Job| job.origin.as_ref().filter(|_| job.of == 0).map(|origin| origin.job);
    let is_below_job = |job: &Job| evaluated(job).is_some_and(|id| list.known().any(|other| other.job == id));
    let width = |of: fn(&JobEntry) -> usize| list.jobs.iter().map(of).max().unwrap_or_default().max("model".len());
    let widths = (width(|it| it.name().map_or(0, str::len)), width(|it| it.model().as_str().len()));
    let row = |[id, name, model, begun, steps, best, size, state]: [&str; 8]| {
        format!(
            "{id:<8}  {name:<0$}  {model:<1$}  {begun:<19}  {steps:>9}  {best:<18}  {size:>9}  {state}",
            widths.0, widths.1
        )
    };
    let mut lines = vec![row(["id", "name", "model", "submitted", "steps", "best", "size", "state"])];
    for entry in &list.jobs {
        let (id, model) = (entry.id().map_or("-".into(), |id| id.short()), entry.model().as_str());
        let job = match entry {
            JobEntry::Known(job) if is_below_job(job) => continue,
            JobEntry::Known(job) => job,
            JobEntry::Unavailable(jobs) => {
                let state =
                    if jobs.job.is_some() { "running".into() } else { format!("unknown: {}", plain(&jobs.error)) };
                lines.push(row([&id, "-", model, "-", "-", "-", "-", &state]));
                continue;
            }
        };
        let best = job.best_evaluation().or(job.evaluations.first());
        let best = best.map_or("-".into(), |it| format!("{} at step {}", headline(it), it.step));
        let (steps, size) = (format!("{}/{}", job.steps, job.of), show_bytes(job.size_bytes));
        lines.push(row([&id, &plain(&job.name), model, &show_time(job.submitted), &steps, &best, &size, &state(job)]));
        for later in list.known().filter(|other| evaluated(other) == Some(job.job)) {
            let result = later.evaluations.first().map_or_else(|| state(later), |it| scores(it).replace('\n', "  "));
            lines.push(format!("  {}  {}: {result}", later.job.short(), plain(&later.name)));
        }
    }
    lines.join("\n")
}

/// How the job ended, who had a hand in it, and what it goes on from.
fn state(job: &Job) -> String {
    let mut parts = vec![match (&job.failure, job.stopped_by) {
        (Some(cause), _) => format!("failed, because {}", plain(cause)),
        (None, Some(node)) => format!("stopped by {}", node.short()),
        (None, None) => job.end.as_ref().map_or("running".into(), ToString::to_string),
    }];
    parts.extend(job.submitted_by.map(|node| format!("submitted by {}", node.short())));
    parts.extend(job.resumes.as_ref().map(|it| format!("goes on from step {} of {}", it.steps, it.job.short())));
    let has_lost_weights = job.steps > job.first_step && job.kept.last().is_none_or(|kept| kept.step < job.steps);
    parts.extend(match job.dropped {
        true => Some("its model was dropped".into()),
        false => (has_lost_weights && job.submitted_by.is_some()).then(|| "its last weights are gone".into()),
    });
    parts.join(", ")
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

/// `job delete`.
///
/// # Errors
/// [`starling_api::BadInput`] for the id, or the node's refusal.
pub async fn delete(client: &AdminClient, job: &str, json: bool) -> anyhow::Result<()> {
    let job = meant(client, job).await?;
    let deleted =
        client.call_long(routes::DELETE_JOB.at(&job), &(), || "the model's servers elect a leader".into()).await?;
    print(json, &deleted, || {
        let (name, size) = (plain(&deleted.name), show_bytes(deleted.size_bytes));
        let within = show_length(Duration::from_secs(deleted.freed_within_s));
        format!("job {name} ({}) is deleted; running nodes free {size} and its episodes within {within}", job.short())
    })
}
