//! The addresses on which the node listens: those of `--listen`, else those of its last run, so that old tickets stay
//! valid.

use crate::config::external::External;
use anyhow::{Context, anyhow};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use starling_api::BadInput;
use starling_api::data_dir::DataDir;
use starling_mesh::{Mesh, MeshConfig, MeshError, is_loopback, is_relayed, is_tcp, is_tunnelled};
use starling_protocol::NodeId;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, ToSocketAddrs, UdpSocket};
use std::sync::Arc;

/// Starts that are tried, each after one more port turned out to be taken.
const STARTS_MAX: usize = 8;
/// Ports that are tried until one is free for all protocols.
const PORTS_TRIED: usize = 16;

/// Parses `--listen`: a multiaddr. Sockets need an address, so a name is replaced by the address that it stands for.
///
/// # Errors
/// Names the option, what was expected and what came.
pub fn multiaddr(text: &str) -> anyhow::Result<Multiaddr> {
    let address: Multiaddr = text
        .parse()
        .with_context(|| format!("--listen {text}: expected a multiaddr such as /ip4/127.0.0.1/udp/0/quic-v1"))?;
    let mut parts = address.iter();
    let found = match parts.next() {
        Some(Protocol::Dns(name)) => address_of(&name, |_| true),
        Some(Protocol::Dns4(name)) => address_of(&name, IpAddr::is_ipv4),
        Some(Protocol::Dns6(name)) => address_of(&name, IpAddr::is_ipv6),
        _ => return Ok(address.clone()),
    };
    let found = found.with_context(|| format!("--listen {text}"))?;
    Ok(std::iter::once(Protocol::from(found)).chain(parts).collect())
}

/// The first address of a name that `fits`. `localhost` is 127.0.0.1 before `::1`, whatever the resolver says, as for
/// most other programs.
pub(crate) fn address_of(name: &str, fits: fn(&IpAddr) -> bool) -> anyhow::Result<IpAddr> {
    let found = if name.eq_ignore_ascii_case("localhost") {
        vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
    } else {
        let found = (name, 0).to_socket_addrs().with_context(|| format!("no address is known of {name}"))?;
        found.map(|address| address.ip()).collect()
    };
    found.into_iter().find(fits).with_context(|| format!("no such address is known of {name}"))
}

/// Starts the mesh. `asked` is `--listen`: the node listens on exactly these addresses, or fails. With `external` alone
/// it listens on the port that others dial. Without both it tries the ports of the last run; each that another program
/// has taken since is replaced by a new one, with a warning.
///
/// # Errors
/// When an address cannot be listened on, or the mesh cannot start otherwise.
pub async fn start(
    data: &DataDir,
    asked: &[Multiaddr],
    external: &[External],
    mut config: MeshConfig,
) -> anyhow::Result<Arc<Mesh>> {
    if external.iter().any(External::is_tunnel) && !asked.iter().any(is_tunnelled) {
        return Err(BadInput::wrap(anyhow!(
            "--external names a tunnel, which needs a WebSocket to forward to: add --listen /ip4/127.0.0.1/tcp/4002/ws"
        )));
    }
    match (asked, external.first()) {
        ([], None) => return start_where_it_was(data, config).await,
        ([], Some(first)) => config.listen = everywhere(first.port()),
        _ => config.listen = asked.to_vec(),
    }
    config.external = external.iter().flat_map(|e| e.addresses(&config.listen)).collect();
    Mesh::start(config).await.context("cannot start the mesh")
}

/// Starts the mesh on `config.listen` with the ports of the last run.
async fn start_where_it_was(data: &DataDir, mut config: MeshConfig) -> anyhow::Result<Arc<Mesh>> {
    config.listen = with_known_ports(&config.listen, &data.listened());
    let mut tries = STARTS_MAX;
    let mesh = loop {
        fill_ports(&mut config.listen);
        tries -= 1;
        match Mesh::start(config.clone()).await {
            Ok(mesh) => break mesh,
            Err(MeshError::Listen { address, reason, .. }) if tries > 0 => {
                tracing::warn!(%address, %reason, "the port of the last run is taken: tickets that name it lead elsewhere");
                forget_port(&mut config.listen, &address);
            }
            Err(error) => return Err(error).context("cannot start the mesh"),
        }
    };
    data.write_listened(&config.listen.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    Ok(mesh)
}

/// The default addresses of a node with one of its `peers` beyond this machine: peers can only ask it to serve or
/// replicate at an address that they reach.
#[must_use]
pub fn beyond_loopback(peers: &[(NodeId, Vec<Multiaddr>)]) -> Option<Vec<Multiaddr>> {
    peers.iter().flat_map(|(_, addresses)| addresses).any(|a| !is_loopback(a)).then(|| everywhere(0))
}

/// All addresses of this machine, over QUIC and TCP; without IPv6 where the system has none.
fn everywhere(port: u16) -> Vec<Multiaddr> {
    let has_v6 = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
    let hosts = [Some(IpAddr::from(Ipv4Addr::UNSPECIFIED)), has_v6.then_some(Ipv6Addr::UNSPECIFIED.into())];
    let both = |host: IpAddr| {
        let host = Multiaddr::from(host);
        [host.clone().with(Protocol::Udp(port)).with(Protocol::QuicV1), host.with(Protocol::Tcp(port))]
    };
    hosts.into_iter().flatten().flat_map(both).collect()
}

/// `defaults` with the ports from `known`: where two addresses differ by the port alone, or where the default stands for
/// all addresses.
fn with_known_ports(defaults: &[Multiaddr], known: &[String]) -> Vec<Multiaddr> {
    let known: Vec<Multiaddr> = known.iter().filter_map(|a| a.parse().ok()).filter(|a| !is_relayed(a)).collect();
    let port_for = |default: &Multiaddr| {
        let same = known.iter().find(|k| with_port(k, 0) == with_port(default, 0));
        let alike = || known.iter().find(|k| is_any_host(default) && is_tcp(k) == is_tcp(default));
        same.or_else(alike).and_then(port_of).unwrap_or(0)
    };
    defaults.iter().map(|default| with_port(default, port_for(default))).collect()
}

/// Gives one port to all addresses that have none: QUIC and TCP, IPv4 and IPv6. So one rule of a firewall or router
/// covers them. If no such port is found, the system chooses one for each.
fn fill_ports(listen: &mut [Multiaddr]) {
    let open: Vec<usize> = (0..listen.len()).filter(|i| port_of(&listen[*i]) == Some(0)).collect();
    let Some(first) = open.first().and_then(|i| host_of(&listen[*i])) else { return };
    let is_free = |i: &usize, port| match host_of(&listen[*i]) {
        Some(host) if is_tcp(&listen[*i]) => TcpListener::bind((host, port)).is_ok(),
        Some(host) => UdpSocket::bind((host, port)).is_ok(),
        None => false,
    };
    let found = (0..PORTS_TRIED).find_map(|_| {
        let port = TcpListener::bind((first, 0)).and_then(|listener| listener.local_addr()).ok()?.port();
        open.iter().all(|i| is_free(i, port)).then_some(port)
    });
    for i in open {
        listen[i] = with_port(&listen[i], found.unwrap_or(0));
    }
}

/// Takes the port from `address`, and from the other IP version's address with the same one.
fn forget_port(listen: &mut [Multiaddr], address: &Multiaddr) {
    for known in listen.iter_mut().filter(|l| is_tcp(l) == is_tcp(address) && port_of(l) == port_of(address)) {
        *known = with_port(known, 0);
    }
}

fn with_port(address: &Multiaddr, port: u16) -> Multiaddr {
    let replaced = |part| match part {
        Protocol::Tcp(_) => Protocol::Tcp(port),
        Protocol::Udp(_) => Protocol::Udp(port),
        other => other,
    };
    address.iter().map(replaced).collect()
}

fn port_of(address: &Multiaddr) -> Option<u16> {
    address.iter().find_map(|part| match part {
        Protocol::Tcp(port) | Protocol::Udp(port) => Some(port),
        _ => None,
    })
}

fn host_of(address: &Multiaddr) -> Option<IpAddr> {
    match address.iter().next() {
        Some(Protocol::Ip4(ip)) => Some(ip.into()),
        Some(Protocol::Ip6(ip)) => Some(ip.into()),
        _ => None,
    }
}

fn is_any_host(address: &Multiaddr) -> bool {
    host_of(address).is_some_and(|ip| ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_bootstrap::Identity;
    use starling_protocol::Hash;

    /// A configuration with two default addresses.
    fn config() -> MeshConfig {
        let listen = ["/ip4/127.0.0.1/udp/0/quic-v1", "/ip4/127.0.0.1/tcp/0"].map(|a| a.parse().unwrap()).to_vec();
        MeshConfig { listen, ..MeshConfig::new(Identity::from_seed([3; 32]), Hash::of(b"listening")) }
    }

    fn folder() -> (tempfile::TempDir, DataDir) {
        let folder = tempfile::tempdir().unwrap();
        let data = DataDir::open(Some(folder.path())).unwrap();
        (folder, data)
    }

    /// Starts and stops a mesh, and returns the addresses on which it listened.
    async fn listened(data: &DataDir, asked: &[Multiaddr]) -> Vec<String> {
        let mesh = start(data, asked, &[], config()).await.unwrap();
        let at = mesh.listening();
        mesh.shutdown().await;
        // quinn closes its socket a moment later, in a task of its own.
        let end = std::time::Instant::now() + std::time::Duration::from_secs(10);
        let port = |a: &String| a.trim_end_matches("/quic-v1").rsplit('/').next().unwrap().parse::<u16>().unwrap();
        for udp in at.iter().filter(|a| a.contains("/udp/")) {
            while UdpSocket::bind(("127.0.0.1", port(udp))).is_err() {
                assert!(std::time::Instant::now() < end, "{udp} is still taken");
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        }
        at
    }

    #[tokio::test]
    async fn a_node_listens_where_it_did_and_a_taken_port_is_replaced() {
        let (_folder, data) = folder();
        let first = listened(&data, &[]).await;
        assert_eq!(first.len(), 2, "{first:?}");
        assert_eq!(listened(&data, &[]).await, first);
        let tcp = first.iter().find(|a| a.contains("/tcp/")).unwrap();
        let port: u16 = tcp.rsplit('/').next().unwrap().parse().unwrap();
        let other = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let second = listened(&data, &[]).await;
        drop(other);
        assert!(!second.contains(tcp), "{second:?}");
        assert_eq!(
            second.iter().filter(|a| first.contains(a)).count(),
            1,
            "the other port stays: {first:?} {second:?}"
        );
        assert_eq!(listened(&data, &[]).await, second, "the new port is kept from now on");
    }

    #[tokio::test]
    async fn what_was_asked_for_wins_and_is_not_replaced() {
        let (_folder, data) = folder();
        let kept = listened(&data, &[]).await;
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken: Multiaddr = format!("/ip4/127.0.0.1/tcp/{}", other.local_addr().unwrap().port()).parse().unwrap();
        let error = start(&data, std::slice::from_ref(&taken), &[], config()).await.unwrap_err();
        assert!(format!("{error:#}").contains(&taken.to_string()), "{error:#}");
        drop(other);
        assert_eq!(listened(&data, std::slice::from_ref(&taken)).await, [taken.to_string()]);
        assert_eq!(listened(&data, &[]).await, kept, "what was asked for once is not kept");
    }

    #[test]
    fn who_joins_another_machine_can_be_reached_from_there() {
        let peers = |address: &str| vec![(NodeId([1; 32]), vec![address.parse().unwrap()])];
        for here in ["/ip4/127.0.0.1/tcp/1", "/ip6/::1/udp/1/quic-v1"] {
            assert_eq!(beyond_loopback(&peers(here)), None, "{here}");
        }
        for other in ["/ip4/10.0.0.7/tcp/1", "/dns/node.example/udp/1/quic-v1"] {
            let listen = beyond_loopback(&peers(other)).unwrap();
            let texts: Vec<String> = listen.iter().map(ToString::to_string).collect();
            let v4 = ["/ip4/0.0.0.0/udp/0/quic-v1", "/ip4/0.0.0.0/tcp/0"];
            let v6 = ["/ip6/::/udp/0/quic-v1", "/ip6/::/tcp/0"];
            assert!(texts == v4 || texts == [v4, v6].concat(), "{other}: {texts:?}");
        }
        assert_eq!(beyond_loopback(&[]), None);
    }

    #[test]
    fn all_protocols_share_a_port_which_the_next_run_takes_again() {
        let mut listen = everywhere(0);
        fill_ports(&mut listen);
        let port = port_of(&listen[0]).unwrap();
        assert!(port > 0 && listen.iter().all(|a| port_of(a) == Some(port)), "{listen:?}");
        let kept: Vec<String> = listen.iter().map(ToString::to_string).collect();
        assert_eq!(with_known_ports(&everywhere(0), &kept), listen);
        // Former releases wrote down the addresses of the network's devices, with a port for each protocol.
        let former = ["/ip4/10.0.0.7/tcp/11", "/ip4/10.0.0.7/udp/12/quic-v1"].map(str::to_owned);
        let ports: Vec<_> = with_known_ports(&everywhere(0), &former).iter().filter_map(port_of).collect();
        assert_eq!(ports[..2], [12, 11]);
        forget_port(&mut listen, &format!("/ip4/0.0.0.0/tcp/{port}").parse().unwrap());
        assert!(listen.iter().all(|a| port_of(a) == Some(if is_tcp(a) { 0 } else { port })), "{listen:?}");
    }

    #[tokio::test]
    async fn a_forwarded_port_is_listened_on_and_its_address_told() {
        let (_folder, data) = folder();
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let external = External::parse(&format!("203.0.113.7:{port}")).unwrap();
        let mesh = start(&data, &[], &[external], config()).await.unwrap();
        let reported = mesh.listening();
        mesh.shutdown().await;
        let outside = [format!("/ip4/203.0.113.7/udp/{port}/quic-v1"), format!("/ip4/203.0.113.7/tcp/{port}")];
        assert!(
            outside.iter().all(|a| reported[..2].contains(a)),
            "those that reach farthest come first: {reported:?}"
        );
        assert!(reported.iter().all(|a| a.contains(&format!("/{port}"))), "{reported:?}");
    }

    #[test]
    fn names_stand_for_addresses() {
        for (text, address) in [
            ("/dns/localhost/tcp/4001", "/ip4/127.0.0.1/tcp/4001"),
            ("/dns4/LocalHost/udp/0/quic-v1", "/ip4/127.0.0.1/udp/0/quic-v1"),
            ("/dns6/localhost/tcp/0", "/ip6/::1/tcp/0"),
            ("/ip4/0.0.0.0/tcp/0", "/ip4/0.0.0.0/tcp/0"),
        ] {
            assert_eq!(multiaddr(text).unwrap().to_string(), address);
        }
        let error = multiaddr("localhost:4001").unwrap_err().to_string();
        assert!(error.contains("--listen localhost:4001: expected a multiaddr"), "{error}");
    }

    #[tokio::test]
    async fn a_damaged_file_costs_the_ports_only() {
        let (folder, data) = folder();
        std::fs::write(folder.path().join("listen.json"), "[1, 2").unwrap();
        assert_eq!(listened(&data, &[]).await.len(), 2);
        std::fs::write(folder.path().join("listen.json"), "[\"nonsense\", \"/ip4/9.9.9.9/tcp/1\"]").unwrap();
        let at = listened(&data, &[]).await;
        assert!(at.len() == 2 && at.iter().all(|a| a.starts_with("/ip4/127.0.0.1/")), "{at:?}");
    }
}
