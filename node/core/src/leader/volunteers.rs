//! The leader's part in a job with `strangers = "checked"`: see [`starling_protocol::volunteers`].

use super::Leader;
use super::errors::TermError;
use crate::runtime::blocking;
use starling_protocol::control::{JobState, ModelState};
use starling_protocol::ledger::{Bottleneck, Ledger, TrainingBatch};
use starling_protocol::rollout::{Receipt, Rollout};
use starling_protocol::roster::{Level, Strangers};
use starling_protocol::volunteers::{Contribution, ExcludedCalls, Fault, TokenCheck, VolunteerStatus, Volunteers};
use starling_protocol::{JobId, Lineage, NodeId, PolicyVersion};
use starling_storage::{StoreError, steps};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The nodes of a batch whose tokens are checked.
pub(super) type Unproven = BTreeSet<NodeId>;

/// The receipt of each part of a completion, with the part's timeline and tokens.
fn receipts(rollout: &Rollout) -> impl Iterator<Item = (&Receipt, usize, Range<usize>)> {
    rollout.turns.iter().flat_map(|turn| turn.parts().map(|(span, receipt)| (receipt, turn.timeline as usize, span)))
}

/// The server and the number of tokens of each part that a server has signed for itself. Only these earn credit.
fn signed_parts(rollout: &Rollout) -> impl Iterator<Item = (NodeId, usize)> {
    let signed = receipts(rollout).filter(|(receipt, ..)| receipt.vouched_for.is_none());
    signed.map(|(receipt, _, span)| (receipt.server(), span.len()))
}

fn rollouts(batch: &TrainingBatch) -> impl Iterator<Item = &Rollout> {
    batch.groups.iter().flat_map(|group| &group.rollouts).map(|accepted| &accepted.rollout)
}

/// What each of `volunteers` gave to a step, and what the trainer made of it.
pub(super) fn contributions(
    batch: &TrainingBatch,
    volunteers: &Unproven,
    checks: &[TokenCheck],
) -> BTreeMap<NodeId, Contribution> {
    let mut all = BTreeMap::<NodeId, Contribution>::new();
    for (server, len) in rollouts(batch).flat_map(signed_parts).filter(|(server, _)| volunteers.contains(server)) {
        all.entry(server).or_default().given += len as u64;
    }
    for check in checks.iter().filter(|check| !check.is_vouched && (check.is_refused || !check.is_check_only)) {
        let tokens = all.entry(check.server).or_default();
        *(if check.is_refused { &mut tokens.refused } else { &mut tokens.trained }) += check.margins.len() as u64;
    }
    all
}

impl Leader {
    fn is_volunteer(&self, node: NodeId) -> bool {
        self.context.services.groups.level_for(&self.model, node) < Level::Invited
    }

    /// The servers of `batch` that are not invited now, if `strangers` checks them.
    pub(super) fn unproven(&self, strangers: Strangers, batch: &TrainingBatch) -> Unproven {
        let checked = rollouts(batch).filter(|_| strangers == Strangers::Checked);
        let servers: Unproven = checked.flat_map(receipts).map(|(receipt, ..)| receipt.server()).collect();
        servers.into_iter().filter(|server| self.is_volunteer(*server)).collect()
    }

    /// The tokens that each of these `volunteers` must still pass to end its trial.
    pub(super) fn trial_tokens_left(&self, volunteers: &Unproven) -> BTreeMap<NodeId, u64> {
        let pool = self.pool.lock();
        let in_batch = pool.statuses().filter(|it| it.suspension.is_none() && volunteers.contains(&it.node));
        in_batch.map(|it| (it.node, it.trial_tokens_left)).collect()
    }

    pub(super) fn names_of(&self, volunteers: &Unproven) -> BTreeMap<NodeId, String> {
        let name = |node: NodeId| self.context.services.membership.of_record(node, |record| record.name.clone())?;
        volunteers.iter().filter_map(|node| Some((*node, name(*node)?))).collect()
    }

    /// Takes the list of the former leader over, and adds up the job's steps so far, with those before its resumes.
    pub(super) async fn begin_with_volunteers(&self, state: &ModelState, job: &JobState) -> Result<(), TermError> {
        *self.excluded_calls.lock() = ExcludedCalls::default();
        if job.spec.strangers != Strangers::Checked {
            *self.pool.lock() = Default::default();
            return Ok(());
        }
        let services = &self.context.services;
        let (store, model, newest) = (services.store.clone(), self.model.clone(), state.version);
        let run = state.run(job.job);
        let ids: BTreeSet<JobId> = run.iter().flat_map(|run| run.jobs()).map(|job| job.job).collect();
        let mut version = run.and_then(|run| run.version_of(run.first_step())).unwrap_or(newest);
        let read = move || -> Result<_, StoreError> {
            let mut sums = BTreeMap::<NodeId, Contribution>::new();
            while let Some(step) = steps::first_from(&*store, &model, version)? {
                version = PolicyVersion(step.version.0 + 1);
                for (node, tokens) in step.metrics.volunteers.into_iter().filter(|_| ids.contains(&step.job)) {
                    *sums.entry(node).or_default() += tokens;
                }
            }
            let last_step = steps::step(&*store, &model, newest)?;
            Ok((sums, last_step.map(|step| step.metrics.accepted_volunteers).unwrap_or_default()))
        };
        let failed =
            |error: &StoreError| tracing::warn!(model = %self.model, %error, "volunteers' tokens are counted anew");
        let (tokens, logged) = blocking(read).await?.inspect_err(failed).unwrap_or_default();
        // The announcement is newer than the last step, but a lone leader that starts again has none.
        let listed = services.models.get(&self.model).and_then(|announced| announced.volunteers);
        self.pool.lock().set_step_episodes(job.spec.episodes_per_step());
        self.pool.lock().begin(self.now(), &listed.map_or(logged, |listed| listed.accepted), &tokens);
        self.update_volunteers();
        Ok(())
    }

    /// Begins and ends trials and suspensions.
    pub(super) fn update_volunteers(&self) {
        let services = &self.context.services;
        let mut serving = services.models.servers_of(&self.model);
        serving.retain(|node| services.groups.level_for(&self.model, *node) == Level::Stranger);
        let bottleneck = self.with_ledger(|ledger| ledger.bottleneck()).flatten();
        let mut pool = self.pool.lock();
        pool.set_needs_servers(bottleneck != Some(Bottleneck::Training));
        pool.update(self.now(), &serving.into_iter().collect());
    }

    pub(super) fn note_checks(&self, checks: &[TokenCheck]) {
        for check in checks {
            if self.pool.lock().handle_check(self.now(), check) {
                self.warn_of_suspension(check.server, Fault::Draw);
            }
        }
        self.update_volunteers();
    }

    pub(super) fn note_fault(&self, server: NodeId, fault: Fault) {
        if fault != Fault::Agent {
            self.distrust(server, fault);
        }
        if self.pool.lock().handle_fault(self.now(), server, fault) {
            self.warn_of_suspension(server, fault);
        }
    }

    pub(super) fn note_ended(&self, rollout: &Rollout) {
        for (reason, calls) in &rollout.excluded_calls.0 {
            self.excluded_calls.lock().add(*reason, *calls);
        }
        if !rollout.end().is_failure() {
            let mut pool = self.pool.lock();
            signed_parts(rollout).for_each(|(server, _)| pool.handle_ended(server));
        }
    }

    /// The calls that volunteers were not allowed to take, while this node leads a job that checks them.
    pub(crate) fn excluded_calls(&self) -> Option<ExcludedCalls> {
        let is_checked = self.with_ledger(|ledger| ledger.job().spec.strangers == Strangers::Checked)?;
        is_checked.then(|| self.excluded_calls.lock().clone())
    }

    fn warn_of_suspension(&self, server: NodeId, fault: Fault) {
        tracing::warn!(model = %self.model, volunteer = %server.short(), "a volunteer is suspended, as {fault}");
    }

    /// The volunteer that signed for a version which the model does not have. Its client cannot know that.
    pub(super) fn with_false_version(&self, rollout: &Rollout, lineage: &Lineage) -> Option<NodeId> {
        let newest = self.with_ledger(|ledger: &mut Ledger| ledger.version())?;
        let is_false = |version: &PolicyVersion| !lineage.contains(*version) || *version > newest;
        rollout.trainable_versions().into_iter().find(is_false)?;
        rollout.timelines.one_by_one().enumerate().find_map(|(i, timeline)| {
            let mut own = receipts(rollout).filter(|(receipt, of, _)| *of == i && self.is_volunteer(receipt.server()));
            Some(own.find(|(.., span)| timeline.policy_versions[span.clone()].iter().any(is_false))?.0.server())
        })
    }

    /// The volunteers that clients may ask, while this node leads a job that checks them.
    #[must_use]
    pub(crate) fn listed_volunteers(&self) -> Option<Volunteers> {
        let of_job = |ledger: &mut Ledger| {
            let spec = &ledger.job().spec;
            (spec.strangers == Strangers::Checked).then_some((ledger.limits().vocab_size, spec.staleness_max))
        };
        let (vocab_size, staleness_max) = self.with_ledger(of_job)??;
        Some(self.pool.lock().announce(vocab_size, staleness_max))
    }

    /// The volunteers of the last job that this node led.
    #[must_use]
    pub(crate) fn volunteers(&self) -> Vec<VolunteerStatus> {
        self.pool.lock().statuses().collect()
    }
}
