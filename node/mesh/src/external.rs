//! Whether the addresses of `--external` work. The operator may have named a wrong port, and a home's address changes.

use crate::reach::{Reach, ip_of};
use libp2p::Multiaddr;
use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// A member that came through a relay dials the external addresses at once, and has given up by this time.
const TRIED_WITHIN: Duration = Duration::from_secs(10);

/// A sign that nobody can dial this node at its external address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalFault {
    /// No member has come in, and members see this node's packets come from another IP address.
    SeenElsewhere { external: Multiaddr, seen: IpAddr },
    /// A member had to come through a relay, and none has come in directly.
    OnlyRelayed { external: Multiaddr },
}

impl fmt::Display for ExternalFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SeenElsewhere { external, seen } => {
                write!(f, "members see this node at {seen}, and none has reached it at {external} of --external")
            }
            Self::OnlyRelayed { external } => {
                write!(f, "members reach this node through a relay, but not at {external} of --external")
            }
        }
    }
}

/// What this node has learned about its external addresses.
#[derive(Debug, Default)]
pub(crate) struct ExternalAddresses {
    addresses: Vec<Multiaddr>,
    /// Whether a member has dialled one of them since this node's IP address last changed.
    is_reached: bool,
    /// The IPv4 address from which this node's packets come.
    seen: Option<IpAddr>,
    first_relayed_at: Option<Instant>,
}

impl ExternalAddresses {
    /// Private addresses are left out, since no member outside could confirm them.
    pub(crate) fn new(external: &[Multiaddr]) -> Self {
        let addresses = external.iter().filter(|address| Reach::of(address) == Reach::Outside).cloned().collect();
        Self { addresses, ..Self::default() }
    }

    pub(crate) fn addresses(&self) -> &[Multiaddr] {
        &self.addresses
    }

    pub(crate) fn on_dialled_at(&mut self, address: &Multiaddr) {
        self.is_reached |= self.addresses.contains(address);
    }

    pub(crate) fn on_came_through_relay(&mut self, now: Instant) {
        self.first_relayed_at.get_or_insert(now);
    }

    /// Takes the address from which a member saw this node's dial come. Returns whether the IP address has changed.
    pub(crate) fn on_seen_at(&mut self, address: &Multiaddr) -> bool {
        // A machine has several IPv6 addresses, and sends from temporary ones.
        let Some(ip) = ip_of(address).filter(|ip| ip.is_ipv4() && Reach::of_ip(*ip) == Reach::Outside) else {
            return false;
        };
        let named = self.addresses.iter().filter_map(ip_of).find(IpAddr::is_ipv4);
        let has_changed = self.seen.replace(ip).or(named).is_some_and(|before| before != ip);
        if has_changed {
            (self.is_reached, self.first_relayed_at) = (false, None);
        }
        has_changed
    }

    pub(crate) fn fault(&self, now: Instant) -> Option<ExternalFault> {
        let external = self.addresses.first().filter(|_| !self.is_reached)?.clone();
        let could_be_at = |seen| self.addresses.iter().all(|it| ip_of(it).is_none_or(|ip| ip == seen || ip.is_ipv6()));
        if let Some(seen) = self.seen.filter(|seen| !could_be_at(*seen)) {
            return Some(ExternalFault::SeenElsewhere { external, seen });
        }
        let has_tried = self.first_relayed_at.is_some_and(|at| now.saturating_duration_since(at) >= TRIED_WITHIN);
        has_tried.then_some(ExternalFault::OnlyRelayed { external })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: &str) -> Multiaddr {
        format!("{host}/tcp/4001").parse().unwrap()
    }

    #[test]
    fn a_changed_address_is_reported_unless_a_name_can_follow_it() {
        let (old, new, now) = (at("/ip4/1.2.3.4"), at("/ip4/1.2.3.5"), Instant::now());
        let mut numeric = ExternalAddresses::new(std::slice::from_ref(&old));
        numeric.on_dialled_at(&old);
        assert!(!numeric.on_seen_at(&old) && !numeric.on_seen_at(&at("/ip4/192.168.0.2")));
        assert!(numeric.on_seen_at(&new));
        let expected =
            "members see this node at 1.2.3.5, and none has reached it at /ip4/1.2.3.4/tcp/4001 of --external";
        assert_eq!(numeric.fault(now).unwrap().to_string(), expected);
        numeric.on_dialled_at(&old);
        assert!(!numeric.on_seen_at(&new) && numeric.fault(now).is_none(), "a container may send from another address");

        let mut named = ExternalAddresses::new(&[at("/dns/home.example.org")]);
        assert!(!named.on_seen_at(&old) && named.on_seen_at(&new) && named.fault(now).is_none());
    }

    #[test]
    fn a_port_that_members_bypass_is_reported() {
        let (external, now) = (at("/ip4/1.2.3.4"), Instant::now());
        let mut state = ExternalAddresses::new(std::slice::from_ref(&external));
        state.on_came_through_relay(now);
        assert_eq!(state.fault(now), None);
        assert_eq!(state.fault(now + TRIED_WITHIN), Some(ExternalFault::OnlyRelayed { external: external.clone() }));
        state.on_dialled_at(&external);
        assert_eq!(state.fault(now + TRIED_WITHIN), None);
    }
}
