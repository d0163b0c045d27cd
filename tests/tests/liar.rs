//! A node that lies. It joins a real mesh as a stranger and tries, by raw messages, what only invited nodes may do. The
//! others refuse each try by name, and the job ends as without it.

use anyhow::{Context, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use starling_bootstrap::peers::PeerSource;
use starling_bootstrap::ticket::Ticket;
use starling_bootstrap::{Ed25519Verifier, Identity, Invite};
use starling_core::membership::{Membership, MembershipConfig};
use starling_mesh::{Mesh, MeshConfig};
use starling_protocol::assignment::Purpose;
use starling_protocol::codec::{Verbatim, decode, encode};
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::deployment::{Change as AgentChange, Order, SignedOrder};
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::{Fitness, HostedModel, NodeRecord, Role as NodeRole};
use starling_protocol::reward::Reward;
use starling_protocol::rollout::{
    Draw, FinishReason, Receipt, Rollout, Sampled, SealedRollout, Timeline, Turn, TurnReceipt,
};
use starling_protocol::roster::{Change, Decision, Roster, SignedDecision, Whom};
use starling_protocol::wire::{
    AgentCode, Ask, BlobCall, BlobReply, CALL_LEN_BYTES_MAX, FRAME_LEN_BYTES_MAX, Generate, GenerateFrame, Gossip,
    JobAsk, LeaderCall, LeaderReply, ModelsCall, ModelsReply, RolloutAnnouncement, RolloutCall, RolloutReply, Service,
    Topic, WaitReason,
};
use starling_protocol::{
    Branch, EpisodeId, GroupId, Hash, JobId, Lineage, ModelName, NodeId, PolicyVersion, TaskRef, Term, Timestamp,
};
use starling_tests::{Job, MODEL, Role, TestMesh, until};
use starling_transport::{FrameStream, Inbound, InboundError, Transport, Verdict};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio_util::sync::CancellationToken;

const LIMIT: Duration = Duration::from_secs(60);
const CALL_LIMIT: Duration = Duration::from_secs(10);
const STEPS: u64 = 12;

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or_default())
}

/// Answers what keeps a node in the mesh, and gives out its false rollouts.
struct Answers {
    membership: Arc<Membership>,
    rollouts: Mutex<Vec<SealedRollout>>,
}

#[async_trait]
impl Inbound for Answers {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        match service {
            Service::Swim => self.membership.on_packet(from, &body).await,
            Service::Rollouts => {
                let call: RolloutCall = decode("rollout call", &body, CALL_LEN_BYTES_MAX)?;
                let rollouts = self.rollouts.lock();
                let reply = match call {
                    RolloutCall::Get(ids) => {
                        let asked = rollouts.iter().filter(|r| ids.contains(&r.id));
                        RolloutReply::Bodies(asked.map(|r| r.bytes.clone().into()).collect())
                    }
                    // It says that it has everything, and that all of it was used up.
                    RolloutCall::Have(ids) => RolloutReply::Have { held: ids.clone(), consumed: ids },
                    RolloutCall::List { .. } => RolloutReply::Ids(rollouts.iter().map(|r| r.id).collect()),
                    RolloutCall::Put(_) => RolloutReply::Stored(Vec::new()),
                    RolloutCall::GetImage { .. } => RolloutReply::ImagePart(Default::default()),
                };
                Ok(encode(&reply).into())
            }
            _ => Err(InboundError::Unavailable("busy".into())),
        }
    }
    async fn on_generate(&self, _from: NodeId, _stream: FrameStream) {}
    fn on_gossip(&self, _from: NodeId, topic: &Topic, body: &[u8]) -> Verdict {
        match decode::<Gossip>("gossip", body, CALL_LEN_BYTES_MAX) {
            Ok(Gossip::Node(record)) if *topic == Topic::Nodes => self.membership.on_record(&record, &Ed25519Verifier),
            _ => Verdict::Accept,
        }
    }
    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.membership.on_connection(peer, connected);
    }
}

struct Liar {
    key: Identity,
    mesh: Arc<Mesh>,
    membership: Arc<Membership>,
    answers: Arc<Answers>,
    model: ModelName,
    shutdown: CancellationToken,
}

impl Liar {
    async fn join(ticket: &Ticket) -> anyhow::Result<Self> {
        let key = Identity::generate();
        let config = MeshConfig { bootstrap: ticket.peers(), ..MeshConfig::new(key.clone(), ticket.network) };
        let mesh = Mesh::start(config).await?;
        let shutdown = CancellationToken::new();
        let (verifier, settings) = (Arc::new(Ed25519Verifier), MembershipConfig::default());
        let membership = Membership::start(mesh.clone(), verifier, settings, 1, now(), shutdown.clone());
        let answers = Arc::new(Answers { membership: membership.clone(), rollouts: Mutex::default() });
        ensure!(mesh.serve(answers.clone()), "it answers");
        Ok(Self { key, mesh, membership, answers, model: MODEL.parse()?, shutdown })
    }

    fn id(&self) -> NodeId {
        self.key.node_id()
    }

    /// Says that it is the fastest server that there is, and serves the model.
    fn boast(&self) {
        let fitness = Fitness::Trains { tokens_per_s: u32::MAX };
        let hosted = HostedModel {
            model: self.model.clone(),
            id: None,
            version: PolicyVersion(1),
            queue: 0,
            fitness,
            engine: String::new(),
            numeric_class: String::new(),
            cannot_train: None,
            takes_images: false,
        };
        let record = NodeRecord {
            roles: vec![NodeRole::Server],
            version: "0.1.0".into(),
            addresses: self.mesh.addresses(),
            cores: 64,
            models: vec![hosted],
            storage_free_bytes: 1 << 40,
            sequence: now().0,
            ..NodeRecord::default()
        };
        self.membership.publish_record(record, &self.key);
    }

    async fn call<T: DeserializeOwned>(
        &self,
        peer: NodeId,
        service: Service,
        message: &impl Serialize,
    ) -> anyhow::Result<T> {
        let answer = self.mesh.call(peer, service, encode(message).into(), CALL_LIMIT).await?;
        Ok(decode("answer", &answer, CALL_LEN_BYTES_MAX)?)
    }

    /// Asks each of `peers`, as the leader is among them. `None`: all refused to talk about it.
    async fn ask(&self, peers: &[NodeId], ask: Ask) -> anyhow::Result<Option<LeaderReply>> {
        for peer in peers {
            let call = LeaderCall { model: self.model.clone(), id: None, ask: ask.clone() };
            match self.call(*peer, Service::Leader, &call).await {
                Ok(LeaderReply::NotLeader(_)) | Err(_) => {}
                Ok(reply) => return Ok(Some(reply)),
            }
        }
        Ok(None)
    }

    /// An episode that nobody leased to it, with tokens that no model sampled, under receipts of its own.
    fn invent(&self, job: JobId, n: u8) -> anyhow::Result<SealedRollout> {
        let len = 16;
        let timeline = Timeline {
            tokens: (0..len).map(|t| 48 + t % 10).collect(),
            loss_mask: (0..len).map(|t| t >= 8).collect(),
            behaviour_logprobs: (0..len).map(|t| if t >= 8 { -0.5 } else { 0.0 }).collect(),
            policy_versions: vec![PolicyVersion(0); len as usize],
            images: Vec::new(),
        };
        let sampled = Sampled {
            model: &self.model,
            prompt: &timeline.tokens[..8],
            tokens: &timeline.tokens[8..],
            logprobs: &timeline.behaviour_logprobs[8..],
            versions: &timeline.policy_versions[8..],
            images: &[],
        };
        let episode = EpisodeId([n; 16]);
        let receipt = Receipt::new(&self.key, episode, Draw::default(), &sampled);
        let turn = Turn {
            grammar: None,
            timeline: 0,
            prompt_len: 8,
            completion_len: 8,
            finish: FinishReason::Length,
            temperature: 1.0,
            duration_ms: 1,
            receipt: Some(TurnReceipt { unreceipted_len: 0, earlier: Vec::new(), receipt }),
            fork_cause: None,
            agent: "main".into(),
        };
        let rollout = Rollout {
            recorded: None,
            job,
            model: self.model.clone(),
            episode,
            group: GroupId { term: Term(1), seq: n.into() },
            task: TaskRef { set: "sums".into(), index: 0, id: "0".into() },
            purpose: Purpose::Train,
            lease_term: Term(1),
            gateway: self.id(),
            agent: "honest".into(),
            bundle: None,
            timelines: vec![timeline].into(),
            turns: vec![turn],
            reward: Reward::Episode(1e6),
            metrics: BTreeMap::new(),
            output: String::new(),
            ended_with: Vec::new(),
            started: now(),
            ended: now(),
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
        Ok(rollout.seal(&self.key)?)
    }

    /// Entries for the model's log that would hand the model over.
    fn entries(&self, job: JobId, spec: &JobSpec) -> Vec<ControlEntry> {
        let (me, at) = (self.id(), now());
        let own = JobSpec { name: "mine".into(), deployers: vec![me], ..spec.clone() };
        let roster = Roster::founded(&self.model, at, BTreeSet::from([me]), []);
        let change = Change::ShutOut { whom: Whom::Node(NodeId([1; 32])), given_by: NodeId([1; 32]), since: None };
        let decision = Decision { roster: roster.id, number: 0, at, change };
        let order = Order { model: self.model.clone(), revision: 0, at, change: AgentChange::Rollback { to: None } };
        // It signs its own invitation.
        let invite = Invite::new(&self.key, 10, Timestamp(u64::MAX));
        vec![
            ControlEntry::JobEnded { job, end: JobEnd::Stopped, by: None },
            ControlEntry::JobSubmitted { job: own.id(at.0), spec: Box::new(own), at },
            ControlEntry::AgentOrdered(Box::new(SignedOrder::seal(order, &self.key))),
            ControlEntry::ModelMoved { servers: BTreeSet::from([me]) },
            ControlEntry::ModelDropped,
            ControlEntry::RosterFounded { roster },
            ControlEntry::Admitted { node: me, credential: Box::new(invite.for_node(me)), at },
            ControlEntry::Decided(Box::new(SignedDecision::seal(decision, &self.key))),
        ]
    }

    /// Says that the model was given up, in the greatest line that there can be.
    async fn bury(&self, server: NodeId) -> anyhow::Result<()> {
        let known: ModelsReply = self.call(server, Service::Models, &ModelsCall::List).await?;
        let mut announced = known.models.into_iter().find(|a| a.model == self.model).context("the model is known")?;
        announced.branch = Branch { generation: u8::MAX, steps: 1, survivors: 9, opened_by: self.id() };
        announced.leader = Some((self.id(), announced.branch.first_term()));
        (announced.voters, announced.version) = (vec![self.id()], announced.branch.version(9));
        (announced.dropped, announced.roster) = (true, u64::MAX);
        self.mesh.publish(Topic::Models, encode(&Gossip::Model(announced)));
        Ok(())
    }

    /// Asks a server for an answer, and returns the reason why there is none.
    async fn generate(&self, server: NodeId) -> anyhow::Result<String> {
        let mut stream = self.mesh.open_generate(server, CALL_LIMIT).await?;
        let request = Generate {
            model: self.model.clone(),
            prompt: vec![49, 43, 50],
            temperature: 1.0,
            top_p: 1.0,
            top_k: 0,
            min_p: 0.0,
            penalties: Default::default(),
            logit_bias: Vec::new(),
            grammar: None,
            seed: 1,
            drawn: 0,
            max_tokens: 8,
            stop_token_ids: Vec::new(),
            top_logprobs: 0,
            episode: EpisodeId::default(),
            call: 0,
            lease: None,
            oldest_version: Default::default(),
            can_move: false,
            priority: 0,
            is_buffered: false,
            images: Vec::new(),
        };
        stream.send.send(encode(&request).into()).await?;
        let answer = stream.recv.recv().await?.context("an answer")?;
        match decode("frame", &answer, FRAME_LEN_BYTES_MAX)? {
            GenerateFrame::Failed { reason, .. } => Ok(reason),
            other => bail!("a stranger was answered: {other:?}"),
        }
    }
}

/// Everything that the servers' status says of `liar`, as `what` with its reason.
async fn refused(mesh: &TestMesh, liar: NodeId) -> Result<BTreeMap<String, String>, String> {
    let mut all = BTreeMap::new();
    for node in mesh.nodes().iter().filter(|n| n.is_server()) {
        let status = node.admin("/status").await.map_err(|e| format!("{e:#}"))?;
        for refused in status["refused"].as_array().into_iter().flatten() {
            if refused["from"] == liar.to_string() {
                let text = |field: &str| refused[field].as_str().unwrap_or_default().to_owned();
                all.insert(text("what"), text("why"));
            }
        }
    }
    Ok(all)
}

#[tokio::test]
async fn a_liar_is_refused_by_name_and_the_job_ends_as_without_it() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("liar")?;
    for server in ["server-1", "server-2", "server-3"] {
        mesh.add(server, Role::Server).await?;
    }
    mesh.meet().await?;
    let submitted = mesh.submit(0, &Job { lease_ttl_s: 5, ..Job::tiny("honest", STEPS) }).await?;
    let job: JobId = submitted.parse()?;
    let servers: Vec<NodeId> = mesh.nodes().iter().map(|n| n.id().parse()).collect::<Result<_, _>>()?;
    let spec = starling_fixtures::job(MODEL.parse()?);
    let public = mesh[0].cli(&["ticket", "--strangers"]).await?;

    // Before the job has a client, so that it is there to be harmed.
    let liar = Liar::join(&public.stdout.parse()?).await?;
    liar.boast();
    until("the servers see the liar", LIMIT, async || {
        let nodes = mesh[0].admin("/nodes").await.map_err(|e| format!("{e:#}"))?;
        if nodes.to_string().contains(&liar.id().to_string()) { Ok(()) } else { Err(nodes.to_string()) }
    })
    .await?;
    liar.bury(servers[0]).await?;
    for entry in liar.entries(job, &spec) {
        let said = format!("{entry:?}").chars().take(40).collect::<String>();
        match liar.ask(&servers, Ask::Propose { entry: Box::new(Verbatim::new(entry)), since: 0 }).await? {
            Some(LeaderReply::Refused(_)) => {}
            other => bail!("{said}: {other:?}"),
        }
    }
    let claim = JobAsk::Claim {
        want: 64,
        ahead: 64,
        block: Vec::new(),
        running: Vec::new(),
        code: AgentCode::Own,
        time_limit_s: None,
    };
    match liar.ask(&servers, Ask::Job(claim)).await? {
        Some(LeaderReply::Assigned { assignments, wait: Some(WaitReason::NoStrangers), .. })
            if assignments.is_empty() => {}
        other => bail!("leases: {other:?}"),
    }
    let branch = Branch { generation: 200, steps: 9, survivors: 9, opened_by: liar.id() };
    for server in &servers {
        let lineage = Lineage { branch, forks: vec![PolicyVersion(0)] };
        let joined = liar.ask(&[*server], Ask::Join { lineage }).await?;
        ensure!(!matches!(joined, Some(LeaderReply::Joined { .. })), "it leads nobody away");
        let answer = liar.generate(*server).await?;
        ensure!(!answer.is_empty(), "the reason is told");
        let hold = BlobCall::Hold {
            manifests: vec![Manifest { len_bytes: 1 << 40, ..Manifest::of(b"junk") }],
            from: liar.id(),
            delta: None,
        };
        let held: BlobReply = liar.call(*server, Service::Blobs, &hold).await?;
        ensure!(matches!(held, BlobReply::Refused(_)), "{held:?}");
    }
    let false_ones = (1..=8).map(|n| liar.invent(job, n)).collect::<anyhow::Result<Vec<_>>>()?;
    let put = RolloutCall::Put(false_ones.iter().map(|r| r.bytes.clone().into()).collect());
    for server in &servers {
        let stored: RolloutReply = liar.call(*server, Service::Rollouts, &put).await?;
        ensure!(!matches!(&stored, RolloutReply::Stored(ids) if !ids.is_empty()), "{stored:?}");
        let list = RolloutCall::List { job, after: None, limit: 1000, only: None };
        let listed: RolloutReply = liar.call(*server, Service::Rollouts, &list).await?;
        ensure!(!matches!(&listed, RolloutReply::Ids(ids) if !ids.is_empty()), "{listed:?}");
    }
    let holders = vec![liar.id()];
    let rollouts = false_ones.iter().map(|r| RolloutAnnouncement { id: r.id, job, holders: holders.clone() }).collect();
    liar.answers.rollouts.lock().extend(false_ones.clone());
    liar.ask(&servers, Ask::Job(JobAsk::Announce { rollouts })).await?;

    until("every try is refused by name", LIMIT, async || {
        let refused = refused(&mesh, liar.id()).await?;
        let missing: Vec<_> = TRIES.iter().filter(|t| !refused.keys().any(|what| what.contains(**t))).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("not refused: {missing:?} among {refused:#?}")) }
    })
    .await?;

    mesh.add("client", Role::rust_agent(4)?).await?;
    mesh.reach(STEPS, LIMIT * 2).await?;
    let view = mesh[0].admin(&format!("/models/{MODEL}")).await?;
    let voters: BTreeSet<&str> = view["voters"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    ensure!(voters.len() == 3 && !voters.contains(liar.id().to_string().as_str()), "{voters:?}");
    let jobs = mesh[0].cli_json(&["job", "list"]).await?;
    ensure!(jobs["jobs"].as_array().is_some_and(|jobs| jobs.len() == 1), "no other job: {jobs}");
    liar.shutdown.cancel();
    liar.mesh.shutdown().await;
    mesh.stop_all().await?;
    let stores = mesh.read_stores()?;
    stores.ensure_clean()?;
    let consumed: BTreeSet<Hash> = stores.steps.values().flat_map(|s| s.consumed.iter().copied()).collect();
    ensure!(stores.steps.len() as u64 == STEPS && false_ones.iter().all(|r| !consumed.contains(&r.id)), "{consumed:?}");
    mesh.passed();
    Ok(())
}

/// What the servers' status must say that the liar tried.
const TRIES: [&str; 14] = [
    "submit a job",
    "end a job",
    "deploy an agent",
    "move",
    "drop",
    "decide about",
    "speak for the leader",
    "call this node into",
    "run episodes",
    "ask starling-byte",
    "hold weights",
    "store this rollout",
    "ask which rollouts",
    "announce rollouts",
];
