//! Finds out for each sealed call which step has trained on it, or why none ever will.

use super::{Feedback, RecordingsError};
use starling_protocol::consumed::CONSUMED_STEPS_KEPT;
use starling_protocol::feedback::{DropCause, RecordingId};
use starling_protocol::status::ModelStatus;
use starling_protocol::wire::{HAVE_MAX, ModelsCall};
use starling_protocol::{ModelName, NodeId, PolicyVersion, Timestamp};
use starling_storage::recordings::{Recordings, Seal};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// A step that began just before a rollout expired is committed within this time.
const STEP_WITHIN: Duration = Duration::from_secs(3600);
/// No job's `staleness_max` is higher.
const STALENESS_MAX: u64 = CONSUMED_STEPS_KEPT / 2;

type Outcome = (RecordingId, Result<PolicyVersion, DropCause>);

impl Feedback {
    /// Never returns.
    pub(super) async fn follow_outcomes(&self) {
        loop {
            sleep(LOOK_EVERY).await;
            if let Err(error) = self.note_outcomes().await {
                tracing::debug!(%error, "the outcomes of rated calls are not noted yet");
            }
        }
    }

    async fn note_outcomes(&self) -> Result<(), RecordingsError> {
        let mut by_model = BTreeMap::<ModelName, Vec<_>>::new();
        for (id, seal) in self.with(Recordings::sealed).await? {
            by_model.entry(seal.model.clone()).or_default().push((id, seal));
        }
        for (model, sealed) in by_model {
            for page in sealed.chunks(HAVE_MAX) {
                let outcomes = self.outcomes(&model, page).await.unwrap_or_default();
                self.with(move |recordings| recordings.finish(&outcomes)).await?;
            }
        }
        Ok(())
    }

    /// The outcomes that are certain by now; `None` if nobody can say.
    async fn outcomes(&self, model: &ModelName, sealed: &[(RecordingId, Seal)]) -> Option<Vec<Outcome>> {
        let (models, now) = (self.core.models(), (self.core.clock())());
        // The status is read first, so a rollout that is unused afterwards was unused at that version too.
        let status = if models.is_dropped(model) { None } else { Some(self.core.status_at_leader(model).await.ok()?) };
        let cause = |seal: &Seal| status.as_ref().map_or(Some(DropCause::JobEnded), |it| hopeless(seal, it, now));
        let mut trained = vec![None; sealed.len()];
        let mut has_answer = false;
        let leader = status.as_ref().and_then(|status| status.leader);
        let mut members = models.group_of(model);
        members.retain(|member| self.core.membership().is_live(*member) && Some(*member) != leader);
        for member in leader.into_iter().chain(members) {
            match self.trained_at(member, sealed).await {
                Some(there) => trained.iter_mut().zip(there).for_each(|(known, there)| *known = known.or(there)),
                None if Some(member) == leader => return None,
                None => continue,
            }
            has_answer = true;
            // A member that came by a snapshot does not know the older steps, so all are asked before a call is dropped.
            if sealed.iter().zip(&trained).all(|((_, seal), by)| by.is_some() || cause(seal).is_none()) {
                break;
            }
        }
        let outcome = |((id, seal), by): (&(RecordingId, Seal), Option<PolicyVersion>)| {
            Some((*id, by.map(Ok).or_else(|| cause(seal).map(Err))?))
        };
        has_answer.then(|| sealed.iter().zip(trained).filter_map(outcome).collect())
    }

    async fn trained_at(&self, member: NodeId, sealed: &[(RecordingId, Seal)]) -> Option<Vec<Option<PolicyVersion>>> {
        let rollouts = sealed.iter().map(|(_, seal)| seal.rollout).collect();
        if member == self.core.node() {
            return self.core.consumed_here(rollouts).await.ok();
        }
        Some(self.core.question(member, &ModelsCall::Trained(rollouts)).await.ok()?.trained)
    }
}

/// Why no later step will take a rollout that is unused at `status`, if that is so.
fn hopeless(seal: &Seal, status: &ModelStatus, now: Timestamp) -> Option<DropCause> {
    let version = status.version.filter(|_| status.term >= Some(seal.term))?;
    let has_ended = !status.jobs.iter().any(|job| job.current == seal.job && job.end.is_none());
    let is_stale = status.lineage.staleness(version, seal.leased_at).is_none_or(|steps| steps > STALENESS_MAX);
    match (seal.expires <= now, has_ended, is_stale) {
        (true, ..) if has_ended || is_stale || seal.expires + STEP_WITHIN <= now => Some(DropCause::Expired),
        (_, true, _) => Some(DropCause::JobEnded),
        (.., true) => Some(DropCause::Stale),
        _ => None,
    }
}
