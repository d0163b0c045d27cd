//! Reactions to peers that come and go: the node writes them down, and closes connections to those that are gone.

use crate::node::Node;
use starling_api::data_dir::{DataDir, MeshFile};
use starling_core::membership::{MemberEvent, Membership};
use starling_protocol::NodeId;
use starling_protocol::record::NodeRecord;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::broadcast::{self, error::RecvError};
use tokio_util::sync::CancellationToken;

/// How often new peers are written to `mesh.json`. The first node of a mesh has no ticket: killed before
/// this, it knows no node when it is back.
const REMEMBER_BEAT: Duration = Duration::from_millis(250);
const REMEMBER_BEAT_WHEN_PAUSED: Duration = Duration::from_secs(5);
/// Most peers in the file; any of them leads back to the mesh.
const PEERS_REMEMBERED: usize = 64;
/// How often unreachable peers are compared with those that left in order.
const LET_GO_BEAT: Duration = Duration::from_secs(2);

/// Keeps `mesh.json` up to date with the nodes seen and those whose word counts, so that a node finds its mesh again
/// without its first ticket.
pub(crate) async fn remember_peers(data: DataDir, mut mesh: MeshFile, node: Node, shutdown: CancellationToken) {
    let mut beat = tokio::time::interval(REMEMBER_BEAT);
    let mut levels = node.core.authorization().watch();
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            _ = beat.tick() => {}
            // Without a model this file is the only record of a revoked or used invitation.
            Ok(()) = levels.changed(), if mesh.interim.is_some() => {}
        }
        if node.core.paused().is_some() && !mesh.nodes.is_empty() {
            beat.reset_after(REMEMBER_BEAT_WHEN_PAUSED);
        }
        let membership = node.core.membership();
        let live = membership.live();
        // Servers that left in order stay in the file: after all servers have ended, they lead back to the mesh.
        let many = mesh.nodes.len();
        mesh.nodes.retain(|(peer, _)| !is_over(membership, *peer));
        let mut changed = mesh.nodes.len() < many;
        let trusted = node.core.authorization().trusted(PEERS_REMEMBERED);
        let has_models = node.core.has_models();
        let interim = node.core.authorization().interim().filter(|_| !has_models);
        if trusted != mesh.trusted || interim != mesh.interim || has_models != mesh.has_models {
            (mesh.trusted, mesh.interim, mesh.has_models) = (trusted, interim, has_models);
            changed = true;
        }
        for peer in live.iter().copied() {
            let Some(record) = membership.record(peer) else { continue };
            if peer == node.core.node() || record.addresses.is_empty() {
                continue;
            }
            match mesh.nodes.iter_mut().find(|(n, _)| *n == peer) {
                Some((_, known)) if *known == record.addresses => {}
                Some((_, known)) => {
                    *known = record.addresses;
                    changed = true;
                }
                None => {
                    if mesh.nodes.len() >= PEERS_REMEMBERED {
                        // A new peer replaces one that is gone; the file needs no more peers than that.
                        let Some(gone) = mesh.nodes.iter().position(|(n, _)| !live.contains(n)) else { continue };
                        mesh.nodes.remove(gone);
                    }
                    mesh.nodes.push((peer, record.addresses));
                    changed = true;
                }
            }
        }
        if changed && let Err(e) = data.write_mesh(&mesh) {
            tracing::warn!(error = %e, "cannot remember peers");
        }
    }
}

/// Closes the connections to nodes that membership gave up: requests on their streams fail after the 3 s in which a
/// killed node is missed, not after the silence of 10 s that a connection survives. Clients that left in order are not
/// dialled again.
pub(crate) async fn drop_the_gone(
    mut events: broadcast::Receiver<MemberEvent>,
    node: Node,
    shutdown: CancellationToken,
) {
    let mut beat = tokio::time::interval(LET_GO_BEAT);
    loop {
        let event = tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            event = events.recv() => event,
            _ = beat.tick() => {
                let_go_of_the_left(&node).await;
                continue;
            }
        };
        match event {
            // The peer may be back by now.
            Ok(MemberEvent::Left(peer)) if !node.core.membership().is_live(peer) => {
                node.mesh.disconnect(peer, "membership has given it up").await;
            }
            // Missed events are made up for by the connection's own limit of silence.
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

/// Whether a peer left the mesh in order and held nothing for others, so that nobody waits for it.
fn is_over(membership: &Membership, peer: NodeId) -> bool {
    membership.has_left(peer) && membership.of_record(peer, NodeRecord::holds_rollouts) == Some(false)
}

/// Stops dialling clients that left in order: one may come back for a moment to end its episodes, or others named its
/// address. A server that left is dialled on: it may come back and reach nobody behind a router by itself.
async fn let_go_of_the_left(node: &Node) {
    let membership = node.core.membership();
    let unreachable: BTreeSet<NodeId> = node.mesh.reachability().into_iter().map(|report| report.peer).collect();
    for peer in unreachable.into_iter().filter(|peer| is_over(membership, *peer)) {
        node.mesh.let_go(peer).await;
    }
}
