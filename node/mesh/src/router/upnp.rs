//! Port mappings by UPnP's Internet Gateway Device. All of it blocks.

use super::{LIFETIME_SECONDS, UPNP_LIMIT, address_towards};
use igd_next::PortMappingProtocol::UDP;
use igd_next::{AddAnyPortError, AddPortError, Gateway, SearchOptions};
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::num::NonZeroU16;

/// The name of a mapping in the router's list.
const DESCRIPTION: &str = "starling";
/// The lifetime of a mapping that stays until it is removed.
const PERMANENT: u32 = 0;
/// Ports that are tried after the node's own, if that is taken and the router cannot choose one.
const NEXT_PORTS: u16 = 8;
/// Entries of the router's list that are searched for this node's mapping, a request each.
const ENTRIES_MAX: u32 = 64;

/// A port that a router forwards.
pub(super) struct Mapping {
    router: Gateway,
    inside: SocketAddrV4,
    outside: SocketAddrV4,
    lifetime_seconds: u32,
}

pub(super) fn find_router() -> Option<Gateway> {
    igd_next::search_gateway(SearchOptions { timeout: Some(UPNP_LIMIT / 2), ..SearchOptions::default() }).ok()
}

impl Mapping {
    /// Asks `router` to forward a port to `port`, the same number if it can.
    pub(super) fn ask(router: Gateway, port: NonZeroU16) -> Option<Self> {
        let SocketAddr::V4(at) = router.addr else { return None };
        let inside = SocketAddrV4::new(address_towards(*at.ip())?, port.get());
        let IpAddr::V4(ip) = router.get_external_ip().ok()? else { return None };
        let outside = SocketAddrV4::new(ip, port.get());
        let mut mapping = Self { router, inside, outside, lifetime_seconds: LIFETIME_SECONDS };
        let Err(error) = mapping.add() else { return Some(mapping) };
        tracing::debug!(%error, "the router does not forward the node's own port number by UPnP");
        // Without this action, the library would try twenty random ports, whatever the error.
        if mapping.router.control_schema.contains_key("AddAnyPortMapping") {
            let given = mapping.add_any().inspect_err(|error| tracing::debug!(%error, "nor any other")).ok()?;
            mapping.outside.set_port(given);
            return Some(mapping);
        }
        // The same ports in each run, so that a permanent mapping which a crash left behind is used again.
        let mut added = Err(error);
        for next in (1..=NEXT_PORTS).filter_map(|step| port.get().checked_add(step)) {
            if !matches!(added, Err(AddPortError::PortInUse)) {
                break;
            }
            mapping.outside.set_port(next);
            added = mapping.add();
        }
        added.ok().map(|()| mapping)
    }

    pub(super) fn outside(&self) -> SocketAddrV4 {
        self.outside
    }

    /// Makes the mapping again, and reads the router's present address.
    pub(super) fn renew(mut self) -> Option<Self> {
        self.add().inspect_err(|error| tracing::debug!(%error, "the port was not renewed")).ok()?;
        let IpAddr::V4(ip) = self.router.get_external_ip().ok()? else { return None };
        self.outside.set_ip(ip);
        Some(self)
    }

    pub(super) fn remove(self) -> Option<()> {
        self.router.remove_port(UDP, self.outside.port()).ok()
    }

    /// Asks for a limited lifetime first: some routers know only permanent mappings, and others refuse those.
    fn add(&mut self) -> Result<(), AddPortError> {
        match self.router.add_port(UDP, self.outside.port(), self.inside.into(), self.lifetime_seconds, DESCRIPTION) {
            Err(AddPortError::OnlyPermanentLeasesSupported) if self.lifetime_seconds != PERMANENT => {
                self.lifetime_seconds = PERMANENT;
                self.add()
            }
            // Some routers report a conflict with the very mapping that is asked for.
            Err(AddPortError::PortInUse) if self.is_listed() => Ok(()),
            added => added,
        }
    }

    fn add_any(&mut self) -> Result<u16, AddAnyPortError> {
        match self.router.add_any_port(UDP, self.inside.into(), self.lifetime_seconds, DESCRIPTION) {
            Err(AddAnyPortError::OnlyPermanentLeasesSupported) if self.lifetime_seconds != PERMANENT => {
                self.lifetime_seconds = PERMANENT;
                self.add_any()
            }
            added => added,
        }
    }

    /// Whether the router already forwards the outside port to this node.
    fn is_listed(&self) -> bool {
        let mut entries = (0..ENTRIES_MAX).map_while(|i| self.router.get_generic_port_mapping_entry(i).ok());
        entries.find(|entry| entry.protocol == UDP && entry.external_port == self.outside.port()).is_some_and(|entry| {
            entry.internal_port == self.inside.port() && entry.internal_client.parse() == Ok(*self.inside.ip())
        })
    }
}
