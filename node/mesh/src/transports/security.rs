//! TLS 1.3 for connections over TCP, which gathers the multiplexer's small writes into full records.

use crate::error::{Failure, plain_io};
use futures::future::BoxFuture;
use futures::io::BufWriter;
use futures::{AsyncRead, AsyncWrite, FutureExt, TryFutureExt};
use libp2p::core::UpgradeInfo;
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade};
use libp2p::identity::Keypair;
use libp2p::{PeerId, tls};
use std::time::Duration;
use tokio::time::timeout;

/// Bytes gathered before they are encrypted and sent: three frames of yamux (16 KiB each) with their headers. Without
/// it each header would be a record and a packet of its own.
const WRITE_BUFFER_BYTES: usize = 64 << 10;

/// libp2p's TLS, with the buffer and a time limit.
#[derive(Clone)]
pub(crate) struct Tls {
    config: tls::Config,
    /// How long a dialled peer may take. A forwarded port with nothing behind it accepts connections and stays silent.
    limit: Duration,
}

impl Tls {
    pub(crate) fn new(key: &Keypair, limit: Duration) -> Result<Self, tls::certificate::GenError> {
        tls::Config::new(key).map(|config| Self { config, limit })
    }
}

impl UpgradeInfo for Tls {
    type Info = <tls::Config as UpgradeInfo>::Info;
    type InfoIter = <tls::Config as UpgradeInfo>::InfoIter;
    fn protocol_info(&self) -> Self::InfoIter {
        self.config.protocol_info()
    }
}

type Secured<C> = (PeerId, BufWriter<tls::TlsStream<C>>);

fn gathered<C: AsyncWrite>((peer, stream): (PeerId, tls::TlsStream<C>)) -> Secured<C>
where
    tls::TlsStream<C>: AsyncWrite,
{
    (peer, BufWriter::with_capacity(WRITE_BUFFER_BYTES, stream))
}

impl<C: AsyncRead + AsyncWrite + Send + Unpin + 'static> InboundConnectionUpgrade<C> for Tls {
    type Output = Secured<C>;
    type Error = Failure;
    type Future = BoxFuture<'static, Result<Self::Output, Self::Error>>;
    fn upgrade_inbound(self, socket: C, info: Self::Info) -> Self::Future {
        self.config.upgrade_inbound(socket, info).map_ok(gathered).map_err(|e| Failure::of_tls_handshake(&e)).boxed()
    }
}

impl<C: AsyncRead + AsyncWrite + Send + Unpin + 'static> OutboundConnectionUpgrade<C> for Tls {
    type Output = Secured<C>;
    type Error = Failure;
    type Future = BoxFuture<'static, Result<Self::Output, Self::Error>>;
    fn upgrade_outbound(self, socket: C, info: Self::Info) -> Self::Future {
        let handshake = self.config.upgrade_outbound(socket, info).map_err(|e| Failure::of_tls_handshake(&e));
        async move { timeout(self.limit, handshake).await.map_err(|late| plain_io(&late.into()))?.map(gathered) }
            .boxed()
    }
}
