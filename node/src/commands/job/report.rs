//! `starling job report`.

use super::choice::{meant, running_or_newest, whole_job};
use super::leader::{Failures, details, doing};
use crate::report;
use crate::report::history::{JobHistory, Step};
use crate::report::{Note, Page, Tone, term_marks};
use serde::Serialize;
use starling_api::client::AdminClient;
use starling_api::print;
use starling_api::step_follower::StepFollower;
use starling_api::terminal::plain;
use starling_api::types::models::{ModelDetails, SetAsideVersion};
use starling_protocol::control::{EvaluationCompleted, JobEnd};
use starling_protocol::ledger::Bottleneck;
use starling_protocol::status::LedgerStatus;
use starling_protocol::step::UnusedEpisodes;
use starling_protocol::{JobId, ModelName};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// `summary.json`.
#[derive(Debug, Serialize)]
struct Summary<'a> {
    job: JobId,
    name: &'a str,
    model: ModelName,
    steps_committed: u64,
    /// The committed steps whose records no reachable node has.
    steps_missing: u64,
    steps_wanted: u64,
    /// `null` while it runs.
    end: Option<&'a JobEnd>,
    /// Evaluations in the order in which they were taken.
    evaluations: &'a [EvaluationCompleted],
    /// Terms of the leaders that made its steps.
    terms: Vec<u64>,
    episodes: u64,
    groups_uninformative: u64,
    /// What limited most of its steps.
    bottleneck: Option<Bottleneck>,
    /// The episodes that did not train, up to the last step.
    unused: Option<UnusedEpisodes>,
    /// The counters of the model's leader while the job runs.
    leader: Option<&'a LedgerStatus>,
    /// The model's versions from branches that did not go on.
    set_aside: &'a [SetAsideVersion],
    page: PathBuf,
}

/// `job report`: writes the page of a job into `out`.
///
/// # Errors
/// When the node does not know the job or cannot be asked, or the folder cannot be written.
pub async fn report(client: &AdminClient, job: Option<&str>, out: Option<PathBuf>, json: bool) -> anyhow::Result<()> {
    let id = match job {
        Some(text) => meant(client, text).await?,
        None => running_or_newest(client).await?,
    };
    let job = whole_job(client, id, None).await?;
    let (name, model) = (job.name.as_str(), &job.model);
    let steps = StepFollower::default().update(client, &job).await?.to_vec();
    let status = details(client, model).await?;
    let history = JobHistory::read(&job, &steps);
    let steps_missing = (job.steps - job.first_step).saturating_sub(steps.len() as u64);
    let leader = status.ledger().filter(|_| job.end.is_none());
    let dir = out.unwrap_or_else(|| folder(name, id));
    let set_aside = match (&status.local.replica, &status.at_leader) {
        (Some(replica), _) => replica.set_aside.as_slice(),
        (None, Some(leader)) => &leader.set_aside,
        (None, None) => &[],
    };
    let summary = Summary {
        job: id,
        name,
        model: model.clone(),
        steps_committed: job.steps,
        steps_missing,
        steps_wanted: history.of,
        end: job.end.as_ref(),
        evaluations: &history.evaluations,
        terms: history.terms().iter().map(|(term, ..)| term.0).collect(),
        episodes: history.steps.iter().flat_map(|s| s.metrics.episodes.values()).sum(),
        groups_uninformative: history.steps.iter().map(|s| s.metrics.groups_uninformative).sum(),
        bottleneck: bottleneck(&history.steps).or(leader.and_then(|leader| leader.bottleneck)),
        unused: unused(&history.steps),
        leader,
        set_aside,
        page: dir.join("index.html"),
    };
    let about = match &job.end {
        Some(end) => format!("Job {id} on model {model}, {end}."),
        None => format!("Job {id} on model {model}. Now: {}.", doing(&status)),
    };
    let failures = Failures::read(&status).filter(|_| job.end.is_none());
    let note = |f: Failures| Note { tone: Tone::Look, head: format!("{}.", f.head), text: f.cause };
    let missing = (steps_missing > 0).then(|| Note {
        tone: Tone::Look,
        head: format!("This report lacks {steps_missing} of the job's {} steps.", job.steps),
        text: "Only servers that cannot be reached have their records.".into(),
    });
    let set_aside_notes = set_aside.iter().map(|version| Note {
        tone: Tone::Look,
        head: "Weights were set aside after the model's servers had been separated.".into(),
        text: format!("The model keeps {}.", version.describe(model)),
    });
    let page = Page {
        title: name.to_owned(),
        about,
        notes: failures.map(note).into_iter().chain(missing).chain(set_aside_notes).collect(),
        history: &history,
        marks: term_marks(&history),
        agents: agent_names(&status),
        formulas: &job.formulas,
        facts: facts(&summary),
    };
    report::write("--out", &dir, &page, &summary)?;
    print(json, &summary, || format!("{} has the curves of job {}", dir.join("index.html").display(), plain(name)))
}

/// Default folder of the page: the same for the same job, and another one for the next job of that name.
fn folder(name: &str, id: JobId) -> PathBuf {
    let safe = |c: char| if c.is_alphanumeric() || matches!(c, '-' | '_') { c } else { '-' };
    // Most systems limit a file's name to 255 bytes.
    let name: String = name.chars().map(safe).take(50).collect();
    Path::new(".").join(format!("report-{name}-{}", id.short()))
}

/// Names of the deployed agents in the model's status, by id.
fn agent_names(status: &ModelDetails) -> BTreeMap<String, String> {
    let bundles = status.local.replica.iter().flat_map(|replica| &replica.agents.bundles);
    bundles.map(|bundle| (bundle.bundle.to_string(), bundle.name.clone())).collect()
}

/// What limited most of the steps.
fn bottleneck(steps: &[Step]) -> Option<Bottleneck> {
    let mut counts = BTreeMap::<Bottleneck, u64>::new();
    steps.iter().filter_map(|step| step.metrics.bottleneck).for_each(|it| *counts.entry(it).or_default() += 1);
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(bottleneck, _)| bottleneck)
}

/// The episodes that did not train, if any step has counted them.
fn unused(steps: &[Step]) -> Option<UnusedEpisodes> {
    let mut counted = steps.iter().filter_map(|step| step.metrics.unused).peekable();
    counted.peek().is_some().then(|| counted.sum())
}

/// What limits the job, and its lost work. Only the leader of a running job knows that of its present term.
fn facts(summary: &Summary<'_>) -> Vec<(&'static str, String)> {
    let limit = summary.bottleneck.map(|bottleneck| ("The speed is limited by", bottleneck.to_string()));
    let unused = summary.unused.map(|unused| ("Episodes that did not train, up to the last step", unused.to_string()));
    let of_term = summary.leader.into_iter().flat_map(|leader| {
        [
            ("Episodes given up since the newest change of leader", leader.aborted),
            ("Leases that expired since then", leader.leases_expired),
            ("Rollouts too old to train on since then", leader.stale_dropped),
            ("Episodes past the straggler timeout since then", leader.given_up),
            ("Rollouts that were refused since then", leader.rollouts_invalid),
        ]
    });
    limit.into_iter().chain(unused).chain(of_term.map(|(name, count)| (name, count.to_string()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_goes_into_a_folder_of_its_own_whatever_the_jobs_name() {
        let id: JobId = "0123456789abcdef0123456789abcdef".parse().unwrap();
        assert_eq!(folder("sums", id), Path::new("./report-sums-01234567"));
        assert_eq!(folder("../my job\n", id), Path::new("./report----my-job--01234567"));
        assert!(folder(&"ß".repeat(64), id).as_os_str().len() < 255);
    }
}
