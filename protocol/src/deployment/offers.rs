//! Which of a model's bundles its running job takes. A bundle has its own reward, so a script's job takes only one that
//! was deployed for it.

use super::{Change, Offer, OrderError, SignedOrder};
use crate::control::{JobState, ModelState};
use crate::ids::JobId;
use crate::script::JobAgents;

impl ModelState {
    /// Applies an order whose signature was checked. Returns whether it has changed anything.
    pub(crate) fn apply_order(&mut self, signed: &SignedOrder) -> Result<bool, OrderError> {
        let trusted: Vec<_> = self.deployers().iter().copied().filter(|node| self.may_deploy(*node)).collect();
        // An unchanged bundle may be deployed again for a later job, but an old order that is sent again is not for it.
        let is_new = signed.order.revision == self.agents.revision;
        let has_changed = self.agents.apply(signed, &trusted)?;
        let bundle = match &signed.order.change {
            Change::Deploy { bundle, .. } => Some(bundle.id()),
            Change::Rollback { .. } | Change::Pin { .. } => self.agents.current,
            Change::Unpin => None,
        };
        let job = self.script_job().map(|job| job.job).filter(|_| is_new);
        Ok(match self.agents.kept.iter_mut().find(|kept| Some(kept.id) == bundle).zip(job) {
            Some((kept, job)) => kept.script_job.replace(job) != Some(job) || has_changed,
            None => has_changed,
        })
    }

    /// The script's job that runs, or whose warm start does.
    fn script_job(&self) -> Option<&JobState> {
        let running = self.running_job()?;
        let behind = self.jobs.iter().find(|job| job.end.is_none() && job.spec.warm_start == Some(running.job));
        Some(behind.unwrap_or(running)).filter(|job| job.spec.agents() == JobAgents::OfScript)
    }

    /// The job and those of this model that it resumes.
    fn with_resumed(&self, job: &JobState) -> Vec<JobId> {
        let resumed = |job: &&JobState| {
            let earlier = job.spec.resumes.as_ref()?.job;
            self.jobs.iter().find(|job| job.job == earlier)
        };
        std::iter::successors(Some(job), resumed).take(self.jobs.len()).map(|job| job.job).collect()
    }

    /// The deployed agents that clients are told to run. An agent of a deployer whom the running job does not trust, or
    /// who was shut out, is left out, though it was trusted before.
    ///
    /// A copy for which nothing was deployed takes the agents of its [`original`](crate::ModelName::original).
    #[must_use]
    pub fn agent_offer(&self, original: Option<&Self>) -> Option<Offer> {
        let source = original.filter(|_| self.agents.kept.is_empty()).unwrap_or(self);
        let Offer { main, canary } = source.agents.offer()?;
        let is_trusted = |order: &SignedOrder| self.may_deploy(order.by()) && source.may_deploy(order.by());
        let canary = canary.filter(|(order, _)| is_trusted(order));
        let Some(job) = self.script_job() else { return is_trusted(&main).then_some(Offer { main, canary }) };
        let run = self.with_resumed(job);
        let is_for_run = |order: &SignedOrder| {
            let deployed = order.bundle().and_then(|bundle| source.agents.get(bundle.id()));
            deployed.and_then(|deployed| deployed.script_job).is_some_and(|job| run.contains(&job))
        };
        let canary = canary.filter(|(order, _)| is_for_run(order));
        if is_trusted(&main) && is_for_run(&main) {
            Some(Offer { main, canary })
        } else {
            canary.map(|(main, _)| Offer { main, canary: None })
        }
    }
}
