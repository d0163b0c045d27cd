//! Byte streams below libp2p's encryption: TCP, and TLS to a tunnel or a proxy.

use crate::error::{Failure, plain, plain_io};
use futures::future::{Ready, ready};
use libp2p::core::Endpoint;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, PortUse, TransportEvent};
use libp2p::{Multiaddr, Transport, TransportError};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use rustls_platform_verifier::BuilderVerifierExt;
use starling_machine::sockets;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Once};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Bytes that wait in a socket before they are sent: a millisecond at 1 Gbit/s, and a second at 1 Mbit/s.
const UNSENT_BYTES_MAX: i32 = 128 << 10;

pub(super) trait FuturesIo: futures::AsyncRead + futures::AsyncWrite + Send + Unpin {}
impl<T: futures::AsyncRead + futures::AsyncWrite + Send + Unpin> FuturesIo for T {}
/// A byte stream as libp2p takes it. With one type for all, its upgrades are compiled once.
pub(super) type Socket = Box<dyn FuturesIo>;

pub(super) trait TokioIo: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin {}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin> TokioIo for T {}
/// A byte stream as rustls takes it.
pub(super) type Stream = Box<dyn TokioIo>;

/// Prepares a socket for a long way. It works without any of these options.
pub(super) fn tune(socket: &TcpStream) {
    static LOGGED: Once = Once::new();
    let _unsupported = socket.set_nodelay(true);
    if socket.peer_addr().is_ok_and(|peer| peer.ip().is_loopback()) {
        return;
    }
    let _unsupported = sockets::limit_unsent(socket, UNSENT_BYTES_MAX);
    if let Err(error) = sockets::use_bbr(socket) {
        LOGGED.call_once(
            || tracing::info!(%error, "TCP has no BBR here, so uploads are slow on links that lose packets"),
        );
    }
}

pub(super) async fn connect(host: &str, port: u16, limit: Duration) -> Result<TcpStream, Failure> {
    let connected = timeout(limit, TcpStream::connect((host, port))).await;
    let socket = connected.map_err(io::Error::from).flatten().map_err(|e| plain_io(&e))?;
    tune(&socket);
    Ok(socket)
}

/// Starts TLS with the web server `host`, whose certificate the system or `SSL_CERT_FILE` must trust.
pub(super) async fn start_tls(stream: Stream, host: &str) -> io::Result<Stream> {
    // Reading the system's certificates takes a while, and most nodes never need them.
    static CONFIG: LazyLock<Result<Arc<ClientConfig>, rustls::Error>> = LazyLock::new(|| {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        Ok(Arc::new(builder.with_platform_verifier()?.with_no_client_auth()))
    });
    let config = CONFIG.clone().map_err(io::Error::other)?;
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from(config).connect(name, stream).await?))
}

/// A transport whose one dial returns a socket that is already connected. libp2p applies its protocols only to
/// transports.
pub(super) struct Connected(Option<Socket>);

impl Connected {
    pub(super) fn new(socket: Socket) -> Self {
        Self(Some(socket))
    }
}

/// Dials a transport that is built on [`Connected`].
pub(super) async fn dial_once<T>(mut transport: Boxed<T>, address: Multiaddr) -> Result<T, Failure> {
    let options = DialOpts { role: Endpoint::Dialer, port_use: PortUse::New };
    transport.dial(address, options).map_err(|e| plain(&e))?.await.map_err(|e| plain_io(&e))
}

impl Transport for Connected {
    type Output = Socket;
    type Error = io::Error;
    type ListenerUpgrade = Ready<io::Result<Socket>>;
    type Dial = Ready<io::Result<Socket>>;

    fn listen_on(&mut self, _: ListenerId, address: Multiaddr) -> Result<(), TransportError<io::Error>> {
        Err(TransportError::MultiaddrNotSupported(address))
    }

    fn remove_listener(&mut self, _: ListenerId) -> bool {
        false
    }

    fn dial(&mut self, address: Multiaddr, _: DialOpts) -> Result<Self::Dial, TransportError<io::Error>> {
        self.0.take().map(|socket| ready(Ok(socket))).ok_or(TransportError::MultiaddrNotSupported(address))
    }

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        Poll::Pending
    }
}
