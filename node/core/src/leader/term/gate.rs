//! The leader's part in the gate. No step begins before the gate's decision is in the log, so a leader that is lost in
//! between leaves it to the next one.

use super::JobRun;
use crate::leader::errors::TermError;
use crate::leader::placing::{Placement, place_on_second};
use crate::models::LeaderError;
use starling_protocol::control::{ControlEntry, ModelState};
use starling_protocol::gate::{GateDecision, Verdict};
use starling_protocol::wire::{Ask, LeaderReply};
use starling_protocol::words::count;
use starling_protocol::{ModelName, NodeId};

/// The served model cannot be asked or changed now.
#[derive(Debug, thiserror::Error)]
enum GateError {
    #[error(transparent)]
    Served(#[from] LeaderError),
    #[error("its leader answers another question")]
    UnexpectedReply,
    #[error(transparent)]
    Weights(#[from] TermError),
}

impl JobRun<'_> {
    /// Decides on the version that has just been evaluated, if there is one. Returns whether the job may go on.
    pub(super) async fn pass_gate(&mut self) -> Result<bool, TermError> {
        let Some(served) = self.spec.feedback.as_ref().map(|feedback| feedback.served.clone()) else { return Ok(true) };
        let (state, job) = (self.model_state()?, self.job.job);
        if self.leader.context.services.models.is_dropped(&served) {
            return self.fail(format!("its served model {served} was dropped")).await;
        }
        if state.awaits_gate().is_some() {
            let decision = match self.promote_if_passed(&state, &served).await {
                Ok(decision) => decision,
                Err(why) => {
                    self.leader.doing(format!("the gate waits for the served model {served}: {why}"));
                    return Ok(false);
                }
            };
            match decision.verdict {
                Verdict::Start | Verdict::Promoted => tracing::info!(model = %self.leader.model, %served, "{decision}"),
                _ => tracing::warn!(model = %self.leader.model, %served, "{decision}"),
            }
            self.propose(ControlEntry::GateDecided { job, decision }).await?;
        }
        if self.model_state()?.running_job().is_some_and(|running| running.job == job && running.has_failed_gate()) {
            let versions = count(self.spec.evaluate.patience, "version");
            return self.fail(format!("{versions} in a row failed the gate, so {served} keeps its version")).await;
        }
        Ok(true)
    }

    async fn fail(&mut self, cause: String) -> Result<bool, TermError> {
        tracing::error!(model = %self.leader.model, job = %self.job.job.short(), "the job is stopped, because {cause}");
        self.save_last_state().await?;
        self.propose(ControlEntry::JobFailed { job: self.job.job, cause }).await.map(|()| false)
    }

    async fn promote_if_passed(&self, state: &ModelState, served: &ModelName) -> Result<GateDecision, GateError> {
        let (leader, services) = (self.leader, &self.leader.context.services);
        let LeaderReply::Status(status) = services.models.ask_leader(served, Ask::Status).await? else {
            return Err(GateError::UnexpectedReply);
        };
        let (decision, promotion) = state.gate(&status, (services.clock)()).ok_or(GateError::UnexpectedReply)?;
        let Some(mut promotion) = promotion else { return Ok(decision) };
        if promotion.makes_version() {
            leader.doing(format!("promoting step {} to {served}", decision.step));
            let manifests: Vec<_> = promotion.weights.manifests().cloned().collect();
            for manifest in &manifests {
                let held = services.blobs.hold(manifest, &services.models.sources_of(&leader.model)).await;
                held.map_err(TermError::Blob)?;
            }
            let refused =
                |peer: NodeId, why| leader.doing(format!("{} does not take the weights: {why}", peer.short()));
            let preferred = &services.models.servers_of(served);
            let placement = Placement { manifests, delta: None, preferred, hedge_after: None };
            promotion.holders = place_on_second((services, served), placement, || Ok(()), refused).await?;
        }
        services.models.propose(served, ControlEntry::VersionPromoted(Box::new(promotion))).await?;
        Ok(decision)
    }
}
