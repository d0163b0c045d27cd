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
use starling_api::points::{Point, seconds};
use starling_api::print;
use starling_api::step_follower::StepFollower;
use starling_api::terminal::plain;
use starling_api::types::jobs::Job;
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
    follower: StepFollower,
    evaluations: usize,
}

impl Written {
    /// What is new of `job`: its steps and evaluations.
    async fn news(&mut self, client: &AdminClient, job: &Job) -> anyhow::Result<Vec<Point>> {
        let steps = self.follower.update(client, job).await?;
        let mut new: Vec<_> = steps.iter().map(|step| Point::of_step(step, job.has_kl_penalty)).collect();
        // A branch that has ended takes its evaluations along.
        self.evaluations = self.evaluations.min(job.evaluations.len());
        for evaluation in job.evaluations.iter().skip(self.evaluations) {
            let step = self.follower.steps().iter().take_while(|step| step.step <= evaluation.step).last();
            self.evaluations += 1;
            new.push(Point::of_evaluation(evaluation, seconds(step.map_or(job.submitted, |step| step.at))));
        }
        new.sort_by_key(|point| point.step);
        Ok(new)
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
    let mut job = whole_job(client, id, None).await?;
    let mut written = Written::default();
    let first = written.news(client, &job).await?;
    let mut export = Export::create(args.format, &args.out, id, &first)?;
    if args.follow && job.end.is_none() && !json {
        eprintln!("{} grows with each step until the job is over", export.path().display());
    }
    while args.follow && job.end.is_none() {
        tokio::time::sleep(LOOK_EVERY).await;
        job = whole_job(client, id, Some(&job.model)).await?;
        export.add(&written.news(client, &job).await?)?;
    }
    let (name, steps) = (&job.name, written.follower.steps().len());
    let facts = json!({ "job": id, "name": name, "steps": steps, "out": export.path() });
    print(json, &facts, || {
        let message = format!("{} has {} of job {}", export.path().display(), count(steps, "step"), plain(name));
        match args.format {
            Format::Tensorboard => format!("{message}: `tensorboard --logdir {}` shows them", args.out.display()),
            Format::Csv | Format::Jsonl => message,
        }
    })
}
