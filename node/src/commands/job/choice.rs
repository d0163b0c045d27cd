//! Finds the job that a command means, and the nodes that know it.

use anyhow::{Context, anyhow, bail, ensure};
use starling_api::BadInput;
use starling_api::client::{AdminClient, NotFound};
use starling_api::routes;
use starling_api::terminal::plain;
use starling_api::types::jobs::{Job, JobEntry, JobList, JobsQuery};
use starling_protocol::{JobId, ModelName};
use std::time::{Duration, Instant};

/// A job submitted at another server is in this server's log after a heartbeat.
const SUBMITTED_WITHIN: Duration = Duration::from_millis(1500);
/// Patience with a leader that does not tell its jobs: mostly the model's next one does soon.
const TOLD_WITHIN: Duration = Duration::from_secs(60);
/// Pause between two requests meanwhile.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// The job that `text` means, as the node lists it. Only the node resolves names.
async fn named(client: &AdminClient, text: &str, model: Option<&ModelName>) -> anyhow::Result<JobEntry> {
    let query = JobsQuery { named: Some(text.into()), model: model.cloned(), ..JobsQuery::default() };
    client.call(routes::JOBS, &query).await?.jobs.pop().context("the node lists no such job")
}

/// A job as the node lists it. With its `model`, the node need not look at other jobs.
pub(super) async fn one_job(client: &AdminClient, id: JobId, model: Option<&ModelName>) -> anyhow::Result<JobEntry> {
    named(client, &id.to_string(), model).await
}

/// A job with its progress, which the model's leader tells if the node is not in the model's group.
pub(crate) async fn whole_job(client: &AdminClient, id: JobId, model: Option<&ModelName>) -> anyhow::Result<Job> {
    let begun = Instant::now();
    loop {
        let why = match one_job(client, id, model).await? {
            JobEntry::Known(job) => return Ok(job),
            unavailable @ JobEntry::Unavailable(_) => silent(&[unavailable]),
        };
        ensure!(begun.elapsed() < TOLD_WITHIN, "job {id} is under way{why}");
        if begun.elapsed() < LOOK_AGAIN {
            eprintln!("waiting{why}");
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Why jobs may be missing among `jobs`; empty if the leaders of all models tell theirs.
fn silent(jobs: &[JobEntry]) -> String {
    let why = jobs.iter().find_map(|job| match job {
        JobEntry::Known(_) => None,
        JobEntry::Unavailable(of) => {
            Some(format!(": the jobs of model {} are not known here now: {}", of.model, plain(&of.error)))
        }
    });
    why.unwrap_or_default()
}

/// The id of the job that `text` means: its name, its id, or the beginning of its id.
///
/// # Errors
/// [`BadInput`] when there is none or more than one. Also when the node cannot be asked.
pub async fn meant(client: &AdminClient, text: &str) -> anyhow::Result<JobId> {
    let entry = named(client, text, None).await;
    entry
        .map_err(|error| if error.is::<NotFound>() { BadInput::wrap(error) } else { error })?
        .id()
        .context("the node lists no such job")
}

/// The job to watch when none is named: the only one that runs.
///
/// # Errors
/// [`BadInput`] with the command to type when no job runs, or several do.
pub(super) async fn running(client: &AdminClient) -> anyhow::Result<JobId> {
    let begun = Instant::now();
    loop {
        let jobs = client.call(routes::JOBS, JobsQuery::ALL).await?;
        match only_running(&jobs) {
            Ok(job) => return Ok(job),
            Err(_) if begun.elapsed() > SUBMITTED_WITHIN => return refused(&jobs),
            Err(_) => tokio::time::sleep(LOOK_AGAIN).await,
        }
    }
}

/// The job to report when none is named: the only one that runs, else the newest.
///
/// # Errors
/// [`BadInput`] with the command to type when several run, or there is none at all.
pub(super) async fn running_or_newest(client: &AdminClient) -> anyhow::Result<JobId> {
    let jobs = client.call(routes::JOBS, JobsQuery::ALL).await?;
    match (only_running(&jobs), newest_ended(&jobs)) {
        (Ok(job), _) => Ok(job),
        (Err(_), Some(newest)) if jobs.running().is_empty() => Ok(newest.job),
        _ => refused(&jobs),
    }
}

/// Why none of `jobs` is meant, and where there may be others.
fn refused(jobs: &JobList) -> anyhow::Result<JobId> {
    // If several jobs run, their list is the answer.
    let elsewhere = if jobs.running().is_empty() { silent(&jobs.jobs) } else { String::new() };
    let submit = if jobs.jobs.is_empty() { ": `starling job submit job.toml` submits one" } else { "" };
    only_running(jobs).map_err(|why| BadInput::wrap(anyhow!("{why}{submit}{elsewhere}")))
}

/// A word that names a job on a command line: its name, if a shell takes that as one word, else its id.
pub(super) fn typed(job: &Job) -> String {
    let is_word = |name: &&str| {
        let plain = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.' | '/');
        name.chars().all(plain) && name.starts_with(char::is_alphanumeric)
    };
    Some(job.name.as_str()).filter(is_word).map_or_else(|| job.job.short(), str::to_owned)
}

/// The reason for the wait of a job whose model another job trains.
pub(super) async fn behind(client: &AdminClient, job: &Job) -> anyhow::Result<Option<String>> {
    let jobs =
        client.call(routes::JOBS, &JobsQuery { progress_of: Some(job.model.clone()), ..JobsQuery::default() }).await?;
    let mut running = jobs.running().into_iter().filter_map(JobEntry::known);
    let first = running.find(|other| other.model == job.model && other.job != job.job);
    Ok(first.map(|Job { name, steps, of, .. }| {
        format!("waiting for job {}, which trains the model now: {steps} of {of} steps", plain(name))
    }))
}

/// The newest job that is over; one that trained goes before evaluations, which have no step to show.
fn newest_ended(jobs: &JobList) -> Option<&Job> {
    jobs.known().filter(|job| job.end.is_some()).max_by_key(|job| (job.of != 0, job.resumed))
}

fn only_running(jobs: &JobList) -> anyhow::Result<JobId> {
    let running = jobs.running();
    if let [job] = running[..]
        && let Some(id) = job.id()
    {
        return Ok(id);
    }
    let shown = |entry: &JobEntry| {
        // A name that two running jobs share does not identify one.
        let is_unique = running.iter().filter(|other| other.name() == entry.name()).count() < 2;
        let call = entry.known().filter(|_| is_unique).map_or_else(|| entry.id().unwrap_or_default().short(), typed);
        // The steps of a job whose leader is silent are not known.
        let steps = entry.known().map_or(String::new(), |job| format!("{} of {} steps, ", job.steps, job.of));
        format!("\n  {call}: {steps}trains {}", entry.model())
    };
    ensure!(
        running.is_empty(),
        "several jobs run; name one of them after the command:{}",
        running.iter().map(|job| shown(job)).collect::<String>()
    );
    let newest = newest_ended(jobs).context("no job is known to this node")?;
    let call = typed(newest);
    bail!(
        "no job runs now. The newest, {}, {} after {} of {} steps: `starling job watch {call}` prints them, \
         `starling job report {call}` draws them",
        plain(&newest.name),
        newest.end.as_ref().map_or("ended".into(), ToString::to_string),
        newest.steps,
        newest.of,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_api::examples;
    use starling_api::types::jobs::UnavailableJobs;
    use starling_protocol::control::JobEnd;
    use starling_protocol::{PolicyVersion, Timestamp};

    fn job(id: u8, name: &str, model: &str, submitted: u64, end: Option<JobEnd>) -> JobEntry {
        JobEntry::Known(Job {
            model: model.parse().unwrap(),
            submitted: Timestamp(submitted),
            resumed: Timestamp(submitted),
            end,
            failure: None,
            ..examples::job(id, name)
        })
    }

    fn unavailable() -> JobEntry {
        let (model, version, error) = ("n".parse().unwrap(), PolicyVersion(0), "no leader".into());
        JobEntry::Unavailable(UnavailableJobs { model, job: None, version, member: false, error })
    }

    fn list(jobs: &[JobEntry]) -> JobList {
        JobList { jobs: jobs.to_vec() }
    }

    #[test]
    fn without_a_name_it_is_the_only_job_that_runs() {
        let over = Some(JobEnd::Finished);
        let one = [
            job(0xaa, "sums", "m", 1, over.clone()),
            job(0xbb, "words", "m", 2, None),
            job(0xcc, "next", "m", 3, None),
        ];
        assert_eq!(only_running(&list(&one)).unwrap().to_string(), "b".repeat(32), "the other one waits for it");
        let refused = |jobs: &[JobEntry]| only_running(&list(jobs)).unwrap_err().to_string();
        let two = [job(0xaa, "sums", "m", 1, None), job(0xbb, "words", "other", 2, None)];
        let message = refused(&two);
        assert!(message.contains("\n  sums: 3 of 9 steps, trains m\n  words: "), "{message}");
        let message = refused(&[job(0xaa, "sums", "m", 1, None), job(0xbb, "sums", "other", 2, None)]);
        assert!(message.contains("  aaaaaaaa: ") && message.contains("  bbbbbbbb: "), "{message}");
        let message =
            refused(&[job(0xaa, "old", "m", 1, over.clone()), job(0xbb, "sums", "m", 2, Some(JobEnd::Stopped))]);
        assert!(message.contains("no job runs now. The newest, sums, stopped after 3 of 9 steps"), "{message}");
        assert!(message.contains("`starling job watch sums`"), "{message}");
        assert!(refused(&[]).contains("no job is known"));
        let message = refused(&[job(0xaa, "my sums; ls", "m", 1, over.clone())]);
        assert!(
            message.contains("The newest, my sums; ls, ") && message.contains("`starling job watch aaaaaaaa`"),
            "{message}"
        );
        // A job as a client lists it for a model that trains nothing.
        assert!(refused(&[unavailable()]).contains("no job is known"));
    }

    #[test]
    fn who_cannot_know_says_why() {
        let jobs = [job(0xaa, "sums", "m", 1, None), unavailable()];
        assert_eq!(silent(&jobs), ": the jobs of model n are not known here now: no leader");
        assert_eq!(silent(&jobs[..1]), "");
    }
}
