//! The router's port: asked for by PCP, NAT-PMP or UPnP, whichever the router knows, and given back at the end.
//!
//! It is asked for QUIC alone, since one way in is enough.

use crate::reach::Reach;
use crab_nat::{InternetProtocol, PortMapping, PortMappingOptions, PortMappingType, TimeoutConfig, natpmp};
use igd_next::{Gateway, PortMappingProtocol, SearchOptions};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::num::NonZeroU16;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// A port is given for two hours, as RFC 6886 recommends, and renewed after half of them.
const GIVEN_FOR_SECONDS: u32 = 7200;
const RENEW_AFTER: Duration = Duration::from_secs(3600);
/// A router that refused or was silent is asked again after this time: it may have been restarted, or replaced.
const AGAIN_AFTER: Duration = Duration::from_secs(60);
/// Limit for a router to answer by UPnP: it is searched for, and then asked three times.
const UPNP_LIMIT: Duration = Duration::from_secs(5);
/// Limit for the router to take its port back.
const GIVE_BACK_LIMIT: Duration = Duration::from_secs(2);
/// PCP and NAT-PMP are answered at once or never.
const PATIENCE: TimeoutConfig =
    TimeoutConfig { initial_timeout: Duration::from_millis(250), max_retries: 2, max_retry_timeout: None };

/// The ports of this node's listeners, each with the router's port that leads there.
#[derive(Debug, Default)]
pub(crate) struct RouterPorts(BTreeMap<NonZeroU16, ForwardedPort>);

#[derive(Debug)]
struct ForwardedPort {
    found: watch::Receiver<Option<SocketAddrV4>>,
    /// The address that others were told.
    reported: Option<Multiaddr>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

/// A change of this node's addresses at the router.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Given(Multiaddr),
    Taken(Multiaddr),
    /// The router itself has a private address: its provider has a router, too.
    Useless(Multiaddr),
}

impl RouterPorts {
    /// Asks the router for a port that leads to `address`, if that is one of QUIC in a private network.
    pub(crate) fn ask_for(&mut self, address: &Multiaddr) {
        let parts: Vec<_> = address.iter().collect();
        let [Protocol::Ip4(ip), Protocol::Udp(port), Protocol::QuicV1] = parts[..] else { return };
        let Some(port) = NonZeroU16::new(port).filter(|_| Reach::of_ip(ip.into()) == Reach::Network) else { return };
        self.0.entry(port).or_insert_with(|| {
            let ((tell, found), stop) = (watch::channel(None), CancellationToken::new());
            let task = tokio::spawn(keep(port, tell, stop.clone()));
            ForwardedPort { found, reported: None, stop, task }
        });
    }

    /// What has changed since the last call.
    pub(crate) fn changes(&mut self) -> Vec<Change> {
        let mut changes = Vec::new();
        for port in self.0.values_mut() {
            let found = port.found.borrow_and_update().map(multiaddr);
            if found != port.reported {
                changes.extend(port.reported.take().map(Change::Taken));
                changes.extend(found.clone().map(|address| match Reach::of(&address) {
                    Reach::Outside => Change::Given(address),
                    Reach::Machine | Reach::Network => Change::Useless(address),
                }));
                port.reported = found;
            }
        }
        changes
    }

    /// Gives all ports back.
    pub(crate) async fn give_back(self) {
        let back = self.0.into_values().map(|port| {
            port.stop.cancel();
            port.task
        });
        let _late = timeout(GIVE_BACK_LIMIT, futures::future::join_all(back)).await;
    }
}

fn multiaddr(at: SocketAddrV4) -> Multiaddr {
    Multiaddr::from(*at.ip()).with(Protocol::Udp(at.port())).with(Protocol::QuicV1)
}

/// Holds a port of the router until `stop`.
async fn keep(port: NonZeroU16, tell: watch::Sender<Option<SocketAddrV4>>, stop: CancellationToken) {
    let mut lease = None;
    loop {
        lease = match lease {
            Some(lease) => Lease::renew(lease).await,
            None => tokio::select! {
                lease = Lease::ask(port) => lease,
                () = stop.cancelled() => return,
            },
        };
        tell.send_replace(lease.as_ref().map(Lease::outside));
        let pause = if lease.is_some() { RENEW_AFTER } else { AGAIN_AFTER };
        if timeout(pause, stop.cancelled()).await.is_ok() {
            break;
        }
    }
    if let Some(lease) = lease {
        lease.give_back().await;
    }
}

/// A port that the router has given.
enum Lease {
    /// By PCP or NAT-PMP, with the router's public address.
    Mapped(PortMapping, Ipv4Addr),
    Upnp {
        router: Gateway,
        inside: SocketAddrV4,
        outside: SocketAddrV4,
    },
}

impl Lease {
    async fn ask(port: NonZeroU16) -> Option<Self> {
        let gateway = default_gateway();
        // Only Linux is asked for its gateway; without one there is no router.
        if gateway.is_none() && cfg!(target_os = "linux") {
            return None;
        }
        if let Some(gateway) = gateway
            && let Some(lease) = Self::map(gateway, port).await
        {
            return Some(lease);
        }
        in_thread(move || Self::ask_by_upnp(port)).await
    }

    async fn map(gateway: Ipv4Addr, port: NonZeroU16) -> Option<Self> {
        let (local, options) = (address_towards(gateway)?, options(port));
        let mapped = PortMapping::new(gateway.into(), local.into(), InternetProtocol::Udp, port, options).await;
        let mapping = match mapped {
            Ok(mapping) => mapping,
            // A router that knows NAT-PMP alone may be silent when asked by PCP.
            Err(error) => {
                tracing::debug!(%error, "the router gives no port by PCP");
                let mapped = natpmp::port_mapping(gateway.into(), InternetProtocol::Udp, port, options).await;
                mapped.inspect_err(|error| tracing::debug!(%error, "nor by NAT-PMP")).ok()?
            }
        };
        let outside = match mapping.mapping_type() {
            PortMappingType::Pcp { external_ip: IpAddr::V4(ip), .. } => ip,
            _ => natpmp::external_address(gateway.into(), Some(PATIENCE)).await.ok()?,
        };
        Some(Self::Mapped(mapping, outside))
    }

    fn ask_by_upnp(port: NonZeroU16) -> Option<Self> {
        let search = SearchOptions { timeout: Some(UPNP_LIMIT / 2), ..SearchOptions::default() };
        let router = igd_next::search_gateway(search).ok()?;
        let SocketAddr::V4(at) = router.addr else { return None };
        let inside = SocketAddrV4::new(address_towards(*at.ip())?, port.get());
        let IpAddr::V4(ip) = router.get_external_ip().ok()? else { return None };
        let given = add_port(&router, port.get(), inside).map(|()| port.get());
        let given = given.or_else(|_taken| {
            router.add_any_port(PortMappingProtocol::UDP, inside.into(), GIVEN_FOR_SECONDS, "starling")
        });
        let given = given.inspect_err(|error| tracing::debug!(%error, "the router gives no port by UPnP")).ok()?;
        Some(Self::Upnp { router, inside, outside: SocketAddrV4::new(ip, given) })
    }

    /// `None` if the router no longer gives it.
    async fn renew(self) -> Option<Self> {
        match self {
            Self::Mapped(mut mapping, outside) => mapping.renew().await.ok().map(|()| Self::Mapped(mapping, outside)),
            Self::Upnp { router, inside, outside } => {
                in_thread(move || {
                    add_port(&router, outside.port(), inside).ok()?;
                    Some(Self::Upnp { router, inside, outside })
                })
                .await
            }
        }
    }

    fn outside(&self) -> SocketAddrV4 {
        match self {
            Self::Mapped(mapping, outside) => SocketAddrV4::new(*outside, mapping.external_port().get()),
            Self::Upnp { outside, .. } => *outside,
        }
    }

    async fn give_back(self) {
        match self {
            Self::Mapped(mapping, _) => {
                if let Err((error, _)) = mapping.try_drop().await {
                    tracing::debug!(%error, "the router did not take its port back");
                }
            }
            Self::Upnp { router, outside, .. } => {
                in_thread(move || router.remove_port(PortMappingProtocol::UDP, outside.port()).ok()).await;
            }
        }
    }
}

fn options(port: NonZeroU16) -> PortMappingOptions {
    PortMappingOptions {
        external_port: Some(port),
        lifetime_seconds: Some(GIVEN_FOR_SECONDS),
        timeout_config: Some(PATIENCE),
    }
}

fn add_port(router: &Gateway, outside: u16, inside: SocketAddrV4) -> Result<(), igd_next::AddPortError> {
    router.add_port(PortMappingProtocol::UDP, outside, inside.into(), GIVEN_FOR_SECONDS, "starling")
}

/// Runs blocking requests in a thread of their own: the runtime's would hold up the end of the process.
async fn in_thread<T: Send + 'static>(work: impl FnOnce() -> Option<T> + Send + 'static) -> Option<T> {
    let (done, answer) = oneshot::channel();
    std::thread::spawn(move || drop(done.send(work())));
    timeout(UPNP_LIMIT, answer).await.ok()?.ok()?
}

/// This machine's address in the network of `peer`. Nothing is sent.
fn address_towards(peer: Ipv4Addr) -> Option<Ipv4Addr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((peer, crab_nat::GATEWAY_PORT)).ok()?;
    match socket.local_addr().ok()?.ip() {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

fn default_gateway() -> Option<Ipv4Addr> {
    gateway_in(&std::fs::read_to_string("/proc/net/route").ok()?)
}

/// The gateway of the default route in Linux's table, whose numbers are hexadecimal and in the machine's order.
fn gateway_in(routes: &str) -> Option<Ipv4Addr> {
    routes.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, "00000000", gateway, ..] = fields[..] else { return None };
        let gateway = u32::from_str_radix(gateway, 16).ok().filter(|gateway| *gateway != 0)?;
        Some(Ipv4Addr::from(gateway.to_ne_bytes()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn the_gateway_is_that_of_the_default_route() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n\
                      eth0\t00000000\t0102A8C0\t0003\t0\t0\t100\t00000000\t0\t0\t0\n";
        assert_eq!(gateway_in(routes), Some(Ipv4Addr::new(192, 168, 2, 1)));
        assert_eq!(gateway_in(routes.rsplit_once("eth0").unwrap().0), None);
    }
}
