//! From rollouts to training samples, and to the figures of a step.

mod grammar;

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_compute::{CheckedTokens, Sample, StepReport};
use starling_protocol::algorithm::{AlgorithmSpec, Objective};
use starling_protocol::control::StepMetrics;
use starling_protocol::credit::Credit;
use starling_protocol::deployment::{BundleId, Trained};
use starling_protocol::image::spans_before;
use starling_protocol::judge::Judging;
use starling_protocol::ledger::{AcceptedRollout, TrainingBatch};
use starling_protocol::planted::{self, Bug};
use starling_protocol::rollout::{Rollout, Turn};
use starling_protocol::step::{EqualRewardsCause, NAMES_MAX, RolloutFigures, RolloutStats, StepEngines, most_frequent};
use starling_protocol::timeline::fork_causes;
use starling_protocol::{NodeId, PolicyVersion};

use super::volunteers::Unproven;

/// The batch as the engine takes it: one sample per timeline, each with its episode's number and its tokens'
/// advantages. Groups without advantages, masked rollouts and timelines without trained tokens carry no gradient and are
/// left out; so are, for the supervised objective, rollouts that are not better than their group.
/// The tokens of `volunteers` are checked.
pub(super) fn samples_of(batch: &TrainingBatch, algorithm: &AlgorithmSpec, volunteers: &Unproven) -> Vec<Sample> {
    let only_better = algorithm.objective == Objective::Supervised;
    let of_episode = |(episode, (accepted, credit)): (u64, (&AcceptedRollout, &Credit))| {
        samples_of_rollout(&accepted.rollout, credit, only_better, (episode, batch.version.steps()), volunteers)
    };
    (0..).zip(scored(batch)).flat_map(of_episode).collect()
}

/// Timelines that need no gradient, but whose check shortens a volunteer's trial. Without them a trial would last for
/// dozens of steps in a job whose groups mostly have equal rewards. `tokens_left` is what each trial still lacks.
pub(super) fn samples_for_trials(batch: &TrainingBatch, mut tokens_left: BTreeMap<NodeId, u64>) -> Vec<Sample> {
    let mut samples = Vec::new();
    let without_gradient = batch.groups.iter().filter(|group| group.advantages.is_none());
    for AcceptedRollout { rollout, .. } in without_gradient.flat_map(|group| &group.rollouts) {
        tokens_left.retain(|_, left| *left > 0);
        // Only the images of groups that train are fetched.
        if tokens_left.is_empty() || !rollout.timelines.images().is_empty() {
            continue;
        }
        let on_trial = tokens_left.keys().copied().collect();
        for mut sample in
            samples_of_rollout(rollout, &Credit::Episode(0.0), false, (0, batch.version.steps()), &on_trial)
        {
            sample.checked.retain(|part| !part.is_vouched);
            for part in &sample.checked {
                tokens_left.entry(part.server).and_modify(|left| *left = left.saturating_sub(part.tokens.len() as u64));
            }
            if !sample.checked.is_empty() {
                samples.push(Sample { episode: None, is_check_only: true, ..sample });
            }
        }
    }
    samples
}

/// The samples of the episode with this number, for a trainer that has made `version` steps.
pub(super) fn samples_of_rollout(
    rollout: &Rollout,
    credit: &Credit,
    only_better: bool,
    (episode, version): (u64, u64),
    volunteers: &Unproven,
) -> Vec<Sample> {
    let sources: Vec<Arc<str>> = rollout.grammars.iter().map(|grammar| Arc::from(&*grammar.source)).collect();
    let mut samples = Vec::new();
    for (i, t) in rollout.timelines.one_by_one().enumerate() {
        let (advantage, token_advantages) = advantages(rollout, i, t.tokens.len(), credit);
        let mut loss_mask = t.loss_mask.clone();
        let mut constrained: Vec<_> =
            turns_in(rollout, i).filter_map(|turn| grammar::completion_of(rollout, turn, &sources)).collect();
        if only_better {
            let better = |at: usize| token_advantages.get(at).copied().unwrap_or(advantage) > 0.0;
            loss_mask.iter_mut().enumerate().for_each(|(at, trains)| *trains &= better(at));
            constrained.retain(|completion| better(completion.tokens.end - 1));
        }
        // Under a grammar the replay decides which tokens train, whatever their server marked as forced.
        let mut may_train = loss_mask.clone();
        for completion in &constrained {
            may_train[completion.tokens.clone()][completion.context_len..].fill(true);
        }
        // Tokens behind the last trained one have no gradient.
        let Some(last) = may_train.iter().rposition(|trains| *trains) else { continue };
        let len = last + 1;
        loss_mask.truncate(len);
        let behind = |v: &PolicyVersion| {
            u32::try_from(version.saturating_sub(rollout.sampled_by(*v).steps())).unwrap_or(u32::MAX)
        };
        let staleness = t.policy_versions.iter().zip(&may_train[..len]).map(|(v, m)| if *m { behind(v) } else { 0 });
        let (mut behaviour_logprobs, mut temperatures) = behaviour(rollout, i, t.behaviour_logprobs.clone());
        let mut checked = Vec::new();
        for (tokens, temperature) in
            checked_tokens(rollout, i, volunteers).filter(|_| !planted::has(Bug::SkipTokenCheck))
        {
            // A false log-probability could switch a token's gradient off through the clip.
            behaviour_logprobs[tokens.tokens.clone()].fill(0.0);
            temperatures[tokens.tokens.clone()].fill(temperature);
            checked.push(tokens);
        }
        behaviour_logprobs.truncate(len);
        temperatures.truncate(len);
        samples.push(Sample {
            tokens: t.tokens[..len].to_vec(),
            staleness: staleness.collect(),
            loss_mask,
            behaviour_logprobs,
            temperatures,
            advantage,
            token_advantages: token_advantages.into_iter().take(len).collect(),
            episode: Some(episode),
            checked,
            is_check_only: false,
            images: spans_before(&t.images, len).to_vec(),
            constrained,
            masks: Vec::new(),
        });
    }
    samples
}

fn turns_in(rollout: &Rollout, timeline: usize) -> impl Iterator<Item = &Turn> {
    rollout.turns.iter().filter(move |turn| turn.timeline as usize == timeline)
}

/// The parts of a timeline that `volunteers` sampled or that a client vouched for, each with its temperature.
fn checked_tokens<'a>(
    rollout: &'a Rollout,
    timeline: usize,
    volunteers: &'a Unproven,
) -> impl Iterator<Item = (CheckedTokens, f32)> + 'a {
    turns_in(rollout, timeline).flat_map(|turn| {
        turn.parts().filter_map(|(tokens, receipt)| {
            let server = receipt.server();
            let is_vouched = receipt.vouched_for.is_some();
            let position = u32::try_from(tokens.start - turn.prompt_len as usize).unwrap_or(u32::MAX);
            let checked = CheckedTokens { tokens, server, seed: receipt.draw.seed, position, is_vouched };
            (is_vouched || volunteers.contains(&server)).then_some((checked, receipt.draw.temperature))
        })
    })
}

/// The behaviour logprob of each token of a timeline, and the temperature at which it holds. The loss takes every policy
/// at that temperature, so that no ratio compares two.
fn behaviour(rollout: &Rollout, timeline: usize, mut logprobs: Vec<f32>) -> (Vec<f32>, Vec<f32>) {
    let mut temperatures = vec![1.0; logprobs.len()];
    for (span, receipt) in turns_in(rollout, timeline).flat_map(Turn::parts) {
        let Some((temperature, tempered)) = receipt.tempered() else { continue };
        for (at, logprob) in span.zip(tempered) {
            (logprobs[at], temperatures[at]) = (*logprob, temperature);
        }
    }
    (logprobs, temperatures)
}

/// The advantage of all trained tokens of a timeline, or of each.
fn advantages(rollout: &Rollout, timeline: usize, len: usize, credit: &Credit) -> (f32, Vec<f32>) {
    let of_turns = match credit {
        Credit::Episode(advantage) => return (*advantage, Vec::new()),
        Credit::Turns(of_turns) => of_turns,
    };
    let mut of_tokens = vec![0.0; len];
    let turns = rollout.turns.iter().zip(of_turns).filter(|(turn, _)| turn.timeline as usize == timeline);
    for (turn, advantage) in turns {
        // Turns may overlap where they do not train.
        of_tokens[turn.receipted()].fill(*advantage);
    }
    (0.0, of_tokens)
}

/// The rollouts that train, each with its advantages.
pub(super) fn scored(batch: &TrainingBatch) -> impl Iterator<Item = (&AcceptedRollout, &Credit)> {
    let with_advantages = batch.groups.iter().flat_map(|g| g.rollouts.iter().zip(g.advantages.iter().flatten()));
    with_advantages.filter(|(accepted, _)| !accepted.rollout.masked)
}

/// The mean score of each judge.
pub(crate) fn judged_means(batch: &TrainingBatch, judging: &Judging) -> BTreeMap<String, f64> {
    let scores = batch.scores();
    let mean = |judge: usize| {
        scores.iter().filter_map(|of| of.get(judge)).copied().map(f64::from).sum::<f64>() / scores.len() as f64
    };
    let judges = judging.judges.iter().enumerate().filter(|_| !scores.is_empty());
    judges.map(|(i, judge)| (judge.name.clone(), mean(i))).collect()
}

/// The figures of the batch and its step; times and the alarm are added by the caller. `context_len` is the model's.
pub(crate) fn metrics_of(batch: &TrainingBatch, r: &StepReport, context_len: usize) -> StepMetrics {
    let mut sums: BTreeMap<String, (f64, u64)> = BTreeMap::new();
    let mut episodes = BTreeMap::new();
    // The ledger admits only rollouts of the history that is trained, so counts of steps compare.
    let steps_since = |v: PolicyVersion| batch.version.steps().saturating_sub(v.steps());
    let mut agents: BTreeMap<BundleId, Trained> = BTreeMap::new();
    let (mut staleness_max, mut staleness_sum, mut sampled) = (0, 0, 0u64);
    let (mut tokens, mut alone) = (0u64, 0u64);
    let (mut timelines, mut forks) = (0, BTreeMap::new());
    for r in batch.groups.iter().flat_map(|g| &g.rollouts) {
        *episodes.entry(r.rollout.task.set.clone()).or_default() += 1;
        if let Some(reward) = r.rollout.score() {
            let (sum, scored) = sums.entry(r.rollout.task.set.clone()).or_default();
            *sum += f64::from(reward);
            *scored += 1;
        }
        if let Some(bundle) = r.rollout.bundle {
            let of_agent = agents.entry(bundle).or_default();
            of_agent.episodes += 1;
            of_agent.reward_sum += f64::from(r.rollout.reward.value());
        }
        staleness_max = staleness_max.max(steps_since(r.rollout.sampled_by(r.oldest_version)));
        timelines += r.rollout.timelines.len() as u64;
        for (cause, n) in fork_causes(&r.rollout) {
            *forks.entry(cause).or_default() += n;
        }
        for version in r.rollout.timelines.trained_versions() {
            staleness_sum += steps_since(r.rollout.sampled_by(version));
            sampled += 1;
        }
    }
    for (r, _) in scored(batch) {
        tokens += r.rollout.timelines.lengths().sum::<usize>() as u64;
        alone += r.rollout.turns.iter().map(|t| u64::from(t.prompt_len) + u64::from(t.completion_len)).sum::<u64>();
    }
    let figures: Vec<RolloutFigures> =
        batch.groups.iter().flat_map(|g| &g.rollouts).map(|r| (&r.rollout).into()).collect();
    let uninformative = batch.groups.iter().filter(|g| g.advantages.is_none());
    let uninformative: Vec<Vec<&Rollout>> =
        uninformative.map(|g| g.rollouts.iter().map(|r| &r.rollout).collect()).collect();
    StepMetrics {
        reward: sums.iter().map(|(k, (s, n))| (k.clone(), s / (*n as f64))).collect(),
        episodes,
        agents,
        groups_uninformative: uninformative.len() as u64,
        trained_tokens: r.trained_tokens,
        loss: r.loss,
        grad_norm: r.grad_norm,
        learning_rate: r.learning_rate,
        clip_fraction: r.clip_fraction,
        masked_fraction: r.masked_fraction,
        correction_weight: r.correction_weight,
        ratios_out_of_range: r.ratios_out_of_range,
        mismatch_kl: r.mismatch_kl,
        update_kl: r.update_kl,
        reference_kl: r.reference_kl,
        entropy: r.entropy,
        loss_formula: r.loss_formula.clone(),
        advantage_formula: batch.advantage_lines.means(),
        staleness_max,
        staleness_mean: staleness_sum as f64 / sampled.max(1) as f64,
        timelines,
        fork_causes: most_frequent(forks, NAMES_MAX, |count| *count),
        tokens,
        tokens_saved: alone.saturating_sub(tokens),
        tokens_shared: r.tokens_shared,
        mfu: r.mfu,
        rollout_stats: Some(RolloutStats::of(figures.iter(), NAMES_MAX)),
        equal_rewards_cause: EqualRewardsCause::of(&uninformative, context_len),
        left_out: r.left_out,
        images: r.images.clone(),
        grammar: grammar::figures_of(batch, &r.grammar),
        ..StepMetrics::default()
    }
}

/// The engines behind a batch that `trainer` has trained on.
pub(super) fn engines_of(batch: &TrainingBatch, trainer: &str) -> StepEngines {
    /// Servers choose the names of their classes, and a step stays in the log.
    const CLASS_LEN_BYTES_MAX: usize = 128;
    let mut samplers = BTreeMap::<String, u64>::new();
    let turns = batch.groups.iter().flat_map(|g| &g.rollouts).flat_map(|r| &r.rollout.turns);
    for class in turns.filter_map(|turn| Some(&turn.receipt.as_ref()?.receipt.draw.numeric_class)) {
        if (1..=CLASS_LEN_BYTES_MAX).contains(&class.len()) {
            *samplers.entry(class.clone()).or_default() += 1;
        }
    }
    StepEngines { trainer: trainer.to_owned(), samplers: most_frequent(samplers, NAMES_MAX, |count| *count) }
}

#[cfg(test)]
#[path = "batch_tests.rs"]
mod tests;
