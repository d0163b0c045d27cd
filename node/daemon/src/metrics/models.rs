//! Metrics of models. What a whole group agrees on is told by its leader only, so that sums over nodes are right.

use super::page::{Labels, Part};
use super::steps::Totals;
use crate::node::Node;
use starling_core::consensus::LeaderView;
use starling_protocol::control::{EvalScore, JobState, ModelState, StepMetrics};
use starling_protocol::ledger::LedgerCounts;
use starling_protocol::step::{EpisodeStats, RolloutStats};
use starling_protocol::volunteers::{Contribution, VolunteerStatus};
use starling_protocol::{ModelName, Timestamp};
use std::sync::Arc;
use std::time::Duration;

/// A figure of the newest step that trained: its name, what it is, and where it stands.
type Figure = (&'static str, &'static str, fn(&StepMetrics) -> f64);

const FIGURES: [Figure; 9] = [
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
    show_volunteers(page, node);
}

/// A leader has all of its volunteers. A volunteer has itself under other names, so that sums over nodes are right.
fn show_volunteers(page: &mut Part<'_>, node: &Node) {
    let of_model =
        |model: ModelName| node.core.model_status(&model).volunteers.into_iter().map(move |it| (model.clone(), it));
    let all = node.core.models().list().into_iter().map(|announced| announced.model).flat_map(of_model);
    let (own, others): (Vec<_>, Vec<_>) = all.partition(|(_, it)| it.node == node.core.node());
    for (name, who, all) in [("volunteer", "a volunteer", others), ("own_volunteer", "this volunteer", own)] {
        let labelled =
            |model, it: &VolunteerStatus, more| [with(model, "volunteer", it.node.short()), vec![more]].concat();
        let tokens = all.iter().flat_map(|(model, it)| {
            let Contribution { given, trained, refused } = it.tokens;
            let kinds =
                [("given", given), ("trained", trained), ("refused", refused), ("not_needed", it.tokens.not_needed())];
            kinds.map(|(kind, tokens)| (labelled(model, it, ("kind", kind.to_owned())), tokens))
        });
        page.counters(&format!("{name}_tokens"), &format!("Tokens of {who} in the running job"), tokens);
        let states = all.iter().map(|(model, it)| (labelled(model, it, ("state", it.state.to_string())), 1.0));
        page.gauges(&format!("{name}_state"), &format!("1 for the state that {who} is in"), states);
    }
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
    let mfu = led.iter().filter_map(|led| Some((labels(&led.model), led.totals.trained.as_ref()?.mfu)));
    // Only the built-in trainer measures it.
    page.gauges("mfu_ratio", "Share of the device's arithmetic that the optimizer used", mfu.filter(|it| it.1 > 0.0));
    let newest = led.iter().filter_map(|led| Some((&led.model, led.totals.newest.as_ref()?)));
    let stats = newest.clone().filter_map(|(model, step)| Some((labels(model), step.metrics.rollout_stats.as_ref()?)));
    show_stats(page, ("", "step"), &stats.collect::<Vec<_>>());
    let ends = newest.clone().flat_map(|(model, step)| by_end(labels(model), step.metrics.episode_stats.as_ref()));
    page.gauges("episode_end_ratio", "Share of the newest step's episodes with each end", ends);
    let rewards = newest.flat_map(|(model, step)| {
        step.metrics.reward.iter().map(move |(set, reward)| (with(model, "set", set), *reward))
    });
    page.gauges("reward", "Mean reward of the newest step's episodes", rewards);
    let scores = led.iter().flat_map(|led| {
        let scores = led.state.jobs.iter().rev().find_map(|job: &JobState| Some(&job.evaluations.last()?.scores));
        scores.into_iter().flatten().map(move |(set, score)| (with(&led.model, "set", set), score))
    });
    let with_episodes = scores.clone().filter(|(_, score)| score.samples > 0 || score.greedy_samples > 0);
    let heldout = with_episodes.map(|(labels, score)| (labels, mean(score)));
    page.gauges("heldout_reward", "Mean reward of the newest evaluation", heldout);
    let ends = scores.clone().flat_map(|(labels, score)| by_end(labels, score.episode_stats.as_ref()));
    page.gauges("heldout_episode_end_ratio", "Share of the newest evaluation's episodes with each end", ends);
    let stats = scores.filter_map(|(labels, score)| Some((labels, score.rollout_stats.as_ref()?)));
    show_stats(page, ("heldout_", "evaluation"), &stats.collect::<Vec<_>>());
}

fn by_end(labels: Labels, stats: Option<&EpisodeStats>) -> impl Iterator<Item = (Labels, f64)> {
    let shares = stats.into_iter().flat_map(EpisodeStats::end_shares);
    shares.map(move |(end, share)| ([labels.clone(), vec![("end", end.name().to_owned())]].concat(), share))
}

/// The means over the rollouts of the newest step or evaluation. Agents choose the names, so those are labels.
fn show_stats(page: &mut Part<'_>, (prefix, of): (&str, &str), all: &[(Labels, &RolloutStats)]) {
    let mut gauges = |name: &str, help: &str, values: fn(&RolloutStats) -> Vec<(Labels, f64)>| {
        let samples = all.iter().flat_map(|(labels, stats)| {
            values(stats).into_iter().map(move |(more, value)| ([labels.clone(), more].concat(), value))
        });
        page.gauges(&format!("{prefix}{name}"), &format!("{help} in the newest {of}"), samples);
    };
    fn by<'a, K: ToString>(label: &'static str, means: impl IntoIterator<Item = (K, &'a f64)>) -> Vec<(Labels, f64)> {
        means.into_iter().map(|(key, mean)| (vec![(label, key.to_string())], *mean)).collect()
    }
    gauges("completion_length_tokens", "Mean length of a completion", |s| vec![(Vec::new(), s.completion_length_mean)]);
    gauges("truncated_ratio", "Share of truncated completions", |s| vec![(Vec::new(), s.truncated_fraction)]);
    gauges("agent_metric", "Mean of a metric that agents reported", |s| by("name", &s.metrics));
    gauges("agent_reward", "Mean reward of an agent", |s| by("agent", &s.agent_rewards));
    gauges("turn_reward", "Mean reward of a turn", |s| by("turn", (1_u32..).zip(&s.turn_rewards)));
}

/// The mean over sampled episodes, or over greedy ones if there are no others.
fn mean(score: &EvalScore) -> f64 {
    if score.samples > 0 { score.mean } else { score.greedy_mean }
}

#[cfg(test)]
mod tests {
    use super::super::page::{Format, Page};
    use super::*;

    #[test]
    fn completion_lengths_and_the_agents_metrics_are_gauges() {
        let stats = RolloutStats {
            completions: 8,
            completion_length_mean: 12.5,
            truncated_fraction: 0.25,
            metrics: [("format \"ok\"".into(), 0.75)].into(),
            agent_rewards: [("critic".into(), 0.5)].into(),
            turn_rewards: vec![0.125],
        };
        let mut page = Page::default();
        show_stats(&mut page.ours(), ("", "step"), &[(labels(&ModelName::new("m").unwrap()), &stats)]);
        let text = page.text(Format::Plain).unwrap();
        assert_eq!(
            text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(),
            [
                r#"starling_completion_length_tokens{model="m"} 12.5"#,
                r#"starling_truncated_ratio{model="m"} 0.25"#,
                r#"starling_agent_metric{model="m",name="format \"ok\""} 0.75"#,
                r#"starling_agent_reward{model="m",agent="critic"} 0.5"#,
                r#"starling_turn_reward{model="m",turn="1"} 0.125"#,
            ]
        );
    }
}
