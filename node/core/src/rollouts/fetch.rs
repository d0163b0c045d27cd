//! Rollouts from this store and from other holders.

use super::link::SHORT_LEN_BYTES;
use super::serve::set_aside;
use super::{Rollouts, reply};
use crate::TransferError;
use crate::runtime::blocking;
use futures::stream::{FuturesUnordered, StreamExt};
use serde_bytes::ByteBuf;
use starling_protocol::rollout::{ROLLOUT_LEN_BYTES_MAX, VerifiedRollout, read_rollout, verify_rollout};
use starling_protocol::wire::{RolloutAnnouncement, RolloutCall, RolloutReply, UsableRollouts};
use starling_protocol::{Hash, JobId, ModelName, NodeId, RolloutId};
use starling_storage::{Durability, Store, StoreError, rollouts};
use starling_transport::CallError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;

/// Ids in one answer: 4096 × 32 bytes.
const LIST_MAX: u32 = 4096;
/// Expected length of a reply with rollouts before one has come.
pub(super) const FIRST_REPLY_LEN_BYTES: usize = 2 * SHORT_LEN_BYTES;
/// The least length of a reply that each attempt of a fetch expects; each goes to the next holder. The last two are made
/// only after a live holder took too long: its reply may be longer than those before.
const ATTEMPTS: [usize; 4] = [0, 0, 1 << 20, ROLLOUT_LEN_BYTES_MAX];

impl Rollouts {
    /// Verified rollouts among `wanted`, from the local store or from the holders named. Rollouts that no holder gives
    /// or that do not verify are left out, and logged.
    pub async fn fetch(&self, wanted: &[RolloutAnnouncement]) -> Vec<VerifiedRollout> {
        let ids: Vec<RolloutId> = wanted.iter().map(|w| w.id).collect();
        let store = self.store.clone();
        let local = blocking(move || {
            let (mut good, mut corrupt) = (Vec::new(), Vec::new());
            for id in ids {
                match rollouts::get_rollout(&*store, id) {
                    Ok(Some(bytes)) => good.push((id, bytes)),
                    Ok(None) => {}
                    Err(StoreError::Corrupt { reason, .. }) => {
                        set_aside(&store, id, &reason);
                        corrupt.push(id);
                    }
                    Err(e) => tracing::warn!(rollout = %id.short(), error = %e, "cannot read a rollout"),
                }
            }
            (good, corrupt)
        })
        .await;
        let (local, corrupt) = local.unwrap_or_default();
        let mut found: BTreeMap<RolloutId, Vec<u8>> = local.into_iter().collect();
        for (attempt, least) in ATTEMPTS.into_iter().enumerate() {
            let mut by_holder: BTreeMap<NodeId, Vec<RolloutId>> = BTreeMap::new();
            // A holder without a connection may be gone: it is asked when the others do not have the rollout.
            for w in wanted.iter().filter(|w| !found.contains_key(&w.id)) {
                let (near, far): (Vec<&NodeId>, Vec<&NodeId>) =
                    w.holders.iter().partition(|h| self.transport.is_connected(**h));
                if let Some(h) = near.into_iter().chain(far).nth(attempt % w.holders.len().max(1)) {
                    by_holder.entry(*h).or_default().push(w.id);
                }
            }
            let fetches = by_holder.into_iter().map(|(holder, ids)| async move {
                let mut came = BTreeMap::new();
                let fetched = self.fetch_from(holder, &ids, least, &mut came).await;
                (came, fetched.is_err_and(|e| self.is_slow(holder, &e)))
            });
            let (came, slow): (Vec<_>, Vec<bool>) = futures::future::join_all(fetches).await.into_iter().unzip();
            found.extend(came.into_iter().flatten());
            if attempt > 0 && !slow.contains(&true) {
                break;
            }
        }
        let (verifier, store, invited) = (self.verifier.clone(), self.store.clone(), self.invited.clone());
        blocking(move || {
            for id in corrupt {
                match found.get(&id) {
                    Some(bytes) => put_back(&*store, id, bytes),
                    None => tracing::warn!(rollout = %id.short(), "corrupt rollout not replaced: no holder gave it"),
                }
            }
            let mut good = Vec::with_capacity(found.len());
            for (id, bytes) in found {
                match verify_rollout(id, &bytes, &*verifier) {
                    Ok(v) => good.push(v),
                    Err(e) => {
                        tracing::warn!(rollout = %id.short(), error = %e, "rollout refused");
                        if e.is_of_gateway()
                            && let Ok(rollout) = read_rollout(&bytes)
                        {
                            invited.note(rollout.gateway, &format!("train {}", rollout.model), &e.to_string());
                        }
                    }
                }
            }
            good
        })
        .await
        .unwrap_or_default()
    }

    /// Whether a call failed only because a live holder took too long.
    fn is_slow(&self, holder: NodeId, error: &TransferError) -> bool {
        matches!(error, TransferError::Call(CallError::Timeout { .. })) && self.membership.is_live(holder)
    }

    /// One call for rollouts, whose time limit follows the length of the replies before it, or `least` bytes.
    async fn get(&self, holder: NodeId, ids: Vec<RolloutId>, least: usize) -> Result<Vec<ByteBuf>, TransferError> {
        let expected = self.reply_len_bytes.load(Relaxed).max(least);
        let body = self.downlink.call(holder, &RolloutCall::Get(ids), expected).await?;
        self.reply_len_bytes.store(body.len().max(self.reply_len_bytes.load(Relaxed) / 2), Relaxed);
        match reply(&body)? {
            RolloutReply::Bodies(bodies) => Ok(bodies),
            RolloutReply::Refused(peer_text) => Err(TransferError::Refused { peer_text }),
            _ => Err(TransferError::UnexpectedReply),
        }
    }

    /// Adds those of `ids` that `holder` gives to `found`. A failure is logged.
    async fn fetch_from(
        &self,
        holder: NodeId,
        ids: &[RolloutId],
        least: usize,
        found: &mut BTreeMap<RolloutId, Vec<u8>>,
    ) -> Result<(), TransferError> {
        let mut left: BTreeSet<RolloutId> = ids.iter().copied().collect();
        // A long reply is cut: the rest is asked for again while replies bring something.
        while !left.is_empty() {
            let bodies = self.get(holder, left.iter().copied().take(512).collect(), least).await.inspect_err(|e| {
                tracing::warn!(holder = %holder.short(), error = %e, "cannot fetch rollouts");
            })?;
            let before = left.len();
            for body in bodies {
                let id = Hash::of(&body);
                if left.remove(&id) {
                    found.insert(id, body.into_vec());
                }
            }
            if left.len() == before {
                break;
            }
        }
        Ok(())
    }

    /// Fetches a rollout that was corrupt here from any invited holder; returns whether one gave it.
    pub(super) async fn repair(&self, id: RolloutId) -> bool {
        let local = self.transport.local();
        for holder in self.invited.holders().into_iter().filter(|n| *n != local) {
            let mut found = BTreeMap::new();
            if self.fetch_from(holder, &[id], 0, &mut found).await.is_ok()
                && let Some(bytes) = found.remove(&id)
            {
                let store = self.store.clone();
                return blocking(move || put_back(&*store, id, &bytes)).await.is_ok();
            }
        }
        false
    }

    /// Every `usable` rollout of `job` that invited holders list, apart from those that this node has marked as settled.
    /// Returns as soon as at most `unheard_max` of the holders have not answered, though never without any answer.
    pub async fn list_unconsumed(
        &self,
        model: &ModelName,
        job: JobId,
        usable: UsableRollouts,
        unheard_max: usize,
    ) -> Vec<RolloutAnnouncement> {
        let holders = self.invited.holders().into_iter().filter(|holder| self.invited.has_for(model, *holder));
        let mut lists: FuturesUnordered<_> = holders.map(|holder| self.list_of(holder, job, usable)).collect();
        let (mut unheard, enough) = (lists.len(), unheard_max.min(lists.len().saturating_sub(1)));
        let mut holders_of: BTreeMap<RolloutId, Vec<NodeId>> = BTreeMap::new();
        while unheard > enough
            && let Some((holder, ids)) = lists.next().await
        {
            unheard -= usize::from(ids.is_some());
            for id in ids.into_iter().flatten() {
                holders_of.entry(id).or_default().push(holder);
            }
        }
        drop(lists);
        // A holder outside the model's group lists consumed rollouts too, and the state knows only the newest of those.
        let store = self.store.clone();
        let model = model.clone();
        let unconsumed = move || {
            holders_of.retain(|id, _| !matches!(starling_storage::settled::is_marked(&*store, &model, *id), Ok(true)));
            holders_of.retain(|id, _| !matches!(starling_storage::consumed::is_consumed(&*store, *id), Ok(Some(_))));
            holders_of.into_iter().map(|(id, holders)| RolloutAnnouncement { id, job, holders }).collect()
        };
        blocking(unconsumed).await.unwrap_or_default()
    }

    /// The unconsumed rollouts of `job` at `holder`; `None` when its list is not complete.
    async fn list_of(&self, holder: NodeId, job: JobId, usable: UsableRollouts) -> (NodeId, Option<Vec<RolloutId>>) {
        let (mut all, mut after) = (Vec::new(), None);
        loop {
            let call = RolloutCall::List { job, after, limit: LIST_MAX, only: Some(usable) };
            match self.ask(holder, &call).await {
                Ok(RolloutReply::Ids(ids)) => {
                    let mut before = after;
                    if ids.iter().any(|id| before.replace(*id) >= Some(*id)) {
                        tracing::warn!(holder = %holder.short(), "lists rollouts out of order, which might never end");
                        return (holder, None);
                    }
                    after = before;
                    let last = ids.len() < LIST_MAX as usize;
                    all.extend(ids);
                    if last {
                        return (holder, Some(all));
                    }
                }
                Ok(_) => return (holder, None),
                Err(e) => {
                    tracing::warn!(holder = %holder.short(), error = %e, "cannot list rollouts");
                    return (holder, None);
                }
            }
        }
    }
}

/// Stores a copy in the place of a corrupt one. The copy's hash was checked; its signature was when the rollout first
/// came.
fn put_back(store: &dyn Store, id: RolloutId, bytes: &[u8]) {
    let job = match read_rollout(bytes) {
        Ok(rollout) => rollout.job,
        Err(e) => {
            tracing::error!(rollout = %id.short(), error = %e, "a holder gave what is no rollout");
            return;
        }
    };
    if let Err(e) = rollouts::put_rollouts(store, &[(id, bytes, job)], Durability::Synced) {
        tracing::error!(rollout = %id.short(), error = %e, "cannot replace a corrupt rollout");
    }
}
