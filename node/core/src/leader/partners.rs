//! Other models that learn from a job's episodes, each by a job of its own. A partner whose job is done goes on
//! answering, and learns nothing, as in evaluations: else the episodes of the job that is left would wait for its
//! leases for ever.

use super::{BEAT, Leader};
use starling_protocol::control::JobState;
use starling_protocol::role::RoleSpec;
use starling_protocol::status::JobStatus;
use starling_protocol::wire::{Ask, LeaderReply};
use starling_protocol::{JobId, ModelName};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Watches the partners of `job`, and tells the ledger which of them only answer.
pub(super) async fn watch(leader: Arc<Leader>, job: JobState) {
    let learns = |role: &RoleSpec| if let RoleSpec::Learns(model) = role { Some(model.clone()) } else { None };
    let partners: BTreeSet<ModelName> = job.spec.roles.values().filter_map(learns).collect();
    if partners.is_empty() {
        return;
    }
    // The answers so far, each with the partner's job that ran then: an answer holds until that job changes.
    let mut asked: BTreeMap<ModelName, (Option<JobId>, bool)> = BTreeMap::new();
    loop {
        for model in &partners {
            let Some(running) = leader.context.services.models.get(model).map(|known| known.running_job) else {
                continue;
            };
            if asked.get(model).is_none_or(|(then, _)| *then != running)
                && let Some(done) = is_done(&leader, model, &job).await
            {
                asked.insert(model.clone(), (running, done));
            }
        }
        let done: BTreeSet<ModelName> =
            asked.iter().filter(|(_, (_, done))| *done).map(|(model, _)| model.clone()).collect();
        let runs = |model: &ModelName| {
            leader.context.services.models.get(model).is_some_and(|known| known.running_job.is_some())
        };
        let jobless = partners.difference(&done).filter(|model| !runs(model)).cloned().collect();
        if let Some(open) = leader.open.lock().as_mut() {
            open.jobless_partners = jobless;
            open.ledger.set_finished_partners(done);
        }
        tokio::time::sleep(BEAT).await;
    }
}

/// Partners without a job of their own, if there are any: no episode begins before they have one.
pub(super) fn describe_jobless(leader: &Leader) -> String {
    let open = leader.open.lock();
    let of = |model: &ModelName| {
        format!("; episodes cannot begin until {model}, which is also trained on them, has a running job")
    };
    open.as_ref().map(|open| open.jobless_partners.iter().map(of).collect()).unwrap_or_default()
}

/// The model whose job brings the episodes that this one learns from, as far as this node is in its group.
pub(super) fn leads(leader: &Leader) -> Option<ModelName> {
    let context = &leader.context;
    let has_role = |model: &ModelName| {
        let state = context.services.groups.state(model)?.get();
        let learns = |role: &RoleSpec| matches!(role, RoleSpec::Learns(model) if *model == leader.model);
        Some(state.running_job()?.spec.roles.values().any(learns))
    };
    context.services.models.list().into_iter().map(|known| known.model).find(|model| has_role(model) == Some(true))
}

/// Whether the job by which `model` learned from the episodes of `job` is over; `None` when its leader does not answer.
/// A job that is yet to be submitted is waited for.
async fn is_done(leader: &Leader, model: &ModelName, job: &JobState) -> Option<bool> {
    let Ok(LeaderReply::Status(message)) = leader.context.services.models.ask_leader(model, Ask::Status).await else {
        return None;
    };
    let of_callers: Vec<_> = message.jobs.iter().filter(|j| j.callers).collect();
    // The job has steps, so its partner has learned from them; before the first step only a job submitted later counts.
    let steps = leader.with_ledger(|l| l.job().steps)?;
    let beside = |j: &&JobStatus| steps > 0 || j.resumed_at >= job.at;
    Some(of_callers.iter().all(|j| j.end.is_some()) && of_callers.iter().any(beside))
}
