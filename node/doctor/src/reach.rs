//! Whether this node reaches others: before a start those of its ticket or its last run, later the ones that it misses.

use super::clock;
use super::dialling::{Dialled, clocks, dial};
use super::target::Target;
use libp2p::Multiaddr;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_bootstrap::PeerSource;
use starling_bootstrap::ticket::{Ticket, parse_address};
use starling_daemon::node::Node;
use starling_daemon::reach::{advice_for_private, why_stranded};
use starling_protocol::wire::{DialFailure, Unreached};
use starling_protocol::words::count;
use starling_protocol::{Hash, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Nodes that are dialled: any leads to the mesh.
const PEERS_MAX: usize = 8;
const DIAL_LIMIT: Duration = Duration::from_millis(2500);
const NONE_RESPONDS: &str = "no known node of the mesh responds";

pub(super) async fn look(target: &Target) -> Vec<Outcome> {
    if let Some(node) = &target.node {
        let effect = "this node waits alone";
        return match why_stranded(node) {
            Some(why) => vec![Outcome::Fault(Finding::new(Fault::Unreachable, NONE_RESPONDS, effect, sentence(&why)))],
            None => judge_missed(&missed(node), node.core.membership().live_count()),
        };
    }
    let (mut found, mut known) = (Vec::new(), None);
    match target.data.mesh() {
        Ok(Some(mesh)) => known = Some((mesh.network, mesh.nodes.iter().map(|(n, a)| (*n, parsed(*n, a))).collect())),
        Ok(None) => {}
        Err(e) => {
            let remedy = "Remove the file, and join with a ticket.";
            found.push(Finding::new(Fault::KeyBroken, format!("{e:#}"), "the node will not start", remedy));
        }
    }
    let own = known.as_ref().map(|(network, _)| *network);
    if let Some(ticket) = &target.ticket {
        known = Some((ticket.network, ticket.peers()));
    }
    let of_ticket = async {
        let Some(ticket) = &target.ticket else { return Vec::new() };
        let clocks = clocks(ticket, DIAL_LIMIT).await;
        let wrong = clocks.difference().map(|what| Finding::new(Fault::Clock, what, clock::EFFECT, clock::REMEDY));
        judge_ticket(ticket, own, clocks.now().0).into_iter().chain(wrong).collect()
    };
    let dialled = async {
        match known {
            Some((_, nodes)) if nodes.is_empty() => Outcome::Fine("no other node of its mesh is known".into()),
            Some((network, nodes)) => {
                match dial(network, nodes.into_iter().take(PEERS_MAX).collect(), DIAL_LIMIT).await {
                    Ok(dialled) => judge_known(&dialled),
                    Err(why) => Outcome::NotMeasured(why),
                }
            }
            None => Outcome::NotMeasured("this node is in no mesh yet: --ticket tries one".into()),
        }
    };
    let (of_ticket, dialled) = tokio::join!(of_ticket, dialled);
    found.into_iter().chain(of_ticket).map(Outcome::Fault).chain([dialled]).collect()
}

fn parsed(node: NodeId, addresses: &[String]) -> Vec<Multiaddr> {
    addresses.iter().filter_map(|address| parse_address(node, address).ok()).collect()
}

/// What speaks against joining with a ticket, besides its addresses.
fn judge_ticket(ticket: &Ticket, own: Option<Hash>, now_ms: u64) -> Option<Finding> {
    let invited_until = ticket.invite.as_ref().map(|invite| invite.grant.grant.expires.0);
    let what = if let Some(own) = own.filter(|own| *own != ticket.network) {
        format!("the ticket is for mesh {}, and this directory belongs to mesh {}", ticket.network.short(), own.short())
    } else if ticket.is_expired(now_ms) || own.is_none() && invited_until.is_some_and(|until| until < now_ms) {
        "the ticket is no longer valid".into()
    } else {
        return None;
    };
    let remedy = "Ask for a new `starling ticket`, or join with another --data directory.";
    Some(Finding::new(Fault::Ticket, what, "the node will not start with it", remedy))
}

/// One that answers is enough: the others may be switched off.
fn judge_known(dialled: &[Dialled]) -> Outcome {
    let reached = dialled.iter().filter(|d| d.is_reached).count();
    if reached > 0 {
        return Outcome::Fine(format!("known nodes that respond: {reached} of {}", dialled.len()));
    }
    let failures: Vec<Unreached> = dialled.iter().flat_map(|d| d.failures.clone()).collect();
    let mut causes: Vec<String> = failures.iter().map(cause).collect();
    causes.dedup();
    if causes.is_empty() {
        // A silent address would have failed by now.
        let why = "the dials neither failed nor finished in time, as on a very slow link; `starling join` waits longer";
        return Outcome::NotMeasured(why.into());
    }
    let remedy =
        advice_for_private(&failures, &[]).map_or_else(|| remedy(failures.iter()).into(), |why| sentence(&why));
    let what = format!("{NONE_RESPONDS}: {}", causes.join("; "));
    Outcome::Fault(Finding::new(Fault::Unreachable, what, "this node would wait alone", remedy))
}

/// `text` with a capital, as a remedy. It may end with a command, so it gets no full stop.
fn sentence(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).collect()
}

fn cause(failure: &Unreached) -> String {
    format!("{}: {}", failure.address, failure.error)
}

/// What helps, by the cause that a dial gave.
fn remedy<'a>(failures: impl Iterator<Item = &'a Unreached>) -> &'static str {
    let kinds: Vec<DialFailure> = failures.map(|failure| failure.kind).collect();
    if kinds.contains(&DialFailure::OtherMesh) || kinds.contains(&DialFailure::OtherNode) {
        "Another node has this address by now: ask for a new `starling ticket`."
    } else if kinds.contains(&DialFailure::Certificate) {
        "Ask the tunnel's operator for a valid certificate, or name the file of its authority in SSL_CERT_FILE."
    } else if kinds.contains(&DialFailure::Tunnel) {
        "The tunnel has to pass WebSockets on, without a login page, to a running node's --listen address with /ws."
    } else if kinds.contains(&DialFailure::Proxy) {
        "Check the URL in https_proxy. Many proxies connect only to port 443, so a member has to listen there."
    } else if kinds.contains(&DialFailure::Refused) {
        "Start a node there, or ask for a new `starling ticket` if it has moved."
    } else if kinds.contains(&DialFailure::OtherVersion) {
        "Update the older node."
    } else {
        "Check that the machine is on and that firewalls allow its port. If this network has a proxy, set https_proxy."
    }
}

/// Peers for which something may wait, with their addresses and causes.
fn missed(node: &Node) -> BTreeMap<String, Vec<Unreached>> {
    let mut missed: BTreeMap<String, Vec<Unreached>> = BTreeMap::new();
    for report in node.core.missed() {
        missed.entry(report.peer.short()).or_default().push(report);
    }
    missed
}

fn judge_missed(missed: &BTreeMap<String, Vec<Unreached>>, live: usize) -> Vec<Outcome> {
    let fault = |(peer, failures): (&String, &Vec<Unreached>)| {
        let causes = failures.iter().map(cause).collect::<Vec<_>>().join("; ");
        let what = format!("{peer} cannot be reached at {causes}");
        Outcome::Fault(Finding::new(
            Fault::Unreachable,
            what,
            "data that only that node stores is unavailable",
            remedy(failures.iter()),
        ))
    };
    match (missed.is_empty(), live) {
        (true, 0 | 1) => vec![Outcome::Fine("this is the mesh's only node".into())],
        (true, live) => vec![Outcome::Fine(format!("{} of the mesh, and none is missing", count(live as u64, "node")))],
        (false, _) => missed.iter().map(fault).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::target::tests::target;
    use super::super::tests::ids;
    use super::*;
    use starling_api::data_dir::MeshFile;
    use starling_bootstrap::Identity;
    use starling_mesh::{Mesh, MeshConfig};
    use starling_transport::Transport;
    use std::sync::Arc;

    async fn mesh_of(network: Hash) -> Arc<Mesh> {
        Mesh::start(MeshConfig::new(Identity::generate(), network)).await.unwrap()
    }

    #[tokio::test]
    async fn one_known_node_that_answers_is_enough_and_causes_are_told() {
        let (_folder, target, _) = target(&[]);
        let network = Hash::of(b"mesh");
        let there = mesh_of(network).await;
        let gone = (NodeId(Identity::generate().node_id().0), vec!["/ip4/127.0.0.1/tcp/1".to_owned()]);
        let file = |network, nodes| MeshFile {
            network,
            nodes,
            trusted: None,
            credential: None,
            interim: None,
            has_models: false,
        };
        target.data.write_mesh(&file(network, vec![gone.clone(), (there.local(), there.addresses())])).unwrap();
        assert_eq!(ids(&look(&target).await), [""; 0]);
        target.data.write_mesh(&file(network, vec![gone])).unwrap();
        let found = look(&target).await;
        assert_eq!(ids(&found), ["unreachable"]);
        assert!(format!("{found:?}").contains("/ip4/127.0.0.1/tcp/1: connection refused"), "{found:?}");
        target.data.write_mesh(&file(Hash::of(b"other"), vec![(there.local(), there.addresses())])).unwrap();
        let found = format!("{:?}", look(&target).await);
        assert!(found.contains("other mesh") && found.contains("ask for a new `starling ticket`"), "{found}");
        there.shutdown().await;
    }

    #[tokio::test]
    async fn a_ticket_is_tried_before_it_is_used() {
        let (_folder, mut target, _) = target(&[]);
        let there = mesh_of(Hash::of(b"mesh")).await;
        let mut ticket = Ticket {
            mesh: "m".into(),
            network: Hash::of(b"mesh"),
            nodes: vec![(there.local(), there.addresses())],
            expires_ms: None,
            trusted: Vec::new(),
            invite: None,
        };
        target.ticket = Some(Arc::new(ticket.clone()));
        assert_eq!(ids(&look(&target).await), [""; 0]);
        ticket.expires_ms = Some(1);
        target.ticket = Some(Arc::new(ticket.clone()));
        assert_eq!(ids(&look(&target).await), ["ticket"]);
        assert!(judge_ticket(&ticket, Some(Hash::of(b"other")), 0).unwrap().what.contains("belongs to mesh"));
        there.shutdown().await;
    }

    #[test]
    fn each_missed_peer_is_one_fault() {
        let failure = |address: &str, error: &str, kind| {
            let (address, error, at) = (address.into(), error.into(), starling_protocol::Timestamp(0));
            Unreached { peer: NodeId([1; 32]), address, error, at, since: at, kind }
        };
        let (refused, timeout) =
            (failure("/y", "refused", DialFailure::Refused), failure("/z", "timeout", DialFailure::Timeout));
        let missed = [("a1".to_owned(), vec![timeout.clone()]), ("b2".to_owned(), vec![refused, timeout])];
        let found = judge_missed(&missed.into(), 3);
        assert_eq!(ids(&found), ["unreachable"; 2]);
        assert!(format!("{found:?}").contains("b2 cannot be reached at /y: refused; /z: timeout"), "{found:?}");
    }
}
