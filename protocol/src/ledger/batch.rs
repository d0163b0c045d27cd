//! The batch of the next step, and its end by a commit or a failure.

use super::state::evaluation::Evaluation;
use super::state::groups::OpenGroup;
use super::{AcceptedRollout, Ledger};
use crate::collection::CollectionRule;
use crate::credit::{Credit, GroupCredits, credits};
use crate::difficulty::GroupOutcome;
use crate::formula::{FormulaFault, LineSums};
use crate::ids::{GroupId, PolicyVersion, RolloutId, TaskRef};
use crate::judge::Scores;
use crate::mix::{SetProgress, with_untrained};
use crate::step::EpisodeStats;
use std::collections::{BTreeMap, BTreeSet};

/// A group of a batch: whole, unless callers brought the task.
#[derive(Clone, Debug, PartialEq)]
pub struct RolloutGroup {
    /// The term that opened the group, and its number there.
    pub id: GroupId,
    /// The task that all rollouts of the group ran.
    pub task: TaskRef,
    /// `group_size` rollouts, in the order of their seeds; more or fewer of a caller's task.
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
    /// The named lines of the formulas that gave the advantages.
    pub advantage_lines: LineSums,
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

/// The groups that the next step would train now, oldest first.
struct Selection {
    groups: Vec<GroupId>,
    meets_collection_rule: bool,
}

impl Ledger {
    /// The next step's batch, once the collection rule is met and no other batch is being trained.
    /// Its groups stay out of reach until [`Ledger::handle_committed`] or [`Ledger::handle_step_failed`].
    /// There is none either if the batch has brought a [`Ledger::formula_fault`].
    pub fn take_batch(&mut self) -> Option<TrainingBatch> {
        // I2: only one batch is in training. A second one would lead to another successor of the same version.
        if !self.is_collecting() || self.has_trained_all_steps() {
            return None;
        }
        // I5: a group that was within the staleness bound when its rollouts came may have grown too old since.
        self.drop_stale_groups();
        self.mark_overdue_groups();
        let selection = self.select_groups();
        let ids = if selection.meets_collection_rule { selection.groups } else { self.fallback(selection.groups)? };
        self.fix_limit_rewards(&ids);
        self.groups.begin_batch(ids);
        let (advantages, advantage_lines) = match self.batch_advantages() {
            Ok(computed) => computed,
            Err(fault) => {
                self.formula_fault = Some(fault);
                return None;
            }
        };

        let opened: Vec<u64> = self.orders.iter().map(|order| order.opened()).collect();
        let progress = self.mix.begin_batch(&self.job, &self.groups, &opened);
        // Rollouts are copied only for a complete batch, since this function is called after every rollout.
        let groups = self.groups.in_batch().zip(advantages).map(|((id, group), advantages)| {
            // Ids differ between two runs of a job, and the order in which gradients are summed must not.
            let all: Vec<&AcceptedRollout> = group.rollouts.values().collect();
            let mut order: Vec<usize> = (0..all.len()).collect();
            order.sort_by_key(|at| all[*at].rollout.lease_seed);
            let rollouts = order.iter().map(|at| all[*at].clone()).collect();
            let advantages = advantages.map(|credits| order.iter().map(|at| credits[*at].clone()).collect());
            RolloutGroup { id, task: group.task.clone(), rollouts, advantages }
        });
        Some(TrainingBatch {
            version: self.version,
            next: self.next_version(),
            groups: groups.collect(),
            sets: with_untrained(progress, &self.untrained_positions()),
            outcomes: self.batch_outcomes(),
            advantage_lines,
        })
    }

    /// Why the job cannot go on, if its advantage formula has failed for a batch.
    #[must_use]
    pub fn formula_fault(&self) -> Option<&FormulaFault> {
        self.formula_fault.as_ref()
    }

    fn select_groups(&self) -> Selection {
        let spec = &self.job.spec;
        match spec.collection {
            CollectionRule::Groups | CollectionRule::InformativeGroups => {
                let next = self.next_step();
                let is_complete = next.awaited.is_empty() && next.unopened == 0;
                let meets_collection_rule = is_complete && !self.overtakes_unknown_group(&next.ready);
                Selection { groups: next.ready, meets_collection_rule }
            }
            CollectionRule::Episodes => {
                let mut groups = Vec::new();
                let mut episodes = 0;
                for (id, group) in self.groups.iter() {
                    if episodes >= spec.episodes_per_step() {
                        break;
                    }
                    episodes += group.rollouts.len() as u64;
                    groups.push(id);
                }
                Selection { groups, meets_collection_rule: episodes >= spec.episodes_per_step() }
            }
            CollectionRule::AnyClientAgrees | CollectionRule::AllClientsAgree => Selection {
                groups: self.groups.ids(),
                meets_collection_rule: self.agreement.is_reached(self.now, spec.collection, &self.groups),
            },
        }
    }

    /// The groups to train although the collection rule is not met; `None` to go on waiting.
    ///
    /// Groups without a gradient fill the quota but not the batch. Once they have filled it, the step trains the groups
    /// that there are, because a model that always or never succeeds would otherwise wait for ever. An incomplete group
    /// gets another attempt first, unless callers bring the tasks, since they may never run that task again.
    fn fallback(&self, selected: Vec<GroupId>) -> Option<Vec<GroupId>> {
        let groups_by_task_id = self.job.spec.groups_by_task_id();
        let room_needed = if groups_by_task_id { 1 } else { u64::from(self.job.spec.group_size) };
        let has_room = self.accepted() + room_needed <= self.quota_in_use();
        if has_room || !self.leases.is_empty() || self.is_judging() {
            return None;
        }
        if groups_by_task_id {
            return Some(self.groups.ids()).filter(|all| !all.is_empty());
        }
        let are_all_whole = self.groups.values().all(|group| self.groups.rules().is_whole(group));
        (are_all_whole && !selected.is_empty()).then_some(selected)
    }

    /// The advantages of each group in the batch, by the rule and the scale of its set. Sets without a rule of their own
    /// are normalized together.
    fn batch_advantages(&self) -> Result<(Vec<GroupCredits>, LineSums), FormulaFault> {
        let spec = &self.job.spec;
        let batch: Vec<&OpenGroup> = self.groups.in_batch().map(|(_, group)| group).collect();
        let settings = |group: &OpenGroup| spec.tasks.get(group.set).map(|set| &set.own);
        // The key is the number of a set with a rule of its own, or `None` for all other sets.
        let mut parts = BTreeMap::<Option<usize>, Vec<usize>>::new();
        for (number, group) in batch.iter().enumerate() {
            let has_own_rule = settings(group).is_some_and(|settings| settings.advantage.is_some());
            parts.entry(has_own_rule.then_some(group.set)).or_default().push(number);
        }
        let mut advantages = vec![None; batch.len()];
        let mut lines = LineSums::default();
        for numbers in parts.into_values() {
            let records: Vec<_> = numbers.iter().map(|number| batch[*number].records()).collect();
            let (of_groups, sums) = credits(spec.advantage_rule(batch[numbers[0]].set), &records)?;
            lines.add(&sums);
            for (number, of_group) in numbers.into_iter().zip(of_groups) {
                let scale = settings(batch[number]).map_or(1.0, |settings| settings.scale);
                advantages[number] = of_group.map(|all| all.into_iter().map(|credit| credit.scaled(scale)).collect());
            }
        }
        Ok((advantages, lines))
    }

    /// For each set, the positions that are taken and will still be untrained once the batch is committed.
    fn untrained_positions(&self) -> Vec<BTreeSet<u64>> {
        let mut of_sets: Vec<BTreeSet<u64>> = self.orders.iter().map(|order| order.free().clone()).collect();
        for (_, group) in self.groups.outside_batch().filter(|_| !self.job.spec.groups_by_task_id()) {
            if let Some(positions) = of_sets.get_mut(group.set) {
                positions.insert(group.position);
            }
        }
        of_sets
    }

    /// Whether each group of the batch has a gradient. It is empty unless the job draws tasks by difficulty.
    fn batch_outcomes(&self) -> Vec<GroupOutcome> {
        if !self.job.spec.draw_by_difficulty {
            return Vec::new();
        }
        let outcome = |(_, group): (GroupId, &OpenGroup)| GroupOutcome {
            set: group.set,
            task: group.task.index,
            is_informative: self.groups.rules().teaches(group),
        };
        self.groups.in_batch().map(outcome).collect()
    }

    /// How the episodes of the batch ended, with the failures since the last call.
    pub fn take_episode_stats(&mut self) -> EpisodeStats {
        let groups: Vec<_> = self.groups.in_batch().map(|(_, group)| group.summaries()).collect();
        EpisodeStats::of(&groups, self.outcomes.take_training_failures())
    }

    fn drop_stale_groups(&mut self) {
        if self.job.spec.groups_by_task_id() {
            return self.drop_stale_rollouts_of_callers();
        }
        let is_stale = |group: &OpenGroup| {
            let will_be_stale =
                group.is_overdue && group.rollouts.is_empty() && self.is_stale(Some(group.oldest_version));
            will_be_stale || group.rollouts.values().any(|accepted| self.is_stale(Some(accepted.oldest_version)))
        };
        let stale: Vec<GroupId> = self.groups.iter().filter(|(_, group)| is_stale(group)).map(|(id, _)| id).collect();
        for id in stale {
            self.give_up(id);
        }
    }

    /// Notes that the batch's step was committed as `version`, and drops the batch's groups.
    pub fn handle_committed(&mut self, version: PolicyVersion, consumed: &[RolloutId]) {
        self.pipeline.end_step(&self.groups, self.job.spec.staleness_max);
        self.version = version;
        self.job.steps += 1;
        self.stragglers.note_trainer_idle(self.now);
        self.mix.commit_batch();
        for outcome in self.batch_outcomes() {
            self.orders[outcome.set].note_outcome(outcome);
        }
        self.groups.consume_batch();
        // I3: replicas go on listing these rollouts until they have applied the step.
        self.recent_rollouts.note_committed(consumed, self.job.steps);
        self.agreement.reset(self.now);
        self.drop_stale_groups();
        self.stragglers.lower_spare_groups(self.groups_beyond_depth(0));
        self.evaluation = Evaluation::plan(&self.job, &self.tasks);
        if self.has_trained_all_steps() {
            // No further step trains, so running episodes are of no use.
            self.groups.clear();
            self.leases.clear();
        }
        self.find_stragglers(self.now);
    }

    /// Notes that the step was not committed: its rollouts are not consumed, and its groups may train again.
    pub fn handle_step_failed(&mut self) {
        self.groups.cancel_batch();
    }
}
