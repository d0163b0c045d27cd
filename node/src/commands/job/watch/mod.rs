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
use starling_api::routes;
use starling_api::terminal::{Colour, Terminal, plain};
use starling_api::types::jobs::{Job, StepsQuery};
use starling_protocol::PolicyVersion;
use starling_protocol::assignment::EvalPhase;
use starling_protocol::control::{EvaluationCompleted, JobEnd};
use starling_protocol::pin;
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
        newest: None,
    };
    let first = whole_job(client, id).await?;
    if !json {
        let (name, model) = (plain(&first.name), &first.model);
        printer.pause.say(&format!("job {name} ({}) trains {model}", id.short()));
    }
    let mut job = first;
    loop {
        // The list of a long job's steps is long, so it is fetched only if there are new steps.
        let steps =
            if job.steps == printer.history.last() { Vec::new() } else { newer(client, &job, printer.newest).await? };
        printer.news(&job, &steps)?;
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
        job = whole_job(client, id).await?;
    }
}

/// The steps and evaluations printed so far.
struct Printer {
    json: bool,
    out: Terminal,
    pause: Pause,
    history: JobHistory,
    lines: Lines,
    /// The version of the last step.
    newest: Option<PolicyVersion>,
}

impl Printer {
    /// Prints new steps and, for people, each evaluation where it belongs between them.
    fn news(&mut self, job: &Job, steps: &[StepSummary]) -> anyhow::Result<()> {
        let JobHistory { of, group_size, evaluations, .. } = JobHistory::read(job, &[]);
        (self.history.of, self.history.group_size) = (of, group_size);
        for printer in steps {
            self.evaluated(&evaluations, false)?;
            let mut step = Step::read(0, printer, job.submitted);
            // After a quorum was lost for good, training may continue from before the last printed steps.
            self.history.steps.retain(|s| s.version < step.version);
            step.step = self.history.last() + 1;
            self.pause.interrupted();
            let (json, history, out) = (self.json, &self.history, self.out);
            print(false, &(), || {
                if json {
                    serde_json::to_string(printer).unwrap_or_default()
                } else {
                    self.lines.add(&step, history, out)
                }
            })?;
            self.history.steps.push(step);
            self.newest = Some(printer.version);
        }
        self.evaluated(&evaluations, job.end.is_some())
    }

    /// Prints the new evaluations up to the last step.
    fn evaluated(&mut self, all: &[EvaluationCompleted], is_over: bool) -> anyhow::Result<()> {
        for evaluation in &all[self.history.evaluations.len().min(all.len())..] {
            let is_due = match evaluation.phase {
                EvalPhase::Start => true,
                EvalPhase::Step(step) => step <= self.history.last(),
                EvalPhase::End => self.history.last() >= self.history.of,
            };
            if !is_due && !is_over {
                break;
            }
            self.history.evaluations.push(evaluation.clone());
            if !self.json {
                self.pause.interrupted();
                print(false, &(), || brief(&self.history.evaluations))?;
            }
        }
        Ok(())
    }
}

/// The job's steps after the last printed version.
async fn newer(client: &AdminClient, job: &Job, newest: Option<PolicyVersion>) -> anyhow::Result<Vec<StepSummary>> {
    let mut steps = client.call(routes::STEPS.at(&job.model), &StepsQuery::after(newest)).await?.steps;
    steps.retain(|step| step.job == job.job);
    Ok(steps)
}

/// The last lines: the job's end, its curves, its scores, and the command for more.
fn ended(job: &Job, history: &JobHistory, out: Terminal) -> String {
    let took = history.steps.last().map_or(String::new(), |s| format!(" in {}", show_seconds(s.at_s)));
    let end = job.end.as_ref().map(ToString::to_string).unwrap_or_default();
    let mut message = format!("{end}: {} of {} steps{took}", history.steps.len(), history.of);
    if job.end == Some(JobEnd::Finished) && job.steps < job.of {
        message += ", as its evaluations stopped improving";
    }
    if let Some(best) = job
        .best
        .filter(|_| job.of > 0 && history.steps.last().is_some_and(|s| Some(s.version) != job.best.map(|v| v.steps())))
    {
        message += &format!(
            "\nits best version is {best}: `starling checkpoint export {}@{} --out DIR`",
            job.model,
            pin::best_of(job.job)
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
