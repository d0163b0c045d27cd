//! Whole groups and episodes of evaluations that judges must score before they count.

use super::{AcceptedRollout, Ledger, TaskPlace};
use crate::assignment::EvalPhase;
use crate::ids::GroupId;
use crate::judge::Scores;

/// The place where judged episodes count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JudgedPlace {
    /// A whole group.
    Group(GroupId),
    /// One episode in the plan of an evaluation: the phase, and the number of the slot.
    Evaluation(EvalPhase, u32),
}

/// Episodes of one task that judges are to score.
#[derive(Clone, Debug, PartialEq)]
pub struct Unjudged {
    /// The group or the slot that waits for the scores.
    pub place: JudgedPlace,
    /// The task, whose line the judges see.
    pub task: TaskPlace,
    /// All rollouts of a group, or the one of an evaluation's slot.
    pub rollouts: Vec<AcceptedRollout>,
}

impl Ledger {
    pub(super) fn has_judges(&self) -> bool {
        !self.job.spec.judging.judges.is_empty()
    }

    /// Whether a whole group waits for judges.
    pub(super) fn is_judging(&self) -> bool {
        let rules = self.groups.rules();
        self.groups.values().any(|group| rules.is_whole(group) && !rules.is_ready(group))
    }

    /// Queues a group that became whole for the judges, if the job has any.
    pub(super) fn queue_for_judges(&mut self, id: GroupId) {
        let Some(group) = self.groups.get(id).filter(|group| self.has_judges() && !group.is_judged) else { return };
        let rollouts = group.rollouts.values().cloned().collect();
        self.unjudged.push_back(Unjudged { place: JudgedPlace::Group(id), task: group.task_place(), rollouts });
    }

    /// The next episodes to be judged. The caller reports their scores, or that there are none, by
    /// [`Ledger::handle_judged`].
    pub fn take_unjudged(&mut self) -> Option<Unjudged> {
        while let Some(next) = self.unjudged.pop_front() {
            let is_wanted = match next.place {
                JudgedPlace::Group(id) => self.groups.get(id).is_some(),
                JudgedPlace::Evaluation(phase, _) => self.evaluation.as_ref().is_some_and(|it| it.phase() == phase),
            };
            if is_wanted {
                return Some(next);
            }
        }
        None
    }

    /// Takes the judges' scores of each episode of `judged`, in their order. Without scores the episodes are dropped,
    /// and others run instead. Scores of groups that were dropped or have other episodes by now are ignored.
    pub fn handle_judged(&mut self, judged: &Unjudged, scores: Option<Vec<Scores>>) {
        match judged.place {
            JudgedPlace::Group(id) => self.score_group(id, &judged.rollouts, scores),
            JudgedPlace::Evaluation(phase, number) => {
                self.score_evaluation_slot(phase, number, scores.and_then(|scores| scores.into_iter().next()));
            }
        }
    }

    fn score_group(&mut self, id: GroupId, judged: &[AcceptedRollout], scores: Option<Vec<Scores>>) {
        let judged_ids = judged.iter().map(|accepted| &accepted.id);
        if !self.groups.get(id).is_some_and(|group| group.rollouts.keys().eq(judged_ids)) {
            return;
        }
        let Some(scores) = scores else {
            self.groups.remove(id);
            self.counts.unjudged += judged.len() as u64;
            return;
        };
        self.groups.update(id, |group| {
            for (accepted, scores) in group.rollouts.values_mut().zip(scores) {
                accepted.rollout.reward = self.job.spec.judging.reward(&accepted.rollout.reward, &scores);
                accepted.rollout.unscored = false;
                accepted.scores = scores;
            }
            group.is_judged = true;
        });
        self.give_limit_rewards(id);
    }

    fn score_evaluation_slot(&mut self, phase: EvalPhase, number: u32, scores: Option<Scores>) {
        let evaluation = self.evaluation.as_mut().filter(|evaluation| evaluation.phase() == phase);
        let Some(slot) = evaluation.and_then(|evaluation| evaluation.slot_mut(number as usize)) else { return };
        let Some(own_reward) = slot.awaiting_judges() else { return };
        let reward = scores.map(|scores| self.job.spec.judging.reward(own_reward, &scores).value());
        self.counts.unjudged += u64::from(reward.is_none());
        slot.end_judging(reward);
    }
}
