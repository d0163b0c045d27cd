//! The keys of a job that trains on rated calls: `serve` and `[feedback]`.

use super::{EVALUATED, JobFile, TasksChoice};
use crate::text_or_table::text_or_table;
use anyhow::{Context, ensure};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use starling_api::units::parse_time;
use starling_protocol::ModelName;
use starling_protocol::feedback::FeedbackSpec;
use starling_protocol::job::{EVALUATIONS_MAX, STEPS_MAX};

/// The default number of steps between two decisions of the gate.
pub(super) const GATE_EVERY: u64 = 5;

/// `serve = "…"`, or `[serve]`.
#[derive(Debug, Clone)]
pub(super) struct ServeChoice(ServeTable);

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct ServeTable {
    /// Only a job that is resumed may leave it out.
    #[serde(rename = "as")]
    name: Option<ModelName>,
    margin: Option<f64>,
}

impl<'de> Deserialize<'de> for ServeChoice {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let from_text =
            |name: &str| Ok(ServeTable { name: Some(ModelName::new(name).map_err(|e| e.to_string())?), margin: None });
        text_or_table(d, "a model's name, or a table with `as`", from_text).map(Self)
    }
}

/// `[feedback]`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FeedbackTable {
    keep: Option<String>,
    settle: Option<String>,
    wait: Option<String>,
    unrated: Option<f32>,
}

impl JobFile {
    pub(super) fn trains_on_feedback(&self) -> bool {
        matches!(self.tasks, Some(TasksChoice::Feedback))
    }

    /// Sets what such a job has by default, unless it is among the `keys` of the file.
    pub(super) fn fill_feedback_defaults(&mut self, keys: &Value) {
        let (evaluate, is_unnamed) = (&mut self.evaluate, |key: &str| keys["evaluate"][key].is_null());
        if evaluate.heldout.is_some() {
            evaluate.at_start |= is_unnamed("at_start");
            evaluate.every = if is_unnamed("every") { GATE_EVERY } else { evaluate.every };
            // The noise of sampled episodes would be larger than the gate's margin.
            evaluate.greedy = evaluate.greedy.or(evaluate.samples.is_none().then_some(EVALUATED));
        }
        if keys["steps"].is_null() && !self.resume {
            let evaluated = evaluate.every.saturating_mul(EVALUATIONS_MAX);
            self.steps = if evaluated > 0 { evaluated.min(STEPS_MAX) } else { STEPS_MAX };
        }
    }

    pub(super) fn feedback_spec(&self) -> anyhow::Result<Option<Box<FeedbackSpec>>> {
        let is_feedback = self.trains_on_feedback();
        ensure!(
            is_feedback || self.evaluate.heldout.is_none(),
            "evaluate.heldout: expected it only with `tasks = \"feedback\"`; a task set has its own `heldout`"
        );
        // The node puts the keys of a resume over the stored ones, and reads them all again.
        if self.resume {
            return Ok(None);
        }
        for (key, is_named) in [("serve", self.serve.is_some()), ("feedback", self.feedback.is_some())] {
            ensure!(is_feedback || !is_named, "{key}: expected it only with `tasks = \"feedback\"`");
        }
        if !is_feedback {
            return Ok(None);
        }
        let serve = self.serve.as_ref().map(|serve| &serve.0);
        let served = serve.and_then(|serve| serve.name.clone());
        let default =
            FeedbackSpec::new(served.context("serve: expected the name of the model that applications call")?);
        let FeedbackTable { keep, settle, wait, unrated } = self.feedback.clone().unwrap_or_default();
        let ms = |key: &str, text: Option<String>, default: u64| {
            let time = text.as_deref().map(parse_time).transpose().with_context(|| format!("feedback.{key}"))?;
            anyhow::Ok(time.map_or(default, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
        };
        Ok(Some(Box::new(FeedbackSpec {
            margin: serve.and_then(|serve| serve.margin).unwrap_or(default.margin),
            keep_ms: ms("keep", keep, default.keep_ms)?,
            settle_ms: ms("settle", settle, default.settle_ms)?,
            wait_ms: ms("wait", wait, default.wait_ms)?,
            unrated,
            ..default
        })))
    }
}

/// The keys of a job file with these settings.
pub(super) fn keys_of(FeedbackSpec { served, margin, keep_ms, settle_ms, wait_ms, unrated }: &FeedbackSpec) -> Value {
    let [keep, settle, wait] = [keep_ms, settle_ms, wait_ms]
        .map(|ms| if ms % 1000 == 0 { format!("{}s", ms / 1000) } else { format!("{ms}ms") });
    json!({
        "tasks": "feedback",
        "serve": { "as": served, "margin": margin },
        "feedback": { "keep": keep, "settle": settle, "wait": wait, "unrated": unrated },
    })
}
