//! Divides a client's free slots among jobs: each goes to the job with the fewest running episodes.

use super::{Claimed, Client};
use starling_protocol::wire::AgentCode;
use starling_protocol::{EpisodeId, ModelName};
use std::collections::BTreeMap;

/// What one round of a claim asks of the leaders.
pub(super) struct Round<'a> {
    /// The episodes that are wanted of each model that may still have some.
    pub(super) shares: &'a BTreeMap<ModelName, usize>,
    /// The episodes whose leases are renewed; `None` if an earlier round has done that.
    pub(super) running: Option<&'a [EpisodeId]>,
    pub(super) code: AgentCode,
}

impl Client {
    /// Claims `want` episodes. The slots that one job cannot fill are offered to the others in a further round.
    pub(super) async fn claim_either(
        &self,
        models: &[ModelName],
        code: AgentCode,
        want: usize,
        running: &[EpisodeId],
    ) -> Claimed {
        let want = if self.0.core.refuses_work().is_some() { 0 } else { want };
        let mut open: Vec<ModelName> = self.0.core.models().running().into_iter().map(|a| a.model).collect();
        self.0.turns.lock().retain(|model| open.contains(model));
        open.retain(|model| models.is_empty() && !self.0.core.models().is_private(model) || models.contains(model));
        let wait = (open.is_empty() && want > 0).then(|| self.why_no_model(models));
        let mut all = Claimed { renewed: true, wait, ..Claimed::default() };
        let mut running = Some(running);
        loop {
            let shares = self.divide(want - all.assignments.len(), &open);
            let claimed = self.claim_round(Round { shares: &shares, running: running.take(), code }).await;
            let mut turns = self.0.turns.lock();
            for assignment in &claimed.assignments {
                turns.retain(|model| *model != assignment.model);
                turns.push(assignment.model.clone());
            }
            open.retain(|model| claimed.count_of(model) >= shares[model]);
            all.assignments.extend(claimed.assignments);
            all.revoked.extend(claimed.revoked);
            all.renewed &= claimed.renewed;
            all.wait = claimed.wait.or(all.wait).filter(|_| all.assignments.len() < want);
            if open.is_empty() || all.assignments.len() >= want {
                return all;
            }
        }
    }

    /// Among jobs with equally many episodes, the one that has waited longest comes first. A job whose leader has just
    /// failed to answer comes last.
    fn divide(&self, slots: usize, models: &[ModelName]) -> BTreeMap<ModelName, usize> {
        if let [only] = models {
            return BTreeMap::from([(only.clone(), slots)]);
        }
        let rank = |model: &ModelName| {
            let leased = self.0.leases.count_of(model);
            let turn = self.0.turns.lock().iter().position(|served| served == model);
            let blocks = self.0.blocks.lock();
            let ahead = blocks.held().filter(|assignment| assignment.model == *model).count();
            (blocks.is_silent(model) && ahead == 0, leased.saturating_sub(ahead), turn)
        };
        let mut jobs: Vec<_> = models.iter().map(|model| (rank(model), 0)).collect();
        for _ in 0..slots {
            let Some(((_, running, _), share)) = jobs.iter_mut().min() else { break };
            *running += 1;
            *share += 1;
        }
        models.iter().cloned().zip(jobs.into_iter().map(|(_, share)| share)).collect()
    }
}

impl Claimed {
    pub(super) fn count_of(&self, model: &ModelName) -> usize {
        self.assignments.iter().filter(|assignment| assignment.model == *model).count()
    }
}
