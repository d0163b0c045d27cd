//! The agent runner's host: episodes come from leaders through the backend, and are begun at this node's gateway.

use crate::serving::backend::NodeBackend;
use crate::serving::bundles::{Bundles, INSTALLING};
use crate::serving::model_choice::ModelChoice;
use crate::serving::packages::NotReady;
use async_trait::async_trait;
use starling_agents::{AbortCause, ClaimOutcome, EndRefused, EpisodeHost, EpisodeReport, EpisodeStart};
use starling_gateway::{EndError, Gateway, SealError};
use starling_protocol::EpisodeId;
use starling_protocol::cause::{AbortKind, Cause};
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::secrets::Secrets;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub struct GatewayHost {
    /// The gateway that begins and ends the episodes.
    pub gateway: Gateway,
    /// The source of the episodes.
    pub backend: Arc<NodeBackend>,
    /// The models whose episodes are run.
    pub models: Arc<ModelChoice>,
    /// The agent's name in rollouts.
    pub agent: String,
    /// Unpacked deployed agents, if the node runs those.
    pub bundles: Option<Arc<Bundles>>,
    /// Whether the agents run in a sandbox.
    pub is_sandboxed: bool,
}

impl std::fmt::Debug for GatewayHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("GatewayHost")
    }
}

#[async_trait]
impl EpisodeHost for GatewayHost {
    async fn claim(&self, want: usize, running: &[EpisodeId]) -> ClaimOutcome {
        let client = self.backend.client();
        let trouble = self.bundles.as_deref().and_then(Bundles::trouble);
        let known = client.core().models().list();
        let (models, trouble) = match self.models.choose(&known, Instant::now()) {
            Ok(models) if models.is_empty() => {
                (models, trouble.or_else(|| Some(client.why_no_model(self.models.named()))))
            }
            Ok(models) => (models, trouble),
            Err(why) => (Vec::new(), Some(why.describe())),
        };
        let want = if trouble.is_some() { 0 } else { want };
        let claimed = match self.bundles {
            Some(_) => client.claim_deployed(&models, want, running).await,
            None => client.claim(&models, want, running).await,
        };
        let mut wait = trouble.or(claimed.wait);
        let mut episodes = Vec::with_capacity(claimed.assignments.len());
        for a in claimed.assignments {
            self.models.note_work(&a.model, &known);
            let bundle = self.bundles.as_ref().zip(a.bundle.and_then(|id| claimed.bundles.get(&id)));
            let program = match bundle {
                Some((bundles, bundle)) => match bundles.program(&a.model, bundle).await {
                    Ok(program) => Some(program),
                    Err(NotReady::Installing) => {
                        client.abort(&a, INSTALLING.into()).await;
                        wait = Some(INSTALLING.into());
                        continue;
                    }
                    Err(NotReady::Failed(why)) => {
                        client.report_failure(a.episode, AbortKind::Client, why.as_str().into()).await;
                        client.abort(&a, why.clone()).await;
                        wait = Some(why);
                        continue;
                    }
                },
                None => None,
            };
            if self.is_sandboxed {
                client.note_sandboxed(a.episode);
            }
            let agent = program.as_ref().map_or(&self.agent, |p| &p.name);
            match self.gateway.begin_with(a.clone(), agent.clone()).await {
                Ok(h) => {
                    self.backend.episodes().begins(h.assignment.episode);
                    let start = EpisodeStart::from_assignment(&h.assignment, h.base_url, h.key.0);
                    episodes.push(EpisodeStart { program, ..start });
                }
                Err(e) => {
                    wait = Some(e.to_string());
                    client.abort(&a, e.to_string()).await;
                }
            }
        }
        ClaimOutcome { episodes, revoked: claimed.revoked, wait, renewed: claimed.renewed }
    }

    async fn long_task(&self, episode: EpisodeId) -> Result<String, String> {
        self.backend.client().long_task(episode).await.map_err(|why| why.to_string())
    }

    fn awaits_model(&self, episode: EpisodeId) -> bool {
        self.gateway.awaits_model(episode)
    }

    fn has_completions(&self, episode: EpisodeId) -> bool {
        self.gateway.has_completions(episode)
    }

    fn time_limit(&self, episode: EpisodeId) -> Option<Duration> {
        self.backend.client().lease(episode)?.assignment.budget.time_limit()
    }

    fn keep_out(&self, episode: EpisodeId, secrets: Arc<Secrets>) {
        self.gateway.keep_out(episode, secrets);
    }

    async fn end_after_failure(&self, episode: EpisodeId, failure: EpisodeEnd, cause: Cause) -> Option<EpisodeEnd> {
        self.gateway.end_after_failure(episode, failure, cause).await
    }

    async fn end(&self, episode: EpisodeId, report: EpisodeReport) -> Result<(), EndRefused> {
        let refused = |e: EndError| match e {
            EndError::Seal(SealError::Storage(_)) => EndRefused::NotNow(e.to_string()),
            EndError::Unknown(_)
            | EndError::Aborted { .. }
            | EndError::LeaseLost(_)
            | EndError::Seal(SealError::LeaseLost(_)) => EndRefused::Over(e.to_string()),
            EndError::NotFinite { .. }
            | EndError::Reward { .. }
            | EndError::WrongTask { .. }
            | EndError::TaskUnnamed { .. }
            | EndError::Seal(SealError::Invalid(_)) => EndRefused::Never(e.to_string()),
        };
        self.gateway.note_output(episode, report.output);
        self.gateway.end(episode, report.outcome, report.metrics).await.map(drop).map_err(refused)
    }

    async fn abort(&self, episode: EpisodeId, cause: AbortCause) {
        if let Some(kind) = cause.outage() {
            self.backend.client().report_failure(episode, kind, cause.in_words()).await;
        }
        if let Err(e) = self.gateway.abort(episode, cause.to_string()).await {
            tracing::debug!(episode = %episode.short(), error = %e, "nothing to abort");
        }
    }
}
