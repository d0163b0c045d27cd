//! The rollouts of the most recent steps, which are remembered so that none of them trains twice (I3).

use crate::consumed::CONSUMED_STEPS_KEPT;
use crate::ids::{EpisodeId, RolloutId};
use std::collections::BTreeMap;

/// The rollouts that were accepted or consumed during the last [`CONSUMED_STEPS_KEPT`] steps of this term.
#[derive(Debug, Default)]
pub(crate) struct RecentRollouts {
    /// Each consumed rollout, with the number of steps that the job had before the step that consumed it.
    consumed: BTreeMap<RolloutId, u64>,
    /// The accepted rollout of each episode, with the number of steps that the job had at that time.
    accepted: BTreeMap<EpisodeId, (RolloutId, u64)>,
}

impl RecentRollouts {
    pub(crate) fn is_consumed(&self, rollout: RolloutId) -> bool {
        self.consumed.contains_key(&rollout)
    }

    /// The rollout that was accepted for the episode, if any.
    pub(crate) fn of_episode(&self, episode: EpisodeId) -> Option<RolloutId> {
        self.accepted.get(&episode).map(|(rollout, _)| *rollout)
    }

    pub(crate) fn note_accepted(&mut self, episode: EpisodeId, rollout: RolloutId, steps: u64) {
        self.accepted.insert(episode, (rollout, steps));
    }

    /// Notes the rollouts of the commit that brought the job to `steps`, and forgets those of old steps.
    pub(crate) fn note_committed(&mut self, consumed: &[RolloutId], steps: u64) {
        self.consumed.extend(consumed.iter().map(|id| (*id, steps - 1)));
        self.consumed.retain(|_, before| *before + CONSUMED_STEPS_KEPT >= steps);
        self.accepted.retain(|_, (_, before)| *before + CONSUMED_STEPS_KEPT >= steps);
    }
}
