//! SWIM and node records over the memory network, in virtual time; and the memory network itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use starling_core::membership::{MemberEvent, Membership, MembershipConfig};
use starling_core::runtime::NodeScope;
use starling_memory_network::{MemoryConfig, MemoryNetwork};
use starling_protocol::codec::decode;
use starling_protocol::record::{NodeRecord, Role, SignedRecord};
use starling_protocol::wire::{GOSSIP_LEN_BYTES_MAX, Gossip, Service, Topic};
use starling_protocol::{NodeId, Timestamp};
use starling_transport::{CallError, FrameStream, Inbound, InboundError, Verdict};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::common::{TestKey, record};

fn id(n: u16) -> NodeId {
    let mut bytes = [0; 32];
    bytes[..2].copy_from_slice(&n.to_be_bytes());
    NodeId(bytes)
}

struct Dispatch(Arc<Membership>, TestKey);

#[async_trait]
impl Inbound for Dispatch {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        match service {
            Service::Swim => self.0.on_packet(from, &body).await,
            // Echo, for the tests of the network.
            _ => Ok(body),
        }
    }
    async fn on_generate(&self, _from: NodeId, mut stream: FrameStream) {
        while let Ok(Some(frame)) = stream.recv.recv().await {
            if stream.send.send(frame).await.is_err() {
                return;
            }
        }
    }
    fn on_gossip(&self, _from: NodeId, _topic: &Topic, body: &[u8]) -> Verdict {
        match decode::<Gossip>("gossip", body, GOSSIP_LEN_BYTES_MAX) {
            Ok(Gossip::Node(record)) => self.0.on_record(&record, &self.1),
            _ => Verdict::Reject,
        }
    }
    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.0.on_connection(peer, connected);
    }
}

/// Some time in 2023.
const EPOCH_MS: u64 = 1_700_000_000_000;

struct World {
    network: Arc<MemoryNetwork>,
    started: Instant,
    nodes: BTreeMap<NodeId, (NodeScope, Arc<Membership>, CancellationToken)>,
    runs: u64,
    seed: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let network = MemoryNetwork::new(seed, MemoryConfig::default());
        Self { network, started: Instant::now(), nodes: BTreeMap::new(), runs: 0, seed }
    }

    /// Starts a node that knows only `peer`.
    async fn start(&mut self, node: NodeId, peer: Option<NodeId>) {
        self.start_silent(node, peer).await;
        let (scope, membership, _) = &self.nodes[&node];
        scope.enter(|| membership.publish_record(record(node, Role::Server), &TestKey(node)));
    }

    /// Starts a node that publishes no record.
    async fn start_silent(&mut self, node: NodeId, peer: Option<NodeId>) {
        let now = self.clock();
        self.start_at(node, peer, now).await;
    }

    /// The time that a right clock shows.
    fn clock(&self) -> Timestamp {
        Timestamp(EPOCH_MS + self.runs + 1) + self.started.elapsed()
    }

    /// Starts a node whose clock shows `now`.
    async fn start_at(&mut self, node: NodeId, peer: Option<NodeId>, now: Timestamp) {
        self.runs += 1;
        let seed = self.seed * 1000 + self.runs;
        let scope = NodeScope::new(seed);
        let token = CancellationToken::new();
        let membership = scope
            .run(async {
                let transport = self.network.transport(node).shared();
                let key = TestKey(node);
                // A node dials its first contacts until it knows more.
                let config = MembershipConfig { seeds: peer.into_iter().collect(), ..MembershipConfig::default() };
                let membership = Membership::start(transport, Arc::new(key), config, seed, now, token.clone());
                self.network.attach(node, Arc::new(Dispatch(membership.clone(), key)));
                membership
            })
            .await;
        self.nodes.insert(node, (scope, membership, token));
        if let Some(peer) = peer {
            self.network.connect(node, peer);
        }
    }

    async fn star(seed: u64, n: u16) -> Self {
        let mut world = Self::new(seed);
        world.start(id(1), None).await;
        for i in 2..=n {
            world.start(id(i), Some(id(1))).await;
        }
        world
    }

    fn crash(&mut self, node: NodeId) {
        let (scope, ..) = self.nodes.remove(&node).unwrap();
        self.network.detach(node);
        assert!(scope.crash() > 0);
    }

    fn get(&self, node: NodeId) -> &Arc<Membership> {
        &self.nodes[&node].1
    }

    async fn until(&self, what: &str, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> Duration {
        let start = Instant::now();
        while !done(self) {
            assert!(start.elapsed() < limit, "seed {}: not within {limit:?}: {what}", self.seed);
            sleep(Duration::from_millis(10)).await;
        }
        start.elapsed()
    }

    async fn all_know_all(&self, limit: Duration) -> Duration {
        let all: Vec<_> = self.nodes.keys().copied().collect();
        self.until("all know all, with their records", limit, |w| {
            w.nodes.values().all(|(_, m, _)| m.live() == all && m.live_servers() == all)
        })
        .await
    }
}

#[tokio::test(start_paused = true)]
async fn all_find_each_other_through_one_node_and_records_spread() {
    for seed in 0..5 {
        let world = World::star(seed, 8).await;
        let took = world.all_know_all(Duration::from_secs(10)).await;
        assert!(took < Duration::from_secs(5), "seed {seed}: {took:?}");
        let record = world.get(id(3)).record(id(7)).unwrap();
        assert_eq!((record.node, record.cores), (id(7), 1));
        assert_eq!(world.get(id(3)).live_holders().len(), 8);
    }
}

/// Membership speaks to everyone in turn, so nodes close and open connections all the time.
#[tokio::test(start_paused = true)]
async fn sixty_members_with_sixteen_connections_each_take_nobody_for_dead() {
    for seed in 0..3 {
        let mut world = World::new(seed);
        world.network.configure(|c| c.connections_max = 16);
        let mut events = Vec::new();
        for i in 1..=60 {
            world.start(id(i), (i > 1).then(|| id(1))).await;
            events.push(world.get(id(i)).events());
        }
        world.all_know_all(Duration::from_secs(60)).await;
        for _ in 0..120 {
            sleep(Duration::from_secs(1)).await;
            for node in 1..=60 {
                let connected = world.network.transport(id(node)).shared().connected().len();
                assert!((4..=16).contains(&connected), "seed {seed}: node {node} is connected to {connected}");
            }
        }
        for (node, events) in (1..).zip(&mut events) {
            while let Ok(event) = events.try_recv() {
                assert!(matches!(event, MemberEvent::Joined(_)), "seed {seed}: node {node}: {event:?}");
            }
        }
        world.all_know_all(Duration::ZERO).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_killed_node_is_known_dead_soon_and_comes_back_after_a_restart() {
    for seed in 0..10 {
        let mut world = World::star(seed, 4).await;
        world.all_know_all(Duration::from_secs(10)).await;
        let mut events = world.get(id(1)).events();
        world.crash(id(3));
        let took = world
            .until("it is known dead", Duration::from_secs(6), |w| w.nodes.values().all(|(_, m, _)| !m.is_live(id(3))))
            .await;
        assert!(took <= Duration::from_millis(3500), "seed {seed}: {took:?}");
        assert_eq!(events.try_recv(), Ok(MemberEvent::Left(id(3))));
        let kept = world.get(id(1)).record(id(3)).expect("records of the dead are kept");
        assert!(!world.get(id(1)).live_servers().contains(&id(3)));

        world.start(id(3), Some(id(2))).await;
        world.all_know_all(Duration::from_secs(5)).await;
        let renewed = |w: &World| w.get(id(1)).record(id(3)).unwrap().sequence > kept.sequence;
        world.until("its new record is known", Duration::from_secs(2), renewed).await;
        assert_eq!(events.try_recv(), Ok(MemberEvent::Joined(id(3))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_before_anyone_noticed_learns_everything_again() {
    let mut world = World::star(3, 4).await;
    world.all_know_all(Duration::from_secs(10)).await;
    world.crash(id(3));
    sleep(Duration::from_millis(200)).await;
    world.start(id(3), Some(id(1))).await;
    world.all_know_all(Duration::from_secs(5)).await;
    sleep(Duration::from_secs(10)).await;
    world.all_know_all(Duration::from_millis(1)).await;
}

/// Boards without a battery start in 1970, restored machines in the past, and a wrong time zone is no error.
#[tokio::test(start_paused = true)]
async fn a_node_whose_clock_was_days_off_says_so_and_takes_part_once_it_is_right() {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    for (seed, ahead, message) in [(21, true, "3 days ahead of"), (22, false, "400 days behind")] {
        let mut world = World::star(seed, 4).await;
        world.all_know_all(Duration::from_secs(10)).await;
        let now = world.clock();
        let wrong = if ahead { now + 3 * DAY + DAY / 24 } else { now - 400 * DAY };
        world.start_at(id(5), Some(id(1)), wrong).await;
        let says = |w: &World| {
            w.get(id(5)).clocks_apart().iter().any(|t| t.contains("this node's clock") && t.contains(message))
        };
        world.until("it says that its clock is wrong", Duration::from_secs(30), says).await;
        let others_say =
            |w: &World| w.get(id(1)).clocks_apart().iter().any(|t| t.starts_with(&id(5).short().to_string()));
        world.until("so does whom it speaks to", Duration::from_secs(30), others_say).await;
        assert!(!world.get(id(1)).is_live(id(5)) || !world.get(id(5)).is_live(id(1)), "one side leaves the other out");

        let right = world.clock();
        let (scope, membership, _) = &world.nodes[&id(5)];
        scope.enter(|| {
            membership.set_clock(right);
            membership.publish_record(record(id(5), Role::Server), &TestKey(id(5)));
        });
        world.all_know_all(Duration::from_secs(30)).await;
        sleep(Duration::from_secs(61)).await;
        assert!(
            world.nodes.values().all(|(_, m, _)| m.clocks_apart().is_none() && !m.has_twin()),
            "nothing is wrong any more"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_goes_wrong_later_changes_nothing() {
    let world = World::star(23, 4).await;
    world.all_know_all(Duration::from_secs(10)).await;
    let now = world.clock();
    for wrong in [now - Duration::from_secs(30 * 24 * 3600), now + Duration::from_secs(30 * 24 * 3600), now] {
        let (scope, membership, _) = &world.nodes[&id(3)];
        scope.enter(|| membership.set_clock(wrong));
        sleep(Duration::from_secs(30)).await;
        world.all_know_all(Duration::from_millis(1)).await;
        assert!(world.nodes.values().all(|(_, m, _)| m.clocks_apart().is_none() && !m.has_twin()));
    }
}

#[tokio::test(start_paused = true)]
async fn those_who_are_acquainted_need_not_join() {
    let mut world = World::new(13);
    for i in 1..=5 {
        world.start(id(i), None).await;
    }
    Membership::acquaint(&world.nodes.values().map(|(_, m, _)| m.as_ref()).collect::<Vec<_>>());
    world.all_know_all(Duration::ZERO).await;
    world.crash(id(5));
    let gone = |w: &World| w.nodes.values().all(|(_, m, _)| m.live_count() == 4);
    world.until("they probe each other", Duration::from_secs(10), gone).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_never_gives_its_record_costs_no_more_than_others() {
    let mut world = World::star(12, 5).await;
    world.all_know_all(Duration::from_secs(10)).await;
    world.start_silent(id(6), Some(id(1))).await;
    world.until("it is live", Duration::from_secs(5), |w| w.nodes.values().all(|(_, m, _)| m.live_count() == 6)).await;
    sleep(Duration::from_secs(60)).await;
    let before = world.network.calls();
    sleep(Duration::from_secs(60)).await;
    // Six nodes probe 120 times and compare tables six times; one comparison a second would be 300 calls more.
    let calls = world.network.calls() - before;
    assert!((700..=780).contains(&calls), "{calls}");
}

#[tokio::test(start_paused = true)]
async fn nobody_is_suspected_wrongly_on_a_lossy_network() {
    let world = World::star(4, 8).await;
    world.all_know_all(Duration::from_secs(10)).await;
    world.network.configure(|c| {
        c.link.loss = 0.02;
        c.link.latency = Duration::from_millis(1)..=Duration::from_millis(40);
    });
    let mut events: Vec<_> = world.nodes.values().map(|(_, m, _)| m.events()).collect();
    sleep(Duration::from_secs(300)).await;
    let false_alarms: usize = events.iter_mut().map(|e| std::iter::from_fn(|| e.try_recv().ok()).count()).sum();
    assert_eq!(false_alarms, 0);
}

#[tokio::test(start_paused = true)]
async fn both_sides_of_a_partition_find_each_other_again() {
    let world = World::star(5, 6).await;
    world.all_know_all(Duration::from_secs(10)).await;
    world.network.partition(&[id(5), id(6)]);
    world
        .until("each side sees itself", Duration::from_secs(10), |w| {
            w.get(id(5)).live() == [id(5), id(6)] && w.get(id(1)).live().len() == 4
        })
        .await;
    sleep(Duration::from_secs(60)).await;
    world.network.heal_all();
    let took = world.all_know_all(Duration::from_secs(30)).await;
    assert!(took < Duration::from_secs(15), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_leaves_is_gone_at_once() {
    let mut world = World::star(6, 4).await;
    world.all_know_all(Duration::from_secs(10)).await;
    let (_, _, token) = world.nodes.remove(&id(2)).unwrap();
    token.cancel();
    let took = world
        .until("it is gone", Duration::from_secs(2), |w| w.nodes.values().all(|(_, m, _)| !m.is_live(id(2))))
        .await;
    assert!(took < Duration::from_millis(1000), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn who_took_leave_is_not_missed_and_who_vanished_is_by_those_that_knew_it() {
    let mut world = World::star(7, 6).await;
    world.all_know_all(Duration::from_secs(10)).await;
    let (_, leaving, token) = world.nodes.remove(&id(2)).unwrap();
    token.cancel();
    leaving.left().await;
    world.crash(id(3));
    let gone = |w: &World| w.nodes.values().all(|(_, m, _)| m.has_left(id(2)) && m.missed_for(id(3)).is_some());
    world.until("both are gone", Duration::from_secs(6), gone).await;
    sleep(Duration::from_secs(100)).await;
    world.start(id(9), Some(id(1))).await;
    world.until("the newcomer knows", Duration::from_secs(15), |w| w.get(id(9)).has_left(id(2))).await;
    assert_eq!(world.get(id(9)).missed_for(id(3)), None, "it never knew it");
    for node in [1, 4] {
        let missed = [2, 3, 5].map(|of| world.get(id(node)).missed_for(id(of)).map(|missed| missed.as_secs() / 60));
        assert_eq!(missed, [None, Some(1), None]);
    }
}

#[tokio::test(start_paused = true)]
async fn records_are_judged() {
    let world = World::star(7, 2).await;
    world.all_know_all(Duration::from_secs(10)).await;
    let key = TestKey(id(9));
    let seal = |sequence| SignedRecord::seal(&NodeRecord { sequence, ..record(id(9), Role::Server) }, &key);
    let members = world.get(id(1));
    assert_eq!(members.on_record(&seal(5), &key), Verdict::Accept);
    assert_eq!(members.on_record(&seal(5), &key), Verdict::Ignore, "known");
    assert_eq!(members.on_record(&seal(4), &key), Verdict::Ignore, "old");
    let forged = SignedRecord::seal(&NodeRecord { sequence: 6, ..record(id(9), Role::Server) }, &TestKey(id(8)));
    assert_eq!(members.on_record(&forged, &key), Verdict::Reject, "signed by another");
    let mut tampered = seal(7);
    tampered.body[40] ^= 1;
    assert_eq!(members.on_record(&tampered, &key), Verdict::Reject);
    assert_eq!(members.record(id(9)).unwrap().sequence, 5);
    assert!(!members.is_live(id(9)), "a record does not make a node live");
}

#[tokio::test(start_paused = true)]
async fn the_same_seed_gives_the_same_traffic() {
    async fn run(seed: u64) -> (u64, Vec<Duration>) {
        let mut world = World::star(seed, 6).await;
        world.network.configure(|c| c.link.loss = 0.02);
        let mut took = vec![world.all_know_all(Duration::from_secs(20)).await];
        world.crash(id(4));
        took.push(
            world
                .until("it is known dead", Duration::from_secs(10), |w| {
                    w.nodes.values().all(|(_, m, _)| !m.is_live(id(4)))
                })
                .await,
        );
        (world.network.calls(), took)
    }
    assert_eq!(run(8).await, run(8).await);
    assert_ne!(run(8).await, run(9).await);
}

#[tokio::test(start_paused = true)]
async fn calls_are_late_silent_or_refused_as_on_a_real_network() {
    let mut world = World::star(10, 3).await;
    let transport = world.network.transport(id(1)).shared();
    let second = Duration::from_secs(1);
    let call = |to, body: &'static [u8]| transport.call(to, Service::Blobs, Bytes::from_static(body), second);
    assert_eq!(call(id(2), b"a").await, Ok(Bytes::from_static(b"a")));
    assert_eq!(call(id(1), b"to myself").await, Ok(Bytes::from_static(b"to myself")));
    assert!(matches!(call(id(99), b"x").await, Err(CallError::NotConnected { .. })));

    let start = Instant::now();
    world.network.cut_one_way(id(2), id(1)); // only the answer is lost
    assert_eq!(call(id(2), b"b").await, Err(CallError::Timeout { peer: id(2), after: second }));
    assert_eq!(start.elapsed(), second);
    world.network.heal_all();
    assert!(call(id(2), b"c").await.is_ok());

    assert!(transport.connected().contains(&id(2)));
    world.network.cut(id(1), id(2));
    sleep(Duration::from_secs(6)).await;
    assert!(!transport.connected().contains(&id(2)), "an idle connection over a cut link is given up");
    world.network.heal_all();
    assert!(call(id(2), b"d").await.is_ok(), "and dialled again");

    world.crash(id(3));
    assert!(matches!(call(id(3), b"e").await, Err(CallError::NotConnected { .. })));
}

#[tokio::test(start_paused = true)]
async fn streams_keep_their_order_and_break_with_their_peer() {
    let mut world = World::star(11, 2).await;
    let transport = world.network.transport(id(1)).shared();
    let mut stream = transport.open_generate(id(2), Duration::from_secs(1)).await.unwrap();
    for i in 0..10_u8 {
        stream.send.send(Bytes::copy_from_slice(&[i])).await.unwrap();
    }
    for i in 0..10_u8 {
        assert_eq!(stream.recv.recv().await, Ok(Some(Bytes::copy_from_slice(&[i]))));
    }
    // Closed in order: the peer's loop ends and closes its half too.
    drop(stream.send);
    assert_eq!(stream.recv.recv().await, Ok(None));

    let mut stream = transport.open_generate(id(2), Duration::from_secs(1)).await.unwrap();
    stream.send.send(Bytes::from_static(b"x")).await.unwrap();
    assert!(stream.recv.recv().await.is_ok());
    world.crash(id(2));
    assert!(matches!(stream.recv.recv().await, Err(CallError::Failed { .. })));
}
