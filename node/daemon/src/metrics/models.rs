//! Metrics of models. What a whole group agrees on is told by its leader only, so that sums over nodes are right.

use super::page::{Labels, Part};
use super::steps::Totals;
use crate::node::Node;
use starling_core::consensus::LeaderView;
use starling_protocol::control::{EvalScore, JobState, ModelState, StepMetrics};
use starling_protocol::ledger::LedgerCounts;
use starling_protocol::{ModelName, Timestamp};
use std::sync::Arc;
use std::time::Duration;

/// A figure of the newest step that trained: its name, what it is, and where it stands.
type Figure = (&'static str, &'static str, fn(&StepMetrics) -> f64);

const FIGURES: [Figure; 10] = [
    ("loss", "Mean loss per trained token of the newest step that trained", |m| m.loss),
    ("grad_norm", "Gradient norm before clipping", |m| m.grad_norm),
    ("entropy_nats", "Entropy of the policy, a token", |m| m.entropy),
    ("mismatch_kl_nats", "Divergence of the trained policy from the one that sampled, a token", |m| m.mismatch_kl),
    ("mismatch_alarm", "Whether that divergence is too large to be chance", |m| {
        f64::from(u8::from(m.mismatch_alarm.is_some()))
    }),
    ("clip_ratio", "Share of trained tokens whose gradient was clipped", |m| m.clip_fraction),
    ("masked_ratio", "Share of trained tokens that a correction dropped", |m| m.masked_fraction),
    ("learning_rate", "Learning rate of the newest step that trained", |m| m.learning_rate),
    ("staleness_versions", "Mean age of the trained tokens, in versions", |m| m.staleness_mean),
    ("mfu_ratio", "Share of the device's arithmetic that the optimizer used", |m| m.mfu),
];

fn labels(model: &ModelName) -> Labels {
    vec![("model", model.to_string())]
}

fn with(model: &ModelName, name: &'static str, value: impl ToString) -> Labels {
    vec![("model", model.to_string()), (name, value.to_string())]
}

/// A model whose group this node is in.
type View = (LeaderView, Arc<ModelState>, ModelName);

/// A model that this node leads.
struct Led {
    model: ModelName,
    state: Arc<ModelState>,
    totals: Totals,
    counts: LedgerCounts,
}

impl Led {
    /// Time since the last step, or since the job was submitted; zero while no job runs. An evaluation has no steps.
    fn step_age(&self, now: Timestamp) -> Duration {
        let Some(job) = self.state.running_job().filter(|job| job.spec.steps > 0) else { return Duration::ZERO };
        let last = self.totals.newest.as_ref().map_or(job.at, |step| step.at.max(job.at));
        now.since(last)
    }

    /// Groups by what became of them.
    fn groups(&self) -> [(&'static str, u64); 4] {
        let size =
            self.state.running_job().or(self.state.jobs.last()).map_or(1, |j| u64::from(j.spec.group_size).max(1));
        let (totals, counts) = (&self.totals, &self.counts);
        [
            ("trained", (totals.rollouts / size).saturating_sub(totals.groups_uninformative)),
            ("uninformative", totals.groups_uninformative),
            ("parked", counts.parked),
            ("stale", counts.stale_dropped / size),
        ]
    }
}

/// Adds the models whose groups this node is in.
pub(super) fn show(page: &mut Part<'_>, node: &Node) {
    let (groups, now) = (node.core.groups(), (node.core.clock())());
    let views: Vec<View> = groups
        .models()
        .into_iter()
        .filter_map(|model| Some((groups.leadership(&model)?.get(), groups.state(&model)?.get(), model)))
        .filter(|(_, state, _)| !state.dropped)
        .collect();
    let each = |value: fn(&View) -> f64| views.iter().map(move |view| (labels(&view.2), value(view)));
    let leads = each(|(view, ..)| f64::from(u8::from(view.is_self)));
    page.gauges("is_leader", "Whether this node leads the model's group", leads);
    page.gauges("term", "Newest term of the model's group", each(|(view, ..)| view.term.0 as f64));
    page.gauges("policy_version", "Newest committed version", each(|(_, state, _)| state.version.steps() as f64));
    let runs = |state: &ModelState| state.running_job().is_some_and(|job| job.spec.steps > 0);
    let running = views.iter().map(|(_, state, model)| (labels(model), f64::from(u8::from(runs(state)))));
    page.gauges("job_running", "Whether a job trains the model, according to this node's replica of its log", running);
    let changes = views.iter().map(|(.., model)| (labels(model), groups.leader_changes(model)));
    page.counters("leader_changes", "Times that another node took the lead", changes);

    let led: Vec<Led> = views
        .into_iter()
        .filter(|(view, ..)| view.is_self)
        .map(|(_, state, model)| {
            let leader = node.core.leader(&model);
            let counts = leader.and_then(|leader| leader.ledger_counts()).unwrap_or_default();
            Led { totals: node.metrics.steps.of(&model), state, model, counts }
        })
        .collect();
    let ages = led.iter().map(|led| (labels(&led.model), led.step_age(now).as_secs_f64()));
    page.gauges("step_age_seconds", "Time since the running job's last step; 0 while no job runs", ages);
    show_totals(page, &led);
    show_newest(page, &led);
}

fn show_totals(page: &mut Part<'_>, led: &[Led]) {
    let total = |value: fn(&Totals) -> u64| led.iter().map(move |led| (labels(&led.model), value(&led.totals)));
    page.counters("steps", "Committed steps", total(|t| t.steps));
    page.counters("trained_tokens", "Tokens that trained", total(|t| t.trained_tokens));
    let help = "Tokens that would have trained besides if every call were a sequence of its own";
    page.counters("saved_tokens", help, total(|t| t.saved_tokens));
    let groups = led.iter().flat_map(|led| led.groups().map(|(how, n)| (with(&led.model, "use", how), n)));
    page.counters("groups", "Groups of episodes by what became of them", groups);
    let phases = led.iter().flat_map(|led| {
        let phases = led.totals.phases.iter();
        phases.map(move |(phase, seconds)| (with(&led.model, "phase", phase), seconds.clone()))
    });
    page.series("step_phase_seconds", "Time of a step's parts", phases);
}

/// The figures of each model's newest step and evaluation.
fn show_newest(page: &mut Part<'_>, led: &[Led]) {
    for (name, help, figure) in FIGURES {
        let values = led.iter().filter_map(|led| Some((labels(&led.model), figure(led.totals.trained.as_ref()?))));
        page.gauges(name, help, values);
    }
    let newest = led.iter().filter_map(|led| Some((&led.model, led.totals.newest.as_ref()?)));
    let rewards = newest.flat_map(|(model, step)| {
        step.metrics.reward.iter().map(move |(set, reward)| (with(model, "set", set), *reward))
    });
    page.gauges("reward", "Mean reward of the newest step's episodes", rewards);
    let heldout = led.iter().flat_map(|led| {
        let scores = led.state.jobs.iter().rev().find_map(|job: &JobState| Some(&job.evaluations.last()?.scores));
        scores.into_iter().flatten().map(move |(set, score)| (with(&led.model, "set", set), mean(score)))
    });
    page.gauges("heldout_reward", "Mean reward of the newest evaluation", heldout);
}

/// The mean over sampled episodes, or over greedy ones if there are no others.
fn mean(score: &EvalScore) -> f64 {
    if score.samples > 0 { score.mean } else { score.greedy_mean }
}
