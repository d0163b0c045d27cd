//! `--external`: addresses at which others reach the node, where it cannot know them itself: a router that forwards a
//! port, a tunnel, or a cloud whose machines have an address that is on none of their interfaces.

use anyhow::{Context, bail, ensure};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use starling_mesh::{Reach, is_relayed, is_tcp, is_tunnelled};
use std::net::IpAddr;

const EXPECTED: &str = "expected HOST:PORT such as 203.0.113.7:4001 or home.example.org:4001, a tunnel's https:// URL, \
                        or a multiaddr such as /ip4/203.0.113.7/udp/4001/quic-v1";

/// An address of `--external`, checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct External {
    /// Its one address, or both of a host and port: QUIC and TCP.
    addresses: Vec<Multiaddr>,
    port: u16,
}

impl External {
    /// Reads a host with a port, a tunnel's URL, or a multiaddr.
    ///
    /// # Errors
    /// Names the option, what was expected and what came.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        // The address goes into tickets and records, and a password must not even reach the log.
        ensure!(
            !text.contains('@'),
            "--external: expected an address without a user or a password, since it is published"
        );
        Self::read(text).with_context(|| format!("--external {text}"))
    }

    fn read(text: &str) -> anyhow::Result<Self> {
        let text = text.trim();
        if text.starts_with('/') {
            let address: Multiaddr = text.parse().ok().context(EXPECTED)?;
            return Self::of_multiaddr(&address);
        }
        if text.contains("://") {
            return Self::of_url(text);
        }
        let (host, port) = text.rsplit_once(':').filter(|(host, _)| !host.is_empty()).context(EXPECTED)?;
        let port: u16 = port.parse().ok().filter(|port| *port > 0).context(EXPECTED)?;
        let host = host_of(host)?;
        ensure_reachable(&host)?;
        let quic = host.clone().with(Protocol::Udp(port)).with(Protocol::QuicV1);
        Ok(Self { addresses: vec![quic, host.with(Protocol::Tcp(port))], port })
    }

    fn of_url(text: &str) -> anyhow::Result<Self> {
        let url =
            reqwest::Url::parse(text).ok().filter(|url| matches!(url.scheme(), "https" | "wss")).context(EXPECTED)?;
        ensure!(url.query().is_none(), "expected a URL without a query");
        let host = host_of(url.host_str().context(EXPECTED)?)?.with(Protocol::Tcp(url.port().unwrap_or(443)));
        Self::of_multiaddr(&host.with(Protocol::Tls).with(Protocol::Ws(url.path().into())))
    }

    fn of_multiaddr(address: &Multiaddr) -> anyhow::Result<Self> {
        ensure!(!is_relayed(address), "it leads through a relay; a node finds its relays by itself");
        ensure_reachable(address)?;
        // `starling ticket` and logs show addresses with the node's own id at the end.
        let parts: Vec<Protocol<'_>> = address.iter().filter(|part| !matches!(part, Protocol::P2p(_))).collect();
        let port = match parts[..] {
            [_, Protocol::Udp(port), Protocol::QuicV1]
            | [_, Protocol::Tcp(port)]
            | [_, Protocol::Tcp(port), Protocol::Ws(_) | Protocol::Wss(_)]
            | [_, Protocol::Tcp(port), Protocol::Tls, Protocol::Ws(_)]
                if port > 0 =>
            {
                port
            }
            _ => bail!("{EXPECTED}"),
        };
        Ok(Self { addresses: vec![parts.into_iter().collect()], port })
    }

    /// The port that others dial.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Whether it is the address of a tunnel, which leads to a WebSocket.
    #[must_use]
    pub fn is_tunnel(&self) -> bool {
        self.addresses.iter().any(is_tunnelled)
    }

    /// The addresses to tell others, by a transport on which the node listens.
    pub fn addresses<'a>(&'a self, listen: &'a [Multiaddr]) -> impl Iterator<Item = Multiaddr> + 'a {
        let transport = |a: &Multiaddr| (is_tcp(a), is_tunnelled(a));
        let is_heard = move |a: &Multiaddr| listen.iter().any(|l| transport(l) == transport(a));
        self.addresses.iter().filter(move |a| self.addresses.len() == 1 || is_heard(a)).cloned()
    }
}

fn host_of(host: &str) -> anyhow::Result<Multiaddr> {
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    match host.parse::<IpAddr>() {
        Ok(ip) => Ok(ip.into()),
        Err(_) if is_name(host) => Ok(Protocol::Dns(host.into()).into()),
        Err(_) => bail!("{EXPECTED}"),
    }
}

/// Refuses hosts that mean another machine to whoever dials them.
fn ensure_reachable(address: &Multiaddr) -> anyhow::Result<()> {
    let host = address.iter().next();
    let is_host = matches!(
        host,
        Some(Protocol::Ip4(_) | Protocol::Ip6(_) | Protocol::Dns(_) | Protocol::Dns4(_) | Protocol::Dns6(_))
    );
    ensure!(is_host, "{EXPECTED}");
    let is_any = match host {
        Some(Protocol::Ip4(ip)) => ip.is_unspecified(),
        Some(Protocol::Ip6(ip)) => ip.is_unspecified(),
        _ => false,
    };
    ensure!(!is_any, "it stands for all addresses of this machine; expected the one that others dial");
    ensure!(Reach::of(address) > Reach::Machine, "only this machine reaches it; expected the address that others dial");
    Ok(())
}

fn is_name(host: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.len() <= 63 && label.chars().all(|c| c.is_alphanumeric() || c == '-' || c == '_')
    };
    host.len() <= 253 && host.trim_end_matches('.').split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(external: &str, listen: &[&str]) -> Vec<String> {
        let listen: Vec<Multiaddr> = listen.iter().map(|a| a.parse().unwrap()).collect();
        External::parse(external).unwrap().addresses(&listen).map(|a| a.to_string()).collect()
    }

    #[test]
    fn a_host_with_a_port_stands_for_what_the_node_listens_on() {
        let both = ["/ip4/0.0.0.0/udp/4001/quic-v1", "/ip4/0.0.0.0/tcp/4001"];
        for (given, addresses) in [
            ("203.0.113.7:4001", ["/ip4/203.0.113.7/udp/4001/quic-v1", "/ip4/203.0.113.7/tcp/4001"]),
            ("home.example.org:7", ["/dns/home.example.org/udp/7/quic-v1", "/dns/home.example.org/tcp/7"]),
            ("[2a00:1450::1]:4001", ["/ip6/2a00:1450::1/udp/4001/quic-v1", "/ip6/2a00:1450::1/tcp/4001"]),
        ] {
            assert_eq!(texts(given, &both), addresses);
            assert_eq!(texts(given, &both[1..]), addresses[1..], "it listens on TCP alone");
        }
        let own = "/ip4/203.0.113.7/tcp/4001/p2p/12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN";
        assert_eq!(texts(own, &both), ["/ip4/203.0.113.7/tcp/4001"], "a multiaddr stands for itself");
    }

    #[test]
    fn a_tunnel_is_named_by_its_url_or_its_multiaddr_and_never_with_a_password() {
        let listen = ["/ip4/127.0.0.1/tcp/4002/ws"];
        for given in ["https://a.example", "wss://a.example:443/", "/dns/a.example/tcp/443/tls/ws"] {
            assert_eq!(texts(given, &listen), ["/dns/a.example/tcp/443/tls/ws"]);
        }
        assert_eq!(texts("https://a.example:8443/mesh", &listen), ["/dns/a.example/tcp/8443/tls/x-parity-ws/%2Fmesh"]);
        let error = format!("{:#}", External::parse("https://ann:secret@a.example").unwrap_err());
        assert!(error.contains("without a user or a password") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn a_refused_address_says_why() {
        for (given, why) in [
            ("203.0.113.7", "expected HOST:PORT"),
            ("203.0.113.7:0", "expected HOST:PORT"),
            ("203.0.113.7:http", "expected HOST:PORT"),
            (":4001", "expected HOST:PORT"),
            ("ftp://home.example.org:4001", "expected HOST:PORT"),
            ("https://home.example.org/?key=1", "without a query"),
            ("/ip4/203.0.113.7", "expected HOST:PORT"),
            ("/ip4/203.0.113.7/udp/4001", "or a multiaddr such as"),
            ("/ip4/300.0.113.7/tcp/1", "or a multiaddr such as"),
            ("127.0.0.1:4001", "only this machine reaches it"),
            ("localhost:4001", "only this machine reaches it"),
            ("0.0.0.0:4001", "it stands for all addresses of this machine"),
            ("/ip6/::/tcp/4001", "it stands for all addresses of this machine"),
            (
                "/ip4/203.0.113.7/tcp/1/p2p/12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN/p2p-circuit",
                "a node finds its relays by itself",
            ),
        ] {
            let error = format!("{:#}", External::parse(given).unwrap_err());
            assert!(error.starts_with(&format!("--external {given}: ")) && error.contains(why), "{error}");
        }
    }
}
