//! The protocols of a node, combined into one swarm.

use crate::config::{MeshConfig, Names};
use crate::error::MeshError;
use crate::kademlia::Kademlia;
use crate::shared::Shared;
use crate::{substreams, transports};
use libp2p::gossipsub::{
    self, AllowAllSubscriptionFilter, IdentityTransform, MaxCountSubscriptionFilter, MessageAuthenticity,
    PeerScoreParams, PeerScoreThresholds, TopicScoreParams, ValidationMode,
};
use libp2p::identity::Keypair;
use libp2p::swarm::NetworkBehaviour;
use libp2p::swarm::behaviour::toggle::Toggle;
use libp2p::{Swarm, allow_block_list, connection_limits, dcutr, identify, mdns, ping, relay};
use starling_protocol::wire::GOSSIP_LEN_BYTES_MAX;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

/// Connections that are being made, each way. A handshake may last for 16 s, so at worst 8 begin in a second.
const PENDING_MAX: u32 = 128;
/// Topics a peer may subscribe to: there are two, and a later version may have more.
const TOPICS_PER_PEER_MAX: usize = 16;
/// gossipsub's envelope around a message: key, signature, topic, sequence number.
const GOSSIP_ENVELOPE_BYTES: usize = 1 << 10;

pub(crate) type Gossip =
    gossipsub::Behaviour<IdentityTransform, MaxCountSubscriptionFilter<AllowAllSubscriptionFilter>>;

#[derive(NetworkBehaviour)]
pub(crate) struct Behaviour {
    // The first three refuse connections before any other protocol sees them.
    pub(crate) limits: connection_limits::Behaviour,
    pub(crate) blocked: allow_block_list::Behaviour<allow_block_list::BlockedPeers>,
    pub(crate) substreams: substreams::Behaviour,
    pub(crate) identify: identify::Behaviour,
    pub(crate) ping: ping::Behaviour,
    pub(crate) kad: Kademlia,
    pub(crate) gossip: Gossip,
    pub(crate) relay_client: relay::client::Behaviour,
    pub(crate) dcutr: Toggle<dcutr::Behaviour>,
    pub(crate) mdns: Toggle<mdns::tokio::Behaviour>,
}

/// The swarm of a node, not listening yet.
pub(crate) fn swarm(config: &MeshConfig, shared: &Arc<Shared>) -> Result<Swarm<Behaviour>, MeshError> {
    let key = config.identity.keypair();
    let (transport, relay_client) = transports::build(config, &key)?;
    let behaviour = Behaviour::new(config, shared, &key, relay_client)
        .map_err(|e| MeshError::Setup { what: "the protocols", reason: e.to_string() })?;
    let settings = libp2p::swarm::Config::with_tokio_executor()
        // Connections are closed when there is need for room (`capacity.rs`), and not by the clock.
        .with_idle_connection_timeout(Duration::MAX)
        // New streams wait for the peer to confirm their protocol. `Version::V1Lazy` would save that round trip, but
        // identify drops the stream of a push once it is sent, and over QUIC the peer can then not confirm it and drops
        // the push: nobody would learn of a node's new relays.
        // A burst of generations: 128 of `Limits::streams_per_peer`, and calls.
        .with_max_negotiating_inbound_streams(256)
        .with_smart_dial();
    Ok(Swarm::new(transport, behaviour, key.public().to_peer_id(), settings))
}

/// The agent text told to peers: program, version, and a number drawn for this run of the process, by which peers know
/// that connections to an earlier run lead nowhere.
fn this_run(agent: &str) -> String {
    // Seeded by the operating system.
    format!("{agent} run/{:016x}", RandomState::new().build_hasher().finish())
}

impl Behaviour {
    fn new(
        config: &MeshConfig,
        shared: &Arc<Shared>,
        key: &Keypair,
        relay_client: relay::client::Behaviour,
    ) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let local = key.public().to_peer_id();
        let mdns = config.mdns.then(|| mdns::tokio::Behaviour::new(mdns::Config::default(), local)).transpose()?;
        Ok(Self {
            limits: connection_limits::Behaviour::new(connection_limits()),
            blocked: allow_block_list::Behaviour::default(),
            substreams: substreams::Behaviour::new(Arc::clone(shared)),
            identify: identify::Behaviour::new(
                identify::Config::new(shared.names.mesh.clone(), key.public())
                    .with_agent_version(this_run(&config.agent))
                    .with_push_listen_addr_updates(true),
            ),
            // A dead connection is noticed within 15 s and closed, so that the next call dials anew.
            ping: ping::Behaviour::new(
                ping::Config::new().with_interval(Duration::from_secs(5)).with_timeout(Duration::from_secs(10)),
            ),
            kad: Kademlia::new(local, &shared.names, Arc::clone(shared)),
            gossip: gossip(key, &shared.names)?,
            relay_client,
            dcutr: config.wants_nat().then(|| dcutr::Behaviour::new(local)).into(),
            mdns: mdns.into(),
        })
    }
}

/// The number of peers is bounded by `Limits::connections`.
fn connection_limits() -> connection_limits::ConnectionLimits {
    connection_limits::ConnectionLimits::default()
        // Simultaneous dials by both sides over both transports, their bulk connections, and a relayed connection
        // that is being replaced.
        .with_max_established_per_peer(Some(8))
        .with_max_pending_incoming(Some(PENDING_MAX))
        .with_max_pending_outgoing(Some(PENDING_MAX))
}

fn gossip(key: &Keypair, names: &Names) -> Result<Gossip, Box<dyn std::error::Error + Send + Sync>> {
    let config = gossipsub::ConfigBuilder::default()
        .protocol_id_prefix(names.gossip.as_ref().to_owned())
        .validation_mode(ValidationMode::Strict)
        .validate_messages()
        .max_transmit_size(GOSSIP_LEN_BYTES_MAX + GOSSIP_ENVELOPE_BYTES)
        .heartbeat_interval(Duration::from_millis(500))
        .heartbeat_initial_delay(Duration::from_millis(100))
        // Below `low` a node grafts any peer that it knows, so two nodes are a mesh; above ten it stays sparse.
        .mesh_n_low(4)
        .mesh_n(6)
        .mesh_n_high(10)
        .mesh_outbound_min(2)
        .gossip_lazy(4)
        .flood_publish(true)
        .duplicate_cache_time(Duration::from_secs(120))
        .history_length(10)
        .history_gossip(5)
        .build()?;
    let filter = MaxCountSubscriptionFilter {
        filter: AllowAllSubscriptionFilter {},
        max_subscribed_topics: TOPICS_PER_PEER_MAX,
        max_subscriptions_per_request: TOPICS_PER_PEER_MAX,
    };
    let authenticity = MessageAuthenticity::Signed(key.clone());
    let mut gossip = Gossip::new_with_subscription_filter(authenticity, config, filter)?;
    let params = PeerScoreParams {
        app_specific_weight: 1.0,
        // Many nodes behind one NAT, or on one machine, are normal.
        ip_colocation_factor_weight: 0.0,
        retain_score: Duration::from_secs(600),
        ..PeerScoreParams::default()
    };
    gossip.with_peer_score(params, PeerScoreThresholds::default())?;
    Ok(gossip)
}

/// Topics are slow and small, so deliveries earn little; an invalid message costs at once: three in a row (−10 × 3²)
/// and the peer is graylisted at −80.
pub(crate) fn topic_score() -> TopicScoreParams {
    TopicScoreParams {
        topic_weight: 1.0,
        time_in_mesh_weight: 0.0,
        first_message_deliveries_weight: 0.1,
        first_message_deliveries_decay: 0.9,
        first_message_deliveries_cap: 10.0,
        mesh_message_deliveries_weight: 0.0,
        mesh_failure_penalty_weight: 0.0,
        invalid_message_deliveries_weight: -10.0,
        invalid_message_deliveries_decay: 0.97,
        ..TopicScoreParams::default()
    }
}
