//! `POST /connect`: dials a member that cannot dial this node, and remembers it.

use crate::error::AdminError;
use crate::node::Node;
use crate::reach;
use anyhow::{Context, bail};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use starling_api::types::nodes::{ConnectRequest, Connection};
use starling_bootstrap::node_id_of;
use starling_bootstrap::peers::ADDRESSES_MAX;
use starling_bootstrap::ticket::parse_address;
use starling_protocol::NodeId;

/// The addresses that a node remembers. The oldest make room.
const REMEMBERED_MAX: usize = 64;

/// The node that `text` names at its end, and the address before that.
pub(crate) fn member_at(text: &str) -> anyhow::Result<(NodeId, Multiaddr)> {
    let expected = || {
        let got: String = text.chars().take(120).collect();
        format!(
            "address: expected a multiaddr with the node's id, such as /ip4/203.0.113.7/tcp/4001/p2p/12D3KooW…, got {got:?}"
        )
    };
    let address: Multiaddr = text.trim().parse().ok().with_context(expected)?;
    let Some(Protocol::P2p(peer)) = address.iter().last() else { bail!(expected()) };
    let node = node_id_of(&peer).with_context(expected)?;
    Ok((node, parse_address(node, text.trim()).ok().with_context(expected)?))
}

pub(super) async fn connect(node: Node, request: ConnectRequest) -> Result<Connection, AdminError> {
    let members: anyhow::Result<Vec<_>> = request.addresses.iter().map(|text| member_at(text)).collect();
    let (peers, addresses): (Vec<NodeId>, Vec<Multiaddr>) = members.map_err(AdminError::bad)?.into_iter().unzip();
    let peer = match peers[..] {
        [peer, ..] if peers.len() <= ADDRESSES_MAX && peers.iter().all(|other| *other == peer) => peer,
        _ => {
            let why = format!("addresses: expected 1 to {ADDRESSES_MAX} of one node, got {}", peers.len());
            return Err(AdminError::bad(why));
        }
    };
    if peer == node.core.node() {
        return Err(AdminError::bad("address: it is this node's own; run the command on a node that is in the mesh"));
    }
    node.mesh.connect(peer, addresses).await.map_err(AdminError::conflict)?;
    let mut remembered = node.data.dialled().map_err(AdminError::failed)?;
    remembered.retain(|text| member_at(text).is_ok_and(|(other, _)| other != peer));
    remembered.splice(..0, request.addresses);
    remembered.truncate(REMEMBERED_MAX);
    node.data.write_dialled(&remembered).map_err(AdminError::failed)?;
    let closed = || AdminError::conflict(format!("{} closed the connection at once", peer.short()));
    reach::connections(&node.mesh).remove(&peer).ok_or_else(closed)
}
