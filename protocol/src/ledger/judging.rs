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
    /// One episode in the plan of an evaluation: the phase, and the number of the place.
    Evaluation(EvalPhase, u32),
}

/// Episodes of one task that judges are to score.
#[derive(Clone, Debug, PartialEq)]
pub struct Unjudged {
    /// The group or the place that waits for the scores.
    pub place: JudgedPlace,
    /// The task, whose line the judges see.
    pub task: TaskPlace,
    /// All rollouts of a group, or the one of an evaluation's place.
    pub rollouts: Vec<AcceptedRollout>,
}

impl Ledger {
    fn has_judges(&self) -> bool {
        !self.job.spec.judging.judges.is_empty()
    }

    /// Whether a whole group waits for judges.
    pub(super) fn is_judging(&self) -> bool {
        self.groups.values().any(|g| self.rules().is_whole(g) && !self.rules().is_ready(g))
    }

    /// Queues a group that became whole for the judges.
    pub(super) fn submit_group(&mut self, id: GroupId) {
        let Some(group) = self.groups.get(&id).filter(|g| self.has_judges() && !g.judged) else { return };
        let task = self.place_of(&group.task, false);
        let rollouts = group.rollouts.values().cloned().collect();
        self.unjudged.push_back(Unjudged { place: JudgedPlace::Group(id), task, rollouts });
    }

    /// Queues an episode of the evaluation for the judges. `false` without judges: its own reward counts.
    pub(super) fn submit_evaluated(&mut self, phase: EvalPhase, slot: u32, rollout: AcceptedRollout) -> bool {
        if !self.has_judges() {
            return false;
        }
        let task = self.place_of(&rollout.rollout.task, true);
        self.unjudged.push_back(Unjudged {
            place: JudgedPlace::Evaluation(phase, slot),
            task,
            rollouts: vec![rollout],
        });
        true
    }

    /// The next episodes to be judged. The caller reports their scores, or that there are none, by
    /// [`Ledger::handle_judged`].
    pub fn take_unjudged(&mut self) -> Option<Unjudged> {
        while let Some(next) = self.unjudged.pop_front() {
            let wanted = match next.place {
                JudgedPlace::Group(id) => self.groups.contains_key(&id),
                JudgedPlace::Evaluation(phase, _) => self.evaluation.as_ref().is_some_and(|e| e.phase == phase),
            };
            if wanted {
                return Some(next);
            }
        }
        None
    }

    /// Takes the judges' scores of each episode of `judged`, in their order. Without scores the episodes are dropped,
    /// and others run in their place. Scores of groups that were dropped or have other episodes by now are ignored.
    pub fn handle_judged(&mut self, judged: &Unjudged, scores: Option<Vec<Scores>>) {
        let judging = &self.job.spec.judging;
        if let JudgedPlace::Group(id) = judged.place {
            let has = self.groups.get(&id).map(|group| group.rollouts.keys());
            if !has.is_some_and(|has| has.eq(judged.rollouts.iter().map(|r| &r.id))) {
                return;
            }
        }
        match (judged.place, scores) {
            (JudgedPlace::Group(id), Some(scores)) => {
                self.groups.update(&id, |group| {
                    for (rollout, scores) in group.rollouts.values_mut().zip(scores) {
                        rollout.rollout.reward = judging.reward(&rollout.rollout.reward, &scores);
                        rollout.rollout.unscored = false;
                        rollout.scores = scores;
                    }
                    group.judged = true;
                });
            }
            (JudgedPlace::Group(id), None) => {
                let dropped = self.groups.remove(&id).map_or(0, |group| group.rollouts.len());
                self.counts.unjudged += dropped as u64;
            }
            (JudgedPlace::Evaluation(phase, slot), scores) => {
                let evaluation = self.evaluation.as_mut().filter(|e| e.phase == phase);
                let Some(slot) = evaluation.and_then(|e| e.slots.get_mut(slot as usize)) else { return };
                let Some(own) = slot.judging.take() else { return };
                match scores.and_then(|scores| scores.into_iter().next()) {
                    Some(scores) => slot.reward = Some(judging.reward(&own, &scores).value()),
                    None => self.counts.unjudged += 1,
                }
            }
        }
    }
}
