//! `starling job watch`: a line for each step, what happens between them, and a curve at the end.

mod line;
mod plot;

use super::LOOK_EVERY;
use super::choice::{behind, meant, running, typed, whole_job};
use super::leader::details;
use super::pause::Pause;
use super::scores::brief;
use crate::report::history::{JobHistory, Step};
use crate::report::series::show_seconds;
use line::Lines;
use starling_api::client::AdminClient;
use starling_api::print;
use starling_api::step_follower::StepFollower;
use starling_api::terminal::{Colour, Terminal, plain};
use starling_api::types::jobs::Job;
use starling_protocol::control::JobEnd;
use starling_protocol::step::StepSummary;

/// `job watch`: prints each step that the job commits, until it is over. Without a name it is the only job that runs.
///
/// # Errors
/// When the node does not know the job, or cannot be asked.
pub async fn watch(client: &AdminClient, job: Option<&str>, json: bool) -> anyhow::Result<()> {
    let id = match job {
        Some(text) => meant(client, text).await?,
        None => running(client).await?,
    };
    let mut printer = Printer {
        json,
        out: Terminal::of_stdout(),
        pause: Pause::new(Terminal::of_stderr()),
        history: JobHistory::default(),
        lines: Lines::default(),
    };
    let first = whole_job(client, id, None).await?;
    if !json {
        let (name, model) = (plain(&first.name), &first.model);
        printer.pause.say(&format!("job {name} ({}) trains {model}", id.short()));
    }
    let (mut job, mut follower) = (first, StepFollower::default());
    loop {
        printer.news(&job, follower.update(client, &job).await?)?;
        if let Some(cause) = &job.failure {
            anyhow::bail!("job {} has failed, because {cause}", job.name);
        }
        if job.end.is_some() {
            let end = ended(&job, &printer.history, printer.out);
            return if json { Ok(()) } else { print(false, &(), || end) };
        }
        let behind = behind(client, &job).await?;
        printer.pause.look(&details(client, &job.model).await?, behind);
        tokio::time::sleep(LOOK_EVERY).await;
        job = whole_job(client, id, Some(&job.model)).await?;
    }
}

/// The steps and evaluations printed so far.
struct Printer {
    json: bool,
    out: Terminal,
    pause: Pause,
    history: JobHistory,
    lines: Lines,
}

impl Printer {
    /// Prints new steps and, for people, each evaluation where it belongs between them.
    fn news(&mut self, job: &Job, steps: &[StepSummary]) -> anyhow::Result<()> {
        (self.history.of, self.history.group_size) = (job.of, job.group_size.map(u64::from));
        for summary in steps {
            let step = Step::read(summary, job.submitted);
            // After a change of branch, training may continue from before the last printed steps.
            self.history.steps.retain(|printed| printed.step < step.step);
            self.evaluated(job, step.step.saturating_sub(1))?;
            self.pause.interrupted();
            let (json, history, out) = (self.json, &self.history, self.out);
            print(false, &(), || {
                if json {
                    serde_json::to_string(summary).unwrap_or_default()
                } else {
                    self.lines.add(&step, history, out)
                }
            })?;
            self.history.steps.push(step);
        }
        self.evaluated(job, if job.of == 0 { u64::MAX } else { job.steps })
    }

    /// Prints the new evaluations up to `step`.
    fn evaluated(&mut self, job: &Job, step: u64) -> anyhow::Result<()> {
        let comparable_from = job.evaluations.len().saturating_sub(usize::try_from(job.comparable_evaluations)?);
        for (index, evaluation) in job.evaluations.iter().enumerate().skip(self.history.evaluations.len()) {
            if evaluation.step > step {
                break;
            }
            self.history.evaluations.push(evaluation.clone());
            if !self.json {
                self.pause.interrupted();
                print(false, &(), || brief(&job.evaluations[comparable_from.min(index)..=index]))?;
            }
        }
        Ok(())
    }
}

/// The last lines: the job's end, its curves, its scores, and the command for more.
fn ended(job: &Job, history: &JobHistory, out: Terminal) -> String {
    let took = history.steps.last().map_or(String::new(), |s| format!(" in {}", show_seconds(s.at_s)));
    let end = job.end.as_ref().map(ToString::to_string).unwrap_or_default();
    let mut message = format!("{end}: {} of {} steps{took}", job.steps, job.of);
    if job.end == Some(JobEnd::Finished) && job.steps < job.of {
        message += ", as its evaluations stopped improving";
    }
    if let Some(best) = job.best_step.filter(|best| job.of > 0 && *best != job.steps) {
        message += &format!(
            "\nits best version is that of step {best}: `starling checkpoint export {}@best --out DIR`",
            job.job.short()
        );
    }
    let curves = plot::plot(history, out);
    if !curves.is_empty() {
        message += &format!("\n\n{curves}");
        let call = typed(job);
        message += &format!(
            "\n{}",
            out.paint(Colour::Soft, &format!("`starling job report {call}` writes an HTML report with its curves"))
        );
    }
    message
}
