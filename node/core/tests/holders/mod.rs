//! A mesh of whole nodes over the memory network and memory stores, in virtual time.

use crate::common::{TestKey, id, invitation, model, record};
use starling_compute::{
    Compute, ComputeError, Engine, ModelSize, ModelWeights, Outlook, SmallFiles, StepTrainer, TrainerStart,
    TrainingMemory,
};
use starling_core::access::authorization::Invitation;
use starling_core::consensus::GroupConfig;
use starling_core::maintenance::MaintenanceConfig;
use starling_core::membership::MembershipConfig;
use starling_core::runtime::NodeScope;
use starling_core::{CoreConfig, Dispatch, NodeCore};
use starling_memory_network::{MemoryConfig, MemoryNetwork};
use starling_protocol::assignment::Purpose;
use starling_protocol::image::{ImageId, ImageSpan};
use starling_protocol::job::TrainerSpec;
use starling_protocol::record::Role;
use starling_protocol::reward::Reward;
use starling_protocol::rollout::{
    Draw, FinishReason, Receipt, Rollout, Sampled, SealedRollout, Timeline, Turn, TurnReceipt,
};
use starling_protocol::{EpisodeId, GroupId, JobId, NodeId, PolicyVersion, RolloutId, TaskRef, Term, Timestamp};
use starling_storage::rollouts::get_rollout;
use starling_storage::{AuditReport, MemoryStore, SharedStore, audit};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

pub(crate) const JOB: JobId = JobId([7; 16]);

/// A node without a device: it holds, votes and does not serve.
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

/// A valid rollout of one turn, different for each `n`, sealed by `key`'s node.
pub(crate) fn seal(n: u32, key: TestKey) -> SealedRollout {
    seal_with(n, key, None)
}

pub(crate) fn seal_with(n: u32, key: TestKey, image: Option<ImageId>) -> SealedRollout {
    let timeline = Timeline {
        images: image.into_iter().map(|image| ImageSpan::new(0..2, image)).collect(),
        tokens: vec![1, 2, n, 3],
        loss_mask: vec![false, false, true, true],
        behaviour_logprobs: vec![0.0, 0.0, -0.5, -0.5],
        policy_versions: vec![PolicyVersion(0), PolicyVersion(0), PolicyVersion(1), PolicyVersion(1)],
    };
    let (t, model) = (&timeline, model());
    let sampled = Sampled {
        model: &model,
        prompt: &t.tokens[..2],
        images: &t.images,
        tokens: &t.tokens[2..],
        logprobs: &t.behaviour_logprobs[2..],
        versions: &t.policy_versions[2..],
    };
    let mut episode = [0; 16];
    episode[..4].copy_from_slice(&n.to_be_bytes());
    let turn = Turn {
        grammar: None,
        timeline: 0,
        prompt_len: 2,
        completion_len: 2,
        finish: FinishReason::Length,
        temperature: 1.0,
        duration_ms: 1,
        receipt: Some(TurnReceipt {
            unreceipted_len: 0,
            earlier: Vec::new(),
            receipt: Receipt::new(&key, EpisodeId(episode), Draw::default(), &sampled),
        }),
        fork_cause: None,
        agent: "main".into(),
    };
    let rollout = Rollout {
        recorded: None,
        job: JOB,
        model: model.clone(),
        episode: EpisodeId(episode),
        group: GroupId { term: Term(1), seq: u64::from(n / 8) },
        task: TaskRef { set: "sums".into(), index: 0, id: "1".into() },
        purpose: Purpose::Train,
        lease_term: Term(1),
        gateway: key.0,
        agent: "test".into(),
        bundle: None,
        timelines: vec![timeline].into(),
        turns: vec![turn],
        reward: Reward::Episode(1.0),
        metrics: BTreeMap::new(),
        output: String::new(),
        ended_with: Vec::new(),
        started: Timestamp(1),
        ended: Timestamp(2),
        lease_seed: 0,
        unscored: false,
        end: None,
        masked: false,
        grammars: Vec::new(),
        excluded_calls: Default::default(),
        message_log: Vec::new(),
        cause: String::new(),
        metric_weights: Default::default(),
        lease: None,
    };
    rollout.seal(&key).unwrap()
}

struct Running {
    scope: NodeScope,
    core: Arc<NodeCore>,
}

pub(crate) struct World {
    pub(crate) network: Arc<MemoryNetwork>,
    pub(crate) stores: BTreeMap<NodeId, Arc<MemoryStore>>,
    pub(crate) config: MaintenanceConfig,
    nodes: BTreeMap<NodeId, Running>,
    /// Nodes that came by the owner's invitation.
    invited: BTreeSet<NodeId>,
    started: Instant,
    runs: u64,
}

impl World {
    pub(crate) fn new() -> Self {
        Self {
            network: MemoryNetwork::new(1, MemoryConfig::default()),
            stores: BTreeMap::new(),
            config: MaintenanceConfig::default(),
            nodes: BTreeMap::new(),
            invited: BTreeSet::new(),
            started: Instant::now(),
            runs: 0,
        }
    }

    /// Holders 1 to `holders`, and node 99, a client that is the gateway.
    pub(crate) async fn with_holders(holders: u8, role: Role) -> Self {
        Self::new().with(holders, role).await
    }

    /// Has every ticket name `node` as invited.
    pub(crate) fn naming(mut self, node: NodeId) -> Self {
        self.invited.insert(node);
        self
    }

    /// See [`World::with_holders`].
    pub(crate) async fn with(mut self, holders: u8, role: Role) -> Self {
        for n in 1..=holders {
            self.start(id(n), role).await;
        }
        self.start(id(99), Role::Client).await;
        self.settle().await;
        self
    }

    pub(crate) async fn start(&mut self, node: NodeId, role: Role) {
        self.start_with(node, role, Arc::new(NoCompute)).await;
    }

    /// Starts a node with a device of the test's own.
    pub(crate) async fn start_with(&mut self, node: NodeId, role: Role, compute: Arc<dyn Compute>) {
        let ticket = self.ticket(node);
        self.invited.insert(node);
        self.begin(node, role, compute, ticket).await;
    }

    /// The owner's invitation, which names those that came before as nodes whose word counts.
    fn ticket(&self, node: NodeId) -> Invitation {
        let mut ticket = invitation(node);
        ticket.trusted.get_or_insert_default().extend(&self.invited);
        ticket
    }

    /// Starts a node that came in another way than by the owner's invitation.
    pub(crate) async fn start_as(&mut self, node: NodeId, role: Role, invitation: Invitation) {
        self.begin(node, role, Arc::new(NoCompute), invitation).await;
    }

    async fn begin(&mut self, node: NodeId, role: Role, compute: Arc<dyn Compute>, invitation: Invitation) {
        self.runs += 1;
        let scope = NodeScope::new(self.runs);
        let store: SharedStore = self.stores.entry(node).or_default().clone();
        let transport = self.network.transport(node).shared();
        let (started, run) = (self.started, self.runs);
        let config = CoreConfig {
            mirror: None,
            shares_steps: true,
            roles: vec![role],
            record: record(node, role),
            invitation,
            membership: MembershipConfig::default(),
            groups: GroupConfig { witness: role == Role::Witness, ..GroupConfig::default() },
            maintenance: self.config.clone(),
            compute,
            seed: self.runs,
            clock: Arc::new(move || Timestamp(1_000_000 + run) + started.elapsed()),
        };
        let key = Arc::new(TestKey(node));
        let core = scope
            .run(async {
                let core = NodeCore::start(config, transport, store, key.clone(), key, CancellationToken::new()).await;
                let core = core.unwrap();
                self.network.attach(node, Arc::new(Dispatch(core.clone())));
                core
            })
            .await;
        self.nodes.insert(node, Running { scope, core });
        for other in self.nodes.keys().filter(|o| **o != node) {
            self.network.connect(node, *other);
        }
    }

    /// Starts a node that nobody invited, with a device of the test's own.
    pub(crate) async fn start_stranger(&mut self, node: NodeId, role: Role, compute: Arc<dyn Compute>) {
        self.begin(node, role, compute, Invitation { credential: None, ..self.ticket(node) }).await;
    }

    /// The process dies.
    pub(crate) fn kill(&mut self, node: NodeId) {
        let running = self.nodes.remove(&node).unwrap();
        self.network.detach(node);
        assert!(running.scope.crash() > 0);
    }

    pub(crate) fn core(&self, node: NodeId) -> Arc<NodeCore> {
        self.nodes[&node].core.clone()
    }

    pub(crate) fn is_running(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Runs `work` as node `node`.
    pub(crate) async fn as_node<T>(&self, node: NodeId, work: impl Future<Output = T>) -> T {
        self.nodes[&node].scope.clone().run(work).await
    }

    pub(crate) async fn until(&self, what: &str, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> Duration {
        let start = Instant::now();
        while !done(self) {
            assert!(start.elapsed() < limit, "not within {limit:?}: {what}");
            sleep(Duration::from_millis(50)).await;
        }
        start.elapsed()
    }

    pub(crate) async fn settle(&self) {
        let n = self.nodes.len();
        self.until("all know all", Duration::from_secs(20), |w| {
            w.nodes.values().all(|r| r.core.membership().live_records().len() == n)
        })
        .await;
    }

    /// Rollouts `from..to`, acknowledged by node 99.
    pub(crate) async fn acknowledge(&self, rollouts: std::ops::Range<u32>) -> Vec<RolloutId> {
        let gateway = self.core(id(99));
        let mut ids = Vec::new();
        for n in rollouts {
            let sealed = seal(n, TestKey(id(99)));
            ids.push(sealed.id);
            self.as_node(id(99), gateway.rollouts().replicate(&model(), JOB, sealed, 2)).await.unwrap();
        }
        ids
    }

    /// Live nodes whose store has an intact copy.
    pub(crate) fn holders_of(&self, rollout: RolloutId) -> Vec<NodeId> {
        let has = |n: &&NodeId| matches!(get_rollout(&*self.stores[*n], rollout), Ok(Some(_)));
        self.nodes.keys().filter(has).copied().collect()
    }

    pub(crate) fn fewest_copies(&self, rollouts: &[RolloutId]) -> usize {
        rollouts.iter().map(|r| self.holders_of(*r).len()).min().unwrap_or_default()
    }

    /// Audits the stores of the live nodes alone.
    pub(crate) fn audit(&self, acknowledged: &[RolloutId]) -> AuditReport {
        let stores: Vec<SharedStore> = self.nodes.keys().map(|n| self.stores[n].clone() as SharedStore).collect();
        audit(&stores, acknowledged.iter().copied()).unwrap()
    }
}
