//! Rollouts on the mesh: sealed ones are made durable on `replication` holders, told to the leader, listed and fetched.
//!
//! ```text
//! gateway ─ replicate ─▶ batch per holder ─▶ Put call ─▶ holder verifies, one fsync ─▶ Stored
//!         ◀─ acknowledged ── recorded in the gateway's own store ─▶ announced to the model's leader
//! ```

mod ack_record;
mod announce;
mod fetch;
mod image_cache;
mod images;
mod link;
mod put;
mod search;
mod serve;
mod strangers;

pub use images::ImageFetchError;

use crate::access::invited::Invited;
use crate::deadlines::Deadlines;
use crate::membership::Membership;
use crate::models::Models;
use crate::runtime::{Stopped, spawn};
use crate::{FailedTransfers, TransferError};
use ack_record::{ACK_RECORD_QUEUE, AckRecord, write_ack_records};
use announce::{ANNOUNCE_QUEUE, announce_batches};
use link::{CALL_LIMIT, Link};
use parking_lot::Mutex;
use put::{HOLDER_QUEUE, Put, put_batches};
use starling_protocol::codec::{decode, encode};
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::Intake;
use starling_protocol::rollout::SealedRollout;
use starling_protocol::signed::Verifier;
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, RolloutAnnouncement, RolloutCall, RolloutReply, Service};
use starling_protocol::{JobId, ModelName, NodeId, RolloutId, placement};
use starling_storage::{Acknowledged, SharedStore};
use starling_transport::SharedTransport;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use tokio::sync::{OnceCell, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// A rollout is not acknowledged. Some holders may have it already; replicating it again is harmless.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplicateError {
    /// Fewer holders took it than must.
    #[error("rollout {id} lies on {got} nodes, expected {need}: {tried}")]
    TooFewHolders {
        id: RolloutId,
        need: usize,
        got: usize,
        /// Answer of each holder that was asked.
        tried: FailedTransfers,
    },
    /// No node whose copies count is known.
    #[error("no live node that is invited holds rollouts: is a server connected?")]
    NoHolders,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    Stopped,
}

/// A sealed rollout on its way to its holders.
#[derive(Debug)]
pub struct Ended {
    pub model: ModelName,
    pub job: JobId,
    pub sealed: SealedRollout,
}

pub struct Rollouts {
    store: SharedStore,
    transport: SharedTransport,
    membership: Arc<Membership>,
    invited: Invited,
    models: Arc<Models>,
    verifier: Arc<dyn Verifier>,
    /// Held while a stranger's rollouts are stored: one call after the other counts what its episodes take.
    strangers: tokio::sync::Mutex<()>,
    /// Queues to holders, each for as long as a rollout waits in it.
    holders: Mutex<BTreeMap<NodeId, mpsc::WeakSender<Put>>>,
    uplink: Arc<Link>,
    downlink: Link,
    deadlines: Deadlines,
    /// See [`Rollouts::complete_index`].
    is_indexed: OnceCell<bool>,
    images: images::ImageTransfers,
    /// Expected length of the next reply with rollouts, by the last ones.
    reply_len_bytes: AtomicUsize,
    /// Announcements to each model's leader.
    leaders: Mutex<BTreeMap<ModelName, mpsc::Sender<RolloutAnnouncement>>>,
    ack_records: mpsc::Sender<AckRecord>,
    shutdown: CancellationToken,
}

impl std::fmt::Debug for Rollouts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Rollouts")
    }
}

impl Rollouts {
    /// Starts the writer of acknowledgement records; must run inside a tokio runtime.
    #[must_use]
    pub fn start(
        store: SharedStore,
        transport: SharedTransport,
        (membership, invited): (Arc<Membership>, Invited),
        models: Arc<Models>,
        verifier: Arc<dyn Verifier>,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        let (ack_records, queue) = mpsc::channel(ACK_RECORD_QUEUE);
        spawn(write_ack_records(store.clone(), queue, shutdown.clone()));
        Arc::new(Self {
            store,
            uplink: Arc::new(Link::new(transport.clone(), membership.clone())),
            downlink: Link::new(transport.clone(), membership.clone()),
            deadlines: Deadlines::default(),
            is_indexed: OnceCell::new(),
            images: images::ImageTransfers::default(),
            reply_len_bytes: AtomicUsize::new(fetch::FIRST_REPLY_LEN_BYTES),
            transport,
            membership,
            invited,
            models,
            verifier,
            strangers: tokio::sync::Mutex::default(),
            holders: Mutex::new(BTreeMap::new()),
            leaders: Mutex::new(BTreeMap::new()),
            ack_records,
            shutdown,
        })
    }

    /// See [`Bug::ConsumeBeforeCommit`].
    #[cfg(feature = "planted-bugs")]
    pub(crate) fn mark_consumed_early(&self, ids: &[RolloutId], version: starling_protocol::PolicyVersion) {
        let mut batch = starling_storage::Batch::new();
        starling_storage::consumed::mark_consumed(&mut batch, ids.iter().copied(), version);
        let _planted = starling_storage::Store::write(&*self.store, batch, starling_storage::Durability::Synced);
    }
    #[cfg(not(feature = "planted-bugs"))]
    #[expect(clippy::unused_self, reason = "the same call with and without planted bugs")]
    pub(crate) fn mark_consumed_early(&self, _ids: &[RolloutId], _version: starling_protocol::PolicyVersion) {}

    /// Makes `sealed` durable on `replication` holders (fewer only if fewer live and stay), records the acknowledgement
    /// and announces it. Returns the holders.
    ///
    /// # Errors
    /// [`ReplicateError`]; the caller keeps the rollout and may try again.
    pub async fn replicate(
        &self,
        model: &ModelName,
        job: JobId,
        sealed: SealedRollout,
        replication: usize,
    ) -> Result<Vec<NodeId>, ReplicateError> {
        self.replicate_together(vec![Ended { model: model.clone(), job, sealed }], replication).await
    }

    /// As [`Rollouts::replicate`], for rollouts that count together or not at all: each holder has all of them.
    ///
    /// # Errors
    /// [`ReplicateError`]; the caller keeps the rollouts and may try again.
    pub async fn replicate_together(
        &self,
        rollouts: Vec<Ended>,
        replication: usize,
    ) -> Result<Vec<NodeId>, ReplicateError> {
        let Some(id) = rollouts.first().map(|r| r.sealed.id) else { return Ok(Vec::new()) };
        let mut order = self.put_order(id);
        order.retain(|holder| rollouts.iter().all(|r| self.invited.has_for(&r.model, *holder)));
        if order.is_empty() {
            return Err(ReplicateError::NoHolders);
        }
        let need = replication.min(order.len());
        let need = if planted::has(Bug::ForgetHolder) { need.saturating_sub(1).max(1) } else { need };
        let (reported, sealed): (Vec<_>, Vec<_>) =
            rollouts.into_iter().map(|r| ((r.model, r.job, r.sealed.id), Arc::new(r.sealed))).unzip();
        let mut held = Vec::with_capacity(need);
        let mut tried = FailedTransfers::default();
        let mut next = order.into_iter();
        // I4: only holders that confirmed a synced write count. For each one that refuses the next in order is asked;
        // with fewer than `need` the episode's end is not acknowledged.
        while held.len() < need {
            let round: Vec<NodeId> = next.by_ref().take(need - held.len()).collect();
            if round.is_empty() {
                return Err(ReplicateError::TooFewHolders { id, need, got: held.len(), tried });
            }
            let puts = round.into_iter().map(|holder| {
                let sealed = sealed.clone();
                async move { (holder, self.put(holder, sealed).await) }
            });
            for (holder, message) in futures::future::join_all(puts).await {
                match message {
                    Ok(()) => held.push(holder),
                    Err(why) => tried.0.push((holder, why)),
                }
            }
        }
        held.sort_unstable();
        // Recorded after the holders' answers and before the gateway's: the audit looks for every recorded rollout in
        // the stores (I4).
        for (_, job, id) in &reported {
            let record = Acknowledged { id: *id, job: *job, holders: held.clone() };
            self.promise(record).await?;
        }
        for (model, job, id) in reported {
            self.announce(&model, RolloutAnnouncement { id, job, holders: held.clone() });
        }
        Ok(held)
    }

    /// Has the model's leader told of a stored rollout. A full queue drops the announcement, not the rollout: leaders
    /// also list what holders have.
    fn announce(&self, model: &ModelName, announcement: RolloutAnnouncement) {
        let mut leaders = self.leaders.lock();
        let queue = leaders.entry(model.clone()).or_insert_with(|| {
            let (tx, rx) = mpsc::channel(ANNOUNCE_QUEUE);
            spawn(announce_batches(self.models.clone(), model.clone(), rx, self.shutdown.clone()));
            tx
        });
        let _ = queue.try_send(announcement);
    }

    /// Records an acknowledgement that is about to be given.
    async fn promise(&self, record: Acknowledged) -> Result<(), ReplicateError> {
        let (answer, recorded) = oneshot::channel();
        self.ack_records.send(AckRecord { record, answer }).await.map_err(|_closed| ReplicateError::Stopped)?;
        recorded.await.map_err(|_closed| ReplicateError::Stopped)
    }

    /// Has one holder store `sealed`, all or none of them; returns once it said that they lie durably there.
    pub(crate) async fn put(&self, holder: NodeId, sealed: Vec<Arc<SealedRollout>>) -> Result<(), TransferError> {
        for images in sealed.iter().map(|sealed| &sealed.images).filter(|images| !images.is_empty()) {
            self.allow_images(images.iter().copied(), holder);
        }
        // The queue lives until the answer, and with it the task that sends: volunteers come and go for ever.
        let queue = self.queue_of(holder);
        let (answer, stored) = oneshot::channel();
        queue.send(Put { sealed, answer }).await.map_err(|_closed| Stopped)?;
        stored.await.map_err(|_closed| Stopped)?
    }

    fn queue_of(&self, holder: NodeId) -> mpsc::Sender<Put> {
        let mut holders = self.holders.lock();
        if let Some(queue) = holders.get(&holder).and_then(mpsc::WeakSender::upgrade) {
            return queue;
        }
        holders.retain(|_, queue| queue.strong_count() > 0);
        let (queue, waiting) = mpsc::channel(HOLDER_QUEUE);
        holders.insert(holder, queue.downgrade());
        spawn(put_batches(self.uplink.clone(), holder, waiting, self.shutdown.clone()));
        queue
    }

    /// The invited nodes to ask to hold `id`: those with room in rendezvous order, then those whose store is full. Full
    /// ones count as holders (a full disk does not reduce `replication`) and may have room again. Draining nodes are
    /// not asked.
    fn put_order(&self, id: RolloutId) -> Vec<NodeId> {
        let mut by_intake: BTreeMap<Intake, Vec<NodeId>> = BTreeMap::new();
        for (node, intake) in self.invited.of_holders(|r| Some((r.node, r.intake))) {
            by_intake.entry(intake).or_default().push(node);
        }
        let ordered =
            |intake| placement::holders(id, by_intake.get(&intake).into_iter().flatten().copied(), usize::MAX);
        let mut order = ordered(Intake::Open);
        order.extend(ordered(Intake::Full));
        order
    }

    async fn ask(&self, holder: NodeId, call: &RolloutCall) -> Result<RolloutReply, TransferError> {
        reply(&self.deadlines.call(&*self.transport, holder, Service::Rollouts, encode(call).into(), CALL_LIMIT).await?)
    }

    /// The rollouts of `ids` that `holder` has, and those that it knows to be consumed.
    ///
    /// # Errors
    /// The holder's refusal or the call's failure.
    pub(crate) async fn have(
        &self,
        holder: NodeId,
        ids: Vec<RolloutId>,
    ) -> Result<(Vec<RolloutId>, Vec<RolloutId>), TransferError> {
        match self.ask(holder, &RolloutCall::Have(ids)).await? {
            RolloutReply::Have { held, consumed } => Ok((held, consumed)),
            RolloutReply::Refused(peer_text) => Err(TransferError::Refused { peer_text }),
            _ => Err(TransferError::UnexpectedReply),
        }
    }
}

fn reply(body: &[u8]) -> Result<RolloutReply, TransferError> {
    Ok(decode("rollout reply", body, CALL_LEN_BYTES_MAX)?)
}
