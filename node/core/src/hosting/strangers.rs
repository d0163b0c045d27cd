//! The limits of untrusted nodes that may ask for completions: only for an episode that they run, and a few at a time.

use crate::access::permissions::Action;
use crate::permits::Permits;
use crate::services::Services;
use starling_protocol::control::ModelState;
use starling_protocol::roster::Level;
use starling_protocol::wire::{Generate, GenerateFrame};
use starling_protocol::{JobId, NodeId};

/// Answers for one stranger at a time; others wait.
const AT_ONCE: usize = 4;
/// A stranger's longest answer, in lengths of the longest that the job asks for.
const LENGTHS_MAX: u32 = 2;

/// The places of strangers that have an answer or wait for one.
pub(super) type UntrustedPermits = Permits<NodeId, AT_ONCE>;

/// Holds an untrusted node to an episode that it leased, and shortens a completion that is longer than the job needs.
/// Returns whether the caller has to take a place for it.
///
/// # Errors
/// The refusal, for the caller to read.
pub(super) async fn limit(services: &Services, from: NodeId, request: &mut Generate) -> Result<bool, GenerateFrame> {
    let (groups, model) = (&services.groups, &request.model);
    if from == services.node() || groups.level_for(model, from) >= Level::Invited {
        return Ok(false);
    }
    // A server outside the group knows the running job by its id only.
    let state = groups.state(model).filter(|_| groups.level_for(model, services.node()) >= Level::Invited);
    let state = state.map(|state| state.get());
    let job = state.as_deref().and_then(ModelState::running_job);
    if job.is_some_and(|job| !job.spec.strangers.are_limited()) {
        return Ok(false);
    }
    let running =
        if state.is_some() { job.map(|job| job.job) } else { services.models.get(model).and_then(|a| a.running_job) };
    if !is_leased(services, running, from, request).await {
        let rule = "a stranger gets completions only for episodes that it leased, until their leases end";
        let reason = services.invited.refuse(from, &Action::Generate.describe(model.as_str()), rule);
        return Err(GenerateFrame::Failed { retryable: services.invited.is_new(from), reason });
    }
    if let Some(job) = job {
        let of_sets = job.spec.tasks.iter().filter_map(|set| set.own.sampling);
        let longest = of_sets.chain([job.spec.sampling]).map(|s| s.max_tokens).max().unwrap_or_default();
        request.max_tokens = request.max_tokens.min(longest.saturating_mul(LENGTHS_MAX));
    }
    Ok(true)
}

/// Whether an invited node leased the request's episode of the `running` job to `from`, and the lease still lasts.
async fn is_leased(services: &Services, running: Option<JobId>, from: NodeId, request: &Generate) -> bool {
    let (Some(lease), model) = (&request.lease, &request.model) else { return false };
    lease.held.episode == request.episode
        && Some(lease.held.job) == running
        && services.groups.level_for(model, lease.signature.signer) >= Level::Invited
        && lease.is_authentic(model, from, services.membership.verifier())
        && !services.models.has_lease_ended(model, request.episode, lease.signature.signer).await
}
