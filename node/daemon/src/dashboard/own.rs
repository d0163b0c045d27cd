//! Episodes that this node ran and others hold: a client's store has no rollouts, but knows who has its own.

use super::Page;
use crate::error::AdminError;
use futures::future::join_all;
use serde_json::{Value, json};
use starling_core::runtime::blocking;
use starling_protocol::rollout::{Rollout, read_rollout};
use starling_protocol::wire::RolloutAnnouncement;
use starling_protocol::wire::episodes::EpisodeSummary;
use starling_protocol::{JobId, RolloutId};
use starling_storage::{Acknowledged, StoreError, acknowledged, rollouts};

/// Most episodes that are fetched for a list: each is some KiB, and at most 4 MiB.
const LIST_MAX: usize = 128;
/// Most records among which a job's are searched.
const SEARCHED_MAX: usize = 1 << 16;
/// Episodes of which is asked whether they trained, and models whose groups are asked: 8 × 264 KiB.
const SAMPLE: usize = 1 << 13;
const MODELS_ASKED: usize = 8;
/// Records read at once.
const PAGE: usize = 1024;

impl Page {
    /// Some of the episodes that this node ran for `jobs`, each with its job.
    pub(super) async fn own_episodes(&self, jobs: Vec<JobId>) -> Result<Vec<(JobId, EpisodeSummary)>, AdminError> {
        let store = self.node.core.store().clone();
        let search = move || -> Result<Vec<Acknowledged>, StoreError> {
            let (mut found, mut last) = (Vec::new(), None);
            for _ in 0..SEARCHED_MAX / PAGE {
                let page = acknowledged::acknowledged(&*store, last, PAGE)?;
                let Some(end) = page.last() else { break };
                last = Some(end.id);
                found.extend(page.into_iter().filter(|own| jobs.contains(&own.job)));
                if found.len() >= LIST_MAX {
                    break;
                }
            }
            found.truncate(LIST_MAX);
            Ok(found)
        };
        let found = blocking(search).await.map_err(AdminError::failed)?.map_err(AdminError::failed)?;
        let found = self.fetch(found).await.into_iter();
        Ok(found.map(|(id, rollout)| (rollout.job, EpisodeSummary::new(id, rollout))).collect())
    }

    /// An episode that this node holds or ran itself, or that a holder lets it read.
    pub(super) async fn episode(&self, id: RolloutId) -> Result<Rollout, AdminError> {
        let store = self.node.core.store();
        if let Some(bytes) = rollouts::get_rollout(&**store, id).map_err(AdminError::failed)? {
            return read_rollout(&bytes).map_err(AdminError::failed);
        }
        let own = acknowledged::promise(&**store, id).map_err(AdminError::failed)?;
        let missing =
            || AdminError::missing(format!("rollout {id} is not in this node's store, and no replica is available"));
        let core = &self.node.core;
        if own.is_none() && core.invited().has(core.node()) {
            let mut found = core.rollouts().search(&[id], &mut core.invited().holders()).await;
            return Ok(found.pop().ok_or_else(missing)?.rollout);
        }
        let found = self.fetch(own.into_iter().collect()).await;
        Ok(found.into_iter().next().ok_or_else(missing)?.1)
    }

    /// What this node's work came to: its episodes that the mesh holds, how many of them trained, and sampled tokens.
    pub(super) async fn own_work(&self) -> Result<Value, AdminError> {
        let core = &self.node.core;
        let store = core.store().clone();
        // Ids are hashes: the first of them are a fair sample.
        let read = move || acknowledged::acknowledged(&*store, None, SAMPLE);
        let episodes = blocking(read).await.map_err(AdminError::failed)?.map_err(AdminError::failed)?;
        let ids: Vec<RolloutId> = episodes.iter().map(|own| own.id).collect();
        // Which model an episode was of is not in its record, and each group knows its own.
        let models = core.models().list().into_iter().take(if ids.is_empty() { 0 } else { MODELS_ASKED });
        let reported = join_all(models.map(async |known| core.trained(&known.model, ids.clone()).await)).await;
        let is_known = reported.iter().all(Result::is_ok);
        let has_trained = |i: &usize| reported.iter().flatten().any(|versions| versions[*i].is_some());
        let trained = is_known.then(|| (0..ids.len()).filter(has_trained).count());
        let tokens: u64 = core.hosting().stats().iter().map(|(_, stats)| stats.generated_tokens).sum();
        let is_sample = ids.len() == SAMPLE;
        Ok(json!({ "episodes": ids.len(), "is_sample": is_sample, "trained": trained, "tokens": tokens }))
    }

    async fn fetch(&self, own: Vec<Acknowledged>) -> Vec<(RolloutId, Rollout)> {
        let wanted = own.into_iter().map(|Acknowledged { id, job, holders }| RolloutAnnouncement { id, job, holders });
        let found = self.node.core.rollouts().fetch(&wanted.collect::<Vec<_>>()).await;
        found.into_iter().map(|verified| (verified.id, verified.rollout)).collect()
    }
}
