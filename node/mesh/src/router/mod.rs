//! The router's port: asked for by PCP, NAT-PMP or UPnP, whichever the router knows, and given back at the end.
//!
//! It is asked for QUIC alone, since one way in is enough.

mod upnp;

use crate::reach::Reach;
use crab_nat::{InternetProtocol, PortMapping, PortMappingOptions, PortMappingType, TimeoutConfig, natpmp};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};
use std::num::NonZeroU16;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The lifetime that is asked for: two hours, as RFC 6886 recommends.
const LIFETIME_SECONDS: u32 = 7200;
/// A mapping is renewed after half of the lifetime that the router granted, but at least this often: a router forgets
/// its mappings when it restarts, and its provider may change its address at any time.
const RENEW_AFTER_MAX: Duration = Duration::from_secs(180);
/// RFC 6887 allows no shorter pause between renewals.
const RENEW_AFTER_MIN: Duration = Duration::from_secs(4);
/// A router that refused or was silent is asked again after this time: it may have been restarted, or replaced.
const AGAIN_AFTER: Duration = Duration::from_secs(60);
/// Limit for a router to answer by UPnP: it is searched for, and then gets a few requests.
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
            let task = tokio::spawn(keep(move || Lease::ask(port), tell, stop.clone()));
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

/// Holds a port of the router until `stop`. `ask` requests a new one.
async fn keep<Asked: Future<Output = Option<Lease>>>(
    ask: impl Fn() -> Asked,
    tell: watch::Sender<Option<SocketAddrV4>>,
    stop: CancellationToken,
) {
    let mut lease: Option<Lease> = None;
    loop {
        if let Some(held) = lease {
            lease = held.renew().await;
        }
        // After a failed renewal too: a router that has restarted may give another port, or by another protocol.
        if lease.is_none() {
            let Some(asked) = stop.run_until_cancelled(ask()).await else { return };
            lease = asked;
        }
        tell.send_replace(lease.as_ref().map(Lease::outside));
        let pause = lease.as_ref().map_or(AGAIN_AFTER, Lease::renew_after);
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
    Upnp(upnp::Mapping),
}

impl Lease {
    async fn ask(port: NonZeroU16) -> Option<Self> {
        // Without a gateway there is no router.
        let gateway = in_thread(starling_machine::system::default_gateway).await?;
        if let Some(lease) = Self::map(gateway, port).await {
            return Some(lease);
        }
        in_thread(move || upnp::Mapping::ask(upnp::find_router()?, port)).await.map(Self::Upnp)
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
        Self::with_address(mapping).await
    }

    /// Adds the router's present public address, which PCP names in each response and NAT-PMP tells on request.
    async fn with_address(mapping: PortMapping) -> Option<Self> {
        let outside = match mapping.mapping_type() {
            PortMappingType::Pcp { external_ip: IpAddr::V4(ip), .. } => ip,
            _ => natpmp::external_address(mapping.gateway(), Some(PATIENCE)).await.ok()?,
        };
        Some(Self::Mapped(mapping, outside))
    }

    /// `None` if the router no longer gives it.
    async fn renew(self) -> Option<Self> {
        match self {
            Self::Mapped(mut mapping, _) => {
                mapping.renew().await.inspect_err(|error| tracing::debug!(%error, "the port was not renewed")).ok()?;
                Self::with_address(mapping).await
            }
            Self::Upnp(mapping) => in_thread(move || mapping.renew()).await.map(Self::Upnp),
        }
    }

    fn renew_after(&self) -> Duration {
        match self {
            Self::Mapped(mapping, _) => {
                (Duration::from_secs(mapping.lifetime().into()) / 2).clamp(RENEW_AFTER_MIN, RENEW_AFTER_MAX)
            }
            // UPnP's response does not say what was granted.
            Self::Upnp(_) => RENEW_AFTER_MAX,
        }
    }

    fn outside(&self) -> SocketAddrV4 {
        match self {
            Self::Mapped(mapping, outside) => SocketAddrV4::new(*outside, mapping.external_port().get()),
            Self::Upnp(mapping) => mapping.outside(),
        }
    }

    async fn give_back(self) {
        match self {
            Self::Mapped(mapping, _) => {
                if let Err((error, _)) = mapping.try_drop().await {
                    tracing::debug!(%error, "the router did not take its port back");
                }
            }
            Self::Upnp(mapping) => {
                in_thread(move || mapping.remove()).await;
            }
        }
    }
}

fn options(port: NonZeroU16) -> PortMappingOptions {
    PortMappingOptions {
        external_port: Some(port),
        lifetime_seconds: Some(LIFETIME_SECONDS),
        timeout_config: Some(PATIENCE),
    }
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

#[cfg(test)]
mod tests;
