//! Turns the calls whose rewards are final into rollouts, as fast as the leader gives leases for them.

use super::{Feedback, RecordingsError};
use crate::models::LeaderError;
use crate::rollouts::ReplicateError;
use futures::future::join_all;
use starling_protocol::assignment::Assignment;
use starling_protocol::feedback::RecordedCall;
use starling_protocol::promotion::ServedVersion;
use starling_protocol::wire::{Ask, JobAsk, LeaderReply};
use starling_protocol::{JobId, ModelName, PolicyVersion};
use starling_storage::recordings::{DueCall, Recordings, Seal};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The calls that are sealed in one write, for which ratings wait.
const SEALED_AT_ONCE: usize = 64;

/// Why no call is sealed now. All of these pass.
#[derive(Debug, thiserror::Error)]
enum SealingError {
    #[error(transparent)]
    Recordings(#[from] RecordingsError),
    #[error(transparent)]
    Leader(#[from] LeaderError),
    #[error(transparent)]
    Replicate(#[from] ReplicateError),
    #[error("no server of {0} tells which steps made its versions")]
    UnknownSources(ModelName),
}

/// A running job that trains on the calls of `served`.
struct Job {
    id: JobId,
    trained: ModelName,
    served: ModelName,
}

impl Feedback {
    /// Never returns.
    pub(super) async fn seal_always(&self) {
        let mut histories = BTreeMap::new();
        loop {
            let mut has_sealed = false;
            // Leases for more rollouts are of no use while the former ones reach no holder.
            let replicated = self.replicate().await.inspect_err(|error| tracing::debug!(%error, "rated calls wait"));
            for known in self.core.models().running().into_iter().filter(|_| replicated.is_ok()) {
                let Some((id, settings)) = known.running_job.zip(known.feedback) else { continue };
                let job = Job { id, trained: known.model, served: settings.served };
                match self.seal_due(&job, histories.entry(job.served.clone()).or_default()).await {
                    Ok(has_more) => has_sealed |= has_more,
                    Err(error) => tracing::debug!(model = %job.trained, %error, "rated calls wait"),
                }
            }
            if !has_sealed {
                sleep(LOOK_EVERY).await;
            }
        }
    }

    /// Seals some calls of each application, and returns whether there were any. `history` has the served model's versions.
    async fn seal_due(&self, job: &Job, history: &mut Vec<ServedVersion>) -> Result<bool, SealingError> {
        let (now, served) = ((self.core.clock())(), job.served.clone());
        let mut has_sealed = false;
        for (application, versions) in self.with(move |it| it.due(&served, now, SEALED_AT_ONCE)).await? {
            if versions.iter().max() > history.last().map(|it| &it.version) {
                *history = self.served_versions(&job.served).await?;
            }
            let want = u32::try_from(versions.len()).unwrap_or(u32::MAX);
            let claim = JobAsk::ClaimForRatings { job: job.id, application: application.clone(), want };
            if let LeaderReply::Assigned { assignments, .. } =
                self.core.ask_leader(&job.trained, Ask::Job(claim)).await?
                && !assignments.is_empty()
            {
                self.seal(job, application, assignments, history.clone()).await?;
                has_sealed = true;
            }
        }
        Ok(has_sealed)
    }

    async fn served_versions(&self, served: &ModelName) -> Result<Vec<ServedVersion>, SealingError> {
        let own = Some(self.core.model_status(served)).filter(|status| status.member);
        let status = if own.is_some() { own } else { self.core.status_at_group(served).await.ok() };
        Ok(status.ok_or_else(|| SealingError::UnknownSources(served.clone()))?.promotions.versions)
    }

    /// Uses `leases` for the next calls of `application`, and gives the rest back.
    async fn seal(
        &self,
        job: &Job,
        application: String,
        leases: Vec<Assignment>,
        history: Vec<ServedVersion>,
    ) -> Result<(), SealingError> {
        let (now, node, signer) = ((self.core.clock())(), self.core.node(), self.core.signer().clone());
        let (served, count, mut leases) = (job.served.clone(), leases.len(), leases.into_iter());
        let seal_all = move |recordings: &mut Recordings| {
            let seal = |DueCall { id, version, rating, tokens, expires }| {
                let lease = leases.as_slice().first()?;
                let (leased_at, source) = (lease.policy_version, source_of(&history, version, lease));
                let recorded = RecordedCall { model: served.clone(), episode: id.episode, source, leased_at, expires };
                let sealed = tokens.into_rollout((node, lease), &application, rating, recorded).seal(&*signer);
                let sealed = sealed.inspect_err(|error| tracing::warn!(%error, "a rated call cannot train")).ok()?;
                let Assignment { model, job, term, replication, .. } = leases.next()?;
                Some((Seal { model, job, term, leased_at, rollout: sealed.id, replication, expires }, sealed.bytes))
            };
            recordings.seal((&application, &served), (now, count), seal)?;
            Ok(leases.map(|lease| (lease.episode, "its call was deleted meanwhile".to_owned())).collect::<Vec<_>>())
        };
        let episodes = self.with(seal_all).await?;
        if !episodes.is_empty() {
            self.core.ask_leader(&job.trained, Ask::Job(JobAsk::Abort { episodes })).await?;
        }
        Ok(())
    }

    /// Has enough nodes hold every sealed rollout. After a restart these are the same bytes, so they count once.
    async fn replicate(&self) -> Result<(), SealingError> {
        loop {
            let waiting = self.with(|recordings| recordings.unreplicated(4 * SEALED_AT_ONCE)).await?;
            if waiting.is_empty() {
                return Ok(());
            }
            let outcomes = join_all(waiting.into_iter().map(|(id, seal, sealed)| async move {
                self.core.rollouts().replicate(&seal.model, seal.job, sealed, seal.replication.into()).await.map(|_| id)
            }))
            .await;
            let replicated: Vec<_> = outcomes.iter().flatten().copied().collect();
            self.with(move |recordings| recordings.note_replicated(&replicated)).await?;
            outcomes.into_iter().try_for_each(|outcome| outcome.map(drop))?;
        }
    }
}

/// The version of the trained model whose weights the served model had at `version`. One that is no longer listed counts as
/// the oldest that is.
fn source_of(history: &[ServedVersion], version: PolicyVersion, lease: &Assignment) -> Option<PolicyVersion> {
    let served = history.iter().rfind(|it| it.version <= version).or(history.first())?;
    let source = served.source.as_ref().filter(|source| source.model == lease.model)?;
    Some(source.version).filter(|source| *source <= lease.policy_version)
}
