//! Questions about a model's past: its jobs, and what is kept of their training.

use crate::NodeCore;
use crate::questions::QuestionError;
use crate::runtime::blocking;
use starling_protocol::resume::ResumePoint;
use starling_protocol::status::JobStatus;
use starling_protocol::wire::{ModelsCall, ModelsReply};
use starling_protocol::{ModelName, PolicyVersion};
use starling_storage::steps;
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
        let mut resume_point = state.resume_point(version).map(Box::new);
        let (store, model) = (self.store().clone(), model.clone());
        if let Some(point) = &mut resume_point
            && let Some(step) = blocking(move || steps::step(&*store, &model, version)).await??
        {
            point.source.sets = step.sets;
        }
        Ok(ModelsReply { resume_point, is_saving: is_saving && version == state.version, ..ModelsReply::default() })
    }
}
