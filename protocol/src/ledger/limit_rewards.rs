//! The reward of episodes that ran into a limit and got none from their agent.

use super::Ledger;
use crate::ids::GroupId;
use crate::step::LimitReward;
use std::collections::BTreeMap;

impl Ledger {
    /// Settles the rewards of a batch.
    pub(super) fn fix_limit_rewards(&mut self, batch: &[GroupId]) {
        batch.iter().for_each(|id| self.give_limit_rewards(*id));
        self.lowest_rewards_of_batch.clone_from(&self.job.lowest_rewards);
    }

    /// The value of [`StepMetrics::lowest_rewards`](crate::step::StepMetrics::lowest_rewards) for the batch in training.
    #[must_use]
    pub fn lowest_rewards_of_batch(&self) -> &BTreeMap<String, f32> {
        &self.lowest_rewards_of_batch
    }

    /// The value of [`StepMetrics::limit_rewards`](crate::step::StepMetrics::limit_rewards) for the batch in training.
    #[must_use]
    pub fn limit_rewards_of_batch(&self) -> Vec<LimitReward> {
        let differing = self.groups.in_batch().filter_map(|(id, group)| {
            let reward = group.rollouts.get(group.limit_rewarded.first()?)?.rollout.reward.value();
            let of_set = self.job.spec.episode.limit_reward_of(&group.task.set, &self.lowest_rewards_of_batch);
            reward.total_cmp(&of_set).is_ne().then_some(LimitReward { group: id, reward })
        });
        differing.collect()
    }

    /// Gives these episodes of a group the job's `limit_reward`. It is called whenever the group gets rewards, so that by
    /// default such an episode is as bad as the worst other one of its group, or gets 0 if that is lower.
    pub(super) fn give_limit_rewards(&mut self, id: GroupId) {
        let has_judges = self.has_judges();
        self.groups.update(id, |group| {
            if has_judges && !group.is_judged {
                return;
            }
            let others = group.rollouts.values().filter(|accepted| !group.limit_rewarded.contains(&accepted.id));
            let mut lowest = 0.0_f32;
            for rollout in others.map(|accepted| &accepted.rollout).filter(|rollout| !rollout.unscored) {
                self.job.note_reward(&group.task.set, rollout.reward.value());
                lowest = lowest.min(rollout.reward.lowest_total());
            }
            for accepted in group.rollouts.values_mut().filter(|accepted| group.limit_rewarded.contains(&accepted.id)) {
                accepted.rollout.reward = self.job.spec.episode.limit_reward.unwrap_or(lowest).into();
                accepted.rollout.unscored = false;
            }
        });
    }
}
