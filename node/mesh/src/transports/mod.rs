//! The ways to a peer: QUIC, TCP, a WebSocket through a tunnel, either of the last two through a proxy, and a relay.

mod endpoint;
mod proxy;
mod security;
mod socket;
mod websocket;

pub use proxy::Proxies;

use crate::config::MeshConfig;
use crate::error::{Failure, MeshError, plain_cause, plain_io};
use crate::reach::is_loopback;
use endpoint::Endpoint;
use futures::future::{BoxFuture, Either, select};
use futures::{FutureExt, TryFutureExt};
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::dummy::DummyTransport;
use libp2p::core::transport::timeout::TransportTimeout;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, TransportEvent};
use libp2p::core::upgrade::Version;
use libp2p::identity::Keypair;
use libp2p::{Multiaddr, PeerId, Transport, TransportError, dns, noise, quic, relay, tcp, yamux};
use proxy::Proxy;
use security::Tls;
use socket::{Connected, Socket};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::compat::TokioAsyncReadCompatExt;

/// Streams of one connection: 384 of Starling's own (`Limits::inbound_streams_per_connection`) and the rest for
/// libp2p's.
const MUXED_STREAMS_MAX: usize = 512;
/// Interval of QUIC's keep-alive on an otherwise silent connection. Five of them fit in the 10 s of silence after which
/// a connection is given up (libp2p's default, kept): at 20 % loss all five are lost once in 3000 times, and a process
/// that gets no CPU for some seconds keeps its connections. A killed peer need not wait for the 10 s: membership misses
/// it after 3 and has its connections closed ([`crate::Mesh::disconnect`]), and one that is back earlier says so when
/// it connects (`close_former_lives`).
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// All handshakes together may take this multiple of `Limits::dial`. A tunnel behind a proxy needs seven round trips.
const HANDSHAKES_PER_DIAL: u32 = 4;
/// A direct dial that has not succeeded by then is joined by one through the proxy.
const DIRECT_HEAD_START: Duration = Duration::from_millis(1500);

/// An encrypted connection with the peer's proven id.
type Secured = (PeerId, StreamMuxerBox);
type Dialling = BoxFuture<'static, Result<Secured, Failure>>;

/// The transport of a node's swarm, and the behaviour that its relay client needs.
pub(crate) fn build(
    config: &MeshConfig,
    key: &Keypair,
) -> Result<(Boxed<Secured>, relay::client::Behaviour), MeshError> {
    let setup = |what, reason: String| MeshError::Setup { what, reason };
    let tls = Tls::new(key, config.limits.dial).map_err(|e| setup("TLS", e.to_string()))?;
    let noise = noise::Config::new(key).map_err(|e| setup("the relay client", e.to_string()))?;
    let limit = config.limits.dial;

    let (circuits, relay_client) = relay::client::new(key.public().to_peer_id());
    let circuits = circuits.upgrade(Version::V1Lazy).authenticate(noise).multiplex(multiplexer());
    let circuits = circuits.map(|(peer, muxer), _| (peer, StreamMuxerBox::new(muxer))).boxed();
    let quic = quic::tokio::Transport::new(quic_config(config, key));
    let quic = quic.map(|(peer, muxer), _| (peer, StreamMuxerBox::new(muxer))).boxed();
    let direct = either(quic, secured(tcp_sockets(limit), &tls));
    // A machine without a resolver (no /etc/resolv.conf) can still dial addresses that are numbers.
    let direct = match dns::tokio::Transport::system(DummyTransport::<()>::new()) {
        Ok(_) => dns::tokio::Transport::system(direct).map_err(|e| setup("DNS", e.to_string()))?,
        Err(error) => {
            tracing::warn!(%error, "no name resolution; /dns addresses cannot be dialled");
            dns::tokio::Transport::custom(direct, dns::ResolverConfig::default(), dns::ResolverOpts::default())
        }
    };
    let tunnelled = secured(websocket::over(tcp_sockets(limit)), &tls);
    // The DNS transport accepts every address, so it comes last.
    let inner = either(circuits, either(tunnelled, direct.boxed()));
    let transports = Transports { inner, tls, proxies: config.proxies.clone(), limit };
    Ok((TransportTimeout::new(transports, HANDSHAKES_PER_DIAL * limit).boxed(), relay_client))
}

fn either(first: Boxed<Secured>, second: Boxed<Secured>) -> Boxed<Secured> {
    first.or_transport(second).map(|output, _| output.into_inner()).map_err(|error| error.into_inner()).boxed()
}

fn multiplexer() -> yamux::Config {
    let mut config = yamux::Config::default();
    config.set_max_num_streams(MUXED_STREAMS_MAX);
    config
}

fn quic_config(config: &MeshConfig, key: &Keypair) -> quic::Config {
    let mut quic = quic::Config::new(key);
    quic.handshake_timeout = config.limits.dial;
    quic.keep_alive_interval = KEEP_ALIVE;
    quic.max_concurrent_stream_limit = u32::try_from(MUXED_STREAMS_MAX).unwrap_or(u32::MAX);
    // The loopback device takes packets of 64 KiB. Measured on two busy cores (echoed calls, twice each, taking turns)
    // with them and with the usual 1452 bytes: 65–94 and 78–110 µs of CPU for a call of 10 kB, 10.7–12.2 and 13.3–13.5
    // ms for one of 1 MiB. The receive buffer of 212 kB overflows equally often with both (some 500 packets a run).
    if config.listen.iter().all(is_loopback) { quic.mtu_upper_bound(u16::MAX - 8) } else { quic }
}

fn tcp_sockets(limit: Duration) -> Boxed<Socket> {
    let sockets = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true)).map(|stream, _| {
        socket::tune(&stream.0);
        Box::new(stream) as Socket
    });
    TransportTimeout::with_outgoing_timeout(sockets, limit).boxed()
}

/// Adds encryption and streams to the sockets of a transport.
fn secured(sockets: Boxed<Socket>, tls: &Tls) -> Boxed<Secured> {
    let upgraded = sockets.upgrade(Version::V1Lazy).authenticate(tls.clone()).multiplex(multiplexer());
    let upgraded = upgraded.map(|(peer, muxer), _| (peer, StreamMuxerBox::new(muxer)));
    // `Either` hides the type of the error that it holds, so the cause is found here.
    let cause = upgraded.map_err(|error| {
        error.either(|error| error.either(|e| plain_io(&e), |e| plain_cause(&e)), |e| plain_cause(&e))
    });
    cause.boxed()
}

/// Dials tunnels and through proxies, and leaves all else to `inner`.
struct Transports {
    inner: Boxed<Secured>,
    tls: Tls,
    proxies: Proxies,
    /// The limit of one hop's first response.
    limit: Duration,
}

impl Transports {
    fn dial_endpoint(&self, endpoint: Endpoint, proxy: Option<Proxy>) -> Dialling {
        let (tls, limit) = (self.tls.clone(), self.limit);
        async move {
            let stream = match proxy {
                Some(proxy) => proxy.connect(&endpoint, limit).await?,
                None => Box::new(socket::connect(&endpoint.host, endpoint.port, limit).await?),
            };
            let socket: Socket = match &endpoint.tunnel {
                Some(tunnel) => websocket::open(stream, &endpoint, tunnel).await?,
                None => Box::new(stream.compat()),
            };
            socket::dial_once(secured(Connected::new(socket).boxed(), &tls), Multiaddr::empty()).await
        }
        .boxed()
    }
}

/// The direct connection if it comes soon, or else the first of the two that succeeds.
async fn race(direct: Dialling, proxied: Dialling) -> Result<Secured, Failure> {
    let mut direct = pin!(direct);
    let (direct_failure, proxied) = match timeout(DIRECT_HEAD_START, &mut direct).await {
        Ok(Ok(connection)) => return Ok(connection),
        Ok(Err(failure)) => (failure, proxied.await),
        Err(_elapsed) => match select(direct, proxied).await {
            Either::Left((Ok(connection), _)) | Either::Right((Ok(connection), _)) => return Ok(connection),
            Either::Left((Err(failure), proxied)) => (failure, proxied.await),
            Either::Right((Err(proxy_failure), direct)) => match direct.await {
                Ok(connection) => return Ok(connection),
                Err(failure) => (failure, Err(proxy_failure)),
            },
        },
    };
    proxied.map_err(|proxy_failure| direct_failure.and_through_proxy(proxy_failure))
}

impl Transport for Transports {
    type Output = Secured;
    type Error = io::Error;
    type ListenerUpgrade = <Boxed<Secured> as Transport>::ListenerUpgrade;
    type Dial = BoxFuture<'static, io::Result<Secured>>;

    fn listen_on(&mut self, id: ListenerId, address: Multiaddr) -> Result<(), TransportError<io::Error>> {
        self.inner.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.inner.remove_listener(id)
    }

    fn dial(&mut self, address: Multiaddr, options: DialOpts) -> Result<Self::Dial, TransportError<io::Error>> {
        // Hole punching dials in the listener's role, and needs this node's own port.
        let Some(endpoint) = Endpoint::of(&address).filter(|_| options.role.is_dialer()) else {
            return self.inner.dial(address, options);
        };
        let proxy = self.proxies.for_endpoint(&endpoint);
        let direct = match endpoint.tunnel {
            Some(_) => self.dial_endpoint(endpoint.clone(), None),
            None => self.inner.dial(address, options)?.map_err(|e| plain_io(&e)).boxed(),
        };
        let dialling = match proxy {
            Some(proxy) => race(direct, self.dial_endpoint(endpoint, Some(proxy))).boxed(),
            None => direct,
        };
        Ok(dialling.map_err(io::Error::other).boxed())
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        Pin::new(&mut self.inner).poll(cx)
    }
}
