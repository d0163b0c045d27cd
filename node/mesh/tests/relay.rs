//! Members that nobody can dial, and the member that relays for them.

use crate::common::{LIMIT, Node, Over, config, start, stop, until};
use bytes::Bytes;
use futures::StreamExt;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::SwarmEvent;
use libp2p::{Multiaddr, SwarmBuilder, noise, relay, tcp, tls, yamux};
use starling_mesh::{MeshConfig, Relaying};
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, Service};
use starling_transport::Transport;
use std::cell::OnceCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A node that can be dialled, as far as it knows.
async fn relay_with(relaying: Relaying, over: Over) -> Node {
    start(relay_config(relaying, over)).await
}

fn relay_config(relaying: Relaying, over: Over) -> MeshConfig {
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let of_port = |part| match part {
        Protocol::Tcp(0) => Protocol::Tcp(port),
        Protocol::Udp(0) => Protocol::Udp(port),
        other => other,
    };
    let address: Multiaddr = over.listen()[0].iter().map(of_port).collect();
    let config = MeshConfig { external: vec![address.clone()], relay: relaying, ..config(1, over) };
    MeshConfig { listen: vec![address], ..config }
}

/// A node that listens nowhere, and so is reached through a relay or not at all.
async fn start_hidden(seed: u8, relay: &Node) -> Node {
    let addresses = relay.mesh.addresses().iter().map(|a| a.parse().unwrap()).collect();
    let config = MeshConfig { listen: Vec::new(), nat: Some(true), ..config(seed, Over::Tcp) };
    start(MeshConfig { bootstrap: vec![(relay.id(), addresses)], ..config }).await
}

/// Such a node, once it has a reservation.
async fn hidden(seed: u8, relay: &Node) -> Node {
    let node = start_hidden(seed, relay).await;
    until("it is reached through the relay", || !node.mesh.addresses().is_empty()).await;
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hidden_members_call_each_other_at_the_relay_s_rate() {
    let relay = relay_with(Relaying::AtMost(2_000_000), Over::Tcp).await;
    let (a, b) = (hidden(2, &relay).await, hidden(3, &relay).await);
    b.mesh.add_addresses(a.id(), &a.mesh.addresses());
    let call = |len: usize| b.mesh.call(a.id(), Service::Blobs, Bytes::from(vec![7; len]), LIMIT);
    call(10).await.unwrap();
    let line = b.mesh.lines().into_iter().find(|line| line.peer == a.id()).unwrap();
    assert_eq!((line.is_relayed, line.relay), (true, Some(relay.id())), "{line:?}");
    // 8 MB, there and back.
    let begun = Instant::now();
    assert_eq!(call(CALL_LEN_BYTES_MAX - 1).await.unwrap().len(), CALL_LEN_BYTES_MAX);
    let took = begun.elapsed();
    assert!(took > Duration::from_secs(3), "faster than the rate allows: {took:?}");
    let report = relay.mesh.relayed().unwrap();
    let bytes: Vec<_> = report.members.iter().map(|(node, bytes)| (*node, *bytes > 8_000_000)).collect();
    let mut both = [(a.id(), true), (b.id(), true)];
    both.sort();
    assert_eq!((bytes, report.circuits, report.bytes_per_s_max), (both.to_vec(), 1, 2_000_000));
    stop(vec![relay, a, b]).await;
}

/// Twelve seconds of the relay's rate are sent at once, half of them each way. Each stream may have 256 KiB under way, so
/// sixteen of them would make a queue of four seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it measures waits, so it needs an idle machine: the acceptance part `timing`"]
async fn heartbeats_and_short_calls_pass_the_chunks_in_their_own_circuit() {
    let over = async |over| {
        let relay = relay_with(Relaying::AtMost(1_000_000), over).await;
        let (a, b) = (hidden(2, &relay).await, hidden(3, &relay).await);
        let call = async |from: &Node, to: &Node, service, len: usize| {
            let begun = Instant::now();
            from.mesh.call(to.id(), service, Bytes::from(vec![7; len]), 6 * LIMIT).await.unwrap();
            begun.elapsed()
        };
        call(&b, &a, Service::Raft, 10).await;
        let took = OnceCell::new();
        let chunks = async {
            let each = futures::future::join_all((0..16).map(|_| call(&b, &a, Service::Blobs, 375_000))).await;
            *took.get_or_init(|| each.into_iter().max().unwrap())
        };
        // A call that still waits when the last chunk has come counts too.
        let others = async {
            let mut longest = Duration::ZERO;
            while took.get().is_none() {
                longest = longest.max(call(&a, &b, Service::Raft, 100).await);
                longest = longest.max(call(&b, &a, Service::Rollouts, 10_000).await);
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            longest
        };
        let (took, longest) = tokio::join!(chunks, others);
        eprintln!("{over:?}: the chunks took {took:?}, another call at most {longest:?}");
        assert!(longest < Duration::from_secs(2), "{over:?}: a call waited for {longest:?}");
        assert!(took < Duration::from_secs(20), "{over:?}: the relay was idle, the chunks took {took:?}");
        stop(vec![relay, a, b]).await;
    };
    tokio::join!(over(Over::Quic), over(Over::Tcp));
}

/// The relay alone knows how they are reached, and they tell it after it has got to know them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hidden_members_find_each_other_over_each_transport() {
    for over in [Over::Quic, Over::Tcp] {
        let relay = relay_with(Relaying::Share, over).await;
        let (a, b) = (hidden(2, &relay).await, hidden(3, &relay).await);
        let answer = b.mesh.call(a.id(), Service::Blobs, Bytes::from_static(b"hello"), LIMIT).await;
        assert!(answer.unwrap().ends_with(b"hello"), "{over:?}");
        stop(vec![relay, a, b]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relayed_bytes_are_counted_and_stop_with_the_relay() {
    let relay = relay_with(Relaying::Share, Over::Tcp).await;
    let called = hidden(2, &relay).await;
    let caller = hidden(3, &relay).await;
    caller.mesh.add_addresses(called.id(), &called.mesh.addresses());
    let call = |limit| caller.mesh.call(called.id(), Service::Blobs, Bytes::from(vec![7; 100_000]), limit);
    call(LIMIT).await.unwrap();
    until("both directions are counted", || relay.mesh.relayed_bytes() >= 200_000).await;
    relay.mesh.suspend_relay(true).await;
    until("the circuit has ended", || relay.mesh.relayed().is_none()).await;
    let before = relay.mesh.relayed_bytes();
    assert!(call(Duration::from_secs(1)).await.is_err() && relay.mesh.relayed_bytes() == before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_not_to_relay_offers_nothing() {
    let relay = relay_with(Relaying::Off, Over::Tcp).await;
    let node = start_hidden(2, &relay).await;
    until("both are connected", || node.mesh.is_connected(relay.id()) && relay.mesh.is_connected(node.id())).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!((node.mesh.addresses(), relay.mesh.relayed()), (vec![], None));
    stop(vec![relay, node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_no_member_gets_no_relay() {
    let relay = relay_with(Relaying::Share, Over::Tcp).await;
    let mut stranger = SwarmBuilder::with_new_identity()
        .with_tokio()
        .with_tcp(tcp::Config::default(), tls::Config::new, yamux::Config::default)
        .unwrap()
        .with_relay_client(noise::Config::new, yamux::Config::default)
        .unwrap()
        .with_behaviour(|_, client| client)
        .unwrap()
        .build();
    let at: Multiaddr = relay.mesh.addresses()[0].parse().unwrap();
    stranger.listen_on(at.with(Protocol::P2pCircuit)).unwrap();
    let refused = async {
        loop {
            match stranger.select_next_some().await {
                SwarmEvent::NewListenAddr { address, .. } => panic!("it is reached at {address}"),
                SwarmEvent::Behaviour(relay::client::Event::ReservationReqAccepted { .. }) => panic!("it was accepted"),
                SwarmEvent::ListenerClosed { reason, .. } => return format!("{:?}", reason.unwrap_err()),
                _ => {}
            }
        }
    };
    let why = tokio::time::timeout(LIMIT, refused).await.unwrap();
    assert!(why.contains("PERMISSION_DENIED"), "{why}");
    assert_eq!(relay.mesh.relayed().unwrap().members, []);
    stop(vec![relay]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_get_half_of_the_reservations_and_invited_nodes_the_rest() {
    let mut config = relay_config(Relaying::Share, Over::Tcp);
    config.limits.connections = 7;
    let mut nodes = vec![start(config).await];
    for seed in 2..=4 {
        nodes.push(hidden(seed, &nodes[0]).await);
    }
    let (relay, late) = (&nodes[0], start_hidden(5, &nodes[0]).await);
    until("it is connected", || relay.mesh.is_connected(late.id())).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!((late.mesh.addresses(), relay.mesh.relayed().unwrap().members.len()), (vec![], 3));
    let invited = late.id();
    relay.mesh.set_invited(Arc::new(move |node| node == invited));
    until("it has a reservation once it is invited", || !late.mesh.addresses().is_empty()).await;
    nodes.push(late);
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_gets_eight_circuits_until_it_is_invited() {
    let relay = relay_with(Relaying::Share, Over::Tcp).await;
    let stranger = hidden(2, &relay).await;
    let uninvited = stranger.id();
    relay.mesh.set_invited(Arc::new(move |node| node != uninvited));
    let mut members = Vec::new();
    for seed in 3..12 {
        members.push(hidden(seed, &relay).await);
    }
    let reached = async || {
        let mut reached = 0;
        for member in &members {
            stranger.mesh.add_addresses(member.id(), &member.mesh.addresses());
            let answer = stranger.mesh.call(member.id(), Service::Blobs, Bytes::from_static(b"hello"), LIMIT).await;
            reached += usize::from(answer.is_ok());
        }
        reached
    };
    // Two nodes that dial each other at the same time have two circuits.
    let as_stranger = reached().await;
    assert!((4..=8).contains(&as_stranger), "it reached {as_stranger} of 9");
    relay.mesh.set_invited(Arc::new(|_| true));
    let begun = Instant::now();
    while reached().await < 9 {
        assert!(begun.elapsed() < 3 * LIMIT, "an invited node reaches all");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    members.extend([relay, stranger]);
    stop(members).await;
}
