//! Rollouts for nodes that are not invited to every model. Of the other models they store and read their own episodes,
//! and nothing else.

use super::Rollouts;
use super::serve::NamedImages;
use crate::access::permissions::Action;
use crate::runtime::{Stopped, blocking};
use serde_bytes::ByteBuf;
use starling_protocol::rollout::{ROLLOUT_LEN_BYTES_MAX, Rollout, RolloutError, open_rollouts, read_rollout};
use starling_protocol::roster::Level;
use starling_protocol::wire::{RolloutCall, RolloutReply};
use starling_protocol::{NodeId, RolloutId};
use starling_storage::rollouts::put_envelopes;
use starling_storage::strangers::{put_within, reserve_images};
use starling_storage::{Durability, images};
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
    #[error("each of its episodes has 4 MiB here in all, and 256 MiB for images")]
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
            RolloutCall::List { .. } | RolloutCall::Have(_) | RolloutCall::GetImage { .. } => {
                self.answer(from, call).await
            }
        }
    }

    /// Stores the rollouts of models that `from` is invited to, and those that it ran under a lease, as far as they fit
    /// into their shares.
    async fn store_within_limits(&self, from: NodeId, bodies: Vec<ByteBuf>) -> Result<RolloutReply, Stopped> {
        let mut one_at_a_time = self.strangers.lock().await;
        let verifier = self.verifier.clone();
        let opened = blocking(move || {
            let with_leader = |r: Rollout| (r.leased_by(&*verifier), r);
            let opened: Vec<_> = open_rollouts(&bodies, &*verifier).into_iter().map(|r| r.map(with_leader)).collect();
            bodies.into_iter().zip(opened).collect::<Vec<_>>()
        });
        let (mut unlimited, mut own, mut named, mut refused) = (Vec::new(), Vec::new(), Vec::new(), None);
        for (body, opened) in opened.await? {
            match opened {
                Err(invalid) => refused = Some(PutRefusal::Invalid(invalid)),
                Ok((_, r)) if self.invited.has_for(&r.model, from) => {
                    named.extend(NamedImages::of(&body, &r));
                    unlimited.push((body, r.job));
                }
                Ok((leader, r)) => match self.check_own(&r, leader, from).await {
                    Ok(()) => {
                        named.extend(NamedImages::of(&body, &r));
                        own.push((body, r.job, r.episode));
                    }
                    Err(rule) => refused = Some(rule),
                },
            }
        }
        let mut images = Vec::new();
        if !named.is_empty() {
            // A slow upload must not hold up the others.
            drop(one_at_a_time);
            images = match self.fetch_named(from, named).await {
                Ok(images) => images,
                Err(error) => return Ok(RolloutReply::Refused(error.to_string())),
            };
            one_at_a_time = self.strangers.lock().await;
        }
        let (store, wanted) = (self.store.clone(), unlimited.len() + own.len());
        let stored = blocking(move || {
            let mut fitting = Vec::new();
            for (body, job, episode) in &own {
                let id = RolloutId::of(body);
                match images.iter().find(|of| of.id == id) {
                    Some(of) if !reserve_images(&*store, *episode, &of.images)? => {}
                    _ => fitting.push((id, (body.as_slice(), *job, *episode))),
                }
            }
            let (mut ids, own): (Vec<_>, Vec<_>) = fitting.into_iter().unzip();
            ids.extend(unlimited.iter().map(|(body, _)| RolloutId::of(body)));
            images.retain(|of| ids.contains(&of.id));
            images::put_before(&*store, &images, || {
                let mut stored = put_within(&*store, &own, ROLLOUT_LEN_BYTES_MAX as u64, Durability::Synced)?;
                if !unlimited.is_empty() {
                    let unlimited: Vec<_> = unlimited.iter().map(|(body, job)| (body.as_slice(), *job)).collect();
                    stored.extend(put_envelopes(&*store, &unlimited, Durability::Synced)?);
                }
                Ok(stored)
            })
        });
        let stored = match stored.await? {
            Ok(stored) => stored,
            Err(e) => return Ok(RolloutReply::Refused(e.to_string())),
        };
        drop(one_at_a_time);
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
