//! Whether others reach this node: what the mesh found out when peers dialled back.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_daemon::reach;
use starling_mesh::{ConnectionReport, ExternalFault, Reach};
use starling_protocol::words::count;
use starling_transport::Transport;

const FORWARD: &str = "Forward a port on the router and start with --external HOST:PORT, or switch on UPnP there.";

#[derive(Debug)]
struct Facts {
    reach: Reach,
    /// Whether nobody outside reaches the node, and no member relays for it.
    lacks_relay: bool,
    has_relay: bool,
    external_fault: Option<ExternalFault>,
    lines: Vec<ConnectionReport>,
}

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let Some(node) = &target.node else { return vec![Outcome::NotMeasured(super::NO_NODE.into())] };
    judge(&Facts {
        reach: node.mesh.reach(),
        lacks_relay: node.mesh.lacks_relay(),
        has_relay: node.mesh.addresses().iter().any(|address| address.contains("/p2p-circuit")),
        external_fault: node.mesh.external_fault(),
        lines: node.mesh.lines(),
    })
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    if facts.lacks_relay {
        let (what, remedy) = (reach::NO_RELAY, format!("To fix it, {}.", reach::WHAT_HELPS));
        let effect = "only nodes in the same network, and those that this one dials, are connected to it";
        return vec![Outcome::Fault(Finding::new(Fault::Hidden, what, effect, remedy))];
    }
    if let Some(fault) = &facts.external_fault {
        let remedy = match fault {
            ExternalFault::SeenElsewhere { .. } => {
                "If the machine's address has changed, give --external a DNS name that follows it."
            }
            ExternalFault::OnlyRelayed { .. } => {
                "Check the forwarded port. If it has another number on this machine, name that one with --listen."
            }
        };
        let effect = "others depend on a relay to reach this node, which is slow for weights";
        return vec![Outcome::Fault(Finding::new(Fault::Hidden, fault.to_string(), effect, remedy))];
    }
    // That hole punching worked proves nothing: with a public peer it works from behind any router.
    let is_open = facts.lines.iter().any(|line| line.crosses_nat);
    let closed = facts.lines.iter().filter(|line| line.is_relayed && matches!(line.punched, Some(Err(_)))).count();
    // With one peer the other router may be at fault.
    if !is_open && closed > 1 {
        let what = format!(
            "no direct connection comes through the router: {} reached through relays, as behind a symmetric NAT",
            count(closed as u64, "member")
        );
        let effect = "they share a relay's bandwidth, which is slow for weights";
        return vec![Outcome::Fault(Finding::new(Fault::NoDirectWay, what, effect, FORWARD))];
    }
    vec![match (facts.reach, facts.has_relay) {
        (Reach::Machine, _) => Outcome::Fine("the node listens on this machine only".into()),
        (_, true) => Outcome::Fine("others reach this node through a relay".into()),
        (Reach::Outside, false) => Outcome::Fine("others reach this node from everywhere".into()),
        (Reach::Network, false) => Outcome::Fine("members in the same network reach this node".into()),
    }]
}

#[cfg(test)]
mod tests {
    use super::super::tests::ids;
    use super::*;
    use starling_protocol::NodeId;

    fn facts() -> Facts {
        Facts { reach: Reach::Outside, lacks_relay: false, has_relay: false, external_fault: None, lines: Vec::new() }
    }

    #[test]
    fn who_lacks_a_relay_hears_what_helps() {
        let found = judge(&Facts { lacks_relay: true, ..facts() });
        assert_eq!(ids(&found), ["hidden"]);
        assert!(format!("{found:?}").contains("To fix it, forward a port on the router"), "{found:?}");
        assert_eq!(ids(&judge(&facts())), [""; 0]);
        assert_eq!(ids(&judge(&Facts { has_relay: true, reach: Reach::Network, ..facts() })), [""; 0]);
    }

    #[test]
    fn a_router_that_lets_no_direct_connection_through_is_named() {
        let line = |n, punched: Option<Result<(), &str>>| ConnectionReport {
            peer: NodeId([n; 32]),
            address: "/ip4/203.0.113.7/tcp/1".into(),
            is_relayed: true,
            relay: None,
            is_dialled: true,
            crosses_nat: false,
            round_trip: std::time::Duration::ZERO,
            punched: punched.map(|outcome| outcome.map_err(str::to_owned)),
        };
        let of = |lines| ids(&judge(&Facts { lines, has_relay: true, ..facts() }));
        let failed = |n| line(n, Some(Err("timeout")));
        let public = |punched| ConnectionReport { is_relayed: false, ..line(3, punched) };
        let home = |punched| ConnectionReport { crosses_nat: true, ..public(punched) };
        assert_eq!(of(vec![failed(1), failed(2), line(3, None)]), ["no-direct-way"]);
        assert_eq!(of(vec![failed(1), line(3, None)]), [""; 0], "the other router may be at fault");
        assert_eq!(of(vec![failed(1), failed(2), home(Some(Ok(())))]), [""; 0]);
        assert_eq!(of(vec![failed(1), failed(2), home(None)]), [""; 0], "the other side's dial came through");
        assert_eq!(of(vec![failed(1), failed(2), public(Some(Ok(())))]), ["no-direct-way"]);
        assert_eq!(of(vec![failed(1), public(Some(Err("timeout")))]), [""; 0], "a later dial worked");
    }
}
