//! A world of nodes with groups only: no training, no rollouts.

use starling_core::access::permissions::Request;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

pub(crate) use crate::common::{TestKey, id, job_spec, model, record};
use async_trait::async_trait;
use bytes::Bytes;
use starling_core::access::authorization::Authorization;
use starling_core::blobs::Blobs;
use starling_core::consensus::{GroupConfig, Groups, LeaderView};
use starling_core::disk_health::WatchedStore;
use starling_core::membership::{Membership, MembershipConfig};
use starling_core::runtime::NodeScope;
use starling_fixtures::invited;
use starling_memory_network::{MemoryConfig, MemoryNetwork};
use starling_protocol::codec::{decode, encode};
use starling_protocol::control::{ControlEntry, ModelState, StepCommitted, StepMetrics};
use starling_protocol::manifest::Manifest;
use starling_protocol::mix::SetProgress;
use starling_protocol::record::{NodeRecord, Role};
use starling_protocol::roster::Roster;
use starling_protocol::wire::{Ask, GOSSIP_LEN_BYTES_MAX, Gossip, LeaderCall, LeaderReply, Service, Topic};
use starling_protocol::{Hash, JobId, NodeId, PolicyVersion, Term, Timestamp};
use starling_storage::{Batch, Durability, MemoryStore, Op, SharedStore, Store, StoreError, passes_on};
use starling_transport::{FrameStream, Inbound, InboundError, Verdict};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The dispatcher of a node, for the services of these tests.
pub(crate) struct Dispatch {
    pub(crate) groups: Arc<Groups>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) blobs: Blobs,
    pub(crate) withholds_chunks: Arc<AtomicBool>,
    pub(crate) key: TestKey,
}

#[async_trait]
impl Inbound for Dispatch {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        let request = Request::decode(service, &body)?;
        let (action, model) = request.action();
        if let Err(denied) = self.groups.permit(from, action, model) {
            return match request {
                Request::Leader(_) if !denied.is_pending => {
                    Ok(encode(&LeaderReply::Refused(denied.to_string())).into())
                }
                _ => Err(InboundError::Unavailable(denied.to_string())),
            };
        }
        match request {
            Request::Membership(frame) => self.membership.on_packet(from, &frame).await,
            Request::Raft(frame) => self.groups.on_raft_call(from, *frame).await,
            Request::Leader(LeaderCall { model, id, ask }) => {
                let reply = match ask {
                    Ask::Survey => LeaderReply::MemberState(self.groups.on_survey(from, &model).await),
                    Ask::Join { lineage } => match self.groups.on_join(from, (&model, id), &lineage).await {
                        Ok(()) => LeaderReply::Joined { store: self.groups.store_id() },
                        Err(e) if e.is_retryable() => return Err(InboundError::Unavailable(e.to_string())),
                        Err(e) => LeaderReply::Refused(e.to_string()),
                    },
                    Ask::Meet { branch, pause } => self.groups.on_meet(from, &model, branch, pause).await,
                    Ask::Propose { entry, .. } => self.groups.on_propose(from, &model, *entry).await,
                    other => panic!("unexpected {other:?}"),
                };
                Ok(encode(&reply).into())
            }
            Request::Blobs(call) if !self.withholds_chunks.load(Ordering::Relaxed) => self.blobs.on_call(call).await,
            Request::Rollouts(_) | Request::Blobs(_) | Request::Scoring(_) | Request::Models(_) | Request::Parts(_) => {
                Err(InboundError::Unavailable("not here".into()))
            }
        }
    }
    async fn on_generate(&self, _from: NodeId, _stream: FrameStream) {}
    fn on_gossip(&self, _from: NodeId, _topic: &Topic, body: &[u8]) -> Verdict {
        match decode::<Gossip>("gossip", body, GOSSIP_LEN_BYTES_MAX) {
            Ok(Gossip::Node(record)) => self.membership.on_record(&record, &self.key),
            _ => Verdict::Reject,
        }
    }
    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.membership.on_connection(peer, connected);
    }
}

pub(crate) struct Running {
    pub(crate) withholds_chunks: Arc<AtomicBool>,
    pub(crate) blobs: Blobs,
    /// The store as the node's own services see it.
    pub(crate) store: WatchedStore,
    pub(crate) scope: NodeScope,
    pub(crate) groups: Arc<Groups>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) authorization: Arc<Authorization>,
}

/// A store whose writes can be made to fail, all of them or those of bulk data.
#[derive(Debug)]
pub(crate) struct FaultyDisk {
    inner: Arc<MemoryStore>,
    /// 0: the disk works, 1: bulk data is refused, 2: all writes are.
    fault: AtomicU8,
    /// Writes that still succeed before everything is refused.
    left: AtomicU64,
}

impl FaultyDisk {
    fn over(inner: Arc<MemoryStore>) -> Arc<Self> {
        Arc::new(Self { inner, fault: AtomicU8::new(0), left: AtomicU64::new(u64::MAX) })
    }
    pub(crate) fn works(&self) {
        self.left.store(u64::MAX, Ordering::Relaxed);
        self.fault.store(0, Ordering::Relaxed);
    }
    /// Lets so many writes pass, and refuses all later ones.
    pub(crate) fn fails_after(&self, writes: u64) {
        self.left.store(writes, Ordering::Relaxed);
    }
    pub(crate) fn has_failed(&self) -> bool {
        self.fault.load(Ordering::Relaxed) == 2
    }
    pub(crate) fn is_full(&self) {
        self.fault.store(1, Ordering::Relaxed);
    }
    pub(crate) fn fails(&self) {
        self.fault.store(2, Ordering::Relaxed);
    }
}

impl Store for FaultyDisk {
    passes_on!(disk => disk.inner);

    fn change_file(&self, op: starling_storage::FileOp<'_>) -> Result<(), StoreError> {
        self.inner.change_file(op)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), StoreError> {
        let left = self.left.load(Ordering::Relaxed);
        if left == 0 {
            self.fails();
        } else if left != u64::MAX {
            self.left.store(left - 1, Ordering::Relaxed);
        }
        let bulk = batch.ops().iter().any(|op| matches!(op, Op::Put(f, ..) if f.is_bulk()));
        match self.fault.load(Ordering::Relaxed) {
            2 => Err(StoreError::Io {
                operation: "write",
                path: "memory".into(),
                source: std::io::Error::other("the disk is gone"),
            }),
            1 if bulk => Err(StoreError::DiskFull { path: "memory".into(), free_bytes: 0, reserve_bytes: 0 }),
            _ => self.inner.write(batch, durability),
        }
    }
}

pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) started: Instant,
    pub(crate) network: Arc<MemoryNetwork>,
    pub(crate) stores: BTreeMap<NodeId, Arc<MemoryStore>>,
    pub(crate) disks: BTreeMap<NodeId, Arc<FaultyDisk>>,
    pub(crate) roles: BTreeMap<NodeId, Role>,
    pub(crate) nodes: BTreeMap<NodeId, Running>,
    pub(crate) config: GroupConfig,
    /// Who may do what for the model that is to be made; nobody is named in one of a former release.
    pub(crate) roster: Roster,
    /// Nodes that show an invitation of the owner's from their next start on.
    pub(crate) invited: BTreeSet<NodeId>,
    pub(crate) runs: u64,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let config = GroupConfig::default();
        Self {
            seed,
            started: Instant::now(),
            network: MemoryNetwork::new(seed, MemoryConfig::default()),
            stores: BTreeMap::new(),
            disks: BTreeMap::new(),
            roles: BTreeMap::new(),
            nodes: BTreeMap::new(),
            config,
            roster: Roster::default(),
            invited: BTreeSet::new(),
            runs: 0,
        }
    }

    /// A world of servers that know each other, with the group of [`model`] among them.
    pub(crate) async fn with_group(seed: u64, servers: u8) -> Self {
        let mut world = Self::new(seed);
        world.grow(servers).await;
        world
    }

    /// Starts the servers and makes the group of [`model`] among them.
    pub(crate) async fn grow(&mut self, servers: u8) {
        for n in 1..=servers {
            self.start(id(n), Role::Server).await;
        }
        self.settle().await;
        let voters: Vec<_> = self.nodes.keys().copied().collect();
        let first = ControlEntry::ModelCreated {
            fork: None,
            model: model(),
            weights: Manifest::of(b"version 0"),
            files: BTreeMap::new(),
            roster: self.roster.clone(),
        };
        self.groups(id(1)).create(&model(), &voters, first).await.unwrap();
    }

    pub(crate) async fn start(&mut self, node: NodeId, role: Role) {
        self.runs += 1;
        self.roles.insert(node, role);
        let seed = self.seed * 1000 + self.runs;
        let scope = NodeScope::new(seed);
        let store: SharedStore = self
            .disks
            .entry(node)
            .or_insert_with(|| FaultyDisk::over(self.stores.entry(node).or_default().clone()))
            .clone();
        let transport = self.network.transport(node);
        let now = Timestamp(1_000_000) + self.started.elapsed() + Duration::from_millis(self.runs);
        let config = GroupConfig { witness: role == Role::Witness, ..self.config.clone() };
        let running = scope
            .run(async {
                let token = CancellationToken::new();
                let (shared, key) = (transport.shared(), TestKey(node));
                let membership = Membership::start(
                    shared.clone(),
                    Arc::new(key),
                    MembershipConfig::default(),
                    seed,
                    now,
                    token.clone(),
                );
                let store = WatchedStore::new(store);
                let authorization = Authorization::new(node, &Default::default());
                let members = (membership.clone(), authorization.clone());
                let blobs = Blobs::new(Arc::new(store.clone()), shared.clone());
                let groups = Groups::start(shared, (store.clone(), blobs.clone()), members, config, seed, token);
                let withholds_chunks = Arc::<AtomicBool>::default();
                let dispatch = Dispatch {
                    groups: groups.clone(),
                    membership: membership.clone(),
                    blobs: blobs.clone(),
                    withholds_chunks: withholds_chunks.clone(),
                    key,
                };
                self.network.attach(node, Arc::new(dispatch));
                groups.open_existing().await.unwrap();
                drop(scope.spawn(ask_for_episodes(groups.clone())));
                let credential = self.invited.contains(&node).then(|| invited(node));
                let record = NodeRecord { store: groups.store_id(), credential, ..record(node, role) };
                membership.publish_record(record, &key);
                Running { blobs, withholds_chunks, store, scope: scope.clone(), groups, membership, authorization }
            })
            .await;
        self.nodes.insert(node, running);
        for other in self.nodes.keys().filter(|o| **o != node) {
            self.network.connect(node, *other);
        }
    }

    /// Kills the process; with `power` the machine loses power too, and its writes that were not synced.
    pub(crate) fn crash(&mut self, node: NodeId, power: bool) {
        let running = self.nodes.remove(&node).unwrap();
        self.network.detach(node);
        assert!(running.scope.crash() > 0);
        if power {
            self.stores[&node].crash();
        }
    }

    /// Deletes a dead node's store, but not its key.
    pub(crate) fn lose_store(&mut self, node: NodeId) {
        self.stores.remove(&node);
        self.disks.remove(&node);
    }

    pub(crate) fn groups(&self, node: NodeId) -> Arc<Groups> {
        self.nodes[&node].groups.clone()
    }
    pub(crate) fn view(&self, node: NodeId) -> LeaderView {
        self.groups(node).leadership(&model()).map(|v| v.get()).unwrap_or_default()
    }
    pub(crate) fn state(&self, node: NodeId) -> Arc<ModelState> {
        self.groups(node).state(&model()).unwrap().get()
    }
    pub(crate) fn leaders(&self) -> Vec<(NodeId, Term)> {
        let views = self.nodes.keys().map(|n| (*n, self.view(*n)));
        views.filter(|(_, v)| v.is_self).map(|(n, v)| (n, v.term)).collect()
    }

    pub(crate) async fn until(&self, what: &str, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> Duration {
        let start = Instant::now();
        while !done(self) {
            let message = || self.nodes.keys().map(|n| self.message(*n)).collect::<Vec<_>>().join("\n");
            assert!(start.elapsed() < limit, "seed {}: not within {limit:?}: {what}\n{}", self.seed, message());
            sleep(Duration::from_millis(10)).await;
        }
        start.elapsed()
    }
    /// The group as `node` sees it, in words, for the messages of failed asserts.
    fn message(&self, node: NodeId) -> String {
        let Some(lineage) = self.groups(node).lineage(&model()) else { return format!("{node} is in no group") };
        let (view, state) = (self.view(node), self.state(node));
        let voters: Vec<_> = self.groups(node).voters(&model()).iter().map(NodeId::short).collect();
        format!("{} in {}: version {}, voters {voters:?}, {view:?}", node.short(), lineage.branch, state.version)
    }
    pub(crate) async fn settle(&self) {
        let n = self.nodes.len();
        self.until("all know all", Duration::from_secs(10), |w| {
            w.nodes.values().all(|r| r.membership.live_records().len() == n)
        })
        .await;
    }
    pub(crate) async fn leader(&self) -> (NodeId, Term) {
        self.leader_among(&self.nodes.keys().copied().collect::<Vec<_>>()).await
    }
    pub(crate) async fn leader_among(&self, nodes: &[NodeId]) -> (NodeId, Term) {
        let among = |w: &Self| w.leaders().into_iter().find(|(n, _)| nodes.contains(n));
        self.until("a leader", Duration::from_secs(10), |w| among(w).is_some()).await;
        among(self).unwrap()
    }
}

/// Stands in for a client, without which no node would open a branch.
async fn ask_for_episodes(groups: Arc<Groups>) {
    loop {
        groups.note_work(&model());
        sleep(Duration::from_secs(1)).await;
    }
}

/// The next step of `state`'s branch.
pub(crate) fn next_step(state: &ModelState, term: Term, consumed: &[u64]) -> ControlEntry {
    let mut entry = step(term, state.version.steps() + 1, consumed);
    if let ControlEntry::StepCommitted(step) = &mut entry {
        (step.parent, step.version) = (state.version, state.lineage.next(state.version));
        // The weights are different in each branch.
        step.weights = Manifest::of(&step.version.0.to_be_bytes());
    }
    entry
}

pub(crate) const JOB: JobId = JobId([7; 16]);

pub(crate) fn submit() -> ControlEntry {
    ControlEntry::JobSubmitted { job: JOB, spec: Box::new(job_spec(Manifest::of(b"{}"))), at: Timestamp(1) }
}

pub(crate) fn rollout(n: u64) -> Hash {
    Hash::of(&n.to_be_bytes())
}

pub(crate) fn step(term: Term, version: u64, consumed: &[u64]) -> ControlEntry {
    ControlEntry::StepCommitted(Box::new(StepCommitted {
        job: JOB,
        term,
        parent: PolicyVersion(version.saturating_sub(1)),
        version: PolicyVersion(version),
        weights: Manifest::of(&version.to_be_bytes()),
        weights_delta: None,
        optimizer_state: None,
        holders: vec![id(1)],
        consumed: consumed.iter().map(|n| rollout(*n)).collect(),
        scores: vec![],
        sets: vec![SetProgress { opened: version, ..SetProgress::default() }],
        at: Timestamp(version),
        metrics: StepMetrics::default(),
        merged: None,
        outcomes: Vec::new(),
    }))
}
