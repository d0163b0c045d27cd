//! The batch of the next step, and its end by a commit or a failure.

use super::{AcceptedRollout, Ledger, OpenGroup};
use crate::collection::CollectionRule;
use crate::consumed::CONSUMED_STEPS_KEPT;
use crate::credit::{Credit, teaches};
use crate::difficulty::GroupOutcome;
use crate::ids::{GroupId, PolicyVersion, RolloutId, TaskRef};
use crate::judge::Scores;
use crate::mix::{SetProgress, with_untrained};

/// A group of a batch: whole, unless callers brought the task.
#[derive(Clone, Debug, PartialEq)]
pub struct RolloutGroup {
    /// The term that opened the group, and its number there.
    pub id: GroupId,
    /// The task that all rollouts of the group ran.
    pub task: TaskRef,
    /// `group_size` rollouts, in order of id; more or fewer of a caller's task.
    pub rollouts: Vec<AcceptedRollout>,
    /// One per rollout; `None` when the rewards are all equal, so that the group has no gradient.
    pub advantages: Option<Vec<Credit>>,
}

/// The input of a step. `groups` may include uninformative ones, which are consumed but carry no gradient.
#[derive(Clone, Debug, PartialEq)]
pub struct TrainingBatch {
    /// The version that is trained.
    pub version: PolicyVersion,
    /// The version that the step makes.
    pub next: PolicyVersion,
    /// Oldest first; whole, unless callers brought the tasks.
    pub groups: Vec<RolloutGroup>,
    /// The job's progress in its task sets after the step, to be logged with it:
    /// [`crate::control::StepCommitted::sets`].
    pub sets: Vec<SetProgress>,
    /// To be logged too: [`crate::control::StepCommitted::outcomes`].
    pub outcomes: Vec<GroupOutcome>,
}

impl TrainingBatch {
    /// Ids of all rollouts that the step consumes.
    #[must_use]
    pub fn consumed(&self) -> Vec<RolloutId> {
        self.groups.iter().flat_map(|g| g.rollouts.iter().map(|r| r.id)).collect()
    }

    /// The judges' scores of each consumed rollout, in the same order; empty without judges.
    #[must_use]
    pub fn scores(&self) -> Vec<Scores> {
        let scores = self.groups.iter().flat_map(|g| &g.rollouts).map(|r| r.scores.clone());
        scores.filter(|of_judges| !of_judges.is_empty()).collect()
    }
}

impl Ledger {
    /// The next step's batch, once the collection rule is met and no other batch is being trained.
    /// Its groups stay out of reach until [`Ledger::handle_committed`] or [`Ledger::handle_step_failed`].
    pub fn take_batch(&mut self) -> Option<TrainingBatch> {
        // I2: only one batch is in training. A second one would lead to another successor of the same version.
        if !self.training.is_empty() || self.evaluation.is_some() || self.job.steps >= self.job.spec.steps {
            return None;
        }
        // I5: a group that was within the staleness bound when its rollouts came may have grown too old since.
        self.drop_stale_groups();
        self.mark_overdue();
        let (picked, complete) = self.pick();
        let picked = if complete { picked } else { self.make_do_with(picked)? };
        self.training.clone_from(&picked);
        self.sets_after = self.sets_with(&picked);
        let records: Vec<_> = picked.iter().map(|id| self.groups[id].records()).collect();
        let advantages = self.credits(&picked, &records);
        // Rollouts are copied only for a complete batch: this is asked after every rollout that comes, and mostly ends
        // above.
        let copy = |(id, advantages)| {
            let group = self.groups.get(&id)?;
            let rollouts = group.rollouts.values().cloned().collect();
            Some(RolloutGroup { id, task: group.task.clone(), rollouts, advantages })
        };
        Some(TrainingBatch {
            version: self.version,
            next: self.next_version(),
            groups: picked.into_iter().zip(advantages).filter_map(copy).collect(),
            sets: with_untrained(self.sets_after.clone(), &self.untrained()),
            outcomes: self.batch_outcomes(),
        })
    }

    fn batch_outcomes(&self) -> Vec<GroupOutcome> {
        let groups =
            self.training.iter().filter(|_| self.job.spec.draw_by_difficulty).filter_map(|id| self.groups.get(id));
        let outcome = |group: &OpenGroup| GroupOutcome {
            set: self.set_index(&group.task.set),
            task: group.task.index,
            is_informative: teaches(&group.records()),
        };
        groups.map(outcome).collect()
    }

    /// Groups for the next step, oldest first, and whether they meet the collection rule.
    fn pick(&self) -> (Vec<GroupId>, bool) {
        let spec = &self.job.spec;
        let mut picked = Vec::new();
        match spec.collection {
            CollectionRule::Groups | CollectionRule::InformativeGroups => {
                let next = self.next_step();
                let complete =
                    next.awaited.is_empty() && next.unopened == 0 && !self.overtakes_unknown_group(&next.ready);
                (next.ready, complete)
            }
            CollectionRule::Episodes => {
                let target = spec.episodes_per_step();
                let mut counted = 0;
                for (id, group) in self.groups.iter() {
                    if counted >= target {
                        break;
                    }
                    counted += group.rollouts.len() as u64;
                    picked.push(*id);
                }
                (picked, counted >= target)
            }
            CollectionRule::AnyClientAgrees | CollectionRule::AllClientsAgree => {
                (self.groups.keys().copied().collect(), self.is_agreed())
            }
        }
    }

    /// The batch to train although the collection rule is not met; `None` to go on waiting. Groups without a gradient
    /// fill the quota but not the batch: once they take all of it, and of the room for their replacements, the step
    /// trains the groups there are, or a model that always (or never) succeeds would wait for ever. A group that lacks
    /// an episode gets another attempt instead; unless callers bring the tasks, who may never run it again.
    fn make_do_with(&self, picked: Vec<GroupId>) -> Option<Vec<GroupId>> {
        let callers = self.job.spec.has_callers_tasks();
        let least = if callers { 1 } else { u64::from(self.job.spec.group_size) };
        if self.accepted() + least <= self.open_max() || !self.leases.is_empty() || self.is_judging() {
            return None;
        }
        let picked = if callers { self.groups.keys().copied().collect() } else { picked };
        let enough = callers || self.groups.values().all(|g| self.rules().is_whole(g));
        (enough && !picked.is_empty()).then_some(picked)
    }

    pub(super) fn drop_stale_groups(&mut self) {
        if self.job.spec.has_callers_tasks() {
            return self.drop_stale_of_callers();
        }
        let is_stale = |g: &OpenGroup| {
            let of_running = (g.is_overdue && g.rollouts.is_empty()).then_some(g.oldest_version);
            self.is_stale(of_running) || g.rollouts.values().any(|r| self.is_stale(Some(r.oldest_version)))
        };
        let stale: Vec<GroupId> = self.groups.iter().filter(|(_, g)| is_stale(g)).map(|(id, _)| *id).collect();
        stale.into_iter().for_each(|id| self.give_up(id));
    }

    /// Notes that the batch's step was committed as `version`, and drops the batch's groups.
    pub fn handle_committed(&mut self, version: PolicyVersion, consumed: &[RolloutId]) {
        self.measure_step();
        (self.version, self.idle_since) = (version, Some(self.now));
        self.job.steps += 1;
        self.sets.clone_from(&self.sets_after);
        for outcome in self.batch_outcomes() {
            self.orders[outcome.set].difficulties.note(outcome);
        }
        for id in std::mem::take(&mut self.training) {
            self.groups.remove(&id);
        }
        // I3: holders go on listing these rollouts until they have applied the step.
        let steps = self.job.steps;
        self.consumed.extend(consumed.iter().map(|id| (*id, steps - 1)));
        self.consumed.retain(|_, before| *before + CONSUMED_STEPS_KEPT >= steps);
        self.ended.retain(|_, (_, before)| *before + CONSUMED_STEPS_KEPT >= steps);
        self.callers.forget_agreement(self.now);
        self.drop_stale_groups();
        self.spare_groups = self.spare_groups.min(self.groups_beyond_depth(0));
        self.plan_evaluation();
        if self.job.steps >= self.job.spec.steps {
            // No further step trains, so running episodes are of no use.
            self.groups.clear();
            self.leases.clear();
        }
        self.find_stragglers(self.now);
    }

    /// Notes that the step was not committed: its rollouts are not consumed, and its groups may train again.
    pub fn handle_step_failed(&mut self) {
        self.training.clear();
    }
}
