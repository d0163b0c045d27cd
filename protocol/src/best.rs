//! The best of a job's evaluations, and early stopping.

use crate::control::{EvalScore, EvaluationCompleted, JobState};
use std::cmp::Reverse;

impl EvalScore {
    /// The mean reward if every episode without a reward of its own counts as `limit_reward`. Otherwise a version could
    /// win by giving unreadable answers to the tasks that it cannot solve.
    fn compared_mean(&self, limit_reward: f32, counts_unscored: bool) -> f64 {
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

impl JobState {
    /// The evaluation with the highest mean over the task sets, and the earliest of equal ones. A set counts by its
    /// held-out reward; in a job that trains on no reward, by its negated loss or KL divergence from the teacher.
    #[must_use]
    pub fn best_evaluation(&self) -> Option<&EvaluationCompleted> {
        self.evaluations.get(self.best_index()?)
    }

    /// Whether `evaluate.patience` evaluations in a row were no better than the best one.
    #[must_use]
    pub fn stops_early(&self) -> bool {
        let patience = self.spec.evaluate.patience as usize;
        patience > 0 && self.best_index().is_some_and(|best| self.evaluations.len() - best > patience)
    }

    /// Each evaluation is compared with the best one before it, because only that one's weights are still pinned.
    fn best_index(&self) -> Option<usize> {
        (0..self.evaluations.len()).reduce(|best, next| {
            let former = &self.evaluations[best];
            let newer = &self.evaluations[next];
            if self.merit(newer, former) > self.merit(former, newer) { next } else { best }
        })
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
