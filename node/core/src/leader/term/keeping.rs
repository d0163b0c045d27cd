//! What a job leaves behind: its checkpoints, and the optimizer's state at its end.

use super::JobRun;
use crate::leader::errors::TermError;
use crate::leader::optimizer_state::SAVE_LIMIT;
use starling_protocol::checkpoint::CheckpointKind;
use starling_protocol::control::{ControlEntry, ModelState};
use std::sync::Arc;

impl JobRun<'_> {
    /// Keeps the current version if a checkpoint is due. No step begins before that, so a leader that is lost in between
    /// leaves it to the next one.
    pub(super) async fn keep_checkpoints(&mut self) -> Result<(), TermError> {
        for kind in [CheckpointKind::Periodic, CheckpointKind::Recent] {
            let state = self.model_state()?;
            let job = state.running_job().filter(|job| job.job == self.job.job);
            if job.and_then(|job| state.due_checkpoint(job)) != Some(kind) {
                continue;
            }
            if kind == CheckpointKind::Periodic {
                let _saving = self.leader.copying.last.lock().await;
                self.save_state(&state).await;
            }
            self.propose(ControlEntry::CheckpointKept { version: state.version, kind }).await?;
        }
        Ok(())
    }

    /// Saves the optimizer's state at the job's end, so that the job can be resumed.
    pub(super) async fn save_last_state(&mut self) -> Result<(), TermError> {
        let _saving = self.leader.copying.last.lock().await;
        let state = self.model_state()?;
        if state.running_job().is_none_or(|running| running.job != self.job.job) {
            *self.leader.open.lock() = None;
        }
        // The job behind a warm start begins with a new optimizer at once.
        let is_followed = state.jobs.iter().any(|job| job.spec.warm_start == Some(self.job.job) && job.end.is_none());
        if self.spec.optimizer_state_every > 0 && !state.dropped && !is_followed {
            self.save_state(&state).await;
        }
        Ok(())
    }

    /// A step that a stop has overtaken cannot be undone, so the moments then include its gradient. The weights do not.
    async fn save_state(&mut self, state: &ModelState) {
        let is_kept = state.optimizer_state.as_ref().map(|(version, _)| *version) >= self.changed_at;
        let Some(trainer) = self.trainer.as_ref().filter(|_| !is_kept) else { return };
        let leader = self.leader;
        leader.doing(format!("saving the optimizer's state of job {}", self.spec.name));
        let overtaken = self.training.take();
        let written = async {
            if let Some(step) = overtaken {
                let _outcome = step.done.await;
            }
            leader.write_state(trainer).await
        };
        Box::pin(leader.copy_now((self.term, state), written, None, SAVE_LIMIT)).await;
    }

    pub(super) fn model_state(&self) -> Result<Arc<ModelState>, TermError> {
        Ok(self.leader.context.services.groups.state(&self.leader.model).ok_or(TermError::GroupClosed)?.get())
    }
}
