//! How this node and others reach each other, in words: for tickets, the status and the list of nodes.

use serde_json::{Value, json};
use starling_mesh::{LineReport, Mesh, Reach};
use starling_protocol::NodeId;
use std::collections::BTreeMap;

/// What helps a node that nobody outside reaches.
const WHAT_HELPS: &str = "forward a port on the router and start the node with --external HOST:PORT, switch on UPnP \
                          on the router, or bring one node with a public address into the mesh, which then relays for \
                          the others";

/// The name of a reach in JSON.
pub(crate) fn name(reach: Reach) -> &'static str {
    match reach {
        Reach::Machine => "machine",
        Reach::Network => "network",
        Reach::Outside => "outside",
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

/// What a node lacks that others cannot reach.
pub(crate) fn lack(mesh: &Mesh) -> Option<String> {
    mesh.lacks_relay()
        .then(|| format!("nodes in other networks cannot reach this one, and no member relays for it: {WHAT_HELPS}"))
}

/// What this node relays for others.
pub(crate) fn relayed(mesh: &Mesh) -> Value {
    let Some(report) = mesh.relayed() else { return Value::Null };
    let members = report.members.iter().map(|(node, bytes)| json!({ "node": node, "bytes": bytes }));
    json!({
        "members": members.collect::<Vec<_>>(), "connections": report.circuits,
        "bytes_per_s_max": report.bytes_per_s_max,
    })
}

/// The connection to each peer.
pub(crate) fn lines(mesh: &Mesh) -> BTreeMap<NodeId, Value> {
    mesh.lines().iter().map(|line| (line.peer, line_json(line))).collect()
}

fn line_json(line: &LineReport) -> Value {
    let why = match (&line.punched, line.is_relayed) {
        (None, true) => "a direct connection is being tried".into(),
        (Some(Ok(())), true) => "the direct connection is gone".into(),
        (Some(Err(error)), true) => format!("the routers let no direct connection through: {error}"),
        (Some(Ok(())), false) if line.crosses_nat => "a way through both routers was found".into(),
        (_, false) if line.is_dialled => "this node reaches its address".into(),
        (_, false) => "it reaches this node's address".into(),
    };
    json!({
        "peer": line.peer, "line": if line.is_relayed { "relayed" } else { "direct" }, "relay": line.relay,
        "address": line.address, "why": why,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_direct_or_relayed_and_why() {
        let [peer, relay] = [NodeId([1; 32]), NodeId([2; 32])];
        let direct = LineReport {
            peer,
            address: "/ip4/203.0.113.7/tcp/1".into(),
            is_relayed: false,
            relay: None,
            is_dialled: true,
            crosses_nat: false,
            punched: None,
        };
        let relayed = LineReport { is_relayed: true, relay: Some(relay), ..direct.clone() };
        let failed = LineReport { punched: Some(Err("timeout".into())), ..relayed.clone() };
        let punched = LineReport { punched: Some(Ok(())), crosses_nat: true, ..direct.clone() };
        let public = LineReport { crosses_nat: false, ..punched.clone() };
        for (line, kind, why) in [
            (direct, "direct", "this node reaches its address"),
            (public, "direct", "this node reaches its address"),
            (relayed, "relayed", "a direct connection is being tried"),
            (failed, "relayed", "the routers let no direct connection through: timeout"),
            (punched, "direct", "a way through both routers was found"),
        ] {
            let said = line_json(&line);
            assert_eq!((&said["line"], &said["why"]), (&json!(kind), &json!(why)));
        }
    }

    #[test]
    fn a_ticket_that_works_nowhere_else_says_what_helps() {
        assert_eq!(warning_of_ticket(Reach::Outside), None);
        assert!(warning_of_ticket(Reach::Machine).unwrap().contains("--listen /ip4/0.0.0.0/tcp/4001"));
        let private = warning_of_ticket(Reach::Network).unwrap();
        for help in ["--external HOST:PORT", "UPnP", "relays"] {
            assert!(private.contains(help), "{private}");
        }
    }
}
