//! Jobs on rated calls: a gateway leases an episode for each call whose rating is final, and seals it at once.
//!
//! The calls of one application in one batch are a group, so each application has its own baseline. Ratings for which there
//! is no room wait on their gateways, where they do not grow stale.

use super::claims::{CLAIM_MAX, ClaimReply, Claimant};
use super::state::groups::OpenGroup;
use super::state::leases::LeaseTarget;
use super::{Admission, Ledger, Surplus};
use crate::TaskRef;
use crate::feedback::FEEDBACK_SET;
use crate::ids::{EpisodeId, GroupId, NAME_LEN_BYTES_MAX, NodeId, PolicyVersion};
use crate::rollout::VerifiedRollout;
use crate::time::Timestamp;
use crate::wire::WaitReason;
use std::collections::BTreeMap;
use std::time::Duration;

/// An application that got too few leases counts as waiting for so long. Its gateways ask several times a second.
const WAITS_FOR: Duration = Duration::from_secs(2);

/// The applications that have leases or wait for some.
#[derive(Debug, Default)]
pub(super) struct Applications(BTreeMap<String, ApplicationClaims>);

#[derive(Debug, Default)]
struct ApplicationClaims {
    leased: Vec<EpisodeId>,
    waits_until: Timestamp,
}

impl Ledger {
    /// Leases up to `want` episodes for rated calls of `application`. The applications that wait share the room equally.
    pub fn handle_ratings_claim(
        &mut self,
        now: Timestamp,
        gateway: NodeId,
        application: &str,
        want: usize,
    ) -> ClaimReply {
        self.expire_leases(now);
        self.applications.0.retain(|_, claims| {
            claims.leased.retain(|episode| self.leases.get(*episode).is_some());
            !claims.leased.is_empty() || claims.waits_until > now
        });
        let spec = &self.job.spec;
        // One batch is trained while the next one is collected. More would be lost if the job is stopped.
        let batches = spec.steps.saturating_sub(self.job.steps).min(u64::from(spec.staleness_max.min(1)) + 1);
        let (have, max) = (self.accepted() + self.running(), batches * spec.episodes_per_step());
        let rivals = self.applications.0.iter().filter(|(name, it)| *name != application && it.waits_until > now);
        let share = max.div_ceil(rivals.count() as u64 + 1);
        let own_groups = self.groups.values().filter(|group| group.task.id == application);
        let own = own_groups.map(|group| group.rollouts.len()).sum::<usize>()
            + self.applications.0.get(application).map_or(0, |claims| claims.leased.len());
        let (room, reason) = match self.evaluation {
            Some(_) => (0, WaitReason::EvaluationFull),
            None => {
                (max.saturating_sub(have).min(share.saturating_sub(own as u64)), WaitReason::QuotaFull { have, max })
            }
        };

        let given = want.min(CLAIM_MAX).min(usize::try_from(room).unwrap_or(usize::MAX));
        let assignments: Vec<_> =
            (0..given).map(|_| self.lease(now, Claimant::invited(gateway), LeaseTarget::Caller)).collect();
        let claims = self.applications.0.entry(application.to_owned()).or_default();
        claims.leased.extend(assignments.iter().map(|assignment| assignment.episode));
        if given < want {
            claims.waits_until = now + WAITS_FOR;
        }
        ClaimReply { assignments, revoked: Vec::new(), wait: (given < want).then_some(reason) }
    }

    /// Whether clients run none of the job's episodes now, because it trains on rated calls and does not evaluate.
    #[must_use]
    pub fn takes_only_ratings(&self) -> bool {
        self.job.spec.feedback.is_some() && self.evaluation.is_none()
    }

    /// Whether the job trains on rated calls, and has too few of them for its next step.
    #[must_use]
    pub fn awaits_ratings(&self) -> bool {
        self.job.spec.feedback.is_some() && self.is_collecting() && self.accepted() < self.job.spec.episodes_per_step()
    }

    /// Adds a rated call to its application's group in the newest batch.
    pub(super) fn admit_rated_call(&mut self, mut verified: VerifiedRollout) -> Admission {
        let task = verified.rollout.task.clone();
        if task.set != FEEDBACK_SET || !(1..=NAME_LEN_BYTES_MAX).contains(&task.id.len()) {
            return Admission::Invalid(format!("task {task:?}: expected an application in set {FEEDBACK_SET:?}"));
        }
        if self.is_stale(verified.oldest_version()) || verified.rollout.has_expired(self.now) {
            return Admission::Ignored(Surplus::Stale);
        }
        if self.accepted() >= self.quota() {
            return Admission::Ignored(Surplus::GroupFull);
        }
        if let Some(recorded) = &mut verified.rollout.recorded {
            // Weights that no step has made are those with which the run began, or as good as these.
            let first = self.job.started.map_or(0, |start| start.version).saturating_sub(self.job.spec.steps_before());
            recorded.source.get_or_insert(self.lineage.at(first));
        }
        let id = self.group_in_newest_batch(task);
        self.add_rollout(id, verified);
        Admission::Accepted
    }

    /// Fills the batches again from which calls were dropped. A step would otherwise add whole groups of the next batch.
    pub(super) fn regroup_rated_calls(&mut self) {
        let ids: Vec<_> = self.groups.outside_batch().map(|(id, _)| id).collect();
        let waiting: Vec<_> = ids.into_iter().filter_map(|id| self.groups.remove(id)).collect();
        for OpenGroup { task, rollouts, .. } in waiting {
            for (rollout, accepted) in rollouts {
                let id = self.group_in_newest_batch(task.clone());
                self.groups.update(id, |group| group.rollouts.insert(rollout, accepted));
            }
        }
    }

    fn group_in_newest_batch(&mut self, task: TaskRef) -> GroupId {
        // A group's rank is the number of its batch.
        let newest = self.groups.outside_batch().map(|(_, group)| group.rank).max().unwrap_or_default();
        let of_newest = self.groups.outside_batch().filter(|(_, group)| group.rank == newest);
        let collected: u64 = of_newest.map(|(_, group)| group.rollouts.len() as u64).sum();
        let rank = newest + u64::from(collected >= self.job.spec.episodes_per_step());
        let open = self.groups.outside_batch().find(|(_, it)| it.rank == rank && it.task == task).map(|(id, _)| id);
        let new = || OpenGroup { rank, ..OpenGroup::new(task, 0, 0, PolicyVersion::default()) };
        open.unwrap_or_else(|| self.insert_group(new()))
    }
}
