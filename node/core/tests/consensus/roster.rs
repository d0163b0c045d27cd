//! Who may vote, lead and propose: nodes with a say, by the model's roster.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use starling_core::consensus::ProposeError;
use starling_fixtures::{OWNER, invited};
use starling_protocol::codec::{Verbatim, decode, encode};
use starling_protocol::control::{Applied, ControlEntry, JobEnd, ModelState};
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::Role;
use starling_protocol::roster::{Change, Decision, Level, Roster, SignedDecision, Strangers, Whom};
use starling_protocol::signed::Signer;
use starling_protocol::wire::{Ask, LeaderCall, LeaderReply, Service, Topic};
use starling_protocol::{JobId, Lineage, ModelName, NodeId, PolicyVersion, Timestamp};
use starling_transport::{FrameStream, Inbound, InboundError, Verdict};
use tokio::time::{sleep, timeout};

use super::members::ballot;
use super::support::*;

const STRANGER: u8 = 9;

type Vote = openraft::Vote<openraft::impls::leader_id_std::LeaderId<u64, NodeId>>;

/// Servers that the owner has invited, with their group.
async fn world(seed: u64, servers: u8) -> World {
    let mut world = World::new(seed);
    let owners = BTreeSet::from([OWNER.0]);
    world.roster = Roster::founded(&model(), Timestamp(1), owners, (1..=servers).map(id));
    world.grow(servers).await;
    world
        .until("all have the roster", Duration::from_secs(10), |w| {
            w.nodes.keys().all(|n| w.groups(*n).state(&model()).is_some_and(|s| !s.get().roster.is_empty()))
        })
        .await;
    world
}

fn decided(state: &ModelState, change: Change, by: &dyn Signer) -> Verbatim<ControlEntry> {
    let Roster { id, decisions, .. } = state.roster;
    let decision = Decision { roster: id, number: decisions, at: Timestamp(2), change };
    Verbatim::new(ControlEntry::Decided(Box::new(SignedDecision::seal(decision, by))))
}

/// What `to` replies when `from` asks it, with the check of the permission.
pub(super) async fn ask(world: &World, (from, to): (NodeId, NodeId), model: &ModelName, ask: Ask) -> LeaderReply {
    let node = &world.nodes[&to];
    let dispatch = Dispatch {
        groups: node.groups.clone(),
        membership: node.membership.clone(),
        blobs: node.blobs.clone(),
        withholds_chunks: Default::default(),
        key: TestKey(to),
    };
    let call = encode(&LeaderCall { model: model.clone(), id: None, ask });
    decode("reply", &dispatch.on_call(from, Service::Leader, call.into()).await.unwrap(), 1 << 20).unwrap()
}

pub(super) fn is_refused(reply: &LeaderReply, words: &str) -> bool {
    matches!(reply, LeaderReply::Refused(why) if why.contains("permission `member`") && why.contains(words))
}

fn shut_out(state: &ModelState, node: NodeId) -> Verbatim<ControlEntry> {
    decided(state, Change::ShutOut { whom: Whom::Node(node), given_by: node, since: None }, &OWNER)
}

/// Whether one of `nodes` leads, and all of them, and nobody else, vote.
fn go_on(w: &World, nodes: &[NodeId]) -> bool {
    w.leaders().first().is_some_and(|(leader, _)| nodes.contains(leader) && w.groups(*leader).voters(&model()) == nodes)
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_shut_out_is_followed_by_nobody() {
    for (seed, servers) in [(70, 2), (71, 2), (72, 3), (73, 3)] {
        let world = world(seed, servers).await;
        let (old, term) = world.leader().await;
        world.groups(old).propose(&model(), submit()).await.unwrap();
        let rest: Vec<_> = world.nodes.keys().copied().filter(|n| *n != old).collect();
        let decision = shut_out(&world.state(old), old);
        assert_eq!(world.groups(old).on_propose(OWNER.0, &model(), decision).await, LeaderReply::Done, "seed {seed}");
        let late = world.groups(old).propose_as(&model(), term, step(term, 1, &[1])).await;
        assert_eq!(late, Err(ProposeError::NotLeader(None)), "seed {seed}");
        world.until("the others go on without it", Duration::from_secs(20), |w| go_on(w, &rest)).await;
        let (new, new_term) = world.leader().await;
        let next = next_step(&world.state(new), new_term, &[2]);
        assert_eq!(world.groups(new).propose_as(&model(), new_term, next).await, Ok(Applied::Yes), "seed {seed}");
        sleep(Duration::from_secs(30)).await;
        assert_eq!(world.leaders(), [(new, new_term)], "seed {seed}: and it stays out");
        assert!(world.groups(new).learners(&model()).is_empty(), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_keeps_its_own_end_out_of_the_log_is_left_all_the_same() {
    for seed in 74..77 {
        let world = world(seed, 3).await;
        let (old, term) = world.leader().await;
        world.groups(old).propose(&model(), submit()).await.unwrap();
        let rest: Vec<_> = world.nodes.keys().copied().filter(|n| *n != old).collect();
        // The leader throws the decision away; the owner tells the other voters, too.
        let decision = shut_out(&world.state(old), old);
        for voter in &rest {
            let reply = world.groups(*voter).on_propose(OWNER.0, &model(), decision.clone()).await;
            assert_eq!(reply, LeaderReply::NotLeader(Some(old)), "seed {seed}");
        }
        let groups = world.groups(old);
        let stolen = tokio::spawn(async move { groups.propose_as(&model(), term, step(term, 1, &[1])).await });
        world.until("the others go on without it", Duration::from_secs(20), |w| go_on(w, &rest)).await;
        let outcome = timeout(Duration::from_secs(60), stolen).await;
        assert!(!matches!(outcome, Ok(Ok(Ok(Applied::Yes)))), "seed {seed}: {outcome:?}");
        let (new, _) = world.leader().await;
        let state = world.state(new);
        assert_eq!((state.version, state.roster.level(old)), (PolicyVersion(0), Level::ShutOut), "seed {seed}");
        let refusals = world.nodes[&rest[0]].authorization.refusals();
        assert!(refusals.iter().any(|r| r.from == old && r.what == "lead tiny"), "{refusals:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_was_shut_out_gives_its_seat_away() {
    for (seed, servers) in [(78, 2), (79, 3), (80, 4)] {
        let world = world(seed, servers).await;
        sleep(Duration::from_secs(10)).await; // of four, three vote
        let (leader, term) = world.leader().await;
        let voters = world.groups(leader).voters(&model());
        let victim = voters.into_iter().find(|n| *n != leader).unwrap();
        let rest: Vec<_> = world.nodes.keys().copied().filter(|n| *n != victim).collect();
        let decision = shut_out(&world.state(leader), victim);
        assert_eq!(world.groups(leader).on_propose(OWNER.0, &model(), decision).await, LeaderReply::Done);
        world.until("the others are the group", Duration::from_secs(20), |w| go_on(w, &rest)).await;
        assert_eq!(world.leader().await, (leader, term), "seed {seed}: nobody was elected for that");
        let refused = ask(&world, (victim, leader), &model(), Ask::Join { lineage: Lineage::default() }).await;
        assert!(is_refused(&refused, "banned"), "{refused:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_only_server_is_shut_out_once_another_is_there() {
    let mut world = world(81, 1).await;
    let (first, _) = world.leader().await;
    let decision = shut_out(&world.state(first), first);
    let refused = world.groups(first).on_propose(OWNER.0, &model(), decision).await;
    assert!(matches!(&refused, LeaderReply::Refused(why) if why.contains("join first")), "{refused:?}");
    assert!(world.view(first).is_self);
    world.invited.insert(id(2));
    world.start(id(2), Role::Server).await;
    let both = [first, id(2)];
    world.until("an invited server votes", Duration::from_secs(20), |w| go_on(w, &both)).await;
    let (leader, _) = world.leader().await;
    let decision = shut_out(&world.state(leader), first);
    assert_eq!(world.groups(leader).on_propose(OWNER.0, &model(), decision).await, LeaderReply::Done);
    world.until("it goes on alone", Duration::from_secs(20), |w| go_on(w, &[id(2)])).await;
}

#[tokio::test(start_paused = true)]
async fn an_owner_frees_a_group_whose_majority_will_not_come_back() {
    let mut world = world(82, 2).await;
    let (left, _) = world.leader().await;
    let lost = world.nodes.keys().copied().find(|n| *n != left).unwrap();
    world.crash(lost, true);
    world.until("the quorum is missed", Duration::from_secs(10), |w| w.view(left).wait.is_some()).await;
    let decision = shut_out(&world.state(left), lost);
    let _no_quorum = world.groups(left).on_propose(OWNER.0, &model(), decision).await;
    // Else it would wait for a quarter of an hour.
    world.until("it goes on alone", Duration::from_secs(30), |w| go_on(w, &[left])).await;
    world.until("the log has it", Duration::from_secs(5), |w| w.state(left).roster.level(lost) == Level::ShutOut).await;
}

#[tokio::test(start_paused = true)]
async fn strangers_neither_vote_nor_call_others_into_groups() {
    let mut world = world(83, 3).await;
    let stranger = id(STRANGER);
    world.start(stranger, Role::Server).await;
    world.settle().await;
    sleep(Duration::from_secs(20)).await;
    let (leader, term) = world.leader().await;
    assert!(world.groups(leader).learners(&model()).is_empty());
    let follower = world.nodes.keys().copied().find(|n| *n != leader).unwrap();
    let made_up = ModelName::new("made-up").unwrap();
    let greater = Lineage::default().opened(PolicyVersion(0), 254, 255, stranger).unwrap();
    let attempts = [(&made_up, Lineage::default()), (&model(), Lineage::default()), (&model(), greater)];
    for (model, lineage) in &attempts {
        let refused = ask(&world, (stranger, follower), model, Ask::Join { lineage: lineage.clone() }).await;
        assert!(is_refused(&refused, "`starling ticket`"), "{refused:?}");
    }
    let (from, to) = (world.groups(stranger).store_id(), world.groups(leader).store_id());
    let call = world.network.transport(stranger).shared();
    let refused = call.call(leader, Service::Raft, ballot(1, stranger, from, to), Duration::from_secs(1)).await;
    assert!(refused.unwrap_err().to_string().contains("only invited nodes may"));
    let refusals = world.nodes[&leader].authorization.refusals();
    assert!(refusals.iter().any(|r| r.from == stranger && r.what == "be elected leader of tiny"), "{refusals:?}");
    // Nor does a node that hears no leader follow it.
    world.nodes.keys().filter(|n| ![follower, stranger].contains(n)).for_each(|n| world.network.cut(follower, *n));
    world.until("it hears no leader", Duration::from_secs(20), |w| w.view(follower).wait.is_some()).await;
    let refused = ask(&world, (stranger, follower), &model(), Ask::Join { lineage: attempts[2].1.clone() }).await;
    assert!(is_refused(&refused, "`starling ticket`"), "{refused:?}");
    assert_eq!(world.groups(follower).models(), [model()]);
    let refusals = world.nodes[&follower].authorization.refusals();
    let named = refusals.iter().find(|r| r.what == "call this node into a group").unwrap();
    assert_eq!((named.from, named.times), (stranger, 4));
    world.network.heal_all();
    world.until("it follows again", Duration::from_secs(10), |w| w.view(follower).leader.is_some()).await;
    assert_eq!(world.leader().await, (leader, term));
}

fn job(n: u8, strangers: Strangers) -> ControlEntry {
    let spec = JobSpec { strangers, ..job_spec(Manifest::of(b"{}")) };
    ControlEntry::JobSubmitted { job: JobId([n; 16]), spec: Box::new(spec), at: Timestamp(1) }
}

#[tokio::test(start_paused = true)]
async fn a_strangers_server_gets_no_log_even_if_the_job_takes_its_work() {
    let mut world = world(84, 2).await;
    let (leader, _) = world.leader().await;
    world.groups(leader).propose(&model(), job(1, Strangers::Trusted)).await.unwrap();
    world.start(id(STRANGER), Role::Server).await;
    sleep(Duration::from_secs(40)).await;
    assert!(world.groups(leader).learners(&model()).is_empty() && world.groups(id(STRANGER)).models().is_empty());
}

/// Replies to every Raft call that it has voted in a far later term.
struct Objector;

#[async_trait::async_trait]
impl Inbound for Objector {
    async fn on_call(&self, _: NodeId, service: Service, _: Bytes) -> Result<Bytes, InboundError> {
        // openraft's `AppendEntriesResponse`, inside a Raft reply.
        #[derive(serde::Serialize)]
        #[expect(dead_code, reason = "the variants give `HigherVote` its number")]
        enum Response {
            Success,
            PartialSuccess,
            Conflict,
            HigherVote(Vote),
        }
        #[derive(serde::Serialize)]
        enum Reply {
            Append(Response),
        }
        match service {
            Service::Raft => Ok(encode(&Reply::Append(Response::HigherVote(Vote::new(1000, id(STRANGER))))).into()),
            _ => Err(InboundError::Unavailable("not here".into())),
        }
    }
    async fn on_generate(&self, _: NodeId, _: FrameStream) {}
    fn on_gossip(&self, _: NodeId, _: &Topic, _: &[u8]) -> Verdict {
        Verdict::Ignore
    }
    fn on_connection(&self, _: NodeId, _: bool) {}
}

#[tokio::test(start_paused = true)]
async fn a_higher_vote_deposes_the_leader_only_if_an_invited_member_reports_it() {
    for is_banned in [true, false] {
        let world = world(86, 3).await;
        let (leader, term) = world.leader().await;
        let objector = world.nodes.keys().copied().find(|n| *n != leader).unwrap();
        if is_banned {
            let decision = shut_out(&world.state(leader), objector);
            assert_eq!(world.groups(leader).on_propose(OWNER.0, &model(), decision).await, LeaderReply::Done);
            assert!(world.groups(leader).voters(&model()).contains(&objector), "it still has its seat");
        }
        world.network.attach(objector, std::sync::Arc::new(Objector));
        sleep(Duration::from_secs(3)).await;
        assert_eq!(world.view(leader).term == term, is_banned);
    }
}

#[tokio::test(start_paused = true)]
async fn only_nodes_with_a_say_propose_and_owners_decisions_may_come_from_anybody() {
    let mut world = world(85, 2).await;
    let (leader, term) = world.leader().await;
    let stranger = id(STRANGER);
    world.start(stranger, Role::Client).await;
    world.settle().await;
    let groups = world.groups(leader);
    groups.propose(&model(), job(1, Strangers::Off)).await.unwrap();
    let before = world.state(leader);
    let credential = Box::new(invited(stranger));
    let own = Change::Own { node: stranger };
    let mut forged = decided(&before, own.clone(), &OWNER).into_inner();
    if let ControlEntry::Decided(decision) = &mut forged {
        decision.signature.bytes[0] ^= 1;
    }
    let attempts = [
        (job(2, Strangers::Trusted), "submit a job for tiny"),
        (ControlEntry::JobEnded { job: JobId([1; 16]), end: JobEnd::Stopped, by: None }, "end a job of tiny"),
        (ControlEntry::ModelMoved { servers: [stranger].into() }, "move tiny"),
        (ControlEntry::ModelDropped, "drop tiny"),
        (step(term, 1, &[1]), "speak for the leader of tiny"),
        (ControlEntry::Admitted { node: stranger, credential, at: Timestamp(3) }, "speak for the leader of tiny"),
        (ControlEntry::RosterFounded { roster: before.roster.clone() }, "speak for the leader of tiny"),
        (decided(&before, own.clone(), &TestKey(stranger)).into_inner(), "decide about tiny"),
        (forged, "decide about tiny"),
    ];
    for (entry, what) in attempts {
        let reply =
            ask(&world, (stranger, leader), &model(), Ask::Propose { entry: Box::new(Verbatim::new(entry)), since: 0 })
                .await;
        assert!(matches!(reply, LeaderReply::Refused(_)), "{what}: {reply:?}");
        let refusals = world.nodes[&leader].authorization.refusals();
        assert!(refusals.iter().any(|r| r.from == stranger && r.what == what), "{what}: {refusals:?}");
    }
    assert_eq!(world.state(leader), before);
    // Whoever has a say submits and ends jobs; only owners give the model up.
    let member = world.nodes.keys().copied().find(|n| ![leader, stranger].contains(n)).unwrap();
    let by_member = async |entry| groups.on_propose(member, &model(), Verbatim::new(entry)).await;
    assert_eq!(by_member(job(2, Strangers::Off)).await, LeaderReply::Done);
    let refused = by_member(ControlEntry::ModelDropped).await;
    assert!(matches!(&refused, LeaderReply::Refused(why) if why.contains("only an owner")), "{refused:?}");
    let by_leader = groups.on_propose(leader, &model(), Verbatim::new(ControlEntry::ModelDropped)).await;
    assert_eq!(by_leader, refused, "to lead a model is not to own it");
    let decision = decided(&world.state(leader), own, &OWNER);
    assert_eq!(groups.on_propose(stranger, &model(), decision).await, LeaderReply::Done);
    assert_eq!(world.state(leader).roster.level(stranger), Level::Owner);
}
