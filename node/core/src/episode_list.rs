//! Lists a job's episodes across the mesh. The steps name their rollouts, so no store needs a further index.

use crate::NodeCore;
use crate::questions::QuestionError;
use crate::runtime::blocking;
use futures::stream::{FuturesUnordered, StreamExt};
use starling_protocol::rollout::read_rollout;
use starling_protocol::wire::ModelsCall;
use starling_protocol::wire::episodes::{EpisodeSummary, EpisodesCall, EpisodesReply, StepBatch};
use starling_protocol::{JobId, ModelName, NodeId, PolicyVersion, RolloutId};
use starling_storage::{Store, StoreError, consumed, rollouts, steps};
use std::collections::{BTreeMap, BTreeSet};

/// An answer takes no further step once it has this many ids, which are 32 KiB, or this many steps.
const BATCH_IDS: usize = 1024;
const BATCHES_MAX: usize = 64;
/// The most summaries in an answer: 512 × about 100 bytes arrive in time at 1 Mbit/s.
const SUMMARIES_MAX: usize = 512;
/// A holder reads no further rollout for one answer after this many bytes, so that long episodes do not make it late.
const READ_LEN_BYTES: usize = 8 << 20;

impl NodeCore {
    /// The rollouts of up to `count` steps of a job, from step `newest` backwards. The list is empty if the members that
    /// answer have no record of that step, and `None` if no member of the model's group answers.
    pub async fn batches(&self, model: &ModelName, job: JobId, newest: u64, count: u32) -> Option<Vec<StepBatch>> {
        self.ask_for_batches(model, EpisodesCall::Batches { job, newest, count }).await
    }

    /// The step that consumed a rollout, if a member that answers has a record of it.
    pub async fn batch_with(&self, model: &ModelName, id: RolloutId) -> Option<StepBatch> {
        self.ask_for_batches(model, EpisodesCall::BatchWith(id)).await?.pop()
    }

    async fn ask_for_batches(&self, model: &ModelName, call: EpisodesCall) -> Option<Vec<StepBatch>> {
        let mut members = self.models().group_of(model);
        members.retain(|member| *member != self.node());
        members.sort_by_key(|member| !self.transport().is_connected(*member));
        let own = self.groups().state(model).map(|_| self.node());
        let mut batches = None;
        for member in own.into_iter().chain(members) {
            // Nobody has the step of an episode that has not trained, and its page must not wait for a dead member.
            if batches.is_some() && !self.membership().is_live(member) {
                continue;
            }
            match self.ask_about_episodes(member, model, call.clone()).await {
                Some(reply) if !reply.batches.is_empty() => return Some(reply.batches),
                // A member that got a snapshot lacks the steps before it.
                Some(_) => batches = Some(Vec::new()),
                None => {}
            }
        }
        batches
    }

    /// Summarizes those of `ids` that this node or one of `holders` stores. A holder that fails is removed from the list.
    pub async fn summaries(
        &self,
        model: &ModelName,
        ids: &[RolloutId],
        holders: &mut Vec<NodeId>,
    ) -> BTreeMap<RolloutId, EpisodeSummary> {
        let mut missing: BTreeSet<RolloutId> = ids.iter().copied().collect();
        let mut found = BTreeMap::new();
        let others = holders.iter().copied().filter(|holder| *holder != self.node()).collect();
        for asked in [vec![self.node()], others] {
            let wanted = &missing.iter().copied().collect::<Vec<_>>();
            let ask = |holder| async move { (holder, self.summaries_at(holder, model, wanted).await) };
            let mut answers: FuturesUnordered<_> = asked.into_iter().map(ask).collect();
            // A dead holder delays nothing as long as the others have replicas.
            while !missing.is_empty()
                && let Some((holder, answer)) = answers.next().await
            {
                let Some(summaries) = answer else {
                    holders.retain(|other| *other != holder);
                    continue;
                };
                found.extend(summaries.into_iter().filter(|it| missing.remove(&it.id)).map(|it| (it.id, it)));
            }
        }
        found
    }

    async fn summaries_at(
        &self,
        holder: NodeId,
        model: &ModelName,
        mut ids: &[RolloutId],
    ) -> Option<Vec<EpisodeSummary>> {
        let mut summaries = Vec::new();
        while !ids.is_empty() {
            let call = EpisodesCall::Summaries(ids.iter().take(SUMMARIES_MAX).copied().collect());
            let reply = self.ask_about_episodes(holder, model, call).await.filter(|reply| reply.examined > 0)?;
            ids = ids.get(reply.examined as usize..)?;
            summaries.extend(reply.summaries);
        }
        Some(summaries)
    }

    async fn ask_about_episodes(&self, node: NodeId, model: &ModelName, call: EpisodesCall) -> Option<EpisodesReply> {
        let model = model.clone();
        let reply = match node == self.node() {
            true => self.on_episodes_call(model, call).await,
            false => self.question(node, &ModelsCall::Episodes { model, call }).await.map(|reply| reply.episodes),
        };
        reply.inspect_err(|error| tracing::debug!(node = %node.short(), %error, "cannot list episodes")).ok()
    }

    pub(crate) async fn on_episodes_call(
        &self,
        model: ModelName,
        call: EpisodesCall,
    ) -> Result<EpisodesReply, QuestionError> {
        let store = self.store().clone();
        Ok(match call {
            EpisodesCall::Batches { job, newest, count } => {
                let versions = self.versions_of_steps(&model, job, newest, count as usize).unwrap_or_default();
                let batches = blocking(move || read_batches(&*store, &model, &versions)).await??;
                EpisodesReply { batches, ..EpisodesReply::default() }
            }
            EpisodesCall::BatchWith(id) => {
                let read = move || read_batches(&*store, &model, consumed::is_consumed(&*store, id)?.as_slice());
                let mut batches = blocking(read).await??;
                // The rollout may be another model's.
                batches.retain(|batch| batch.consumed.contains(&id));
                EpisodesReply { batches, ..EpisodesReply::default() }
            }
            EpisodesCall::Summaries(ids) => blocking(move || read_summaries(&*store, &model, &ids)).await??,
        })
    }

    /// The versions of up to `count` steps of the run of `job`, from step `newest` backwards.
    fn versions_of_steps(
        &self,
        model: &ModelName,
        job: JobId,
        newest: u64,
        count: usize,
    ) -> Option<Vec<PolicyVersion>> {
        let state = self.groups().state(model)?.get();
        let run = state.run(job).filter(|run| !run.is_carried())?;
        let steps = (run.first_step() + 1..=newest).rev().take(count.min(BATCHES_MAX));
        Some(steps.map_while(|step| run.version_of(step)).collect())
    }
}

fn read_batches(
    store: &dyn Store,
    model: &ModelName,
    versions: &[PolicyVersion],
) -> Result<Vec<StepBatch>, StoreError> {
    let mut batches = Vec::new();
    let mut ids = 0;
    for version in versions {
        let Some(step) = steps::step(store, model, *version)?.filter(|_| ids < BATCH_IDS) else { break };
        ids += step.consumed.len();
        batches.push(step.into());
    }
    Ok(batches)
}

fn read_summaries(store: &dyn Store, model: &ModelName, ids: &[RolloutId]) -> Result<EpisodesReply, StoreError> {
    let mut reply = EpisodesReply::default();
    let mut read_bytes = 0;
    for id in ids.iter().take(SUMMARIES_MAX) {
        reply.examined += 1;
        let bytes = match rollouts::get_rollout(store, *id) {
            Ok(Some(bytes)) => bytes,
            // The caller asks the other holders, and counts the rollouts that none of them has.
            Ok(None) | Err(StoreError::Corrupt { .. }) => continue,
            Err(error) => return Err(error),
        };
        // The caller's permission was checked for this model only.
        let rollout = read_rollout(&bytes).ok().filter(|rollout| rollout.model == *model);
        reply.summaries.extend(rollout.map(|rollout| EpisodeSummary::new(*id, rollout)));
        read_bytes += bytes.len();
        if read_bytes >= READ_LEN_BYTES {
            break;
        }
    }
    Ok(reply)
}
