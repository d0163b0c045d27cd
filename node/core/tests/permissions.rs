//! Every request of a peer from a node of every level, against the table in the documentation.

use crate::common::{TestKey, id, job_spec, model};
use crate::holders::JOB;
use crate::strangers::{STRANGER, Training, request};
use bytes::Bytes;
use starling_core::Dispatch;
use starling_core::access::permissions::{Action, Request};
use starling_protocol::codec::{Verbatim, encode};
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::deployment::{Change as AgentChange, Order, SignedOrder};
use starling_protocol::manifest::Manifest;
use starling_protocol::promotion::{Promotion, PromotionKind, ServedVersion};
use starling_protocol::record::Role;
use starling_protocol::roster::{Change, InterimRoster, Roster, SignedDecision, Strangers, Whom};
use starling_protocol::run::Weights;
use starling_protocol::volunteers::Fault;
use starling_protocol::wire::feedback::FeedbackCall;
use starling_protocol::wire::{
    Ask, BlobCall, Gossip, JobAsk, LeaderCall, ModelsCall, RolloutCall, ScoringCall, Service, Topic,
};
use starling_protocol::{Hash, Lineage, NodeId, PolicyVersion, StoreId, Timestamp};
use starling_transport::{CallError, FrameRecv, FrameSend, FrameStream, Inbound};
use std::time::Duration;
use tokio::time::sleep;

/// A Raft frame for no seat, which passes the permission check at most and changes nothing.
fn raft(request: &impl serde::Serialize) -> (Service, Vec<u8>) {
    #[derive(serde::Serialize)]
    struct Frame<'a, T> {
        model: starling_protocol::ModelName,
        branch: starling_protocol::Branch,
        from: StoreId,
        to: StoreId,
        request: &'a T,
    }
    let nowhere = StoreId([1; 16]);
    (Service::Raft, encode(&Frame { model: model(), branch: Default::default(), from: nowhere, to: nowhere, request }))
}

/// A call of `from` that needs `action` and changes nothing; `None` for those that are no calls.
fn call(action: Action, from: NodeId) -> Option<(Service, Vec<u8>)> {
    // Each Raft request begins with its vote, and the fields that are left out read as zeros.
    #[derive(serde::Serialize)]
    struct Fields {
        vote: openraft::Vote<openraft::impls::leader_id_std::LeaderId<u64, NodeId>>,
    }
    let fields = Fields { vote: openraft::Vote::new(1, from) };
    #[derive(serde::Serialize)]
    #[expect(dead_code, reason = "the variants give each other their numbers")]
    enum RaftRequest {
        Append(Fields),
        Vote(Fields),
        PreVote(Fields),
        Transfer(Fields),
    }
    let ask = |ask| (Service::Leader, encode(&LeaderCall { model: model(), id: None, ask }));
    let propose = |entry| ask(Ask::Propose { entry: Box::new(Verbatim::new(entry)), since: 0 });
    let (rollouts, blobs) =
        (|call| (Service::Rollouts, encode::<RolloutCall>(&call)), |call| (Service::Blobs, encode::<BlobCall>(&call)));
    let question = |call: ModelsCall| (Service::Models, encode(&call));
    Some(match action {
        Action::Generate | Action::AnnounceModel => return None,
        Action::Membership => (Service::Swim, Vec::new()),
        Action::ListModels => question(ModelsCall::List),
        Action::HandOver => raft(&RaftRequest::Transfer(fields)),
        Action::Decide => {
            let decision = InterimRoster::decision(Change::Invite { node: id(2) }, Timestamp(1));
            question(ModelsCall::Decided(Box::new(SignedDecision::seal(decision, &TestKey(id(1))))))
        }
        Action::StoreRollouts => rollouts(RolloutCall::Put(Vec::new())),
        Action::ReadRollouts => rollouts(RolloutCall::Get(Vec::new())),
        Action::AskCredit => question(ModelsCall::Credit { model: model(), after: Default::default() }),
        Action::AskTrained => question(ModelsCall::Trained(Vec::new())),
        Action::GiveBack => ask(Ask::Job(JobAsk::Abort { episodes: Vec::new() })),
        Action::ReadStatus => ask(Ask::Status),
        Action::ReadChunks => blobs(BlobCall::Get(Hash::of(b"weights"))),
        Action::RunEpisodes => ask(Ask::Job(JobAsk::ClaimForTask)),
        Action::AnnounceRollouts => ask(Ask::Job(JobAsk::Announce { rollouts: Vec::new() })),
        Action::Score => {
            (Service::Scoring, encode(&ScoringCall::Score { model: model(), tokens: vec![1, 2], from: 0, top: 0 }))
        }
        Action::ReportVolunteer => ask(Ask::Job(JobAsk::VolunteerFailed {
            server: id(7),
            fault: Fault::Stream,
            spoiled: None,
            continued: None,
        })),
        Action::ListRollouts => rollouts(RolloutCall::List { job: JOB, after: None, limit: 1, only: None }),
        Action::ListChunks => blobs(BlobCall::Have(Vec::new())),
        Action::PlaceChunks => blobs(BlobCall::Hold { manifests: Vec::new(), from, delta: None }),
        Action::ReadHistory => question(ModelsCall::Steps { model: model(), from: PolicyVersion(1) }),
        Action::ReadUnreached => question(ModelsCall::Unreached),
        Action::Resign => ask(Ask::Resign),
        Action::CallIntoGroup => ask(Ask::Join { lineage: Lineage::default() }),
        Action::Survey => ask(Ask::Survey),
        Action::Stand => raft(&RaftRequest::Vote(fields)),
        Action::Lead => raft(&RaftRequest::Append(fields)),
        Action::CreateModel => propose(ControlEntry::ModelCreated {
            fork: None,
            model: model(),
            weights: Manifest::of(b""),
            files: Default::default(),
            roster: Roster::default(),
        }),
        Action::SubmitJob => propose(ControlEntry::JobSubmitted {
            job: JOB,
            spec: Box::new(job_spec(Manifest::of(b"{}"))),
            at: Timestamp(1),
        }),
        Action::EndJob => propose(ControlEntry::JobEnded { job: Default::default(), end: JobEnd::Stopped, by: None }),
        Action::DeployAgent => {
            let order = Order { model: model(), revision: 0, at: Timestamp(1), change: AgentChange::Unpin };
            propose(ControlEntry::AgentOrdered(Box::new(SignedOrder::seal(order, &TestKey(from)))))
        }
        Action::MoveModel => propose(ControlEntry::ModelMoved { servers: Default::default() }),
        Action::PinVersion => propose(ControlEntry::VersionPinned { name: "kept".into(), pin: None }),
        Action::PromoteVersion => {
            let (version, at, dtype) = Default::default();
            let served = ServedVersion { version, at, kind: PromotionKind::Gate, source: None, score: None, dtype };
            let weights = Weights { weights: Manifest::of(b""), adapters: None };
            let promotion = Promotion { parent: version, served, weights, holders: Vec::new() };
            propose(ControlEntry::VersionPromoted(Box::new(promotion)))
        }
        Action::SealRatings => ask(Ask::Job(JobAsk::ClaimForRatings { job: JOB, application: "shop".into(), want: 0 })),
        Action::ReachRecordings => question(ModelsCall::Feedback(FeedbackCall::Counts)),
        Action::DropModel => propose(ControlEntry::ModelDropped),
        Action::GiveParts => {
            let ask = starling_core::leader::PartsAsk::Finish { attempt: 0 };
            let call = starling_core::leader::PartsCall { model: model(), term: Default::default(), job: JOB, ask };
            (Service::Parts, encode(&call))
        }
        Action::LogAsLeader => propose(ControlEntry::RosterFounded { roster: Roster::default() }),
    })
}

/// For each action, whether the leader permits it to an owner, an invited node, a stranger and a banned node.
async fn permitted(strangers: Strangers) -> Vec<[bool; 4]> {
    let mut training = Training::start(strangers, Role::Client).await;
    for node in [97, 98] {
        training.world.start(id(node), Role::Client).await;
    }
    let (world, tiny) = (&training.world, model());
    sleep(Duration::from_secs(10)).await;
    let ban = Change::ShutOut { whom: Whom::Node(id(98)), given_by: id(98), since: None };
    for change in [Change::Own { node: id(97) }, ban] {
        assert_eq!(world.as_node(id(1), world.core(id(1)).decide(&tiny, change, &TestKey(id(1)))).await, Ok(true));
    }
    let leader = world.core(id(1)).models().get(&tiny).unwrap().leader.unwrap().0;
    let core = world.core(leader);
    // The banned node is served past the transport, which would disconnect it in a moment.
    let dispatch = Dispatch(core.clone());
    let denials = |from| {
        let refusals =
            core.authorization().refusals().into_iter().filter(|r| r.from == from && r.why.contains("permission"));
        refusals.map(|r| (r.what, r.times)).collect::<Vec<_>>()
    };
    let lease = training.claim(&training.client(STRANGER), 1).await.assignments.pop();
    let mut table = Vec::new();
    for action in Action::ALL.iter().copied() {
        let mut row = [false; 4];
        for (cell, from) in row.iter_mut().zip([97, 99, STRANGER, 98].map(id)) {
            let before = denials(from);
            if let Some((service, body)) = call(action, from) {
                let body = Bytes::from(body);
                assert_eq!(Request::decode(service, &body).unwrap().action().0, action);
                let _reply = world.as_node(leader, dispatch.on_call(from, service, body)).await;
            } else if action == Action::Generate {
                let generate = async {
                    let (mut caller, callee) = stream_pair();
                    caller.send.send(encode(&request(lease.as_ref(), 0, 1)).into()).await.unwrap();
                    tokio::join!(dispatch.on_generate(from, callee), async move { caller.recv.recv().await.unwrap() })
                };
                world.as_node(leader, generate).await;
            } else {
                let announcement = encode(&Gossip::Model(core.models().get(&tiny).unwrap()));
                world.as_node(leader, async { dispatch.on_gossip(from, &Topic::Models, &announcement) }).await;
            }
            *cell = denials(from).iter().all(|denial| before.contains(denial));
        }
        table.push(row);
    }
    table
}

struct Frames(tokio::sync::mpsc::Sender<Bytes>);
struct Received(tokio::sync::mpsc::Receiver<Bytes>);

#[async_trait::async_trait]
impl FrameSend for Frames {
    async fn send(&mut self, frame: Bytes) -> Result<(), CallError> {
        self.0.send(frame).await.map_err(|_closed| CallError::Closed)
    }
}

#[async_trait::async_trait]
impl FrameRecv for Received {
    async fn recv(&mut self) -> Result<Option<Bytes>, CallError> {
        Ok(self.0.recv().await)
    }
}

fn stream_pair() -> (FrameStream, FrameStream) {
    let ((to_a, of_a), (to_b, of_b)) = (tokio::sync::mpsc::channel(8), tokio::sync::mpsc::channel(8));
    let stream = |send, recv| FrameStream { send: Box::new(Frames(send)), recv: Box::new(Received(recv)) };
    (stream(to_b, of_a), stream(to_a, of_b))
}

#[tokio::test(start_paused = true)]
async fn the_table_in_the_documentation_is_what_a_leader_permits() {
    let (closed, checking) = (permitted(Strangers::Off).await, permitted(Strangers::Checked).await);
    let trusting = permitted(Strangers::Trusted).await;
    let row = |(i, action): (usize, &Action)| {
        let cells = (0..4).map(|node| match [closed[i][node], checking[i][node], trusting[i][node]] {
            [true, true, true] => "yes",
            [false, true, true] => "open jobs",
            [false, false, true] => "trusting jobs",
            [false, false, false] => "no",
            _ => panic!("{action:?}"),
        });
        let cells: Vec<&str> = cells.collect();
        format!("| {} | node key | `{}` | {} |", action.describe("a model"), action.permission(), cells.join(" | "))
    };
    let rows: Vec<String> = Action::ALL.iter().enumerate().map(row).collect();
    let page = include_str!("../../../docs/operations/security.md");
    let written: Vec<&str> = page.lines().filter(|line| line.contains("| node key |")).collect();
    assert!(written == rows, "docs/operations/security.md should have these rows:\n{}", rows.join("\n"));
}
