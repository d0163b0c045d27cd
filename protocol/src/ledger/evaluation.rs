//! Evaluations before the first step, between steps and after the last: a fixed plan of places, each filled by one
//! rollout.

use super::leases::LeaseTarget;
use super::{AcceptedRollout, Admission, Ledger, Surplus};
use crate::assignment::EvalPhase;
use crate::control::{EvalScore, EvaluationCompleted};
use crate::ids::EpisodeId;
use crate::reward::Reward;
use crate::rollout::VerifiedRollout;
use crate::step::{RolloutFigures, RolloutStats};
use crate::time::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// Most names in each table of a set's [`RolloutStats`]: fewer than a step has, because all evaluations stay in the
/// model's state and travel with each status.
const EVAL_NAMES_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct EvalSlot {
    pub(super) set: usize,
    pub(super) index: u32,
    pub(super) greedy: bool,
    pub(super) attempts: u32,
    pub(super) running: Option<EpisodeId>,
    /// The agent's own reward, while judges are heard.
    pub(super) judging: Option<Reward>,
    pub(super) reward: Option<f32>,
    /// Whether the reward only stands in for a missing one.
    is_unscored: bool,
    /// The figures of the episode that took the place last.
    figures: RolloutFigures,
}

impl EvalSlot {
    /// Whether an episode has come for the place.
    pub(super) fn is_taken(&self) -> bool {
        self.reward.is_some() || self.judging.is_some()
    }
}

#[derive(Clone, Debug)]
pub(super) struct Evaluation {
    pub(super) phase: EvalPhase,
    pub(super) slots: Vec<EvalSlot>,
    /// When its first episode came in.
    pub(super) since: Option<Timestamp>,
}

impl Evaluation {
    /// The places that have the task and the sampling of `slot`.
    pub(super) fn of_same_task(&self, slot: usize) -> impl Iterator<Item = (usize, &EvalSlot)> {
        let key = |s: &EvalSlot| (s.set, s.index, s.greedy);
        let wanted = self.slots.get(slot).map(key);
        self.slots.iter().enumerate().filter(move |(_, s)| Some(key(s)) == wanted)
    }
}

/// The tasks of `count` episodes over a set of `len`: whole passes, then a random sample without replacement. Files are
/// often sorted by label or difficulty, so their first rows are no sample. It depends on no seed, so that the scores of
/// all evaluations and jobs compare.
pub(super) fn evaluated_tasks(len: u32, count: u32) -> impl Iterator<Item = u32> {
    let rest = count.checked_rem(len).unwrap_or(0);
    // The first steps of a Fisher–Yates shuffle, which stores only the places that it has changed.
    let mut moved = BTreeMap::new();
    let sample = (0..rest).map(move |i| {
        let hash = blake3::Hasher::new().update(b"starling/evaluated-tasks/1").update(&i.to_le_bytes()).finalize();
        let random = u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]));
        let other = i + u32::try_from(random % u64::from(len - i)).unwrap_or(0);
        let displaced = moved.get(&i).copied().unwrap_or(i);
        moved.insert(other, displaced).unwrap_or(other)
    });
    (0..len).cycle().take((count - rest) as usize).chain(sample)
}

impl Ledger {
    /// The running evaluation: its phase, the places that have a reward, all places, and the time since the first
    /// episode came in.
    #[must_use]
    pub fn evaluation_progress(&self) -> Option<(EvalPhase, u64, u64, Duration)> {
        let e = self.evaluation.as_ref()?;
        let done = e.slots.iter().filter(|s| s.reward.is_some()).count();
        let elapsed = e.since.map_or(Duration::ZERO, |since| self.now.since(since));
        Some((e.phase, done as u64, e.slots.len() as u64, elapsed))
    }

    pub(super) fn plan_evaluation(&mut self) {
        let spec = &self.job.spec;
        let due = |phase, asked| asked && self.job.evaluation(phase).is_none();
        let phase = if self.job.steps == 0 && due(EvalPhase::Start, spec.evaluate.at_start) {
            EvalPhase::Start
        } else if self.job.steps >= spec.steps && due(EvalPhase::End, spec.evaluate.at_end) {
            EvalPhase::End
        } else if self.job.steps > 0
            && self.job.steps < spec.steps
            && due(EvalPhase::Step(self.job.steps), spec.evaluate.every > 0)
            && self.job.steps.is_multiple_of(spec.evaluate.every)
        {
            EvalPhase::Step(self.job.steps)
        } else {
            self.evaluation = None;
            return;
        };
        let mut slots = Vec::new();
        for (set, tasks) in self.tasks.iter().enumerate().filter(|_| !spec.supervised) {
            let n = tasks.heldout.len().max(1);
            for (greedy, count) in [(false, spec.evaluate.samples), (true, spec.evaluate.greedy)] {
                slots.extend(evaluated_tasks(n, count).map(|index| EvalSlot {
                    set,
                    index,
                    greedy,
                    attempts: 0,
                    running: None,
                    judging: None,
                    reward: None,
                    is_unscored: false,
                    figures: RolloutFigures::default(),
                }));
            }
        }
        self.evaluation = Some(Evaluation { phase, slots, since: None });
    }

    pub(super) fn admit_eval(&mut self, v: VerifiedRollout, phase: EvalPhase, greedy: bool, slot: u32) -> Admission {
        let Some(e) = self.evaluation.as_mut().filter(|e| e.phase == phase) else {
            return Admission::Ignored(Surplus::EvaluationOver);
        };
        let Some(s) = e.slots.get_mut(slot as usize).filter(|s| s.greedy == greedy) else {
            return Admission::Invalid(format!("evaluation slot {slot}, greedy {greedy}: not in the plan"));
        };
        // A leader of release 0.3.0 has other tasks in the same places.
        if s.is_taken() || s.index != v.rollout.task.index {
            return Admission::Ignored(Surplus::EvaluationOver);
        }
        if v.oldest_version().is_some_and(|o| o != self.version) {
            return Admission::Ignored(Surplus::Stale);
        }
        e.since.get_or_insert(self.now);
        s.figures = (&v.rollout).into();
        if let Some(other) = s.running.take() {
            self.release_place(other);
        }
        let (own, is_unscored) = (v.rollout.reward.clone(), v.rollout.unscored);
        let rollout = AcceptedRollout::new(v, self.version);
        let judged = self.submit_evaluated(phase, slot, rollout);
        if let Some(s) = self.evaluation.as_mut().and_then(|e| e.slots.get_mut(slot as usize)) {
            s.is_unscored = is_unscored && !judged;
            if judged { s.judging = Some(own) } else { s.reward = Some(own.value()) }
        }
        Admission::Accepted
    }

    /// The scores of the running evaluation, once every place has its reward.
    #[must_use]
    pub fn finished_evaluation(&self) -> Option<EvaluationCompleted> {
        let e = self.evaluation.as_ref()?;
        if e.slots.iter().any(|s| s.reward.is_none()) {
            return None;
        }
        let score = |set: usize| {
            let of = |greedy: bool| -> Vec<f64> {
                let of_set = e.slots.iter().filter(|s| s.set == set && s.greedy == greedy);
                of_set.filter(|s| !s.is_unscored).filter_map(|s| s.reward.map(f64::from)).collect()
            };
            let (sampled, greedy) = (of(false), of(true));
            let mean = |v: &[f64]| if v.is_empty() { 0.0 } else { v.iter().sum::<f64>() / v.len() as f64 };
            let m = mean(&sampled);
            let n = sampled.len() as f64;
            let var = if n > 1.0 { sampled.iter().map(|r| (r - m).powi(2)).sum::<f64>() / (n - 1.0) } else { 0.0 };
            let only_greedy = self.job.spec.evaluate.samples == 0;
            let counted = e.slots.iter().filter(|s| s.set == set && s.greedy == only_greedy);
            EvalScore {
                samples: u32::try_from(sampled.len()).unwrap_or(u32::MAX),
                mean: m,
                ci95: if n > 0.0 { 1.96 * (var / n).sqrt() } else { 0.0 },
                greedy_samples: u32::try_from(greedy.len()).unwrap_or(u32::MAX),
                greedy_mean: mean(&greedy),
                pass_at: pass_at(&self.tried(e, set)),
                rollout_stats: Some(RolloutStats::of(counted.map(|s| &s.figures), EVAL_NAMES_MAX)),
                loss: None,
                teacher_kl: None,
            }
        };
        let scores = self.job.spec.tasks.iter().enumerate().map(|(i, t)| (t.name.clone(), score(i))).collect();
        Some(EvaluationCompleted { job: self.job.job, phase: e.phase, version: self.version, scores })
    }

    /// The number of sampled episodes of each task of a set, and the number of those that passed.
    fn tried(&self, e: &Evaluation, set: usize) -> Vec<(u32, u32)> {
        let mut tasks = BTreeMap::<u32, (u32, u32)>::new();
        for slot in e.slots.iter().filter(|s| s.set == set && !s.greedy && !s.is_unscored) {
            let (tried, passed) = tasks.entry(slot.index).or_default();
            *tried += 1;
            *passed += u32::from(slot.reward.is_some_and(|r| r >= self.job.spec.evaluate.pass_reward));
        }
        tasks.into_values().collect()
    }

    /// Ends the evaluation, whose scores are in the log now.
    pub fn handle_evaluated(&mut self, e: EvaluationCompleted) {
        self.job.evaluations.push(e);
        self.idle_since = Some(self.now);
        self.stops_early = self.job.stops_early();
        self.leases.retain(|l| matches!(l.place, LeaseTarget::Group(_)));
        self.plan_evaluation();
    }
}

/// pass@k from `(tried, passed)` of each task, for each power of two up to the smallest `tried`: the unbiased estimate
/// `1 − C(n − c, k)/C(n, k)`, averaged (Chen et al., arXiv:2107.03374 §2.1).
fn pass_at(tasks: &[(u32, u32)]) -> BTreeMap<u32, f64> {
    let least = tasks.iter().map(|(tried, _)| *tried).min().unwrap_or(0);
    let one = |k: u32, (n, c): (u32, u32)| {
        let all_fail: f64 = (n - c + 1..=n).map(|i| 1.0 - f64::from(k) / f64::from(i)).product();
        if n - c < k { 1.0 } else { 1.0 - all_fail }
    };
    let powers = std::iter::successors(Some(1_u32), |k| k.checked_mul(2)).take_while(|k| *k <= least);
    powers.map(|k| (k, tasks.iter().map(|t| one(k, *t)).sum::<f64>() / tasks.len() as f64)).collect()
}

#[cfg(test)]
mod tests {
    use super::{evaluated_tasks, pass_at};
    use std::collections::BTreeSet;

    #[test]
    fn an_evaluation_samples_the_whole_set_and_repeats_no_task_before_all_had_their_turn() {
        let sample: BTreeSet<u32> = evaluated_tasks(600, 256).collect();
        assert!(sample.len() == 256 && sample.last() < Some(&600));
        // Three standard deviations of the hypergeometric distribution, for a sorted and for an alternating set.
        for half in [sample.range(..300).count(), sample.iter().filter(|task| *task % 2 == 0).count()] {
            assert!(half.abs_diff(128) <= 18, "{half}");
        }
        for len in 1..40 {
            let mut turns = vec![0; len as usize];
            evaluated_tasks(len, 37).for_each(|task| turns[task as usize] += 1);
            assert!(turns.iter().sum::<u32>() == 37 && turns.iter().all(|n| n - 37 / len <= 1), "{turns:?}");
        }
        assert_eq!(evaluated_tasks(0, 5).count(), 0);
    }

    #[test]
    fn pass_at_k_is_the_chance_that_one_of_k_drawn_episodes_passed() {
        // Of four episodes one passed: one in four draws of one has it, and half of the pairs.
        let got = pass_at(&[(4, 1)]);
        assert!(
            (got[&1] - 0.25).abs() < 1e-12 && (got[&2] - 0.5).abs() < 1e-12 && (got[&4] - 1.0).abs() < 1e-12,
            "{got:?}"
        );
        let got = pass_at(&[(2, 0), (3, 3)]);
        assert_eq!(got.into_iter().collect::<Vec<_>>(), [(1, 0.5), (2, 0.5)]);
        assert!(pass_at(&[]).is_empty());
    }
}
