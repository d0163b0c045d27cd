//! Questions about a model's past: its jobs, and what is kept of their training.

use crate::NodeCore;
use crate::questions::QuestionError;
use crate::runtime::blocking;
use starling_protocol::control::ModelState;
use starling_protocol::resume::ResumePoint;
use starling_protocol::status::JobStatus;
use starling_protocol::wire::{ModelsCall, ModelsReply};
use starling_protocol::{ModelName, PolicyVersion};
use starling_storage::{Store, StoreError, steps};
use std::time::Duration;

/// A reply may have the difficulties of a million tasks, or a thousand evaluations.
const ASK_LIMIT: Duration = Duration::from_secs(10);

impl NodeCore {
    /// The jobs of a model that may have been dropped.
    ///
    /// # Errors
    /// When no member of its group responds.
    pub async fn jobs_of(&self, model: &ModelName) -> Result<Vec<JobStatus>, QuestionError> {
        Ok(self.ask_group(model, &ModelsCall::Jobs(model.clone())).await?.jobs)
    }

    /// What is kept of the training that made `version`. It waits while the leader saves the state of a job that has ended.
    ///
    /// # Errors
    /// When no member of the model's group responds.
    pub async fn resume_point(
        &self,
        model: &ModelName,
        version: PolicyVersion,
    ) -> Result<Option<Box<ResumePoint>>, QuestionError> {
        let call = ModelsCall::ResumePoint { model: model.clone(), version };
        loop {
            let reply = self.ask_group(model, &call).await?;
            if !reply.is_saving {
                return Ok(reply.resume_point);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// The reply of the leader, or else of the first voter that has one.
    async fn ask_group(&self, model: &ModelName, call: &ModelsCall) -> Result<ModelsReply, QuestionError> {
        let mut failed = Vec::new();
        for member in self.models().group_of(model).into_iter().chain([self.node()]) {
            let reply = match member == self.node() {
                true => self.own_history(model, call).await,
                false => self.question_within(member, call, ASK_LIMIT).await,
            };
            match reply {
                Ok(reply) => return Ok(reply),
                Err(error) => failed.push(error),
            }
        }
        Err(QuestionError::HistoryUnknown { model: model.clone(), failed })
    }

    /// Serves [`ModelsCall::Jobs`] and [`ModelsCall::ResumePoint`].
    pub(crate) async fn own_history(&self, model: &ModelName, call: &ModelsCall) -> Result<ModelsReply, QuestionError> {
        let lacking = || QuestionError::NoReplica { member: self.node() };
        let states = self.groups().state(model).ok_or_else(lacking)?;
        // The state is read afterwards, so that it has what was saved in between.
        let is_saving = self.leader(model).is_some_and(|leader| leader.is_saving(&states.get()));
        let state = states.get();
        let ModelsCall::ResumePoint { version, .. } = *call else {
            return Ok(ModelsReply {
                jobs: state.jobs.iter().map(JobStatus::from).collect(),
                ..ModelsReply::default()
            });
        };
        if state.model.is_none() || version > state.version {
            return Err(lacking());
        }
        let (store, model, is_newest) = (self.store().clone(), model.clone(), version == state.version);
        let resume_point = blocking(move || resume_point_at(version, &state, &*store, &model)).await??;
        Ok(ModelsReply { resume_point, is_saving: is_saving && is_newest, ..ModelsReply::default() })
    }
}

/// The resume point with the progress that its job had at `version`. The model's state has only the newest progress.
fn resume_point_at(
    version: PolicyVersion,
    state: &ModelState,
    store: &dyn Store,
    model: &ModelName,
) -> Result<Option<Box<ResumePoint>>, StoreError> {
    let Some(mut point) = state.resume_point(version) else { return Ok(None) };
    let source = &mut point.source;
    if let Some(step) = steps::step(store, model, version)? {
        source.sets = step.sets;
    }
    if version != state.version && source.rate_factor.is_some() {
        // A step that trained nothing logs no factor.
        let run_steps = source.run_steps();
        let logged = (0..run_steps.min(version.steps())).find_map(|back| {
            let step = steps::step(store, model, state.lineage.back(version, back));
            step.map(|step| step?.metrics.rate_factor).transpose()
        });
        let of_fork = state.fork.as_ref().filter(|_| run_steps > version.steps());
        source.rate_factor = logged.transpose()?.or(of_fork.and_then(|fork| fork.source.rate_factor));
    }
    Ok(Some(Box::new(point)))
}
