//! Notes that a person should read before the curves.

use super::history::{JobHistory, Step};
use super::series::show;
use starling_api::step_notices::Learned;
use starling_protocol::step::{EpisodeStats, RolloutStats};
use starling_protocol::words::count;
use std::collections::BTreeMap;

/// The smallest share of truncated episodes that a line of text mentions.
const TRUNCATED_SHOWN_FROM: f64 = 0.1;

/// Tone of a note.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    /// All is well.
    Holds,
    /// Something deserves a look.
    Look,
    /// A promise did not hold.
    Broken,
}

/// A few sentences above the curves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Note {
    /// The note's tone.
    pub(crate) tone: Tone,
    /// The note's subject, in bold.
    pub(crate) head: String,
    /// The note's other sentences.
    pub(crate) text: String,
}

/// Notes that follow from the steps themselves.
pub(super) fn of_steps(history: &JobHistory) -> Vec<Note> {
    let look = |head: String, text: &str| Note { tone: Tone::Look, head, text: text.into() };
    let all = history.steps.len();
    let like = |what: Learned| history.steps.iter().filter(|s| s.learned(history.group_size) == what).count();
    let mut notes = Vec::new();
    let equal = like(Learned::AllEqual);
    // A few such steps are normal in every job.
    if equal * 10 >= all && equal > 0 {
        let newest = history.steps.iter().rfind(|s| s.learned(history.group_size) == Learned::AllEqual);
        let advice =
            newest.and_then(|s| Some(format!("In step {}, {}.", s.step, s.metrics.equal_rewards_cause?.advice())));
        notes.push(look(
            format!("{equal} of {} trained nothing: the rewards of each group were all equal.", steps(all)),
            advice.as_deref().unwrap_or(
                "A model learns from tasks on which some of its episodes do better than others. Where all fail, easier tasks or a \
                 reward for a part of the way help; where all succeed, harder tasks.",
            ),
        ));
    }
    let without_calls = like(Learned::NoCalls);
    if without_calls > 0 {
        notes.push(look(
            format!("{without_calls} of {} trained nothing: the agent never asked the model.", steps(all)),
            "An agent finds the model's address and its key in OPENAI_BASE_URL and OPENAI_API_KEY.",
        ));
    }
    let masked = like(Learned::Masked);
    if masked > 0 {
        notes.push(look(
            format!("{masked} of {} trained nothing: every episode with an advantage was masked.", steps(all)),
            "Raise the limit that these episodes reach, or take its end out of `episode.mask`.",
        ));
    }
    if let Some((step, dropped)) =
        history.steps.iter().rev().find_map(|s| Some((s.step, s.metrics.reward_drop.as_ref()?)))
    {
        notes.push(look("The reward fell far below its earlier best.".into(), &format!("By step {step}, {dropped}.")));
    }
    let left_out = like(Learned::LeftOut);
    if left_out > 0 {
        notes.push(look(
            format!("{left_out} of {} trained nothing: the trainer could not take the batch.", steps(all)),
            "The log of the model's leader shows why.",
        ));
    }
    let cause = |s: &Step| s.metrics.left_out.map(|it| it.to_string()).or_else(|| s.metrics.images.as_ref()?.warning());
    let incomplete = history.steps.iter().filter_map(|s| Some((s.step, cause(s)?)));
    if let Some((step, left_out)) = incomplete.clone().next_back() {
        notes.push(look(
            format!("{} of {} left samples out.", incomplete.count(), steps(all)),
            &format!("Step {step}: {left_out}."),
        ));
    }
    let alarms: Vec<&Step> = history.steps.iter().filter(|s| s.metrics.mismatch_alarm.is_some()).collect();
    if let (Some(first), Some(newest)) = (alarms.first(), alarms.last()) {
        notes.push(look(
            format!("{} of {} raised the alarm on the mismatch, from step {} on.", alarms.len(), steps(all), first.step),
            &format!(
                "There the trained model was further from the one that sampled than the job allows: {} nats a token in step {}. \
                 Where the reward falls after it, a lower learning rate helps.",
                show(newest.metrics.mismatch_kl),
                newest.step
            ),
        ));
    }
    notes.extend(engines(history));
    notes
}

/// Which engines sampled and trained.
fn engines(history: &JobHistory) -> Option<Note> {
    let (mut trainers, mut samplers) = (BTreeMap::<&str, usize>::new(), BTreeMap::<&str, u64>::new());
    for engines in history.steps.iter().filter_map(|step| step.metrics.engines.as_ref()) {
        *trainers.entry(&engines.trainer).or_default() += 1;
        engines.samplers.iter().for_each(|(class, completions)| *samplers.entry(class).or_default() += completions);
    }
    let trainers: Vec<_> = trainers.into_iter().map(|(name, n)| format!("{name} ({})", steps(n))).collect();
    let samplers: Vec<_> =
        samplers.into_iter().map(|(class, n)| format!("{class} ({})", count(n, "completion"))).collect();
    let text = format!("Trainers: {}. Samplers, by numeric class: {}.", trainers.join(", "), samplers.join(", "));
    (!samplers.is_empty()).then(|| Note { tone: Tone::Holds, head: "Engines.".into(), text })
}

/// The share of episodes with a truncated completion in words, if it is large enough to matter. Steps of older releases
/// count only completions.
pub(crate) fn truncated(episodes: Option<&EpisodeStats>, completions: Option<&RolloutStats>) -> Option<String> {
    let share = episodes.map(EpisodeStats::truncated_fraction).or(completions.map(|stats| stats.truncated_fraction))?;
    (share >= TRUNCATED_SHOWN_FROM).then(|| format!("{:.0} % truncated", 100.0 * share))
}

/// `1 step`, `7 steps`.
pub(super) fn steps(count: usize) -> String {
    if count == 1 { "1 step".into() } else { format!("{count} steps") }
}
