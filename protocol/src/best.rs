//! The best of a run's evaluations, and early stopping.

use crate::codec::encode;
use crate::control::{EvalScore, EvaluationCompleted, JobState};
use crate::ids::Hash;
use crate::job::JobSpec;
use crate::run::Run;
use crate::script::ScriptSettings;
use serde::Serialize;
use std::cmp::Reverse;

impl EvalScore {
    /// The mean reward if every episode without a reward of its own counts as `limit_reward`. Otherwise a version could
    /// win by giving unreadable answers to the tasks that it cannot solve.
    pub(crate) fn compared_mean(&self, limit_reward: f32, counts_unscored: bool) -> f64 {
        let mean = if self.samples > 0 { self.mean } else { self.greedy_mean };
        let Some(stats) = &self.episode_stats else { return mean };
        let (mean, left_out, substituted) = match self.mean_with_unscored {
            Some(mean) => (mean, 0, stats.limit_rewarded.saturating_add(stats.unscored)),
            None => (mean, stats.unscored, stats.limit_rewarded),
        };
        let scored = stats.episodes.saturating_sub(left_out) as f64;
        let missing = stats.retried().saturating_add(if counts_unscored { left_out } else { 0 }) as f64;
        let lowered_by = f64::from(self.limit_reward.unwrap_or(limit_reward) - limit_reward);
        let lost = missing * (mean - f64::from(limit_reward)) + substituted as f64 * lowered_by;
        mean - lost / (scored + missing).max(1.0)
    }

    /// The episodes whose agent gave no reward.
    fn without_own_reward(&self) -> u64 {
        self.episode_stats.as_ref().map_or(0, |stats| stats.limit_rewarded.saturating_add(stats.unscored))
    }
}

impl JobSpec {
    /// Whether the scores of this job and of `other` measure the same.
    #[must_use]
    pub fn is_scored_like(&self, other: &Self) -> bool {
        self.scoring() == other.scoring()
    }

    /// Jobs with the same hash are [scored alike](JobSpec::is_scored_like).
    pub(crate) fn scoring_hash(&self) -> Hash {
        Hash::of(&encode(&self.scoring()))
    }

    fn scoring(&self) -> impl PartialEq + Serialize {
        let held_out = self.tasks.iter().filter(|set| set.heldout.is_some());
        let sets: Vec<_> = held_out.map(|set| (&set.name, &set.heldout, set.own.sampling)).collect();
        let script = self.script.as_deref().cloned().unwrap_or_default();
        let script = ScriptSettings { concurrency: None, max_error_rate: None, ..script };
        let measures = (self.sampling, self.evaluate.samples, self.evaluate.greedy, self.supervised);
        let teacher = self.teacher.as_ref().filter(|teacher| teacher.alone).map(|it| &it.model);
        (sets, script, measures, teacher, &self.episode, &self.judging, &self.roles)
    }
}

impl Run<'_> {
    /// The run's jobs, divided wherever the scores begin to measure something else.
    pub(crate) fn comparisons(&self) -> Vec<Vec<&JobState>> {
        let jobs: Vec<_> = self.jobs().collect();
        jobs.chunk_by(|a, b| a.spec.is_scored_like(&b.spec)).map(<[_]>::to_vec).collect()
    }

    /// How many of its newest evaluations measure the same.
    pub(crate) fn comparable_evaluations(&self) -> u64 {
        let counts =
            self.comparisons().into_iter().map(|jobs| jobs.iter().map(|job| job.evaluations.len() as u64).sum());
        counts.rev().find(|count| *count > 0).unwrap_or_default()
    }

    /// The best evaluation of each comparison that has any, with its step.
    fn best_evaluations(&self) -> Vec<(u64, &EvaluationCompleted)> {
        let best = self.comparisons().into_iter().filter_map(|jobs| {
            jobs.iter().fold(None, |best: Option<(u64, &EvaluationCompleted)>, job| {
                let own = job.evaluations.best_after(best.map(|(_, it)| it), |a, b| job.is_better(a, b));
                own.map(|it| (job.step_of(it.phase), it)).or(best)
            })
        });
        best.collect()
    }

    /// The steps with the best score, one for each way in which the run was scored.
    #[must_use]
    pub fn best_steps(&self) -> Vec<u64> {
        self.best_evaluations().into_iter().map(|(step, _)| step).collect()
    }

    /// The step whose evaluation has the highest mean over the task sets, and the earliest of equal ones. A set counts by
    /// its held-out reward; in a job that trains on no reward, by its negated loss or KL divergence from the teacher. Only
    /// the newest evaluation and those that are scored like it count.
    #[must_use]
    pub fn best_step(&self) -> Option<u64> {
        self.best_steps().pop()
    }

    /// Whether the version with which `job` begins is to be evaluated.
    pub(crate) fn wants_evaluation_before(&self, job: &JobState) -> bool {
        let comparison = self.comparisons().into_iter().find(|jobs| jobs.iter().any(|other| other.job == job.job));
        let scored = comparison.iter().flatten().flat_map(|it| it.evaluations.iter().map(|e| it.step_of(e.phase)));
        let (scored, step): (Vec<u64>, _) = (scored.collect(), job.spec.steps_before());
        let is_due = step > self.first_step() && step.is_multiple_of(job.spec.evaluate.every);
        job.spec.evaluate.at_start && scored.is_empty() || is_due && !scored.contains(&step)
    }
}

impl JobState {
    /// Whether `evaluate.patience` evaluations in a row were no better than this job's best one. Those of the jobs that it
    /// resumes do not count, or a run that has stopped early would stop again at once. A job with a gate counts
    /// [its failures](JobState::has_failed_gate) instead.
    #[must_use]
    pub fn stops_early(&self) -> bool {
        let (patience, all) = (self.spec.evaluate.patience as usize, &self.evaluations);
        let best =
            || (0..all.len()).reduce(|best, next| if self.is_better(&all[next], &all[best]) { next } else { best });
        patience > 0 && self.spec.feedback.is_none() && best().is_some_and(|best| all.len() - best > patience)
    }

    /// Each evaluation is compared with the best one before it, because only that one's weights are still kept.
    fn is_better(&self, newer: &EvaluationCompleted, former: &EvaluationCompleted) -> bool {
        self.merit(newer, former) > self.merit(former, newer)
    }

    /// What `evaluation` is worth in a comparison with `rival`: its number of scored sets, the sum of their scores, and
    /// how few episodes failed, since `limit_reward` equals every reward if all are the same and not positive.
    fn merit(&self, evaluation: &EvaluationCompleted, rival: &EvaluationCompleted) -> (usize, f64, Reverse<u64>) {
        // Two stored evaluations without this mean keep their order, because only the winner's weights are left.
        let mut scores = evaluation.scores.values().chain(rival.scores.values());
        let counts_unscored = scores.any(|score| score.mean_with_unscored.is_some());
        let ignores_reward = self.spec.teacher.as_ref().is_some_and(|teacher| teacher.alone);
        let of_set =
            |(set, score): (&String, &EvalScore)| match score.loss.or(score.teacher_kl.filter(|_| ignores_reward)) {
                Some(loss) => -loss,
                None if self.spec.supervised || ignores_reward => f64::NEG_INFINITY,
                None => {
                    // Both get the same value, since the default falls over a job and would favour the earlier version.
                    let of_rival = rival.scores.get(set).and_then(|score| score.limit_reward);
                    let lowest = of_rival.into_iter().chain(score.limit_reward).reduce(f32::min);
                    score.compared_mean(lowest.unwrap_or(0.0), counts_unscored)
                }
            };
        // A set without any scored episode has the mean 0, which must not beat negative rewards.
        let scored = evaluation.scores.values().filter(|score| score.samples > 0 || score.greedy_samples > 0);
        // `max` turns NaN into the worst score.
        let sum = evaluation.scores.iter().map(of_set).sum::<f64>().max(f64::NEG_INFINITY);
        let failed = evaluation.scores.values().map(EvalScore::without_own_reward).fold(0, u64::saturating_add);
        (scored.count(), sum, Reverse(if counts_unscored { failed } else { 0 }))
    }
}
