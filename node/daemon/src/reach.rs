//! How this node and others reach each other, in words: for tickets, the status and the list of nodes.

use crate::node::Node;
use libp2p::Multiaddr;
use starling_api::types::nodes::{Connection, ConnectionKind, Reach};
use starling_api::types::status::{RelayStatus, RelayedMember};
use starling_mesh::{ConnectionReport, Mesh, is_relayed};
use starling_protocol::NodeId;
use starling_protocol::wire::Unreached;
use starling_transport::Transport;
use std::collections::BTreeMap;
use std::time::Duration;

/// What helps a node that nobody outside reaches.
pub const WHAT_HELPS: &str = "forward a port on the router and start the node with --external HOST:PORT, switch on UPnP \
    on the router, or put an HTTPS tunnel in front of the node. Or run `starling join` on a machine with a public \
    address, which then relays for the others, and on this one run the `starling node connect` command that it prints";
/// How often a node that reaches nobody checks whether it knows why.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// From where this node is reachable.
pub(crate) fn of(mesh: &Mesh) -> Reach {
    match mesh.reach() {
        starling_mesh::Reach::Machine => Reach::Machine,
        starling_mesh::Reach::Network => Reach::Network,
        starling_mesh::Reach::Outside => Reach::Outside,
    }
}

/// What to know of a ticket whose addresses do not work from everywhere.
pub(crate) fn warning_of_ticket(reach: Reach) -> Option<String> {
    match reach {
        Reach::Machine => Some(
            "this ticket is for nodes on this machine: to let in others, start the node with \
             --listen /ip4/0.0.0.0/udp/4001/quic-v1 --listen /ip4/0.0.0.0/tcp/4001"
                .into(),
        ),
        Reach::Network => Some(format!(
            "this ticket is for nodes in the same network: all its addresses are private. To let in others, {WHAT_HELPS}"
        )),
        Reach::Outside => None,
    }
}

/// The fault of a node that nobody outside reaches and that has no relay.
pub const NO_RELAY: &str = "nodes in other networks cannot reach this one, and no member relays for it";

/// What a node lacks that others cannot reach.
pub(crate) fn lack(mesh: &Mesh) -> Option<String> {
    mesh.lacks_relay().then(|| format!("{NO_RELAY}: {WHAT_HELPS}"))
}

/// What to do if the only addresses that this node knows of its mesh are private, and `unreached`. `own` are this node's
/// addresses.
#[must_use]
pub fn advice_for_private(unreached: &[Unreached], own: &[String]) -> Option<String> {
    let is_outside = |address: &Multiaddr| starling_mesh::Reach::of(address) == starling_mesh::Reach::Outside;
    let tried: Vec<Multiaddr> = unreached.iter().filter_map(|failure| failure.address.parse().ok()).collect();
    let is_in_a_network = |address| starling_mesh::Reach::of(address) == starling_mesh::Reach::Network;
    if tried.iter().any(is_outside) || !tried.iter().any(is_in_a_network) {
        return None;
    }
    let is_public = |text: &&String| text.parse().is_ok_and(|it| is_outside(&it) && !is_relayed(&it));
    let public: Vec<&str> =
        own.iter().filter(is_public).filter(|text| !text.starts_with("/ip6/")).map(String::as_str).collect();
    let remedy = if public.is_empty() {
        "From another network, one of the two machines needs a public address, a forwarded port or an HTTPS tunnel: \
         start that node with --external"
            .to_owned()
    } else {
        format!("To let that node dial this one, run there: starling node connect {}", public.join(" "))
    };
    Some(format!("the ticket has only private addresses, which work within its issuer's network. {remedy}"))
}

/// [`advice_for_private`] for a running node that reaches no other.
#[must_use]
pub fn why_stranded(node: &Node) -> Option<String> {
    node.core.is_cut_off().then(|| advice_for_private(&node.core.missed(), &node.mesh.addresses()))?
}

/// Puts [`why_stranded`] into the log, which `starling join` shows, until the node has met another.
pub(crate) async fn log_if_stranded(node: Node) {
    while node.core.membership().live_count() <= 1 {
        if let Some(why) = why_stranded(&node) {
            return tracing::warn!("{why}");
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// What this node relays for others.
pub(crate) fn relayed(mesh: &Mesh) -> Option<RelayStatus> {
    let report = mesh.relayed()?;
    let members = report.members.into_iter().map(|(node, bytes)| RelayedMember { node, bytes }).collect();
    let (bytes_per_s_max, is_at_limit) = (report.bytes_per_s_max, report.is_at_limit);
    Some(RelayStatus { members, connections: report.circuits, bytes_per_s_max, is_at_limit })
}

/// The connection to each peer.
pub(crate) fn connections(mesh: &Mesh) -> BTreeMap<NodeId, Connection> {
    mesh.lines().iter().map(|line| (line.peer, connection(line))).collect()
}

fn connection(line: &ConnectionReport) -> Connection {
    let why = match (&line.punched, line.is_relayed) {
        (None, true) => "a direct connection is being tried".into(),
        (Some(Ok(())), true) => "the direct connection is gone".into(),
        (Some(Err(error)), true) => format!("the routers let no direct connection through: {error}"),
        (Some(Ok(())), false) if line.crosses_nat => "a way through both routers was found".into(),
        (_, false) if line.is_dialled => "this node reaches its address".into(),
        (_, false) => "it reaches this node's address".into(),
    };
    let kind = if line.is_relayed { ConnectionKind::Relayed } else { ConnectionKind::Direct };
    let round_trip_ms = u64::try_from(line.round_trip.as_millis()).unwrap_or(u64::MAX);
    Connection { peer: line.peer, kind, relay: line.relay, address: line.address.clone(), why, round_trip_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_direct_or_relayed_and_why() {
        let [peer, relay] = [NodeId([1; 32]), NodeId([2; 32])];
        let direct = ConnectionReport {
            peer,
            address: "/ip4/203.0.113.7/tcp/1".into(),
            is_relayed: false,
            relay: None,
            is_dialled: true,
            crosses_nat: false,
            punched: None,
            round_trip: Duration::ZERO,
        };
        let relayed = ConnectionReport { is_relayed: true, relay: Some(relay), ..direct.clone() };
        let failed = ConnectionReport { punched: Some(Err("timeout".into())), ..relayed.clone() };
        let punched = ConnectionReport { punched: Some(Ok(())), crosses_nat: true, ..direct.clone() };
        let public = ConnectionReport { crosses_nat: false, ..punched.clone() };
        for (line, kind, why) in [
            (direct, ConnectionKind::Direct, "this node reaches its address"),
            (public, ConnectionKind::Direct, "this node reaches its address"),
            (relayed, ConnectionKind::Relayed, "a direct connection is being tried"),
            (failed, ConnectionKind::Relayed, "the routers let no direct connection through: timeout"),
            (punched, ConnectionKind::Direct, "a way through both routers was found"),
        ] {
            let message = connection(&line);
            assert_eq!((message.kind, message.why.as_str()), (kind, why));
        }
    }

    #[test]
    fn a_ticket_that_works_nowhere_else_says_what_helps() {
        assert_eq!(warning_of_ticket(Reach::Outside), None);
        assert!(warning_of_ticket(Reach::Machine).unwrap().contains("--listen /ip4/0.0.0.0/tcp/4001"));
        let private = warning_of_ticket(Reach::Network).unwrap();
        for help in ["--external HOST:PORT", "UPnP", "tunnel", "`starling node connect`"] {
            assert!(private.contains(help), "{private}");
        }
    }
}
