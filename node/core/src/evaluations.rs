//! The evaluations of a run, which may not fit into one message, and so travel in pages apart from its status.

use crate::NodeCore;
use crate::history::{ASK_LIMIT, PAGE_LEN_BYTES};
use crate::questions::QuestionError;
use starling_protocol::codec::{decode, encode};
use starling_protocol::control::EvaluationCompleted;
use starling_protocol::roster::Level;
use starling_protocol::status::{JobStatus, ModelStatus};
use starling_protocol::wire::{Ask, CALL_LEN_BYTES_MAX, LeaderCall, LeaderReply, Service};
use starling_protocol::{JobId, ModelName, NodeId};

/// Scripts and pages read the status every second, so it must not grow with a model's history.
const STATUS_EVALUATIONS_MAX: usize = 32;

impl NodeCore {
    /// [`NodeCore::model_status`] with the newest evaluations of its newest jobs.
    #[must_use]
    pub fn model_status_with_evaluations(&self, model: &ModelName) -> ModelStatus {
        let mut status = self.model_status(model);
        let Some(state) = self.groups().state(model).map(|state| state.get()) else { return status };
        let mut room = STATUS_EVALUATIONS_MAX;
        for job in status.jobs.iter_mut().rev() {
            let count = job.evaluation_count.min(room);
            let skipped = job.evaluation_count - count;
            job.evaluations = state.run(job.job).map(|run| run.evaluations(skipped, usize::MAX)).unwrap_or_default();
            job.evaluations.truncate(count);
            room -= count;
        }
        status
    }

    /// Adds the evaluations that `job` lacks, from this node's log and from the other members of the model's group.
    ///
    /// # Errors
    /// When no member that responds has them all.
    pub async fn add_evaluations(&self, model: &ModelName, job: &mut JobStatus) -> Result<(), QuestionError> {
        self.add_newest_evaluations(model, job, usize::MAX).await
    }

    /// As [`Self::add_evaluations`], but only the newest `count`, for a `job` that has none yet.
    ///
    /// # Errors
    /// When no member that responds has them all.
    pub async fn add_newest_evaluations(
        &self,
        model: &ModelName,
        job: &mut JobStatus,
        count: usize,
    ) -> Result<(), QuestionError> {
        let wanted = job.evaluation_count.min(count);
        let skipped = job.evaluation_count - wanted;
        let mut members = self.models().group_of(model);
        members.retain(|member| *member != self.node());
        let mut failed = Vec::new();
        for member in std::iter::once(self.node()).chain(members) {
            while job.evaluations.len() < wanted {
                match self.evaluations_at(member, model, job.job, skipped + job.evaluations.len()).await {
                    Ok(page) if !page.is_empty() => job.evaluations.extend(page),
                    other => {
                        failed.push(other.err().unwrap_or(QuestionError::NoReplica { member }));
                        break;
                    }
                }
            }
        }
        job.evaluations.truncate(wanted);
        if job.evaluations.len() < wanted {
            return Err(QuestionError::HistoryUnknown { model: model.clone(), failed });
        }
        Ok(())
    }

    async fn evaluations_at(
        &self,
        member: NodeId,
        model: &ModelName,
        job: JobId,
        skipped: usize,
    ) -> Result<Vec<EvaluationCompleted>, QuestionError> {
        if member == self.node() {
            return Ok(self.evaluations_for(member, model, job, skipped));
        }
        let (id, ask) = (self.models().id_of(model), Ask::Evaluations { job, skipped });
        let call = encode(&LeaderCall { model: model.clone(), id, ask });
        let reply = self.transport().call(member, Service::Leader, call.into(), ASK_LIMIT).await?;
        match decode("leader reply", &reply, CALL_LEN_BYTES_MAX)? {
            LeaderReply::Evaluations(page) => Ok(page),
            _ => Err(QuestionError::NoReplica { member }),
        }
    }

    /// Answers [`Ask::Evaluations`]. An untrusted node gets only those of a job that it may serve.
    pub(crate) fn evaluations_for(
        &self,
        peer: NodeId,
        model: &ModelName,
        job: JobId,
        skipped: usize,
    ) -> Vec<EvaluationCompleted> {
        let Some(state) = self.groups().state(model).map(|state| state.get()) else { return Vec::new() };
        let is_invited = peer == self.node()
            || self.invited().has_for(model, peer)
            || self.groups().level_for(model, peer) >= Level::Invited;
        let run = state.run(job).filter(|run| is_invited || run.current_job().spec.strangers.may_serve());
        run.map(|run| run.evaluations(skipped, PAGE_LEN_BYTES)).unwrap_or_default()
    }
}
