//! `starling job export`.

mod events;
mod file;

pub(super) use file::Format;

use super::LOOK_EVERY;
use super::choice::{meant, running_or_newest, whole_job};
use clap::Args;
use file::Export;
use serde_json::json;
use starling_api::client::AdminClient;
use starling_api::points::{Point, seconds, step_of};
use starling_api::terminal::plain;
use starling_api::types::jobs::{Job, StepsQuery};
use starling_api::{print, routes};
use starling_protocol::PolicyVersion;
use starling_protocol::words::count;
use std::path::PathBuf;

/// `job export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The job's name, id or id prefix. Default: the only running job, otherwise the newest.
    pub job: Option<String>,
    /// The output format.
    #[arg(long, value_enum, default_value_t = Format::Tensorboard)]
    pub format: Format,
    /// A new directory for TensorBoard, or a new file for the other formats. Nothing is overwritten.
    #[arg(long, value_name = "DIR|FILE")]
    pub out: PathBuf,
    /// Keep appending new steps until the job ends.
    #[arg(long)]
    pub follow: bool,
}

/// The part of a job's course that was written.
#[derive(Debug, Default)]
struct Written {
    /// The commit time of each step.
    times: Vec<f64>,
    /// The version of the last step.
    newest: Option<PolicyVersion>,
    evaluations: usize,
}

impl Written {
    /// What is new of `job`: its steps, and each evaluation whose step is there.
    async fn news(&mut self, client: &AdminClient, job: &Job) -> anyhow::Result<Vec<Point>> {
        let mut new = Vec::new();
        // The list of a long job's steps is long, so it is fetched only if there are new ones.
        if job.steps != self.times.len() as u64 {
            let list = client.call(routes::STEPS.at(&job.model), &StepsQuery::after(self.newest)).await?;
            for step in list.steps.iter().filter(|step| step.job == job.job) {
                let point = Point::of_step(self.times.len() as u64 + 1, step, job.has_kl_penalty);
                self.times.push(point.time);
                self.newest = Some(step.version);
                new.push(point);
            }
        }
        for evaluation in job.evaluations.iter().skip(self.evaluations) {
            let step = step_of(evaluation, self.times.len() as u64);
            let Some(time) = self.time_of(step, job) else { break };
            self.evaluations += 1;
            new.push(Point::of_evaluation(evaluation, step, time));
        }
        new.sort_by_key(|point| point.step);
        let steps_before = job.resumes.as_ref().map_or(0, |resumed| resumed.steps);
        new.iter_mut().for_each(|point| point.step += steps_before);
        Ok(new)
    }

    /// The time of a step, or of the job's submission; `None` if the step is not there yet.
    fn time_of(&self, step: u64, job: &Job) -> Option<f64> {
        match usize::try_from(step).ok()?.checked_sub(1) {
            None => Some(seconds(job.submitted)),
            Some(at) => self.times.get(at).copied(),
        }
    }
}

/// `job export`: writes a job's figures, and with `--follow` those to come.
///
/// # Errors
/// When the node does not know the job or cannot be asked, or the file is there already or cannot be written.
pub async fn export(client: &AdminClient, args: &ExportArgs, json: bool) -> anyhow::Result<()> {
    let id = match &args.job {
        Some(text) => meant(client, text).await?,
        None => running_or_newest(client).await?,
    };
    let mut job = whole_job(client, id).await?;
    let mut written = Written::default();
    let first = written.news(client, &job).await?;
    let mut export = Export::create(args.format, &args.out, id, &first)?;
    if args.follow && job.end.is_none() && !json {
        eprintln!("{} grows with each step until the job is over", export.path().display());
    }
    while args.follow && job.end.is_none() {
        tokio::time::sleep(LOOK_EVERY).await;
        job = whole_job(client, id).await?;
        export.add(&written.news(client, &job).await?)?;
    }
    let (name, steps) = (&job.name, written.times.len());
    let facts = json!({ "job": id, "name": name, "steps": steps, "out": export.path() });
    print(json, &facts, || {
        let message = format!("{} has {} of job {}", export.path().display(), count(steps, "step"), plain(name));
        match args.format {
            Format::Tensorboard => format!("{message}: `tensorboard --logdir {}` shows them", args.out.display()),
            Format::Csv | Format::Jsonl => message,
        }
    })
}
