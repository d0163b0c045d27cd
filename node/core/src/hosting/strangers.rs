//! Answers for strangers: only where the model's job trusts them, for an episode that they run, a few at a time.

use crate::services::Services;
use parking_lot::Mutex;
use starling_protocol::control::{JobState, ModelState};
use starling_protocol::roster::{Level, Strangers};
use starling_protocol::wire::{Generate, GenerateFrame};
use starling_protocol::{ModelName, NodeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Answers for one stranger at a time; others wait.
const AT_ONCE: usize = 4;
/// A stranger's longest answer, in lengths of the longest that the job asks for.
const LENGTHS_MAX: u32 = 2;

/// The places of strangers that have an answer or wait for one.
#[derive(Debug, Default)]
pub(super) struct UntrustedPermits(Mutex<BTreeMap<NodeId, Weak<Semaphore>>>);

impl UntrustedPermits {
    /// Waits for a place, which the stranger has while the permit lives.
    pub(super) async fn take(&self, stranger: NodeId) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed, so there always is a permit.
        self.of(stranger).acquire_owned().await.ok()
    }

    fn of(&self, stranger: NodeId) -> Arc<Semaphore> {
        let mut places = self.0.lock();
        if let Some(known) = places.get(&stranger).and_then(Weak::upgrade) {
            return known;
        }
        places.retain(|_, place| place.strong_count() > 0);
        let place = Arc::new(Semaphore::new(AT_ONCE));
        places.insert(stranger, Arc::downgrade(&place));
        place
    }
}

/// How this server treats a caller.
enum Caller<'a> {
    /// It asks for as much as it likes.
    Free,
    /// A stranger that may run episodes of this job.
    Limited(&'a JobState),
}

/// Tells who calls.
///
/// # Errors
/// The refusal, for the caller to read, and whether the same call may be taken in a moment.
fn caller<'a>(
    services: &Services,
    state: &'a ModelState,
    model: &ModelName,
    from: NodeId,
) -> Result<Caller<'a>, (bool, String)> {
    let job = state.running_job();
    let strangers = job.map_or(Strangers::Off, |job| job.spec.strangers);
    match (services.groups.level(state, from), job) {
        // Nobody is named yet in a model of a former release.
        _ if from == services.node() || state.roster.is_empty() => Ok(Caller::Free),
        (Level::Owner | Level::Invited, _) => Ok(Caller::Free),
        (Level::Stranger, Some(job)) if strangers.are_trusted() => {
            Ok(if strangers.are_limited() { Caller::Limited(job) } else { Caller::Free })
        }
        (Level::Stranger | Level::ShutOut, _) => {
            let rule = "no job that trusts strangers runs";
            Err((services.invited.is_new(from), services.invited.refuse(from, &format!("ask {model}"), rule)))
        }
    }
}

/// Checks that `from` may have an answer, and shortens one that is longer than its job needs. Returns whether it has to
/// take a place for it.
///
/// # Errors
/// The refusal, for the caller to read.
pub(super) fn limit(services: &Services, from: NodeId, request: &mut Generate) -> Result<bool, GenerateFrame> {
    let Some(state) = services.groups.state(&request.model).map(|state| state.get()) else {
        let reason = format!("model {} is not served here any more", request.model);
        return Err(GenerateFrame::Failed { retryable: true, reason });
    };
    let caller = caller(services, &state, &request.model, from);
    let job = match caller.map_err(|(retryable, reason)| GenerateFrame::Failed { retryable, reason })? {
        Caller::Free => return Ok(false),
        Caller::Limited(job) => job,
    };
    if !is_leased(services, &state, job, from, request) {
        let rule = "a stranger gets answers for episodes alone that it leased";
        let reason = services.invited.refuse(from, &format!("ask {}", request.model), rule);
        return Err(GenerateFrame::Failed { retryable: false, reason });
    }
    let of_sets = job.spec.tasks.iter().filter_map(|set| set.own.sampling);
    let longest = of_sets.chain([job.spec.sampling]).map(|s| s.max_tokens).max().unwrap_or_default();
    request.max_tokens = request.max_tokens.min(longest.saturating_mul(LENGTHS_MAX));
    Ok(true)
}

/// Why `from` gets no scores of `model`, if it gets none, and whether that may change in a moment.
pub(super) fn refuses_scores(services: &Services, from: NodeId, model: &ModelName) -> Option<(bool, String)> {
    let state = services.groups.state(model)?.get();
    match caller(services, &state, model, from) {
        Ok(Caller::Free) => None,
        // A call for scores names no episode.
        Ok(Caller::Limited(_)) => {
            let rule = "strangers get no probabilities of given texts";
            Some((false, services.invited.refuse(from, &format!("have {model} score texts"), rule)))
        }
        Err(refused) => Some(refused),
    }
}

/// Whether somebody with a say leased the request's episode of `job` to `from`.
fn is_leased(services: &Services, state: &ModelState, job: &JobState, from: NodeId, request: &Generate) -> bool {
    request.lease.as_ref().is_some_and(|lease| {
        lease.held.episode == request.episode
            && lease.held.job == job.job
            && services.groups.level(state, lease.signature.signer) >= Level::Invited
            && lease.is_authentic(&request.model, from, services.membership.verifier())
    })
}
