//! More nodes than each of them may be connected to.

use crate::common::{LIMIT, Over, config, network, start, stop, until};
use bytes::Bytes;
use starling_bootstrap::Identity;
use starling_bootstrap::identity::Ed25519Verifier;
use starling_compute::{
    Compute, ComputeError, Engine, ModelSize, ModelWeights, Outlook, SmallFiles, StepTrainer, TrainerStart,
    TrainingMemory,
};
use starling_core::consensus::GroupConfig;
use starling_core::maintenance::MaintenanceConfig;
use starling_core::membership::{MemberEvent, MembershipConfig};
use starling_core::{CoreConfig, Dispatch, NodeCore};
use starling_fixtures::{patience, record};
use starling_mesh::{Limits, Mesh, MeshConfig};
use starling_protocol::job::TrainerSpec;
use starling_protocol::record::Role;
use starling_protocol::wire::Service;
use starling_protocol::{NodeId, PolicyVersion, Timestamp};
use starling_storage::MemoryStore;
use starling_transport::Transport;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};
use tokio::sync::{Mutex, broadcast};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::{Layer, registry};

/// Held by each test here while it runs: sixty nodes leave another test too little of the processor.
static ALONE: Mutex<()> = Mutex::const_new(());

/// A newcomer's connection replaces an idle one, and never one on which something runs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_node_lets_newcomers_in_and_keeps_what_is_in_use() {
    newcomers_meet_a_stream_in_use().await;
}

/// A connection's task runs before the driver has registered the connection. A stream that comes then is in use too.
#[test]
fn a_full_node_keeps_a_stream_that_came_before_its_connection_was_registered() {
    let pause = PauseOnce::default();
    let has_paused = Arc::clone(&pause.has_paused);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        // The subscriber is for this runtime's threads only, and stays until they end.
        .on_thread_start(move || std::mem::forget(tracing::subscriber::set_default(registry().with(pause.clone()))))
        .build();
    runtime.unwrap().block_on(newcomers_meet_a_stream_in_use());
    assert!(has_paused.load(Ordering::Relaxed), "libp2p no longer logs the event at which the driver should pause");
}

/// Pauses the first driver that accepts a connection, as a busy machine may. libp2p logs "Connection established" after
/// it has started the connection's task and before it tells the behaviours.
#[derive(Clone, Default)]
struct PauseOnce {
    has_paused: Arc<AtomicBool>,
}

impl<S: Subscriber> Layer<S> for PauseOnce {
    // Each thread has its own registry, which could not close a span that another thread has opened.
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        metadata.is_event()
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let fields = format!("{event:?}");
        let has_accepted = fields.contains("Connection established") && fields.contains("Listener");
        if has_accepted && !self.has_paused.swap(true, Ordering::Relaxed) {
            tokio::task::block_in_place(|| std::thread::sleep(Duration::from_millis(500)));
        }
    }
}

async fn newcomers_meet_a_stream_in_use() {
    let _alone = ALONE.lock().await;
    let config = |seed| {
        let limits = Limits { connections: 4, ..Limits::default() };
        MeshConfig { limits, ..config(seed, Over::Both) }
    };
    let first = start(config(1)).await;
    let addresses: Vec<_> = first.mesh.addresses().iter().map(|a| a.parse().unwrap()).collect();
    let newcomer = async |seed| {
        let bootstrap = vec![(first.id(), addresses.clone())];
        start(MeshConfig { bootstrap, ..config(seed) }).await
    };
    let mut nodes = vec![newcomer(2).await];
    let streaming = nodes[0].id();
    let mut stream = nodes[0].mesh.open_generate(first.id(), LIMIT).await.unwrap();
    // The other side hears of a stream with its first frame.
    stream.send.send(Bytes::from_static(b"x")).await.unwrap();
    assert_eq!(stream.recv.recv().await.unwrap().unwrap(), "x");
    for seed in 3..=12 {
        let next = newcomer(seed).await;
        let answer = next.mesh.call(first.id(), Service::Leader, Bytes::from_static(b"who"), LIMIT).await;
        assert_eq!(&answer.unwrap()[..], next.id().as_bytes(), "node {seed}");
        nodes.push(next);
        // A node that was closed dials again, and could replace a newcomer whose call has not arrived yet.
        stop(nodes.extract_if(.., |node| !first.mesh.is_connected(node.id())).collect()).await;
    }
    until("some connections are closed", || first.mesh.connected().len() <= 4).await;
    assert!(first.mesh.is_connected(streaming), "{:?}", first.mesh.connected());
    stream.send.send(Bytes::from_static(b"x")).await.unwrap();
    assert_eq!(stream.recv.recv().await.unwrap().unwrap(), "x");
    nodes.push(first);
    stop(nodes).await;
}

/// Nodes of the crowd.
const CROWD: u8 = 60;

/// A device that computes nothing.
struct NoCompute;

impl Compute for NoCompute {
    fn start_engine(
        &self,
        _: &SmallFiles,
        _: &ModelWeights,
        _: PolicyVersion,
        _: Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        Err(ComputeError::External("no device in this test".into()))
    }
    fn start_trainer(&self, _: &[u8], _: TrainerStart, _: &TrainerSpec) -> Result<Box<dyn StepTrainer>, ComputeError> {
        Err(ComputeError::External("no device in this test".into()))
    }
    fn training_memory(&self, _: ModelSize<'_>, _: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        Err(ComputeError::External("no device in this test".into()))
    }
}

/// The usual times, and as much more for suspects to object as tests have on a busy machine.
fn unhurried() -> MembershipConfig {
    let usual = MembershipConfig::default();
    MembershipConfig { suspicion: patience(usual.suspicion), ..usual }
}

/// A whole node.
struct Member {
    mesh: Arc<Mesh>,
    core: Arc<NodeCore>,
    shutdown: CancellationToken,
    events: broadcast::Receiver<MemberEvent>,
}

impl Member {
    /// Starts a node with few connections that knows the addresses of `known`.
    async fn start(seed: u8, known: impl Iterator<Item = &Self>) -> Self {
        let identity = Identity::from_seed([seed; 32]);
        let addresses = |member: &Self| member.mesh.addresses().iter().map(|a| a.parse().unwrap()).collect();
        let config = MeshConfig {
            bootstrap: known.map(|member| (member.mesh.local(), addresses(member))).collect(),
            limits: Limits { connections: 16, ..Limits::default() },
            ..MeshConfig::new(identity.clone(), network())
        };
        let mesh = Mesh::start(config).await.unwrap();
        let role = if seed.is_multiple_of(10) { Role::Server } else { Role::Client };
        let config = CoreConfig {
            mirror: None,
            shares_steps: true,
            roles: vec![role],
            record: record(mesh.local(), role),
            invitation: Default::default(),
            membership: unhurried(),
            groups: GroupConfig::default(),
            maintenance: MaintenanceConfig::default(),
            compute: Arc::new(NoCompute),
            seed: seed.into(),
            clock: Arc::new(|| Timestamp(0) + UNIX_EPOCH.elapsed().unwrap()),
        };
        let (store, key, shutdown) = (Arc::new(MemoryStore::default()), Arc::new(identity), CancellationToken::new());
        let verifier = Arc::new(Ed25519Verifier);
        let core = NodeCore::start(config, mesh.clone(), store, key, verifier, shutdown.clone()).await.unwrap();
        mesh.serve(Arc::new(Dispatch(core.clone())));
        Self { events: core.membership().events(), mesh, core, shutdown }
    }

    /// Members that this node has taken for dead since the last call.
    fn missed(&mut self) -> Vec<NodeId> {
        let events = std::iter::from_fn(|| self.events.try_recv().ok());
        events.filter_map(|event| if let MemberEvent::Left(node) = event { Some(node) } else { None }).collect()
    }
}

/// Connections that opened or closed, counted at both ends.
fn changes(members: &[Member]) -> u64 {
    members.iter().map(|member| *member.core.connections().borrow()).sum()
}

/// Each node knows a few others at first. Then all hear of all, nobody is taken for dead, and as nodes probe those to
/// whom they are connected, hardly any connection opens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sixty_nodes_with_sixteen_connections_each_are_all_members_and_stay_so() {
    let _alone = ALONE.lock().await;
    let mut members: Vec<Member> = Vec::new();
    for n in 0..usize::from(CROWD) {
        let known: BTreeSet<usize> = [n / 3, n / 2, n.saturating_sub(1)].into_iter().filter(|k| *k < n).collect();
        let member = Member::start(u8::try_from(n).unwrap(), known.into_iter().map(|k| &members[k])).await;
        members.push(member);
    }
    let (begin, limit) = (Instant::now(), patience(Duration::from_secs(60)));
    let hears_of_all = |member: &Member| member.core.membership().live_count() == members.len();
    while !members.iter().all(hears_of_all) {
        let live: Vec<_> = members.iter().map(|member| member.core.membership().live_count()).collect();
        assert!(begin.elapsed() < limit, "not all have heard of all within {limit:?}, but of {live:?}");
        sleep(Duration::from_millis(50)).await;
    }
    members.iter_mut().for_each(|member| drop(member.missed()));
    let before = changes(&members);
    sleep(Duration::from_secs(20)).await;
    for member in &mut members {
        assert_eq!(member.missed(), [], "{:?} takes living nodes for dead", member.mesh);
        assert!(member.mesh.connected().len() <= 16);
    }
    let changes = changes(&members) - before;
    let each = changes / u64::from(CROWD);
    assert!(each < 40, "connections opened and closed {each} times at each node");
    members.iter().for_each(|member| member.shutdown.cancel());
    for member in members {
        member.core.groups().stop().await;
        member.mesh.shutdown().await;
    }
}
