//! The ports on which the node listens, and whether the way to others lets QUIC through.

use super::dialling::{Dialled, dial};
use super::target::Target;
use libp2p::Multiaddr;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_bootstrap::Identity;
use starling_bootstrap::ticket::parse_address;
use starling_daemon::config::listening;
use starling_daemon::node::Node;
use starling_machine::remedy::{OPEN_FIREWALL, for_port};
use starling_mesh::{MeshConfig, MeshError};
use starling_protocol::words::count;
use starling_protocol::{Hash, NodeId};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::timeout;

/// Ports that may be taken at once; a node has four addresses at most by default.
const TAKEN_MAX: usize = 8;
/// Peers that are dialled over QUIC, and for how long.
const PEERS_MAX: usize = 3;
const DIAL_LIMIT: Duration = Duration::from_secs(2);
const CLOSE_LIMIT: Duration = Duration::from_millis(300);

/// An address that cannot be listened on.
#[derive(Debug, PartialEq, Eq)]
struct Refused {
    address: String,
    /// The option that names another one.
    option: &'static str,
    why: String,
    is_in_use: bool,
}

pub(super) async fn look(target: &Target) -> Vec<Outcome> {
    match &target.node {
        Some(node) => judge_udp(udp(node).await),
        None => judge_ports(&refused(target).await),
    }
}

/// Listens for a moment where the node will.
async fn refused(target: &Target) -> Vec<Refused> {
    let mut refused = Vec::new();
    let http = target.settings.http.listen;
    if let Err(e) = TcpListener::bind(http).await {
        refused.push(Refused {
            address: http.to_string(),
            option: "--http",
            why: format!("{e}{}", for_port(&e)),
            is_in_use: e.kind() == std::io::ErrorKind::AddrInUse,
        });
    }
    let (mut asked, external) = (target.settings.listen.clone(), &target.settings.external);
    if asked.is_empty() && external.is_empty() {
        // A start takes other ports than those of the last run if it has to. Then tickets that name these lead nowhere.
        asked = target.data.listened().iter().filter_map(|address| address.parse().ok()).collect();
        if asked.is_empty() {
            return refused;
        }
    }
    for _ in 0..TAKEN_MAX {
        let config = MeshConfig { nat: Some(false), ..MeshConfig::new(Identity::generate(), Hash::default()) };
        let error = match listening::start(&target.data, &asked, external, config).await {
            Ok(mesh) => {
                let _closed = timeout(CLOSE_LIMIT, mesh.shutdown()).await;
                break;
            }
            Err(error) => error,
        };
        let Some(MeshError::Listen { address, reason, is_in_use }) = error.downcast_ref() else {
            refused.push(Refused {
                address: "its addresses".into(),
                option: "--listen",
                why: format!("{error:#}"),
                is_in_use: false,
            });
            break;
        };
        refused.push(Refused {
            address: address.to_string(),
            option: "--listen",
            why: reason.clone(),
            is_in_use: *is_in_use,
        });
        let before = asked.len();
        asked.retain(|a| a != address);
        if asked.is_empty() || asked.len() == before {
            break;
        }
    }
    refused
}

fn judge_ports(refused: &[Refused]) -> Vec<Outcome> {
    let fault = |Refused { address, option, why, is_in_use }: &Refused| {
        let (fault, remedy) = match is_in_use {
            true => (Fault::PortTaken, format!("Stop the program that uses it, or start with another {option}.")),
            false => (Fault::PortRefused, format!("Start with another {option}.")),
        };
        let effect = match option == &"--http" {
            true => "the node will not start",
            false => "the node will not start there, and tickets that name it lead nowhere",
        };
        Outcome::Fault(Finding::new(fault, format!("this node cannot listen on {address}: {why}"), effect, remedy))
    };
    match refused {
        [] => vec![Outcome::Fine("all of the node's ports are free".into())],
        _ => refused.iter().map(fault).collect(),
    }
}

/// What is known of QUIC on the way to others.
#[derive(Debug)]
enum Udp {
    /// A connection uses it.
    Works,
    /// Nobody who is connected listens on it.
    NotUsed,
    NotMeasured(String),
    /// Peers that are connected over TCP, dialled by QUIC.
    Tried(Vec<Dialled>),
}

async fn udp(node: &Node) -> Udp {
    let is_quic = |address: &str| address.contains("/quic-v1") && !address.contains("/p2p-circuit");
    let lines: Vec<_> = node.mesh.lines().into_iter().filter(|line| !line.is_relayed).collect();
    if lines.iter().any(|line| is_quic(&line.address)) {
        return Udp::Works;
    }
    let quic = |peer: NodeId| -> Option<(NodeId, Vec<Multiaddr>)> {
        let known = node.core.membership().of_record(peer, |record| record.addresses.clone())?;
        let parsed = known.iter().filter(|a| is_quic(a)).filter_map(|a| parse_address(peer, a).ok());
        Some((peer, parsed.collect())).filter(|(_, addresses): &(_, Vec<_>)| !addresses.is_empty())
    };
    // Only where this node dialled over TCP can it be said that nothing else is in the way.
    let dialled = lines.iter().filter(|line| line.is_dialled);
    let peers: Vec<_> = dialled.filter_map(|line| quic(line.peer)).take(PEERS_MAX).collect();
    if peers.is_empty() {
        return Udp::NotUsed;
    }
    match dial(node.network, peers, DIAL_LIMIT).await {
        Ok(tried) => Udp::Tried(tried),
        Err(why) => Udp::NotMeasured(why),
    }
}

fn judge_udp(udp: Udp) -> Vec<Outcome> {
    let tried = match udp {
        Udp::Works => return vec![Outcome::Fine("QUIC and TCP reach other members".into())],
        Udp::NotUsed => return vec![Outcome::Fine("no member that this node reaches listens on QUIC".into())],
        Udp::NotMeasured(why) => return vec![Outcome::NotMeasured(why)],
        Udp::Tried(tried) => tried,
    };
    if tried.iter().any(|dialled| dialled.is_reached) {
        return vec![Outcome::Fine("QUIC and TCP reach other members".into())];
    }
    let what = format!(
        "{} can be reached over TCP and not over QUIC: UDP is dropped on the way",
        count(tried.len() as u64, "member")
    );
    vec![Outcome::Fault(Finding::new(
        Fault::UdpDropped,
        what,
        "nodes behind home routers cannot connect directly, and packet loss stalls all traffic",
        format!("Let the node's UDP port through the firewalls, here and there: {OPEN_FIREWALL}."),
    ))]
}

#[cfg(test)]
mod tests {
    use super::super::target::tests::target;
    use super::super::tests::ids;
    use super::*;
    use std::net::TcpListener as Taken;

    #[tokio::test]
    async fn each_port_that_another_program_has_is_named_with_its_option() {
        let taken = [(); 3].map(|()| Taken::bind("127.0.0.1:0").unwrap());
        let [http, first, second] = taken.each_ref().map(|t| t.local_addr().unwrap());
        let listen = [first, second].map(|at| format!("/ip4/127.0.0.1/tcp/{}", at.port()));
        let options = [
            "--http",
            &http.to_string(),
            "--listen",
            &listen[0],
            "--listen",
            &listen[1],
            "--listen",
            "/ip4/127.0.0.1/tcp/0",
        ];
        let (_folder, target, _) = target(&options);
        let found = look(&target).await;
        assert_eq!(ids(&found), ["port-taken"; 3], "{found:?}");
        for named in [&http.to_string(), &listen[0], &listen[1]] {
            assert!(format!("{found:?}").contains(named.as_str()), "{found:?}");
        }
        drop(taken);
        assert_eq!(ids(&look(&target).await), [""; 0]);
    }

    #[tokio::test]
    async fn a_port_of_the_last_run_counts_and_is_not_replaced() {
        let (_folder, target, _) = target(&["--http", "127.0.0.1:0"]);
        let taken = Taken::bind("127.0.0.1:0").unwrap();
        let kept = [format!("/ip4/127.0.0.1/tcp/{}", taken.local_addr().unwrap().port())];
        target.data.write_listened(&kept).unwrap();
        assert_eq!(ids(&look(&target).await), ["port-taken"]);
        assert_eq!(target.data.listened(), kept);
    }

    #[tokio::test]
    async fn an_address_of_another_machine_is_no_taken_port() {
        let (_folder, target, _) = target(&["--http", "127.0.0.1:0", "--listen", "/ip4/203.0.113.7/tcp/4001"]);
        assert_eq!(ids(&look(&target).await), ["port-refused"]);
    }

    #[test]
    fn udp_is_dropped_if_no_peer_answers_over_quic() {
        let dialled = |is_reached| Dialled { peer: NodeId([1; 32]), is_reached, failures: Vec::new() };
        assert_eq!(ids(&judge_udp(Udp::Tried(vec![dialled(false), dialled(false)]))), ["udp-dropped"]);
        assert_eq!(ids(&judge_udp(Udp::Tried(vec![dialled(false), dialled(true)]))), [""; 0]);
        assert_eq!(ids(&judge_udp(Udp::NotUsed)), [""; 0]);
    }
}
