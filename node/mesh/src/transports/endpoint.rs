//! The host, port and tunnel of an address that is dialled over TCP.

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// A name, or an IP address without brackets.
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) tunnel: Option<Tunnel>,
}

/// A web server that passes WebSockets on to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tunnel {
    pub(super) has_tls: bool,
    pub(super) path: String,
}

impl Endpoint {
    /// `None` for QUIC and relays, and for a name or path that would break out of its line in an HTTP request.
    pub(super) fn of(address: &Multiaddr) -> Option<Self> {
        let mut parts: Vec<Protocol<'_>> = address.iter().collect();
        parts.pop_if(|part| matches!(part, Protocol::P2p(_)));
        let [host, Protocol::Tcp(port), rest @ ..] = &parts[..] else { return None };
        let is_word = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
        let host = match host {
            Protocol::Ip4(ip) => ip.to_string(),
            Protocol::Ip6(ip) => ip.to_string(),
            Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name) if is_word(name) => name.to_string(),
            _ => return None,
        };
        let tunnel = match rest {
            [] => None,
            [Protocol::Ws(path)] if is_word(path) => Some(Tunnel { has_tls: false, path: path.to_string() }),
            [Protocol::Tls, Protocol::Ws(path)] | [Protocol::Wss(path)] if is_word(path) => {
                Some(Tunnel { has_tls: true, path: path.to_string() })
            }
            _ => return None,
        };
        Some(Self { host, port: *port, tunnel })
    }
}

/// `HOST:PORT`, as in a URL.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_over_tcp_have_an_endpoint() {
        let of = |text: &str| Endpoint::of(&text.parse().unwrap()).map(|it| (it.to_string(), it.tunnel));
        let tunnel = |has_tls, path: &str| Some(Tunnel { has_tls, path: path.into() });
        let peer = "/p2p/12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN";
        assert_eq!(of(&format!("/ip6/::1/tcp/1{peer}")), Some(("[::1]:1".into(), None)));
        assert_eq!(of("/dns/a.example/tcp/443/tls/ws"), Some(("a.example:443".into(), tunnel(true, "/"))));
        assert_eq!(of("/ip4/1.2.3.4/tcp/80/x-parity-ws/%2Fa"), Some(("1.2.3.4:80".into(), tunnel(false, "/a"))));
        for other in [
            "/ip4/1.2.3.4/udp/1/quic-v1",
            &format!("/ip4/1.2.3.4/tcp/1{peer}/p2p-circuit"),
            "/dns/a\r\nb/tcp/1",
            "/ip4/1.2.3.4/tcp/80/x-parity-ws/%2F%0D%0Ab",
        ] {
            assert_eq!(of(other), None, "{other}");
        }
    }
}
