//! Puts a user's command into a model's log, also while the model's leader changes.

use crate::waits::lost_quorum;
use starling_core::NodeCore;
use starling_core::access::members::DecideError;
use starling_core::models::LeaderError;
use starling_protocol::ModelName;
use starling_protocol::control::ControlEntry;
use starling_protocol::roster::Change;
use starling_protocol::signed::Signer;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Long enough for a handover or for several rounds of an election.
const LEADER_WITHIN: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Proposes `entry`, and repeats that while the model has no leader. If an earlier attempt was committed and only its
/// response was lost, the repetition changes nothing.
pub(crate) async fn commit(core: &NodeCore, model: &ModelName, entry: ControlEntry) -> Result<(), LeaderError> {
    let deadline = Instant::now() + LEADER_WITHIN;
    let drops_known_model = entry == ControlEntry::ModelDropped && core.models().get(model).is_some();
    let can_undo_others = entry.sets_same_as(&entry);
    let mut since = 0;
    loop {
        if can_undo_others && since == 0 {
            since = core.status_at_leader(model).await.map_or(0, |status| status.log_len);
        }
        match core.models().propose_once(model, entry.clone(), since).await {
            Err(LeaderError::NoLeader { .. }) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            Err(LeaderError::UnknownModel(_)) if drops_known_model && core.models().is_dropped(model) => return Ok(()),
            outcome => return outcome.map_err(|error| with_remedy(core, error)),
        }
    }
}

/// [`NodeCore::decide`], repeated while the model has no leader. Returns whether the roster changed.
pub(crate) async fn decide(
    core: &NodeCore,
    model: &ModelName,
    change: &Change,
    signer: &dyn Signer,
) -> Result<bool, DecideError> {
    let deadline = Instant::now() + LEADER_WITHIN;
    loop {
        match core.decide(model, change.clone(), signer).await {
            Err(DecideError::Leader(LeaderError::NoLeader { .. })) if Instant::now() < deadline => {}
            Err(DecideError::Leader(error)) => return Err(DecideError::Leader(with_remedy(core, error))),
            outcome => return outcome,
        }
        sleep(RETRY_PAUSE).await;
        // Voters keep an owner's decision for the next leader, so the failed attempt may have made the change.
        if core.authorization().roster(model).is_some_and(|roster| roster.shows(change)) {
            return Ok(true);
        }
    }
}

/// Says what helps if the model has no leader because too many of its voters are down.
fn with_remedy(core: &NodeCore, mut error: LeaderError) -> LeaderError {
    if let LeaderError::NoLeader { model, tried } = &mut error
        && core.models().get(model).is_some_and(|known| lost_quorum(core, &known).is_some())
    {
        *tried += &format!(
            ". Too many of its voters are down. Start them again, or continue without them with `starling group reopen \
             {model}`, or with `--all` for all such models"
        );
    }
    error
}
