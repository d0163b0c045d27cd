//! `starling job watch`: a line for each step, what happens between them, and a curve at the end.

mod line;
mod plot;

use super::LOOK_EVERY;
use super::choice::{behind, meant, running, typed, whole_job};
use super::leader::details;
use super::pause::Pause;
use super::scores::brief;
use crate::report::course::{Course, Step};
use crate::report::series::show_seconds;
use line::Lines;
use starling_api::client::AdminClient;
use starling_api::print;
use starling_api::routes;
use starling_api::terminal::{Colour, Terminal, plain};
use starling_api::types::jobs::{Job, StepsQuery};
use starling_protocol::PolicyVersion;
use starling_protocol::assignment::EvalPhase;
use starling_protocol::control::EvaluationCompleted;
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
    let mut told = Told {
        json,
        out: Terminal::of_stdout(),
        pause: Pause::new(Terminal::of_stderr()),
        course: Course::default(),
        lines: Lines::default(),
        newest: None,
    };
    let first = whole_job(client, id).await?;
    if !json {
        let (name, model) = (plain(&first.name), &first.model);
        told.pause.say(&format!("job {name} ({}) trains {model}", id.short()));
    }
    let mut job = first;
    loop {
        // The list of a long job's steps is long, so it is fetched only if there are new steps.
        let steps = if job.steps == told.course.last() { Vec::new() } else { newer(client, &job, told.newest).await? };
        told.news(&job, &steps)?;
        if job.end.is_some() {
            let end = ended(&job, &told.course, told.out);
            return if json { Ok(()) } else { print(false, &(), || end) };
        }
        let behind = behind(client, &job).await?;
        told.pause.look(&details(client, &job.model).await?, behind);
        tokio::time::sleep(LOOK_EVERY).await;
        job = whole_job(client, id).await?;
    }
}

/// The steps and evaluations printed so far.
struct Told {
    json: bool,
    out: Terminal,
    pause: Pause,
    course: Course,
    lines: Lines,
    /// The version of the last step.
    newest: Option<PolicyVersion>,
}

impl Told {
    /// Prints new steps and, for people, each evaluation where it belongs between them.
    fn news(&mut self, job: &Job, steps: &[StepSummary]) -> anyhow::Result<()> {
        let Course { of, group_size, evaluations, .. } = Course::read(job, &[]);
        (self.course.of, self.course.group_size) = (of, group_size);
        for told in steps {
            self.evaluated(&evaluations, false)?;
            let mut step = Step::read(0, told, job.submitted);
            // After a quorum was lost for good, training may continue from before the last printed steps.
            self.course.steps.retain(|s| s.version < step.version);
            step.step = self.course.last() + 1;
            self.pause.interrupted();
            let (json, course, out) = (self.json, &self.course, self.out);
            print(false, &(), || {
                if json { serde_json::to_string(told).unwrap_or_default() } else { self.lines.add(&step, course, out) }
            })?;
            self.course.steps.push(step);
            self.newest = Some(told.version);
        }
        self.evaluated(&evaluations, job.end.is_some())
    }

    /// Prints the new evaluations up to the last step.
    fn evaluated(&mut self, all: &[EvaluationCompleted], is_over: bool) -> anyhow::Result<()> {
        for evaluation in &all[self.course.evaluations.len().min(all.len())..] {
            let is_due = match evaluation.phase {
                EvalPhase::Start => true,
                EvalPhase::Step(step) => step <= self.course.last(),
                EvalPhase::End => self.course.last() >= self.course.of,
            };
            if !is_due && !is_over {
                break;
            }
            self.course.evaluations.push(evaluation.clone());
            if !self.json {
                self.pause.interrupted();
                print(false, &(), || brief(&self.course.evaluations))?;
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
fn ended(job: &Job, course: &Course, out: Terminal) -> String {
    let took = course.steps.last().map_or(String::new(), |s| format!(" in {}", show_seconds(s.at_s)));
    let end = job.end.as_ref().map(ToString::to_string).unwrap_or_default();
    let mut said = format!("{end}: {} of {} steps{took}", course.steps.len(), course.of);
    let curves = plot::plot(course, out);
    if !curves.is_empty() {
        said += &format!("\n\n{curves}");
        let call = typed(job);
        said += &format!(
            "\n{}",
            out.paint(Colour::Soft, &format!("`starling job report {call}` writes a page with its curves"))
        );
    }
    said
}
