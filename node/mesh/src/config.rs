//! Settings of a mesh.

use crate::error::Failure;
use crate::reach::is_loopback;
use crate::relay::Relaying;
use crate::transports::Proxies;
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, StreamProtocol, relay};
use starling_bootstrap::{Identity, PeerBook};
use starling_protocol::wire::{DialFailure, WIRE_VERSION};
use starling_protocol::{Hash, NodeId};
use std::cmp::Ordering;
use std::time::Duration;

/// Settings of a mesh. [`MeshConfig::new`] gives the defaults.
#[derive(Clone, Debug)]
pub struct MeshConfig {
    /// This node's key.
    pub identity: Identity,
    /// The mesh's id. Nodes of another mesh are refused: all protocol names carry its first eight digits.
    pub network: Hash,
    /// Addresses to listen on. Default: the loopback device, any port, TCP. On one machine the kernel ends the
    /// connections of a process that was killed at once, and weights move faster than over QUIC; see `docs/internals/mesh.md`.
    pub listen: Vec<Multiaddr>,
    /// Addresses under which other machines reach this node, where it cannot find them out itself (port forwarding).
    pub external: Vec<Multiaddr>,
    /// Whether the operator means the public addresses of this machine itself to be known to everybody. Default: no.
    pub is_public: bool,
    /// Default: none.
    pub proxies: Proxies,
    /// Nodes to dial again and again, with back-off, while there is no connection to them.
    pub bootstrap: Vec<(NodeId, Vec<Multiaddr>)>,
    /// Peers of the last run.
    pub cached: PeerBook,
    /// Whether to look for peers in the local network. Default: no.
    pub mdns: bool,
    /// Whether to find out about NAT, and to work around it with relays and hole punching. `None`, the default:
    /// when listening beyond loopback or with an external address.
    pub nat: Option<bool>,
    /// How much to relay for members that cannot be dialled, once this node can be dialled from outside.
    pub relay: Relaying,
    /// Whether to ask the router for a port, when listening beyond loopback. Default: no.
    pub ask_router: bool,
    /// Bytes a second that this node may send. Default: no limit.
    pub upload: Option<u64>,
    /// Program and version, told to peers with a number that is drawn for each run.
    pub agent: String,
    pub limits: Limits,
}

impl MeshConfig {
    /// A mesh on the loopback device with no bootstrap nodes.
    #[must_use]
    pub fn new(identity: Identity, network: Hash) -> Self {
        let loopback = Multiaddr::empty().with(Protocol::Ip4(std::net::Ipv4Addr::LOCALHOST));
        Self {
            identity,
            network,
            listen: vec![loopback.with(Protocol::Tcp(0))],
            external: Vec::new(),
            is_public: false,
            proxies: Proxies::default(),
            bootstrap: Vec::new(),
            cached: PeerBook::new(),
            mdns: false,
            nat: None,
            relay: Relaying::default(),
            ask_router: false,
            upload: None,
            agent: concat!("starling/", env!("CARGO_PKG_VERSION")).into(),
            limits: Limits::default(),
        }
    }

    pub(crate) fn wants_nat(&self) -> bool {
        self.nat.unwrap_or_else(|| !self.listen.iter().all(is_loopback) || !self.external.is_empty())
    }
}

/// Bounds, each with its arithmetic.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Calls of this node in flight to one peer, once for SWIM and Raft and once for the rest; more wait. Default 64:
    /// at 1 ms a call that is 64 000 calls/s, and 64 × 4 MiB = 256 MiB in the worst case.
    pub calls_per_peer: usize,
    /// Generation streams of this node open to one peer; more wait. Default 128: the largest batch of one server.
    pub streams_per_peer: usize,
    /// Streams that one connection of a peer may have open here; more are dropped. Default 384 ≥ 2 × 64 calls, 128
    /// generations, and half as many again whose caller has given up while they are still served here. What QUIC and
    /// yamux allow (512) leaves room for libp2p's own.
    pub inbound_streams_per_connection: usize,
    /// Memory for the bodies of inbound calls, over all peers, a quarter of it for SWIM and Raft; more wait.
    /// Default 256 MiB: 48 of the longest and 64 MiB of small ones. At least 32 MiB, so that each kind fits.
    pub inbound_call_memory_bytes: usize,
    /// Peers that this node is connected to at once, see [`starling_transport::connections`]. Default 512: about 100 KiB each
    /// when idle, so 50 MiB.
    pub connections: usize,
    /// Limit for the first response of a dialled address. Default 4 s: the caller has the cause within 5.
    pub dial: Duration,
}

impl Limits {
    /// Memory of [`Limits::inbound_call_memory_bytes`] for SWIM and Raft, and for all other services, in KiB.
    pub(crate) fn call_memory_kib(&self) -> (usize, usize) {
        let all = self.inbound_call_memory_bytes.max(32 << 20) >> 10;
        (all / 4, all - all / 4)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            calls_per_peer: starling_transport::CALLS_PER_PEER,
            streams_per_peer: 128,
            inbound_streams_per_connection: 384,
            inbound_call_memory_bytes: 256 << 20,
            connections: 512,
            dial: Duration::from_secs(4),
        }
    }
}

const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The mesh's protocol names. Each carries the network, so that no message of another mesh is ever understood.
#[derive(Clone, Debug)]
pub(crate) struct Names {
    /// Told by identify: `/starling/<first 8 digits>/<protocol number> <release>`. Every release parses it up to the space.
    pub(crate) mesh: String,
    pub(crate) kad: StreamProtocol,
    pub(crate) gossip: StreamProtocol,
    pub(crate) call: StreamProtocol,
    pub(crate) generate: StreamProtocol,
}

impl Names {
    pub(crate) fn new(network: Hash) -> Self {
        let short = network.short();
        let name = |what: &str| {
            #[expect(clippy::expect_used, reason = "the text starts with a slash, the only thing that is asked")]
            StreamProtocol::try_from_owned(format!("/starling/{short}/{what}/{WIRE_VERSION}")).expect("starts with /")
        };
        Self {
            mesh: format!("/starling/{short}/{WIRE_VERSION} {RELEASE}"),
            kad: name("kad"),
            gossip: name("gossip"),
            call: name("call"),
            generate: name("generate"),
        }
    }
}

/// `address` without `/p2p/<peer>` at its end.
pub(crate) fn without_peer(address: &Multiaddr) -> Multiaddr {
    let mut address = address.clone();
    if matches!(address.iter().last(), Some(Protocol::P2p(_))) {
        address.pop();
    }
    address
}

impl Names {
    /// The reason why a peer that tells this name is not in this mesh; `None` if it is.
    pub(crate) fn objection(&self, reported: &str) -> Option<Failure> {
        let parts = |name: &str| {
            let (mesh, version) = name.split(' ').next()?.rsplit_once('/')?;
            Some((mesh.to_owned(), version.parse::<u32>().ok()?))
        };
        let shown = || reported.chars().take(64).collect::<String>();
        match (parts(reported), parts(&self.mesh)) {
            (Some((theirs, protocol)), Some((ours, _))) if theirs == ours => {
                let remedy = match protocol.cmp(&WIRE_VERSION) {
                    Ordering::Equal => return None,
                    Ordering::Less => "upgrade that node",
                    Ordering::Greater => "upgrade this node",
                };
                // Only protocols from 9 on name their release.
                let named = reported.split(' ').nth(1).filter(|_| protocol >= 9).unwrap_or("0.6.0 or older");
                let release: String = named.chars().take(16).flat_map(char::escape_default).collect();
                let message = format!(
                    "it runs release {release} with protocol {protocol}, and this node release {RELEASE} with protocol \
                     {WIRE_VERSION}: {remedy}"
                );
                Some(Failure::new(DialFailure::OtherVersion, message))
            }
            _ => Some(Failure::new(
                DialFailure::OtherMesh,
                format!("other mesh: the peer speaks {:?}, this node {:?}", shown(), self.mesh),
            )),
        }
    }

    /// The protocol of a kind of substream.
    pub(crate) fn of(&self, kind: crate::substreams::Kind) -> StreamProtocol {
        match kind {
            crate::substreams::Kind::Call => self.call.clone(),
            crate::substreams::Kind::Generate => self.generate.clone(),
            // libp2p's own names, as its relay client asks for them. Members of other meshes are refused by the relay.
            crate::substreams::Kind::Relay => relay::HOP_PROTOCOL_NAME,
            crate::substreams::Kind::Relayed => relay::STOP_PROTOCOL_NAME,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_of_another_version_is_told_from_one_of_another_mesh() {
        let names = Names::new(Hash([0xab; 32]));
        assert_eq!(names.objection(&names.mesh), None);
        assert_eq!(names.objection(&format!("/starling/abababab/{WIRE_VERSION} 9.9.9")), None);
        let older = names.objection("/starling/abababab/8 (a newer Starling: update this node)").unwrap().message;
        assert!(older.starts_with("it runs release 0.6.0 or older") && older.ends_with("upgrade that node"), "{older}");
        let newer = names.objection("/starling/abababab/99 3.1.0").unwrap().message;
        assert!(newer.starts_with("it runs release 3.1.0") && newer.ends_with("upgrade this node"), "{newer}");
        for other in ["/starling/cdcdcdcd/8", "/ipfs/0.1.0", ""] {
            assert!(names.objection(other).unwrap().message.starts_with("other mesh: "), "{other}");
        }
    }
}
