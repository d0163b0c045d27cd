//! The reward of episodes that ran into a limit and got none from their agent.

use super::Ledger;
use crate::ids::GroupId;

use std::collections::BTreeMap;

impl Ledger {
    /// Gives all groups of a batch the same `limit_reward`, so that their advantages follow from what the step logs.
    pub(super) fn fix_limit_rewards(&mut self, batch: &[GroupId]) {
        batch.iter().for_each(|id| self.give_limit_rewards(*id));
        self.lowest_rewards_of_batch.clone_from(&self.job.lowest_rewards);
    }

    /// The value of [`StepMetrics::lowest_rewards`](crate::step::StepMetrics::lowest_rewards) for the batch in training.
    #[must_use]
    pub fn lowest_rewards_of_batch(&self) -> &BTreeMap<String, f32> {
        &self.lowest_rewards_of_batch
    }

    /// Gives these episodes of a group the job's `limit_reward`. It is called whenever the group gets rewards, so that by
    /// default such an episode is never better than another one of its group.
    pub(super) fn give_limit_rewards(&mut self, id: GroupId) {
        let has_judges = self.has_judges();
        self.groups.update(id, |group| {
            if has_judges && !group.is_judged {
                return;
            }
            let others = group.rollouts.values().filter(|accepted| !group.limit_rewarded.contains(&accepted.id));
            for reward in others.filter_map(|accepted| accepted.rollout.score()) {
                self.job.note_reward(&group.task.set, reward);
            }
            for accepted in group.rollouts.values_mut().filter(|accepted| group.limit_rewarded.contains(&accepted.id)) {
                accepted.rollout.reward = self.job.limit_reward(&group.task.set).into();
                accepted.rollout.unscored = false;
            }
        });
    }
}
