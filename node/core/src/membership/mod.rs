//! Members of the mesh: liveness by SWIM, and each node's own description by signed records.
//!
//! Liveness is a judgement, not a fact: it tells whom to ask and whom to make a voter, and decides nothing that must be
//! safe. In a small mesh a killed node is known dead after about 2 to 3 s: at most one probe period until a member
//! probes it, one period until that probe has failed, and the suspicion time in which a slow node may object. The
//! suspicion time grows with the logarithm of the mesh.
//!
//! A node's traffic does not depend on the size of the mesh while nothing changes, and hardly any of it needs a new
//! connection: where a mesh has more nodes than a node has connections, calls go to connected members. Every node knows
//! every other: placement needs that, and 10,000 rows are 0.7 MB. The rules of the protocol are in `starling_swim`,
//! which knows no network; here are its calls and its clock.
//!
//! Records travel three ways: by gossip on change, at a bounded rate; with the table to a node that joins; and by
//! comparison with one random member at every beat, which repairs losses of gossip (see `sync`).

mod driver;
mod sync;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use starling_protocol::codec::encode;
use starling_protocol::record::{NodeRecord, Role, SignedRecord};
use starling_protocol::signed::{Signer, Verifier};
use starling_protocol::wire::{Gossip, Service, Topic};
use starling_protocol::{NodeId, PolicyVersion, Timestamp};
use starling_swim::{Apart, Frame, Message, News, Relayed, Swim, VerifiedRecord};
use starling_transport::{InboundError, SharedTransport, Verdict};
use tokio::sync::{Notify, broadcast};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::authorization::Authorization;
use crate::runtime::spawn;
use crate::watch;
use driver::{Driver, PIGGYBACK_CLAIMS};
pub use starling_swim::{MemberEvent, SharedRecords};

/// Events that a slow listener may lag behind before it must look at [`Membership::live`] again.
const EVENTS_MAX: usize = 256;
/// Strangers remembered: as many as a node has connections. Others are noted when they connect again.
const STRANGERS_MAX: usize = 512;
/// How long a newly connected peer may take to answer a greeting.
const JOIN_LIMIT: Duration = Duration::from_secs(2);
/// A node's record, when it keeps changing, is published this often for each hundred nodes: everyone hears at most
/// 200 records a second.
const RECORD_INTERVAL: Duration = Duration::from_millis(500);
/// A record in which only figures changed that no node decides by (versions served, queues, bytes left) is published
/// this often for each node: everyone hears at most ten of them a second.
const FIGURES_INTERVAL: Duration = Duration::from_millis(100);
/// Longest time between two publications of changed figures.
const FIGURES_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A node probes up to this part of as many members as it may be connected to, and as many probe it, so half of its
/// connections are left for everything else.
const SUBJECTS_SHARE: usize = 4;
/// One member accuses a dead one, and two confirm it.
const SUBJECTS_MIN: usize = 3;

/// How fast the mesh notices. A distant member gets more time, by its measured round trip.
#[derive(Clone, Debug)]
pub struct MembershipConfig {
    /// Time in which one member is probed; default 500 ms.
    pub probe_period: Duration,
    /// How long a direct probe may take before others are asked to probe; below the period. Default 200 ms.
    pub probe_timeout: Duration,
    /// How long a suspect may take to object, in a mesh of up to ten nodes and when others confirm the suspicion: long
    /// enough for a process that a busy machine does not schedule at once. It grows with log10 of the nodes. Default
    /// 1.5 s.
    pub suspicion: Duration,
    /// Nodes to announce to, besides those connected.
    pub seeds: Vec<NodeId>,
    /// How often to announce while no member is known; default 500 ms.
    pub announce_every: Duration,
    /// How often to greet connected nodes that are no members, and to knock on one declared dead; default 5 s.
    pub merge_every: Duration,
    /// How often the tables are compared with a member's; default 10 s, and 1 s while they differ.
    pub record_beat: Duration,
    /// For simulations: records and places that several nodes of this process share. Default none.
    pub shared_records: Option<Arc<SharedRecords>>,
}

impl Default for MembershipConfig {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_millis(500),
            probe_timeout: Duration::from_millis(200),
            suspicion: Duration::from_millis(1500),
            seeds: Vec::new(),
            announce_every: Duration::from_millis(500),
            merge_every: Duration::from_secs(5),
            record_beat: Duration::from_secs(10),
            shared_records: None,
        }
    }
}

/// The members of the mesh and their records.
#[derive(Debug)]
pub struct Membership {
    inner: Arc<Inner>,
    probe_timeout: Duration,
}

#[derive(Debug)]
struct Inner {
    node: NodeId,
    transport: SharedTransportDebug,
    verifier: VerifierDebug,
    shared_records: Option<Arc<SharedRecords>>,
    started: (Timestamp, Instant),
    swim: Mutex<Swim>,
    /// Time of the last publication of the own record.
    published: Mutex<Option<Instant>>,
    /// Counts changes of the live nodes.
    changes: watch::Sender<u64>,
    /// Counts changes of the live nodes that hold things for others.
    holder_changes: watch::Sender<u64>,
    holders_reported: AtomicU64,
    events: broadcast::Sender<MemberEvent>,
    /// Wakes the driver; `gossip_sleeps` says that the driver waits for news.
    nudge: Notify,
    gossip_sleeps: AtomicBool,
    /// Whether the last comparison found a difference.
    differs: AtomicBool,
    /// Members that a busy one named to this node when it joined.
    named: Mutex<Vec<NodeId>>,
    /// Nodes that were connected but no members when their connection or membership last changed.
    strangers: Mutex<BTreeSet<NodeId>>,
    /// Says whose records may take the room that is kept for invited nodes; without it, everybody's.
    authorization: OnceLock<Arc<Authorization>>,
    /// Ends when the members were told that this node leaves.
    left: CancellationToken,
}

struct SharedTransportDebug(SharedTransport);

impl std::fmt::Debug for SharedTransportDebug {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Transport(..)")
    }
}

struct VerifierDebug(Arc<dyn Verifier>);

impl std::fmt::Debug for VerifierDebug {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Verifier(..)")
    }
}

impl Membership {
    /// Verifies any node's signature.
    #[must_use]
    pub fn verifier(&self) -> &dyn Verifier {
        &*self.inner.verifier.0
    }

    /// Joins the mesh as the transport's node and stays a member until `shutdown`, when it tells the others that it
    /// leaves.
    ///
    /// `seed` decides which members are probed and when; in production it comes from the operating system. `now` is the
    /// wall clock; a restarted node must come with a later one than its former self.
    #[must_use]
    pub fn start(
        transport: SharedTransport,
        verifier: Arc<dyn Verifier>,
        config: MembershipConfig,
        seed: u64,
        now: Timestamp,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        let node = transport.local();
        let (changes, holder_changes) = (watch::channel(0).0, watch::channel(0).0);
        let shared = config.shared_records.as_deref();
        let subjects = (transport.connections_max() / SUBJECTS_SHARE).max(SUBJECTS_MIN);
        let inner = Arc::new(Inner {
            node,
            transport: SharedTransportDebug(transport.clone()),
            verifier: VerifierDebug(verifier),
            shared_records: config.shared_records.clone(),
            started: (now, Instant::now()),
            swim: Mutex::new(Swim::new(node, now, config.suspicion, seed, subjects, shared)),
            published: Mutex::new(None),
            changes,
            holder_changes,
            holders_reported: AtomicU64::new(0),
            events: broadcast::Sender::new(EVENTS_MAX),
            nudge: Notify::new(),
            gossip_sleeps: AtomicBool::new(false),
            differs: AtomicBool::new(false),
            named: Mutex::new(Vec::new()),
            strangers: Mutex::default(),
            authorization: OnceLock::new(),
            left: CancellationToken::new(),
        });
        transport.subscribe(Topic::Nodes);
        let probe_timeout = config.probe_timeout;
        drop(spawn(Driver::new(&inner, config).run(shutdown)));
        Arc::new(Self { inner, probe_timeout })
    }

    /// Serves a [`Service::Swim`] call. Waits only when it is to probe another node.
    ///
    /// # Errors
    /// [`InboundError::Malformed`] when the body is no such call.
    pub async fn on_packet(&self, from: NodeId, body: &[u8]) -> Result<Bytes, InboundError> {
        let frame = Frame::decode(body)?;
        let inner = &self.inner;
        Ok(match frame {
            Frame::Ping(news) | Frame::Gossip(news) => {
                inner.hear(from, &news);
                inner.news_for(from).encode()
            }
            Frame::PingFor { target, news } => {
                inner.hear(from, &news);
                let answered = inner.ping(target, self.probe_timeout).await;
                let news = inner.news_for(from);
                let relayed = if answered { Relayed::Answered(news) } else { Relayed::Silent(news) };
                relayed.encode()
            }
            Frame::Join { incarnation, record } => inner.on_join(from, incarnation, record.as_ref()).encode(),
            Frame::Compare { incarnation, hash } => inner.on_compare(from, incarnation, hash).encode(),
            Frame::Exchange { buckets, rows } => inner.on_exchange(&buckets, &rows).encode(),
            Frame::Records(records) => {
                inner.take_all(from, &records);
                ().encode()
            }
        }
        .into())
    }

    /// Tells that a connection opened. A node without members announces itself there at once; one with members leaves
    /// that to the newcomer, and greets nodes that are still strangers after [`MembershipConfig::merge_every`].
    pub fn on_connection(&self, peer: NodeId, connected: bool) {
        if !connected {
            return;
        }
        let (alone, is_live) = {
            let swim = self.inner.swim.lock();
            (swim.table.live() == 1, swim.table.is_live(peer))
        };
        if !is_live {
            self.inner.note_stranger(peer);
        }
        if alone {
            let inner = self.inner.clone();
            drop(spawn(async move { inner.join(peer, JOIN_LIMIT).await }));
        }
    }

    /// Keeps half of the room for records for the nodes that `authorization` knows as invited.
    pub(crate) fn reserve_room_for(&self, authorization: Arc<Authorization>) {
        let _already = self.inner.authorization.set(authorization);
    }

    /// Judges and takes a record that came by gossip.
    #[must_use]
    pub fn on_record(&self, record: &SignedRecord, verifier: &dyn Verifier) -> Verdict {
        self.inner.take(record, verifier)
    }

    /// Makes `record` this node's: sets its node, raises its sequence above the last one, signs it and publishes it.
    /// Call it on every change and at a slow beat: a record that says nothing new is not published, and one that comes
    /// too soon after the last is held back: twice a second for each hundred nodes of the mesh, and in a mesh of a
    /// hundred every 10 s if only figures changed (versions served, queues, bytes left).
    /// Returns when to call again, if more than figures was held back.
    pub fn publish_record(&self, record: NodeRecord, signer: &dyn Signer) -> Option<Instant> {
        self.inner.publish(record, signer)
    }

    /// Sets the wall clock; call it at a slow beat. A clock that was wrong at the start keeps a node out of the mesh
    /// until it is right.
    pub fn set_clock(&self, now: Timestamp) {
        let inner = &self.inner;
        let mut swim = inner.swim.lock();
        swim.set_clock(inner.elapsed(), now);
        inner.report_events(&mut swim);
    }
    /// Why this node and others stay apart although they reach each other, if the cause is a clock.
    #[must_use]
    pub fn clocks_apart(&self) -> Option<String> {
        let swim = self.inner.swim.lock();
        swim.clocks_apart(self.inner.elapsed()).map(|apart| clocks_apart(&apart, swim.table.live()))
    }

    /// Whether another process runs with this node's identity.
    #[must_use]
    pub fn has_twin(&self) -> bool {
        self.inner.swim.lock().has_twin(self.inner.elapsed())
    }

    /// Live nodes, ascending, this one included.
    #[must_use]
    pub fn live(&self) -> Vec<NodeId> {
        self.inner.swim.lock().table.live_list().to_vec()
    }
    /// Number of live nodes, this one included.
    #[must_use]
    pub fn live_count(&self) -> usize {
        self.inner.swim.lock().table.live()
    }
    /// Members to stay connected to, since they and this node probe each other in turn: half as many as a node has
    /// connections, and nobody in a mesh with fewer nodes.
    #[must_use]
    pub fn neighbours(&self) -> Vec<NodeId> {
        self.inner.swim.lock().neighbours()
    }
    /// Whether `node` is alive.
    #[must_use]
    pub fn is_live(&self, node: NodeId) -> bool {
        self.inner.swim.lock().table.is_live(node)
    }
    /// Whether `node` said that it leaves: nobody need wait for it.
    #[must_use]
    pub fn has_left(&self, node: NodeId) -> bool {
        self.inner.swim.lock().table.has_left(node)
    }
    /// The time for which `node` has been missed: it was alive, as this node saw it, and is gone without a goodbye.
    #[must_use]
    pub fn missed_for(&self, node: NodeId) -> Option<Duration> {
        let lost_at = Duration::from_secs(self.inner.swim.lock().table.lost_at_s(node)?.into());
        Some(self.inner.elapsed().saturating_sub(lost_at))
    }
    /// Returns once the members were told that this node leaves, which begins with the end of the `shutdown` that it
    /// was started with.
    pub async fn left(&self) {
        self.inner.left.cancelled().await;
    }
    /// Changes with the set of live nodes, [`Membership::live`].
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.inner.changes.receiver()
    }
    /// Changes with [`Membership::live_holders`]: in a large mesh far more seldom than [`Membership::watch`].
    #[must_use]
    pub fn watch_holders(&self) -> watch::Receiver<u64> {
        self.inner.holder_changes.receiver()
    }
    /// Every coming and going from now on. A listener that lags too far misses some: see [`Membership::live`].
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<MemberEvent> {
        self.inner.events.subscribe()
    }
    /// The newest record of `node`, whether or not it is alive.
    #[must_use]
    pub fn record(&self, node: NodeId) -> Option<NodeRecord> {
        self.inner.swim.lock().table.record(node).map(|k| k.record.clone())
    }
    /// The result of `of` on the newest record of `node`, without copying the record.
    pub fn of_record<T>(&self, node: NodeId, of: impl FnOnce(&NodeRecord) -> T) -> Option<T> {
        self.inner.swim.lock().table.record(node).map(|k| of(&k.record))
    }
    /// The wall clock, as [`Membership::set_clock`] last set it.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.inner.now()
    }
    /// Live nodes that show an invitation, ascending.
    #[must_use]
    pub fn newcomers(&self) -> Vec<NodeId> {
        let swim = self.inner.swim.lock();
        let comes = |r: &&NodeRecord| r.credential.is_some() && swim.table.is_live(r.node);
        let mut newcomers: Vec<_> = swim.table.records().filter(comes).map(|r| r.node).collect();
        newcomers.sort_unstable();
        newcomers
    }
    /// Number of known records, without copying them.
    #[must_use]
    pub fn record_count(&self) -> usize {
        self.inner.swim.lock().table.records().count()
    }
    /// All records known.
    #[must_use]
    pub fn records(&self) -> BTreeMap<NodeId, NodeRecord> {
        self.inner.swim.lock().table.records().map(|r| (r.node, r.clone())).collect()
    }
    /// Records of the live nodes, by node.
    #[must_use]
    pub fn live_records(&self) -> Vec<NodeRecord> {
        self.inner.swim.lock().table.live_records()
    }
    /// Live nodes that say they have `role`, ascending.
    #[must_use]
    pub fn live_with(&self, role: Role) -> Vec<NodeId> {
        self.inner.swim.lock().table.with_role(role)
    }
    /// The results of `of` on the records of the live nodes that hold rollouts and weights for others, by node. Costs
    /// nothing for other nodes, and copies no record.
    pub fn of_holders<T>(&self, of: impl FnMut(&NodeRecord) -> Option<T>) -> Vec<T> {
        self.inner.swim.lock().table.providers().filter_map(of).collect()
    }
    /// Live nodes that hold rollouts and weights for others, ascending.
    #[must_use]
    pub fn live_holders(&self) -> Vec<NodeId> {
        self.of_holders(|r| Some(r.node))
    }
    /// Live nodes that hold rollouts and weights for others and take more, ascending.
    #[must_use]
    pub fn live_takers(&self) -> Vec<NodeId> {
        self.of_holders(|r| r.takes_rollouts().then_some(r.node))
    }
    /// Live servers, ascending.
    #[must_use]
    pub fn live_servers(&self) -> Vec<NodeId> {
        self.live_with(Role::Server)
    }
}

impl Inner {
    /// Time since the start.
    fn elapsed(&self) -> Duration {
        self.started.1.elapsed()
    }
    /// The wall clock as of the start, moved on by tokio's clock.
    fn now(&self) -> Timestamp {
        self.started.0 + self.elapsed()
    }

    /// Calls `peer`; `None` when it does not answer, or with a malformed frame.
    async fn request<A: Message>(&self, peer: NodeId, frame: &Frame, limit: Duration) -> Option<A> {
        match self.transport.0.call(peer, Service::Swim, frame.encode().into(), limit).await {
            Ok(answer) => A::decode(&answer).inspect_err(|error| tracing::debug!(%error, %peer, "no SWIM answer")).ok(),
            Err(error) => {
                tracing::trace!(%error, "SWIM call lost");
                None
            }
        }
    }

    fn hear(&self, from: NodeId, news: &News) {
        let mut swim = self.swim.lock();
        swim.hear(self.elapsed(), from, news);
        self.report_events(&mut swim);
    }
    fn news_for(&self, peer: NodeId) -> News {
        self.swim.lock().news_for(peer, PIGGYBACK_CLAIMS)
    }

    /// Tells this node's services which members came and went, and the driver that there are changes to gossip.
    fn report_events(&self, swim: &mut MutexGuard<'_, Swim>) {
        let events = swim.drain_events();
        if !events.is_empty() {
            for event in events {
                if let MemberEvent::Left(node) = event
                    && self.transport.0.is_connected(node)
                {
                    self.note_stranger(node);
                }
                match event {
                    MemberEvent::Joined(node) => tracing::info!(node = %node.short(), "node joined"),
                    MemberEvent::Left(node) if swim.table.has_left(node) => {
                        tracing::info!(node = %node.short(), "node left");
                    }
                    MemberEvent::Left(node) => tracing::warn!(node = %node.short(), "node is gone"),
                }
                let _nobody_listens = self.events.send(event);
            }
            if swim.table.live() == 1 {
                tracing::warn!("no other node is alive");
            }
            self.changes.modify(|n| {
                *n += 1;
                true
            });
        }
        self.report_holder_changes(swim);
        if swim.has_news() && self.gossip_sleeps.swap(false, Ordering::AcqRel) {
            self.nudge.notify_one();
        }
    }

    fn note_stranger(&self, node: NodeId) {
        let mut strangers = self.strangers.lock();
        if strangers.len() < STRANGERS_MAX {
            strangers.insert(node);
        }
    }

    fn report_holder_changes(&self, swim: &Swim) {
        let changes = swim.table.provider_changes();
        if self.holders_reported.load(Ordering::Relaxed) != changes {
            self.holders_reported.store(changes, Ordering::Relaxed);
            self.holder_changes.replace(changes);
        }
    }

    fn take_all(&self, from: NodeId, records: &[SignedRecord]) {
        for record in records {
            if self.take(record, &*self.verifier.0) == Verdict::Reject {
                tracing::warn!(%from, "a node record does not verify");
            }
        }
    }

    fn take(&self, signed: &SignedRecord, verifier: &dyn Verifier) -> Verdict {
        if self.swim.lock().knows(signed) {
            return Verdict::Ignore; // without verifying it again
        }
        let known = match &self.shared_records {
            Some(shared) => shared.verify(signed, verifier),
            None => starling_swim::verified(signed, verifier),
        };
        let known = match known {
            Ok(known) => known,
            Err(error) => {
                tracing::debug!(%error, "node record refused");
                return Verdict::Reject;
            }
        };
        let needs_reserved_room = self.swim.lock().table.needs_reserved_room(&known);
        if needs_reserved_room && !self.is_invited(&known.record, verifier) {
            return Verdict::Ignore;
        }
        // A record of this node is an echo, or comes from an earlier run. If its number is higher than the own one the
        // clock went back; the table keeps it, so the next publication goes above it.
        let taken = {
            let mut swim = self.swim.lock();
            let taken = swim.take(self.elapsed(), known.clone());
            self.report_holder_changes(&swim);
            taken
        };
        if !taken {
            return Verdict::Ignore;
        }
        self.transport.0.add_addresses(known.record.node, &known.record.addresses);
        Verdict::Accept
    }

    fn is_invited(&self, record: &NodeRecord, verifier: &dyn Verifier) -> bool {
        let Some(authorization) = self.authorization.get() else { return true };
        let admits =
            |c| authorization.admits(None, record.node, c, self.now()) && c.is_authentic(record.node, verifier);
        authorization.has(record.node) || record.credential.as_ref().is_some_and(admits)
    }

    fn publish(&self, mut record: NodeRecord, signer: &dyn Signer) -> Option<Instant> {
        let now = Instant::now();
        let signed = {
            let mut swim = self.swim.lock();
            let own = swim.table.record(self.node).cloned();
            let mut published = self.published.lock();
            if let (Some(own), Some(last)) = (&own, *published) {
                record.sequence = own.record.sequence;
                let live = u32::try_from(swim.table.live()).unwrap_or(u32::MAX);
                // A lone node reads its own record too, and sends it to nobody.
                let mut interval = if live == 1 { Duration::ZERO } else { RECORD_INTERVAL * live.div_ceil(100) };
                let has_only_figures = without_figures(&own.record) == without_figures(&record);
                if has_only_figures {
                    interval = interval.max((FIGURES_INTERVAL * live).min(FIGURES_INTERVAL_MAX));
                }
                if own.record == record || now < last + interval {
                    return (!has_only_figures).then_some(last + interval);
                }
            }
            let last = own.map_or(0, |k| k.record.sequence);
            record.node = self.node;
            record.sequence = self.now().0.max(record.sequence).max(last.saturating_add(1));
            let signed = SignedRecord::seal(&record, signer);
            *published = Some(now);
            let known = Arc::new(VerifiedRecord { record, signed: signed.clone() });
            let taken = swim.take(self.elapsed(), known);
            debug_assert!(taken, "the own record has a new sequence number");
            self.report_holder_changes(&swim);
            if swim.table.live() == 1 {
                return None; // nobody hears it: see the driver's `on_company`
            }
            signed
        };
        self.transport.0.publish(Topic::Nodes, encode(&Gossip::Node(signed)));
        None
    }
}

/// The record without the figures that no node decides by.
fn without_figures(record: &NodeRecord) -> NodeRecord {
    let mut record = NodeRecord { storage_free_bytes: 0, ..record.clone() };
    for model in &mut record.models {
        (model.version, model.queue) = (PolicyVersion(0), 0);
    }
    record
}

/// Clocks that are apart, in words. Whose clock is wrong is not certain; where most of the others say the same, it is
/// this node's.
fn clocks_apart(apart: &Apart, live: usize) -> String {
    let (peer, side) = (apart.peer.short(), if apart.ahead { "ahead of" } else { "behind" });
    let hours = (apart.by.as_secs() + 1800) / 3600;
    let by = if hours < 72 { format!("{hours} hours") } else { format!("{} days", (hours + 12) / 24) };
    let others = live.saturating_sub(1);
    if apart.peers == 1 && others < 2 {
        return format!(
            "this node's clock is {by} {side} that of {peer}, and they leave each other out: set right the wrong one"
        );
    }
    if 2 * apart.peers > others {
        return format!("this node's clock is {by} {side} that of {peer}, so they leave each other out: set it right");
    }
    format!("{peer} is left out: this node's clock is {by} {side} its own, and other nodes' clocks agree with this one")
}
