//! Evaluations before the first step, between steps and after the last one.

use super::Ledger;
use super::admission::{Admission, Surplus};
use super::judging::{JudgedPlace, Unjudged};
use super::state::evaluation::{Evaluation, EvaluationProgress};
use super::state::groups::AcceptedRollout;
use crate::assignment::EvalPhase;
use crate::control::EvaluationCompleted;
use crate::rollout::VerifiedRollout;

impl Ledger {
    /// How far the running evaluation has come; `None` if there is none.
    #[must_use]
    pub fn evaluation_progress(&self) -> Option<EvaluationProgress> {
        Some(self.evaluation.as_ref()?.progress(self.now))
    }

    /// Decides on the rollout for the slot with this `number` in the evaluation of `phase`.
    pub(super) fn admit_to_evaluation(
        &mut self,
        verified: VerifiedRollout,
        phase: EvalPhase,
        is_greedy: bool,
        number: u32,
    ) -> Admission {
        let has_judges = self.has_judges() && !verified.rollout.needs_limit_reward();
        let Some(evaluation) = self.evaluation.as_mut().filter(|evaluation| evaluation.phase() == phase) else {
            return Admission::Ignored(Surplus::EvaluationOver);
        };
        let Some(slot) = evaluation.slot(number as usize).filter(|slot| slot.is_greedy == is_greedy) else {
            return Admission::Invalid(format!("evaluation slot {number}, greedy {is_greedy}: not in the plan"));
        };
        // A leader of release 0.3.0 has other tasks in the same slots.
        if slot.is_closed() || slot.task.index != verified.rollout.task.index {
            return Admission::Ignored(Surplus::EvaluationOver);
        }
        if verified.oldest_version().is_some_and(|oldest| oldest != self.version) {
            return Admission::Ignored(Surplus::Stale);
        }
        let task = slot.task;
        let other_run = slot.running();
        evaluation.fill(self.now, number as usize, &verified.rollout, has_judges);
        if let Some(other_run) = other_run {
            self.release_slot(other_run);
        }
        if has_judges {
            let rollouts = vec![AcceptedRollout::new(verified, self.version)];
            self.unjudged.push_back(Unjudged { place: JudgedPlace::Evaluation(phase, number), task, rollouts });
        }
        Admission::Accepted
    }

    /// The scores of the running evaluation, once every slot has its result.
    #[must_use]
    pub fn finished_evaluation(&self) -> Option<EvaluationCompleted> {
        let evaluation = self.evaluation.as_ref().filter(|evaluation| evaluation.is_finished())?;
        let spec = &self.job.spec;
        let held_out = spec.tasks.iter().enumerate().filter(|(_, set)| set.heldout.is_some());
        let scores = held_out.map(|(number, set)| (set.name.clone(), evaluation.score(&self.job, number)));
        Some(EvaluationCompleted {
            job: self.job.job,
            phase: evaluation.phase(),
            version: self.version,
            scores: scores.collect(),
            step: self.job.run_steps(),
        })
    }

    /// Ends the evaluation, whose scores are in the log now.
    pub fn handle_evaluated(&mut self, completed: EvaluationCompleted) {
        self.job.add_evaluation(completed);
        self.stops_early = self.job.stops_early();
        self.stragglers.note_trainer_idle(self.now);
        self.leases.retain_those_of_groups();
        self.evaluation = Evaluation::plan(&self.job, &self.tasks);
    }
}
