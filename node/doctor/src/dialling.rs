//! Tries addresses as a node does, under an identity that is made for it and thrown away.

use libp2p::Multiaddr;
use starling_bootstrap::ticket::Ticket;
use starling_bootstrap::{Identity, PeerSource};
use starling_daemon::lifecycle::clocks::Clocks;
use starling_mesh::{Mesh, MeshConfig, Proxies};
use starling_protocol::wire::Unreached;
use starling_protocol::{Hash, NodeId};
use starling_transport::Transport;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How often the outcome is looked at.
const BEAT: Duration = Duration::from_millis(50);
/// How long an orderly goodbye may take.
const GOODBYE: Duration = Duration::from_millis(300);

/// The outcome for one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Dialled {
    pub(super) peer: NodeId,
    pub(super) is_reached: bool,
    /// Addresses that did not answer as this node, each with the cause.
    pub(super) failures: Vec<Unreached>,
}

/// Dials all of `peers`, members of `network`, for at most `limit`.
///
/// # Errors
/// In words, when this machine cannot dial at all.
pub(super) async fn dial(
    network: Hash,
    peers: Vec<(NodeId, Vec<Multiaddr>)>,
    limit: Duration,
) -> Result<Vec<Dialled>, String> {
    let mut config = MeshConfig::new(Identity::generate(), network);
    // Others would remember an address, and miss the node that was there.
    config.listen = Vec::new();
    config.bootstrap.clone_from(&peers);
    config.proxies = Proxies::of_this_machine();
    // A silent address must be told from a busy machine before the time is over.
    config.limits.dial = limit.mul_f32(0.7);
    let mesh = Mesh::start(config).await.map_err(|e| e.to_string())?;
    let end = Instant::now() + limit;
    let outcome = loop {
        let (connected, reports) = (mesh.connected(), mesh.reachability());
        let is_over = Instant::now() >= end;
        let of = |(peer, _): &(NodeId, Vec<Multiaddr>)| {
            let failures: Vec<Unreached> = reports.iter().filter(|r| r.peer == *peer).cloned().collect();
            // A distant peer has had no time to name its mesh.
            let is_reached = connected.contains(peer) || is_over && failures.is_empty() && mesh.has_answered(*peer);
            Dialled { peer: *peer, is_reached, failures }
        };
        let outcome: Vec<Dialled> = peers.iter().map(of).collect();
        let is_settled = |(dialled, (_, addresses)): (&Dialled, &(NodeId, Vec<Multiaddr>))| {
            dialled.is_reached || dialled.failures.len() >= addresses.len()
        };
        if outcome.iter().zip(&peers).all(is_settled) || is_over {
            break outcome;
        }
        sleep(BEAT).await;
    };
    let _closed = timeout(GOODBYE, mesh.shutdown()).await;
    Ok(outcome)
}

/// This machine's clock and that of the node that gave `ticket`, if that responds within `limit`.
pub(super) async fn clocks(ticket: &Ticket, limit: Duration) -> Clocks {
    let config =
        MeshConfig { proxies: Proxies::of_this_machine(), ..MeshConfig::new(Identity::generate(), ticket.network) };
    let Ok(mesh) = Mesh::start(MeshConfig { listen: Vec::new(), bootstrap: ticket.peers(), ..config }).await else {
        return Clocks::local(starling_api::wall_clock());
    };
    let clocks = Clocks::read(&mesh, ticket, limit).await;
    let _closed = timeout(GOODBYE, mesh.shutdown()).await;
    clocks
}
