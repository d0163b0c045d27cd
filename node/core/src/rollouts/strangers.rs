//! Answers to strangers about rollouts: they store and read their own episodes, and nothing else.

use super::Rollouts;
use crate::invited::Invited;
use crate::runtime::{Stopped, blocking};
use serde_bytes::ByteBuf;
use starling_protocol::NodeId;
use starling_protocol::rollout::{ROLLOUT_LEN_BYTES_MAX, Rollout, RolloutError, open_rollouts, read_rollout};
use starling_protocol::signed::Verifier;
use starling_protocol::wire::{RolloutCall, RolloutReply};
use starling_storage::strangers::put_within;
use starling_storage::{Durability, SharedStore};
use std::sync::Arc;

/// The rule by which a stranger's rollout is not stored.
#[derive(Debug, thiserror::Error)]
enum PutRefusal {
    #[error(transparent)]
    Invalid(RolloutError),
    #[error("a stranger stores its own episodes alone")]
    NotOwn,
    #[error("a stranger stores episodes alone that a leader leased to it")]
    NotLeased,
    #[error("{}, who leased the episode, has no say", .leader.short())]
    UnauthorizedLeader { leader: NodeId },
    #[error("each of its episodes has 4 MiB here in all")]
    ShareFull,
}

impl Rollouts {
    /// Answers a node without a say.
    pub(super) async fn answer_stranger(
        self: &Arc<Self>,
        from: NodeId,
        call: RolloutCall,
    ) -> Result<RolloutReply, Stopped> {
        match call {
            RolloutCall::Put(bodies) => {
                let _one_at_a_time = self.strangers.lock().await;
                let (store, verifier, invited) = (self.store.clone(), self.verifier.clone(), self.invited.clone());
                blocking(move || store_own(&store, &*verifier, &invited, from, &bodies)).await
            }
            RolloutCall::Get(_) => {
                let mut bodies = match self.answer(from, call).await? {
                    RolloutReply::Bodies(bodies) => bodies,
                    failed => return Ok(failed),
                };
                let all = bodies.len();
                bodies.retain(|body| read_rollout(body).is_ok_and(|rollout| rollout.gateway == from));
                if bodies.len() < all {
                    self.invited.refuse(from, "read rollouts of others", "a stranger reads its own alone");
                }
                Ok(RolloutReply::Bodies(bodies))
            }
            RolloutCall::List { .. } | RolloutCall::Have(_) => {
                let rule = "only invited nodes may";
                Ok(RolloutReply::Refused(self.invited.refuse(from, "ask which rollouts are here", rule)))
            }
        }
    }
}

/// Stores the episodes among `bodies` that `from` ran under a lease, as far as they fit into their shares.
fn store_own(
    store: &SharedStore,
    verifier: &dyn Verifier,
    invited: &Invited,
    from: NodeId,
    bodies: &[ByteBuf],
) -> RolloutReply {
    let mut refused = None;
    let mut own = Vec::with_capacity(bodies.len());
    for (body, opened) in bodies.iter().zip(open_rollouts(bodies, verifier)) {
        match opened.map_err(PutRefusal::Invalid).and_then(|r| check_own(&r, from, verifier, invited).map(|()| r)) {
            Ok(r) => own.push((body.as_slice(), r.job, r.episode)),
            Err(rule) => refused = Some(rule),
        }
    }
    let stored = match put_within(&**store, &own, ROLLOUT_LEN_BYTES_MAX as u64, Durability::Synced) {
        Ok(stored) => stored,
        Err(e) => return RolloutReply::Refused(e.to_string()),
    };
    if stored.len() < own.len() {
        refused = Some(PutRefusal::ShareFull);
    }
    match refused.map(|rule| invited.refuse(from, "store this rollout", &rule.to_string())) {
        // Those that are stored count; the others are put again, and then alone.
        Some(why) if stored.is_empty() => RolloutReply::Refused(why),
        _ => RolloutReply::Stored(stored),
    }
}

/// Whether `from` sealed the rollout itself, of an episode that a node with a say leased to it.
fn check_own(r: &Rollout, from: NodeId, verifier: &dyn Verifier, invited: &Invited) -> Result<(), PutRefusal> {
    if r.gateway != from {
        return Err(PutRefusal::NotOwn);
    }
    match r.leased_by(verifier) {
        Some(leader) if invited.has(leader) => Ok(()),
        Some(leader) => Err(PutRefusal::UnauthorizedLeader { leader }),
        None => Err(PutRefusal::NotLeased),
    }
}
