//! From where an address can be dialled.

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use starling_bootstrap::node_id_of;
use starling_protocol::NodeId;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// From where an address can be dialled, the nearest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reach {
    /// From this machine.
    Machine,
    /// From the local network, or from a provider's behind its own router.
    Network,
    /// From everywhere, unless a router or firewall is in the way.
    Outside,
}

impl Reach {
    /// The reach of an address by its first part; of one that leads through a relay, the relay's.
    #[must_use]
    pub fn of(address: &Multiaddr) -> Self {
        match address.iter().next() {
            Some(Protocol::Ip4(ip)) => Self::of_ip(ip.into()),
            Some(Protocol::Ip6(ip)) => Self::of_ip(ip.into()),
            Some(Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name) | Protocol::Dnsaddr(name))
                if name.eq_ignore_ascii_case("localhost") =>
            {
                Self::Machine
            }
            // Names are given to what others are to find.
            _ => Self::Outside,
        }
    }

    /// Where the other end of a connection is. Whoever comes through a tunnel seems to be on the tunnel's machine, and
    /// may be anywhere.
    #[must_use]
    pub(crate) fn of_remote(remote: &Multiaddr) -> Self {
        if is_tunnelled(remote) { Self::Outside } else { Self::of(remote) }
    }

    /// The reach of an IP address.
    #[must_use]
    pub fn of_ip(ip: IpAddr) -> Self {
        let (is_here, is_near) = match ip.to_canonical() {
            IpAddr::V4(ip) => (ip.is_loopback() || ip.is_unspecified(), is_near_v4(ip)),
            IpAddr::V6(ip) => (ip.is_loopback() || ip.is_unspecified(), is_near_v6(ip)),
        };
        match (is_here, is_near) {
            (true, _) => Self::Machine,
            (_, true) => Self::Network,
            _ => Self::Outside,
        }
    }
}

fn is_near_v4(ip: Ipv4Addr) -> bool {
    // Providers that have too few addresses give their customers one of 100.64.0.0/10 (RFC 6598).
    let is_shared = ip.octets()[0] == 100 && ip.octets()[1] & 0xc0 == 64;
    ip.is_private() || ip.is_link_local() || is_shared
}

fn is_near_v6(ip: Ipv6Addr) -> bool {
    ip.is_unique_local() || ip.is_unicast_link_local()
}

/// Whether an address can only be reached from this machine.
#[must_use]
pub fn is_loopback(address: &Multiaddr) -> bool {
    match address.iter().next() {
        Some(Protocol::Ip4(ip)) => ip.is_loopback(),
        Some(Protocol::Ip6(ip)) => ip.is_loopback(),
        _ => false,
    }
}

/// Whether an address works only with the name of a network device, which differs on each machine.
pub(crate) fn is_of_device(address: &Multiaddr) -> bool {
    matches!(address.iter().next(), Some(Protocol::Ip6(ip)) if ip.is_unicast_link_local())
}

/// Whether an address leads through a relay.
#[must_use]
pub fn is_relayed(address: &Multiaddr) -> bool {
    address.iter().any(|part| part == Protocol::P2pCircuit)
}

/// Whether an address is that of a WebSocket.
#[must_use]
pub fn is_tunnelled(address: &Multiaddr) -> bool {
    address.iter().any(|part| matches!(part, Protocol::Ws(_) | Protocol::Wss(_)))
}

/// Whether an address is dialled over TCP.
#[must_use]
pub fn is_tcp(address: &Multiaddr) -> bool {
    address.iter().any(|part| matches!(part, Protocol::Tcp(_)))
}

pub(crate) fn ip_of(address: &Multiaddr) -> Option<IpAddr> {
    match address.iter().next()? {
        Protocol::Ip4(ip) => Some(ip.into()),
        Protocol::Ip6(ip) => Some(ip.into()),
        _ => None,
    }
}

/// The relay of an address that leads through one, and the relay's own address.
#[must_use]
pub fn relay_of(address: &Multiaddr) -> Option<(NodeId, Multiaddr)> {
    let mut to_relay: Multiaddr = address.iter().take_while(|part| *part != Protocol::P2pCircuit).collect();
    match to_relay.pop()? {
        Protocol::P2p(peer) if is_relayed(address) => Some((node_id_of(&peer)?, to_relay)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_reaches_as_far_as_its_network() {
        for (address, reach) in [
            ("/ip4/127.0.0.1/tcp/1", Reach::Machine),
            ("/ip6/::1/udp/1/quic-v1", Reach::Machine),
            ("/dns/localhost/tcp/1", Reach::Machine),
            ("/ip4/192.168.1.5/tcp/1", Reach::Network),
            ("/ip4/172.17.0.1/tcp/1", Reach::Network),
            ("/ip4/100.64.0.1/tcp/1", Reach::Network),
            ("/ip4/100.128.0.1/tcp/1", Reach::Outside),
            ("/ip4/169.254.3.3/tcp/1", Reach::Network),
            ("/ip6/fe80::1/tcp/1", Reach::Network),
            ("/ip6/fd00::1/tcp/1", Reach::Network),
            ("/ip6/2a00:1450::1/tcp/1", Reach::Outside),
            ("/ip4/203.0.113.7/udp/4001/quic-v1", Reach::Outside),
            ("/dns/home.example.org/tcp/4001", Reach::Outside),
            (
                "/ip4/10.0.0.1/tcp/1/p2p/12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN/p2p-circuit",
                Reach::Network,
            ),
        ] {
            assert_eq!(Reach::of(&address.parse().unwrap()), reach, "{address}");
        }
    }
}
