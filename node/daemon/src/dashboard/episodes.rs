//! A job's episodes from all nodes' stores, a page at a time. The browser groups and filters them.

use super::Page;
use crate::error::AdminError;
use serde::{Deserialize, Serialize};
use starling_protocol::assignment::Purpose;
use starling_protocol::collection::CALLERS_SET;
use starling_protocol::wire::episodes::EpisodeSummary;
use starling_protocol::{JobId, ModelName, NodeId, PolicyVersion, RolloutId};

/// The most episodes in a page of those that no step has used: 1,024 × about 300 bytes.
const UNTRAINED_MAX: u32 = 1024;

#[derive(Debug, Deserialize)]
pub(super) struct EpisodesQuery {
    job: JobId,
    model: ModelName,
    /// The newest wanted step. Without it, the page has episodes that no step has used, which include the evaluations.
    step: Option<u64>,
    /// The most steps; 1 by default.
    count: Option<u32>,
    /// The `next` of the previous page.
    after: Option<RolloutId>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct EpisodeList {
    /// The newest step comes first. Empty if no node that answers has a record of the wanted step.
    batches: Vec<Batch>,
    /// The number of the batches' episodes that no answering node stores.
    missing: usize,
    unreachable: Vec<NodeId>,
    /// Set if further episodes without a step may follow.
    next: Option<RolloutId>,
    /// Whether this node cannot list the job's episodes, and shows some of those that it ran instead.
    own: bool,
}

#[derive(Debug, Serialize)]
struct Batch {
    step: Option<u64>,
    /// Replaces `step` in a list of this node's own episodes.
    version: Option<PolicyVersion>,
    episodes: Vec<Episode>,
}

#[derive(Debug, Serialize)]
struct Episode {
    #[serde(flatten)]
    summary: EpisodeSummary,
    /// Equal for the episodes of a batch that are compared. It is a text, as JavaScript would round a group's number.
    group_key: String,
}

impl From<EpisodeSummary> for Episode {
    fn from(summary: EpisodeSummary) -> Self {
        let EpisodeSummary { task, group, .. } = &summary;
        let group_key = match summary.purpose {
            Purpose::Eval { phase, .. } => format!("{phase:?} {} {}", task.set, task.index),
            Purpose::Train if task.set == CALLERS_SET => task.id.clone(),
            Purpose::Train => format!("{}-{}", group.term.0, group.seq),
        };
        Self { summary, group_key }
    }
}

impl Page {
    pub(super) async fn episodes(&self, query: EpisodesQuery) -> Result<EpisodeList, AdminError> {
        let EpisodesQuery { job, model, step, count, after } = query;
        let core = &self.node.core;
        if !core.invited().has_for(&model, core.node()) {
            return self.own_list(&model, job).await;
        }
        let mut holders = core.invited().holders();
        holders.retain(|holder| core.invited().has_for(&model, *holder));
        let mut answering = holders.clone();
        let mut list = EpisodeList::default();
        let batches = if let Some(newest) = step {
            let Some(batches) = core.batches(&model, job, newest, count.unwrap_or(1)).await else {
                return self.own_list(&model, job).await;
            };
            batches
        } else {
            let listed = core.rollouts().unconsumed_page(job, after, UNTRAINED_MAX, &mut answering).await;
            list.next = listed.get(UNTRAINED_MAX as usize - 1).copied();
            // A holder outside the model's group does not know which rollouts the steps took.
            let trained = core.trained(&model, listed.clone()).await.map_err(AdminError::failed)?;
            vec![listed.into_iter().zip(trained).filter(|(_, version)| version.is_none()).map(|(id, _)| id).collect()]
        };
        let ids = batches.concat();
        let mut found = core.summaries(&model, &ids, &mut answering).await;
        list.missing = ids.len() - found.len();
        list.unreachable = holders.into_iter().filter(|holder| !answering.contains(holder)).collect();
        for (back, batch) in (0..).zip(batches) {
            let episodes = batch.iter().filter_map(|id| found.remove(id)).map(Episode::from).collect();
            list.batches.push(Batch { step: step.map(|newest| newest.saturating_sub(back)), version: None, episodes });
        }
        Ok(list)
    }

    async fn own_list(&self, model: &ModelName, job: JobId) -> Result<EpisodeList, AdminError> {
        let own = self.own_episodes(job).await?;
        let ids = own.iter().map(|episode| episode.id).collect();
        let versions = self.node.core.trained(model, ids).await.map_err(AdminError::failed)?;
        let batch = |(summary, version)| Batch { step: None, version, episodes: vec![Episode::from(summary)] };
        let batches = own.into_iter().zip(versions).map(batch).collect();
        Ok(EpisodeList { batches, own: true, ..EpisodeList::default() })
    }
}
