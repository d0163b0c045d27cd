//! The best of a job's evaluations, and early stopping.

use crate::control::{EvalScore, EvaluationCompleted, JobState};

impl EvalScore {
    /// The mean reward if each error of an agent, and each episode that reached a limit without a reward, counts as
    /// `limit_reward`. Otherwise a version could win by crashing its agent on the tasks that it cannot solve.
    fn mean_with_errors(&self, limit_reward: f32) -> f64 {
        let mean = if self.samples > 0 { self.mean } else { self.greedy_mean };
        let Some(stats) = &self.episode_stats else { return mean };
        let scored = stats.episodes.saturating_sub(stats.unscored) as f64;
        let errors = stats.errors() as f64;
        let lowered_by = f64::from(self.limit_reward.unwrap_or(limit_reward) - limit_reward);
        let lost = errors * (mean - f64::from(limit_reward)) + stats.limit_rewarded as f64 * lowered_by;
        mean - lost / (scored + errors).max(1.0)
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

    /// What `evaluation` is worth in a comparison with `rival`: its number of scored sets, and the sum of their scores.
    fn merit(&self, evaluation: &EvaluationCompleted, rival: &EvaluationCompleted) -> (usize, f64) {
        let ignores_reward = self.spec.teacher.as_ref().is_some_and(|teacher| teacher.alone);
        let of_set = |(set, score): (&String, &EvalScore)| match score
            .loss
            .or(score.teacher_kl.filter(|_| ignores_reward))
        {
            Some(loss) => -loss,
            None if self.spec.supervised || ignores_reward => f64::NEG_INFINITY,
            None => {
                // Both get the same value, since the default falls over a job and would favour the earlier version.
                let of_rival = rival.scores.get(set).and_then(|score| score.limit_reward);
                score.mean_with_errors(of_rival.into_iter().chain(score.limit_reward).reduce(f32::min).unwrap_or(0.0))
            }
        };
        // A set without any scored episode has the mean 0, which must not beat negative rewards.
        let scored = evaluation.scores.values().filter(|score| score.samples > 0 || score.greedy_samples > 0);
        // `max` turns NaN into the worst score.
        (scored.count(), evaluation.scores.iter().map(of_set).sum::<f64>().max(f64::NEG_INFINITY))
    }
}
