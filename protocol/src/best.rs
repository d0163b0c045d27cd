//! The best of a job's evaluations, and early stopping.

use crate::control::{EvalScore, EvaluationCompleted, JobState};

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

    fn best_index(&self) -> Option<usize> {
        let ignores_reward = self.spec.teacher.as_ref().is_some_and(|teacher| teacher.alone);
        let of_set = |score: &EvalScore| match score.loss.or(score.teacher_kl.filter(|_| ignores_reward)) {
            Some(loss) => -loss,
            None if self.spec.supervised || ignores_reward => f64::NEG_INFINITY,
            None if score.samples > 0 => score.mean,
            None => score.greedy_mean,
        };
        // `max` turns NaN into the worst score.
        let merit = |e: &EvaluationCompleted| e.scores.values().map(of_set).sum::<f64>().max(f64::NEG_INFINITY);
        // A set without any scored episode has the mean 0, which must not beat negative rewards.
        let scored =
            |e: &EvaluationCompleted| e.scores.values().filter(|s| s.samples > 0 || s.greedy_samples > 0).count();
        let merits = self.evaluations.iter().map(|e| (scored(e), merit(e))).enumerate();
        merits.rev().max_by(|(_, a), (_, b)| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))).map(|(index, _)| index)
    }
}
