//! A job's episodes from all nodes' stores, a page at a time. The browser groups and filters them.

use super::Page;
use super::data::unreported;
use crate::admin::episode_texts::has_text;
use crate::error::AdminError;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use starling_core::Recency;
use starling_core::runtime::blocking;
use starling_gateway::Backend;
use starling_protocol::assignment::{EvalPhase, Purpose};
use starling_protocol::collection::CALLERS_SET;
use starling_protocol::job::JobSpec;
use starling_protocol::rollout::VerifiedRollout;
use starling_protocol::status::JobStatus;
use starling_protocol::wire::episodes::{EpisodeSummary, StepBatch};
use starling_protocol::wire::history::RunDetails;
use starling_protocol::{JobId, ModelName, NodeId, PolicyVersion, RolloutId};
use std::collections::BTreeSet;

/// The most episodes in a page of those that no step has used: 1,024 × about 300 bytes.
const UNTRAINED_MAX: u32 = 1024;
/// The rollouts that a search holds at once, of at most 4 MiB each.
const SEARCHED_AT_ONCE: usize = 64;

#[derive(Debug, Deserialize)]
pub(super) struct EpisodesQuery {
    /// Any submission of the job. Episodes that no step has used are listed only for this one.
    job: JobId,
    model: ModelName,
    /// The newest wanted step. Without it, the page has episodes that no step has used, which include the evaluations.
    step: Option<u64>,
    /// The most steps; 1 by default.
    count: Option<u32>,
    /// The `next` of the previous page.
    after: Option<RolloutId>,
    /// A text to look for in the episodes' messages.
    pub(super) text: Option<String>,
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
    /// The episodes that contain the query's text.
    with_text: BTreeSet<RolloutId>,
}

#[derive(Debug, Serialize)]
struct Batch {
    /// The submission whose tasks and settings the episodes had.
    job: JobId,
    group_size: Option<u32>,
    step: Option<u64>,
    /// Replaces `step` in a list of this node's own episodes, since only invited nodes may read the steps.
    version: Option<PolicyVersion>,
    episodes: Vec<Episode>,
}

impl Batch {
    fn new(job: JobId, submissions: &[Submission], summaries: Vec<EpisodeSummary>) -> Self {
        let submission = submissions.iter().find(|submission| submission.job == job);
        let episodes = summaries.into_iter().map(|summary| Episode::new(summary, submission)).collect();
        Self { job, group_size: submission.map(|it| it.group_size), step: None, version: None, episodes }
    }
}

#[derive(Debug, Serialize)]
struct Episode {
    /// Its reward is the one that trained, except in a list of this node's own episodes.
    #[serde(flatten)]
    summary: EpisodeSummary,
    /// Equal for the episodes of a batch that are compared. It is a text, as JavaScript would round a group's number.
    group_key: String,
    /// The step whose version it evaluated.
    evaluated: Option<u64>,
}

impl Episode {
    fn new(summary: EpisodeSummary, submission: Option<&Submission>) -> Self {
        let EpisodeSummary { task, group, .. } = &summary;
        let (group_key, evaluated) = match summary.purpose {
            Purpose::Eval { phase, .. } => {
                (format!("{phase:?} {} {}", task.set, task.index), submission.map(|it| it.step_of(phase)))
            }
            Purpose::Train if task.set == CALLERS_SET => (task.id.clone(), None),
            Purpose::Train => (format!("{}-{}", group.term.0, group.seq), None),
        };
        Self { summary, group_key, evaluated }
    }
}

/// The part of a job that was submitted at once. Episodes name it, and count their phases from its beginning.
#[derive(Debug)]
struct Submission {
    job: JobId,
    group_size: u32,
    /// `None` on a node that may not read it.
    spec: Option<JobSpec>,
    first_step: u64,
    last_step: u64,
}

impl Submission {
    fn step_of(&self, phase: EvalPhase) -> u64 {
        match phase {
            EvalPhase::Start => self.first_step,
            EvalPhase::Step(steps) => self.first_step.saturating_add(steps),
            EvalPhase::End => self.last_step,
        }
    }
}

impl Page {
    pub(super) async fn episodes(&self, query: EpisodesQuery) -> Result<EpisodeList, AdminError> {
        let EpisodesQuery { job, model, step, count, after, text } = query;
        let core = &self.node.core;
        if !core.invited().has_for(&model, core.node()) {
            let list = self.own_list(&model, job).await?;
            let ids: Vec<_> = list.batches.iter().flat_map(|it| &it.episodes).map(|it| it.summary.id).collect();
            return Ok(EpisodeList { with_text: self.with_text(&model, &ids, text, &mut Vec::new()).await?, ..list });
        }
        let run = core.run(&model, job, Recency::Any).await.map_err(AdminError::failed)?;
        let RunDetails { status, spec, .. } = run.ok_or_else(|| unreported(&model, job))?;
        let submissions = self.submissions(&model, &status, Some(spec)).await.ok_or_else(|| unreported(&model, job))?;
        let mut holders = core.invited().holders();
        holders.retain(|holder| core.invited().has_for(&model, *holder));
        let mut answering = holders.clone();
        let mut list = EpisodeList::default();
        let batches = if let Some(newest) = step {
            core.batches(&model, job, newest, count.unwrap_or(1)).await.ok_or_else(|| unreported(&model, job))?
        } else {
            let listed = core.rollouts().unconsumed_page(job, after, UNTRAINED_MAX, &mut answering).await;
            list.next = listed.get(UNTRAINED_MAX as usize - 1).copied();
            // A holder outside the model's group does not know which rollouts the steps took.
            let trained = core.trained(&model, listed.clone()).await.map_err(AdminError::failed)?;
            let untrained = listed.into_iter().zip(trained).filter(|(_, version)| version.is_none());
            vec![StepBatch { consumed: untrained.map(|(id, _)| id).collect(), ..StepBatch::default() }]
        };
        let ids: Vec<RolloutId> = batches.iter().flat_map(|batch| &batch.consumed).copied().collect();
        let mut found = core.summaries(&model, &ids, &mut answering).await;
        list.with_text = self.with_text(&model, &ids, text, &mut answering).await?;
        list.missing = ids.len() - found.len();
        list.unreachable = holders.into_iter().filter(|holder| !answering.contains(holder)).collect();
        for (back, batch) in (0..).zip(batches) {
            let step = step.map(|newest| newest.saturating_sub(back));
            let taker = step.and_then(|step| submissions.iter().rfind(|submission| submission.first_step < step));
            let job = taker.map_or(job, |it| it.job);
            let mut summaries: Vec<_> = batch.consumed.iter().filter_map(|id| found.remove(id)).collect();
            if let Some(spec) = submissions.iter().find(|it| it.job == job).and_then(|it| it.spec.as_ref()) {
                for summary in &mut summaries {
                    summary.reward = match step {
                        Some(_) => batch.reward_of(summary, spec),
                        // Only a step records the judges' scores, and the agent's own reward is just a part of the job's.
                        None => summary.reward.filter(|_| spec.judging.judges.is_empty()),
                    };
                }
            }
            list.batches.push(Batch { step, ..Batch::new(job, &submissions, summaries) });
        }
        Ok(list)
    }

    /// Those of `ids` whose episodes contain `text`. Holders may lack the model's tokenizer, so this node decodes them.
    async fn with_text(
        &self,
        model: &ModelName,
        ids: &[RolloutId],
        text: Option<String>,
        holders: &mut Vec<NodeId>,
    ) -> Result<BTreeSet<RolloutId>, AdminError> {
        let mut found = BTreeSet::new();
        let Some(text) = text else { return Ok(found) };
        let format = Backend::chat_format(&*self.node.backend, model).await.map_err(AdminError::failed)?;
        for ids in ids.chunks(SEARCHED_AT_ONCE) {
            let (rollouts, format, text) =
                (self.node.core.rollouts().search(ids, holders).await, format.clone(), text.clone());
            let matching = move |VerifiedRollout { id, rollout, .. }| {
                has_text(&format.transcript(&rollout.timelines, &rollout.turns), &rollout.output, &text).then_some(id)
            };
            let search = move || rollouts.into_iter().filter_map(matching).collect::<Vec<_>>();
            found.extend(blocking(search).await.map_err(AdminError::failed)?);
        }
        Ok(found)
    }

    /// `None` if the job was resumed, and no member of its model's group tells this node how. `spec` is its newest.
    async fn submissions(&self, model: &ModelName, run: &JobStatus, spec: Option<JobSpec>) -> Option<Vec<Submission>> {
        if let [job] = run.jobs[..] {
            let evaluated = run.origin.as_ref().filter(|_| run.of == 0).map(|origin| origin.step);
            let first_step = evaluated.unwrap_or(run.first_step);
            return Some(vec![Submission { job, group_size: run.group_size, spec, first_step, last_step: run.steps }]);
        }
        let specs = join_all(run.jobs.iter().map(|job| self.node.core.job(model, *job))).await;
        let specs: Vec<JobSpec> = specs.into_iter().collect::<Option<_>>()?;
        let last_steps = specs.iter().skip(1).map(JobSpec::steps_before).chain([run.steps]);
        let all = run.jobs.iter().zip(&specs).zip(last_steps).map(|((job, spec), last_step)| Submission {
            job: *job,
            group_size: spec.group_size,
            spec: Some(spec.clone()),
            first_step: spec.steps_before(),
            last_step,
        });
        Some(all.collect())
    }

    async fn own_list(&self, model: &ModelName, job: JobId) -> Result<EpisodeList, AdminError> {
        let core = &self.node.core;
        let jobs = core.status_at_group(model).await.map_err(AdminError::failed)?.jobs;
        let run = jobs.into_iter().find(|run| run.jobs.contains(&job)).ok_or_else(|| unreported(model, job))?;
        // The parts of a resumed job follow from its settings, which this node may not read.
        let submissions = if run.jobs.len() == 1 { self.submissions(model, &run, None).await } else { None };
        let submissions = submissions.unwrap_or_default();
        let own = self.own_episodes(run.jobs).await?;
        let ids = own.iter().map(|(_, episode)| episode.id).collect();
        let versions = core.trained(model, ids).await.map_err(AdminError::failed)?;
        let batches = own
            .into_iter()
            .zip(versions)
            .map(|((job, summary), version)| Batch { version, ..Batch::new(job, &submissions, vec![summary]) });
        Ok(EpisodeList { batches: batches.collect(), own: true, ..EpisodeList::default() })
    }
}
