//! Rollouts for nodes that are not invited to every model. Of the other models they store and read their own episodes,
//! and nothing else.

use super::Rollouts;
use crate::permissions::Action;
use crate::runtime::{Stopped, blocking};
use serde_bytes::ByteBuf;
use starling_protocol::NodeId;
use starling_protocol::rollout::{ROLLOUT_LEN_BYTES_MAX, Rollout, RolloutError, open_rollouts, read_rollout};
use starling_protocol::roster::Level;
use starling_protocol::wire::{RolloutCall, RolloutReply};
use starling_storage::rollouts::put_envelopes;
use starling_storage::strangers::put_within;
use starling_storage::{Durability, StoreError};
use std::sync::Arc;

/// The rule by which a stranger's rollout is not stored.
#[derive(Debug, thiserror::Error)]
enum PutRefusal {
    #[error(transparent)]
    Invalid(RolloutError),
    #[error("a stranger stores its own episodes alone")]
    NotOwn,
    #[error("it is banned from the episode's model")]
    Banned,
    #[error("a stranger stores episodes alone that a leader leased to it")]
    NotLeased,
    #[error("{}, who leased the episode, is not invited", .leader.short())]
    UnauthorizedLeader { leader: NodeId },
    #[error("a stranger stores an episode only until its lease ends")]
    LeaseEnded,
    #[error("each of its episodes has 4 MiB here in all")]
    ShareFull,
}

impl Rollouts {
    pub(super) async fn answer_within_limits(
        self: &Arc<Self>,
        from: NodeId,
        call: RolloutCall,
    ) -> Result<RolloutReply, Stopped> {
        match call {
            RolloutCall::Put(bodies) => self.store_within_limits(from, bodies).await,
            RolloutCall::Get(_) => {
                let mut bodies = match self.answer(from, call).await? {
                    RolloutReply::Bodies(bodies) => bodies,
                    failed => return Ok(failed),
                };
                let all = bodies.len();
                let may_read = |r: Rollout| r.gateway == from || self.invited.has_for(&r.model, from);
                bodies.retain(|body| read_rollout(body).is_ok_and(may_read));
                if bodies.len() < all {
                    self.invited.refuse(from, "read rollouts of others", "a stranger reads its own alone");
                }
                Ok(RolloutReply::Bodies(bodies))
            }
            RolloutCall::List { job, .. } if !self.invited.has_for_any(self.models.model_of(job).as_ref(), from) => {
                let rule = "only nodes that are invited to the job's model may";
                Ok(RolloutReply::Refused(self.invited.refuse(from, &Action::ListRollouts.describe(""), rule)))
            }
            RolloutCall::List { .. } | RolloutCall::Have(_) => self.answer(from, call).await,
        }
    }

    /// Stores the rollouts of models that `from` is invited to, and those that it ran under a lease, as far as they fit
    /// into their shares.
    async fn store_within_limits(&self, from: NodeId, bodies: Vec<ByteBuf>) -> Result<RolloutReply, Stopped> {
        let _one_at_a_time = self.strangers.lock().await;
        let verifier = self.verifier.clone();
        let opened = blocking(move || {
            let with_leader = |r: Rollout| (r.leased_by(&*verifier), r);
            let opened: Vec<_> = open_rollouts(&bodies, &*verifier).into_iter().map(|r| r.map(with_leader)).collect();
            bodies.into_iter().zip(opened).collect::<Vec<_>>()
        });
        let (mut unlimited, mut own, mut refused) = (Vec::new(), Vec::new(), None);
        for (body, opened) in opened.await? {
            match opened {
                Err(invalid) => refused = Some(PutRefusal::Invalid(invalid)),
                Ok((_, r)) if self.invited.has_for(&r.model, from) => unlimited.push((body, r.job)),
                Ok((leader, r)) => match self.check_own(&r, leader, from).await {
                    Ok(()) => own.push((body, r.job, r.episode)),
                    Err(rule) => refused = Some(rule),
                },
            }
        }
        let (store, wanted) = (self.store.clone(), unlimited.len() + own.len());
        let stored = blocking(move || {
            let own: Vec<_> = own.iter().map(|(body, job, episode)| (body.as_slice(), *job, *episode)).collect();
            let mut stored = put_within(&*store, &own, ROLLOUT_LEN_BYTES_MAX as u64, Durability::Synced)?;
            if !unlimited.is_empty() {
                let unlimited: Vec<_> = unlimited.iter().map(|(body, job)| (body.as_slice(), *job)).collect();
                stored.extend(put_envelopes(&*store, &unlimited, Durability::Synced)?);
            }
            Ok::<_, StoreError>(stored)
        });
        let stored = match stored.await? {
            Ok(stored) => stored,
            Err(e) => return Ok(RolloutReply::Refused(e.to_string())),
        };
        if stored.len() < wanted {
            refused = Some(PutRefusal::ShareFull);
        }
        Ok(match refused.map(|rule| self.invited.refuse(from, "store this rollout", &rule.to_string())) {
            // Those that are stored count; the others are put again, and then alone.
            Some(why) if stored.is_empty() => RolloutReply::Refused(why),
            _ => RolloutReply::Stored(stored),
        })
    }

    /// Whether `from` sealed the rollout itself, under a lease of `leader` that still lasts.
    async fn check_own(&self, r: &Rollout, leader: Option<NodeId>, from: NodeId) -> Result<(), PutRefusal> {
        match leader {
            _ if r.gateway != from => Err(PutRefusal::NotOwn),
            _ if self.invited.level_for(&r.model, from) == Level::ShutOut => Err(PutRefusal::Banned),
            None => Err(PutRefusal::NotLeased),
            Some(leader) if !self.invited.has_for(&r.model, leader) => Err(PutRefusal::UnauthorizedLeader { leader }),
            Some(leader) if self.models.has_lease_ended(&r.model, r.episode, leader).await => {
                Err(PutRefusal::LeaseEnded)
            }
            Some(_) => Ok(()),
        }
    }
}
