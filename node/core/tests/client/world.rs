//! Three servers of one model and a client.

use super::compute::{Control, FakeCompute, TOKENIZER};
use crate::common::create_model;
use crate::common::{TestKey, id, invitation, model, record};
use starling_core::client::{Client, ClientConfig, CompletionEvent, Generation};
use starling_core::consensus::GroupConfig;
use starling_core::maintenance::MaintenanceConfig;
use starling_core::membership::MembershipConfig;
use starling_core::runtime::NodeScope;
use starling_core::{CoreConfig, Dispatch, NodeCore};
use starling_memory_network::{MemoryConfig, MemoryNetwork};
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::job::Sampling;
use starling_protocol::penalties::Penalties;
use starling_protocol::record::Role;
use starling_protocol::rollout::{FinishReason, Rollout, TurnReceipt, verify_rollout};
use starling_protocol::timeline::{CanonicalMessage, Completion, HistoryRule, TimelineTree, TurnInfo};
use starling_protocol::wire::{Delay, Generate, TokenFrame};
use starling_protocol::{EpisodeId, GroupId, Hash, JobId, PolicyVersion, TaskRef, Term, Timestamp};
use starling_storage::MemoryStore;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

pub(crate) const SERVERS: [u8; 3] = [1, 2, 3];
pub(crate) const CLIENT: u8 = 9;

pub(crate) struct Node {
    pub(crate) scope: NodeScope,
    pub(crate) core: Arc<NodeCore>,
    pub(crate) control: Arc<Control>,
    pub(crate) store: Arc<MemoryStore>,
}

pub(crate) struct World {
    pub(crate) network: Arc<MemoryNetwork>,
    pub(crate) nodes: BTreeMap<u8, Node>,
    pub(crate) client: Client,
    started: Instant,
    runs: u64,
}

impl World {
    /// All nodes run, the model is served by the three servers, and the client knows it.
    pub(crate) async fn start() -> Self {
        let network =
            MemoryNetwork::new(1, MemoryConfig { idle_timeout: Duration::from_secs(10), ..MemoryConfig::default() });
        let started = Instant::now();
        let mut nodes = BTreeMap::new();
        for (run, n) in SERVERS.into_iter().chain([CLIENT]).enumerate() {
            nodes.insert(n, start_node(&network, started, n, run as u64, Arc::default()).await);
        }
        let client = Client::new(nodes[&CLIENT].core.clone(), ClientConfig::default());
        let world = Self { network, nodes, client, started, runs: 10 };
        world.connect();
        world
            .eventually("all know each other", |w| w.nodes.values().all(|n| n.core.membership().live().len() == 4))
            .await;
        let creator = &world.nodes[&1];
        let files = [("config.json", "{}"), ("tokenizer.json", TOKENIZER)];
        let files = files.map(|(name, text)| (name.to_owned(), text.as_bytes().to_vec())).into();
        creator.scope.run(create_model(&creator.core, &model(), b"weights".to_vec(), files)).await.unwrap();
        let all_serve = |w: &Self| w.nodes[&CLIENT].core.models().servers_of(&model()).len() == SERVERS.len();
        world.eventually("three servers have the model", all_serve).await;
        world.eventually("its leader is known", |w| w.leader().is_some()).await;
        world
    }

    pub(crate) fn connect(&self) {
        for a in self.nodes.keys() {
            for b in self.nodes.keys().filter(|b| *b > a) {
                self.network.connect(id(*a), id(*b));
            }
        }
    }

    /// The leader that the client knows.
    pub(crate) fn leader(&self) -> Option<u8> {
        let (leader, _) = self.nodes[&CLIENT].core.models().get(&model())?.leader?;
        Some(leader.0[0])
    }

    /// Ends a node's process.
    pub(crate) fn kill(&self, n: u8) {
        self.network.detach(id(n));
        self.nodes[&n].scope.crash();
    }

    /// Starts it again on its old disk.
    pub(crate) async fn restart(&mut self, n: u8) {
        self.runs += 1;
        let node = start_node(&self.network, self.started, n, self.runs, self.nodes[&n].store.clone()).await;
        self.nodes.insert(n, node);
        self.connect();
    }

    pub(crate) async fn eventually(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let since = Instant::now();
        while !condition(self) {
            assert!(since.elapsed() < Duration::from_secs(60), "not within a minute: {what}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Runs as the client's process.
    pub(crate) async fn as_client<T>(&self, future: impl Future<Output = T>) -> T {
        self.nodes[&CLIENT].scope.run(future).await
    }

    pub(crate) async fn generate(&self, request: Generate) -> ReceivedCompletion {
        let generation = self.as_client(self.client.generate(request.clone())).await.unwrap();
        ReceivedCompletion::new(generation, request)
    }

    /// Servers that work on a sequence now or did, ascending.
    pub(crate) fn asked(&self) -> Vec<u8> {
        SERVERS.into_iter().filter(|n| self.nodes[n].control.begun.load(Ordering::Relaxed) > 0).collect()
    }

    /// Sets all wall clocks back.
    pub(crate) fn set_back(&self, by: Duration) {
        let by = u64::try_from(by.as_millis()).unwrap();
        self.nodes.values().for_each(|n| n.control.behind_ms.store(by, Ordering::Relaxed));
    }

    pub(crate) fn set_silent(&self, n: u8, silent: bool) {
        self.nodes[&n].control.silent.store(silent, Ordering::Relaxed);
    }
}

async fn start_node(network: &Arc<MemoryNetwork>, started: Instant, n: u8, run: u64, store: Arc<MemoryStore>) -> Node {
    let scope = NodeScope::new(100 + run);
    let control: Arc<Control> = Arc::default();
    let role = if n == CLIENT { Role::Client } else { Role::Server };
    let node = id(n);
    let clock = control.clone();
    let config = CoreConfig {
        mirror: None,
        shares_steps: true,
        maintenance: MaintenanceConfig::default(),
        roles: vec![role],
        record: record(node, role),
        invitation: invitation(node),
        membership: MembershipConfig::default(),
        groups: GroupConfig::default(),
        compute: Arc::new(FakeCompute(control.clone())),
        seed: run,
        clock: Arc::new(move || {
            let behind = Duration::from_millis(clock.behind_ms.load(Ordering::Relaxed));
            Timestamp(1_000_000 + run) + started.elapsed() - behind
        }),
    };
    let core = scope
        .run(async {
            let (key, shutdown) = (Arc::new(TestKey(node)), CancellationToken::new());
            let transport = network.transport(node).shared();
            let core = NodeCore::start(config, transport, store.clone(), key.clone(), key, shutdown).await.unwrap();
            network.attach(node, Arc::new(Dispatch(core.clone())));
            core
        })
        .await;
    Node { scope, core, control, store }
}

pub(crate) fn request(seed: u64, max_tokens: u32) -> Generate {
    Generate {
        model: model(),
        prompt: vec![7, 8, 9],
        temperature: 1.0,
        top_p: 1.0,
        top_k: 0,
        min_p: 0.0,
        penalties: Penalties::default(),
        logit_bias: Vec::new(),
        grammar: None,
        seed,
        drawn: 0,
        max_tokens,
        stop_token_ids: Vec::new(),
        top_logprobs: 2,
        episode: EpisodeId([3; 16]),
        call: 0,
        lease: None,
        oldest_version: Default::default(),
        can_move: false,
        priority: 0,
        is_buffered: false,
        images: Vec::new(),
    }
}

/// An answer as its reader receives it.
pub(crate) struct ReceivedCompletion {
    pub(crate) generation: Generation,
    request: Generate,
    pub(crate) frames: Vec<TokenFrame>,
    pub(crate) delays: Vec<Delay>,
    pub(crate) end: Option<(FinishReason, Option<TurnReceipt>)>,
    /// Between two tokens.
    pub(crate) longest_pause: Duration,
}

impl ReceivedCompletion {
    pub(crate) fn new(generation: Generation, request: Generate) -> Self {
        Self { generation, request, frames: Vec::new(), delays: Vec::new(), end: None, longest_pause: Duration::ZERO }
    }

    pub(crate) fn ids(&self) -> Vec<u32> {
        self.frames.iter().map(|t| t.id).collect()
    }

    /// Reads until there are `n` tokens, or the end.
    pub(crate) async fn read(&mut self, world: &World, n: usize) {
        world.as_client(self.receive(n)).await;
    }

    /// The same within the client's process.
    pub(crate) async fn receive(&mut self, n: usize) {
        while self.frames.len() < n && self.end.is_none() {
            let asked = Instant::now();
            let event = self.generation.next().await.unwrap();
            self.longest_pause = self.longest_pause.max(asked.elapsed());
            match event.unwrap() {
                CompletionEvent::Tokens(tokens) => self.frames.extend(tokens),
                CompletionEvent::Restart(tokens) => self.frames = tokens,
                CompletionEvent::Progress(delay) => self.delays.push(delay),
                CompletionEvent::End { finish, receipt } => self.end = Some((finish, receipt)),
            }
        }
    }

    pub(crate) async fn read_all(&mut self, world: &World) {
        self.read(world, usize::MAX).await;
        assert!(world.as_client(self.generation.next()).await.is_none(), "nothing follows the end");
    }

    /// Tokens without a receipt; checks the receipt by sealing the first `keep` tokens as a rollout.
    pub(crate) fn unreceipted(&self, keep: usize) -> usize {
        let assignment = Assignment {
            job: JobId::default(),
            model: model(),
            episode: EpisodeId([3; 16]),
            group: GroupId::default(),
            attempt: 0,
            task: TaskRef { set: "s".into(), index: 0, id: "t".into() },
            task_line: "{}".into(),
            purpose: Purpose::Train,
            policy_version: PolicyVersion(0),
            term: Term(1),
            seed: 0,
            sampling: Sampling::default(),
            timelines: HistoryRule::default(),
            lease_expires: Timestamp(0),
            lease_ttl_ms: 1000,
            replication: 1,
            bundle: None,
            roles: Default::default(),
            signature: None,
            task_len_bytes: 0,
            oldest_version: Default::default(),
            has_teacher: false,
            budget: Default::default(),
            environment_seed: None,
            due_after_steps: 0,
        };
        let rollout = self.rollout(&assignment, keep);
        let sealed = rollout.seal(&TestKey(id(CLIENT))).unwrap();
        let verified = verify_rollout(sealed.id, &sealed.bytes, &TestKey(id(CLIENT))).unwrap();
        verified.rollout.timelines[0].loss_mask[3..].iter().filter(|trains| !**trains).count()
    }

    /// The first `keep` tokens of the whole answer as an ended episode.
    pub(crate) fn rollout(&self, assignment: &Assignment, keep: usize) -> Rollout {
        let (finish, receipt) = self.end.clone().unwrap();
        let kept = &self.frames[..keep];
        let completion = Completion {
            tokens: kept.iter().map(|t| t.id).collect(),
            logprobs: kept.iter().map(|t| t.logprob).collect(),
            versions: kept.iter().map(|t| t.version).collect(),
            forced: Vec::new(),
            grammar: self.request.stored_grammar(),
        };
        let mut tree = TimelineTree::default();
        let message = CanonicalMessage::default();
        let plan = tree.begin_call(Hash::default(), std::slice::from_ref(&message));
        let info = TurnInfo { finish, temperature: 1.0, duration_ms: 1, receipt, agent: "main".into() };
        tree.end_call(&plan, &self.request.prompt, completion, &message, info);
        let mut rollout = Rollout::begin(assignment, id(CLIENT), "test".into(), Timestamp(0));
        tree.fill(&mut rollout);
        rollout
    }
}
