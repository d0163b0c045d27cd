//! Finds rollouts whose holders are not known, for exports and for the dashboard.

use super::Rollouts;
use futures::future::join_all;
use starling_protocol::rollout::VerifiedRollout;
use starling_protocol::wire::{RolloutAnnouncement, RolloutCall, RolloutReply};
use starling_protocol::{JobId, NodeId, RolloutId};
use std::collections::BTreeSet;

impl Rollouts {
    /// Those of `ids` that this node or one of `holders` has. A holder that does not answer is removed from the list.
    pub async fn search(&self, ids: &[RolloutId], holders: &mut Vec<NodeId>) -> Vec<VerifiedRollout> {
        let unplaced = |id: &RolloutId| RolloutAnnouncement { id: *id, job: JobId::default(), holders: Vec::new() };
        let mut wanted: Vec<_> = ids.iter().map(unplaced).collect();
        let mut found = self.fetch(&wanted).await;
        wanted.retain(|wanted| found.iter().all(|rollout| rollout.id != wanted.id));
        if wanted.is_empty() {
            return found;
        }
        let call = RolloutCall::Have(wanted.iter().map(|wanted| wanted.id).collect());
        for (holder, held) in self.ids_at(holders, &call).await {
            wanted.iter_mut().filter(|it| held.contains(&it.id)).for_each(|it| it.holders.push(holder));
        }
        found.extend(self.fetch(&wanted).await);
        found
    }

    /// The first `limit` ids after `after` that any of `holders` lists as unconsumed rollouts of `job`. A holder that does
    /// not answer is removed from the list.
    pub async fn unconsumed_page(
        &self,
        job: JobId,
        after: Option<RolloutId>,
        limit: u32,
        holders: &mut Vec<NodeId>,
    ) -> Vec<RolloutId> {
        let lists = self.ids_at(holders, &RolloutCall::List { job, after, limit, only: None }).await;
        let ids: BTreeSet<RolloutId> = lists.into_iter().flat_map(|(_, ids)| ids).collect();
        ids.into_iter().filter(|id| Some(*id) > after).take(limit as usize).collect()
    }

    async fn ids_at(&self, holders: &mut Vec<NodeId>, call: &RolloutCall) -> Vec<(NodeId, Vec<RolloutId>)> {
        let replies = join_all(holders.iter().map(|holder| self.ask(*holder, call))).await;
        let mut lists = Vec::new();
        for (holder, reply) in std::mem::take(holders).into_iter().zip(replies) {
            if let Ok(RolloutReply::Ids(ids) | RolloutReply::Have { held: ids, .. }) = reply {
                holders.push(holder);
                lists.push((holder, ids));
            }
        }
        lists
    }
}
