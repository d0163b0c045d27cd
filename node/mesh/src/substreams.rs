//! Substreams for calls and generation, straight between a caller and a connection.
//!
//! libp2p's request-response passes each call through the swarm's task twice and keeps calls that nobody waits for
//! until a fixed time is over; libp2p-stream drops inbound streams when two come at once. This does neither.

use crate::links::{Connection, Hold};
use crate::reach::{Reach, is_relayed};
use crate::shared::Shared;
use crate::{calls, relay, streams};
use libp2p::core::transport::PortUse;
use libp2p::core::upgrade::{InboundUpgrade, OutboundUpgrade, UpgradeInfo};
use libp2p::core::{ConnectedPoint, Endpoint, util};
use libp2p::swarm::handler::{
    ConnectionEvent, DialUpgradeError, FullyNegotiatedInbound, FullyNegotiatedOutbound, StreamUpgradeError,
};
use libp2p::swarm::{
    ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, FromSwarm, NetworkBehaviour, Stream,
    StreamProtocol, SubstreamProtocol, THandler, THandlerInEvent, THandlerOutEvent, ToSwarm,
};
use libp2p::{Multiaddr, PeerId};
use starling_bootstrap::node_id_of;
use starling_protocol::NodeId;
use std::collections::HashMap;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use tokio::sync::{SetOnce, mpsc, oneshot};

/// Requests for substreams that wait at one connection: as many as may be in flight to a peer.
const OPENS_BOUND: usize = 64;

/// The use of a substream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Call,
    Generate,
    /// A peer asks this node to relay.
    Relay,
    /// This node, as a relay, passes a connection on.
    Relayed,
}

/// Asks a connection for a substream.
#[derive(Debug)]
pub(crate) struct OpenRequest {
    pub(crate) kind: Kind,
    pub(crate) reply: oneshot::Sender<Result<Stream, OpenError>>,
}

/// No substream was opened. The peer noticed nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("the connection closed")]
    Closed,
    #[error("the peer does not speak {0}")]
    Unsupported(StreamProtocol),
    #[error("opening a stream took too long")]
    Timeout,
    #[error("opening a stream failed: {0}")]
    Io(#[from] std::io::Error),
}

pub(crate) struct Behaviour {
    shared: Arc<Shared>,
    /// Connections that other behaviours may still refuse.
    made: HashMap<ConnectionId, Unregistered>,
}

/// The counterparts of a [`Handler`]'s fields, until its connection is established.
struct Unregistered {
    opens: mpsc::Sender<OpenRequest>,
    served: Hold,
    registered: Arc<SetOnce<()>>,
}

impl Behaviour {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, made: HashMap::new() }
    }

    fn handler(&mut self, connection: ConnectionId, peer: PeerId, at: &Multiaddr) -> Result<Handler, ConnectionDenied> {
        let node = node_id_of(&peer).ok_or_else(|| ConnectionDenied::new("not an ed25519 key"))?;
        if let Some(why) = self.shared.why_no_room(node) {
            return Err(ConnectionDenied::new(why));
        }
        let ((send, opens), live) = (mpsc::channel(OPENS_BOUND), Hold::default());
        let registered = Arc::new(SetOnce::new());
        let made = Unregistered { opens: send, served: Arc::clone(&live), registered: Arc::clone(&registered) };
        self.made.insert(connection, made);
        let (shared, is_relayed) = (Arc::clone(&self.shared), is_relayed(at));
        Ok(Handler { node, connection, is_relayed, shared, opens, open: true, live, registered })
    }
}

impl NetworkBehaviour for Behaviour {
    type ConnectionHandler = Handler;
    type ToSwarm = Infallible;

    fn handle_established_inbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.handler(connection, peer, local)
    }

    /// libp2p's relay client knows only one address of the relay that it dials, which a firewall may block.
    fn handle_pending_outbound_connection(
        &mut self,
        _: ConnectionId,
        peer: Option<PeerId>,
        _: &[Multiaddr],
        _: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        let known = peer.as_ref().and_then(node_id_of).map(|node| self.shared.book().addresses(node));
        Ok(known.into_iter().flatten().filter(|address| !is_relayed(address)).collect())
    }

    fn handle_established_outbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        remote: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.handler(connection, peer, remote)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            FromSwarm::ConnectionEstablished(e) => {
                if let (Some(node), Some(Unregistered { opens, served, registered })) =
                    (node_id_of(&e.peer_id), self.made.remove(&e.connection_id))
                {
                    let remote = match e.endpoint {
                        // A caller that came through a relay has no address of its own.
                        ConnectedPoint::Listener { local_addr, .. } if is_relayed(local_addr) => local_addr,
                        endpoint => endpoint.get_remote_address(),
                    };
                    self.shared.link_or_new(node).add_connection(Connection {
                        id: e.connection_id,
                        opens,
                        since: Instant::now(),
                        remote: remote.clone(),
                        reach: Reach::of_remote(remote),
                        is_relayed: e.endpoint.is_relayed(),
                        is_bulk: false,
                        is_dialled: e.endpoint.is_dialer(),
                        crosses_nat: false,
                        served,
                        called: Arc::default(),
                    });
                    self.shared.connections().open(node, tokio::time::Instant::now());
                    let _ = registered.set(());
                }
            }
            FromSwarm::ConnectionClosed(e) => {
                if let Some(node) = node_id_of(&e.peer_id) {
                    self.shared.connection_closed(node, e.connection_id);
                    self.shared.relay.connection_closed(node, e.connection_id);
                }
            }
            FromSwarm::DialFailure(e) => {
                self.made.remove(&e.connection_id);
            }
            FromSwarm::ListenFailure(e) => {
                self.made.remove(&e.connection_id);
            }
            _ => {}
        }
    }

    fn on_connection_handler_event(&mut self, _: PeerId, _: ConnectionId, event: THandlerOutEvent<Self>) {
        util::unreachable(event)
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        Poll::Pending
    }
}

/// The part of the behaviour that runs on one connection.
pub(crate) struct Handler {
    node: NodeId,
    connection: ConnectionId,
    is_relayed: bool,
    shared: Arc<Shared>,
    opens: mpsc::Receiver<OpenRequest>,
    /// Whether more requests may come from `opens`.
    open: bool,
    /// Each inbound stream holds a clone, and the connection's `Line`.
    live: Hold,
    /// Set once the node's links and its table of connections have this connection.
    registered: Arc<SetOnce<()>>,
}

type Reply = oneshot::Sender<Result<Stream, OpenError>>;

impl ConnectionHandler for Handler {
    type FromBehaviour = Infallible;
    type ToBehaviour = Infallible;
    type InboundProtocol = Upgrade;
    type OutboundProtocol = Upgrade;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = Reply;

    fn listen_protocol(&self) -> SubstreamProtocol<Upgrade> {
        let names = &self.shared.names;
        let mut all = vec![Name(Kind::Call, names.call.clone()), Name(Kind::Generate, names.generate.clone())];
        // No circuit leads through two relays.
        if self.shared.relay.is_open() && !self.is_relayed {
            all.push(Name(Kind::Relay, names.of(Kind::Relay)));
        }
        SubstreamProtocol::new(Upgrade(all), ())
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ConnectionHandlerEvent<Upgrade, Reply, Infallible>> {
        while self.open {
            match self.opens.poll_recv(cx) {
                Poll::Ready(Some(OpenRequest { reply, .. })) if reply.is_closed() => {} // nobody waits any more
                Poll::Ready(Some(OpenRequest { kind, reply })) => {
                    let protocol = Upgrade(vec![Name(kind, self.shared.names.of(kind))]);
                    return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest {
                        protocol: SubstreamProtocol::new(protocol, reply),
                    });
                }
                Poll::Ready(None) => self.open = false,
                Poll::Pending => break,
            }
        }
        Poll::Pending
    }

    fn on_behaviour_event(&mut self, event: Infallible) {
        util::unreachable(event)
    }

    fn on_connection_event(&mut self, event: ConnectionEvent<'_, Upgrade, Upgrade, (), Reply>) {
        match event {
            ConnectionEvent::FullyNegotiatedInbound(FullyNegotiatedInbound { protocol: (kind, stream), .. }) => {
                if Arc::strong_count(&self.live) > self.shared.limits.inbound_streams_per_connection + 1 {
                    tracing::warn!(peer = %self.node.short(), "too many open streams; the new one is dropped");
                    return;
                }
                let (shared, node, token) = (Arc::clone(&self.shared), self.node, Arc::clone(&self.live));
                let (connection, registered) = (self.connection, Arc::clone(&self.registered));
                self.shared.spawn(async move {
                    // libp2p starts this handler before it reports the connection. A stream that was served before then
                    // would not count as a use of the connection, which a full node might close.
                    registered.wait().await;
                    match kind {
                        Kind::Call => calls::serve(shared, node, connection, stream, token).await,
                        Kind::Generate => streams::serve(shared, node, stream, token).await,
                        Kind::Relay => relay::serve(shared, node, connection, stream, token).await,
                        Kind::Relayed => {} // only asked for by this node
                    }
                });
            }
            ConnectionEvent::FullyNegotiatedOutbound(FullyNegotiatedOutbound { protocol: (_, stream), info }) => {
                let _ = info.send(Ok(stream)); // a caller that went away drops the stream
            }
            ConnectionEvent::DialUpgradeError(DialUpgradeError { info, error }) => {
                let error = match error {
                    StreamUpgradeError::Timeout => OpenError::Timeout,
                    StreamUpgradeError::Apply(never) => match never {},
                    StreamUpgradeError::NegotiationFailed => OpenError::Unsupported(self.shared.names.call.clone()),
                    StreamUpgradeError::Io(e) => OpenError::Io(e),
                };
                let _ = info.send(Err(error));
            }
            _ => {}
        }
    }
}

/// Protocols to negotiate, each with its use.
#[derive(Clone, Debug)]
pub(crate) struct Upgrade(Vec<Name>);

#[derive(Clone, Debug)]
pub(crate) struct Name(Kind, StreamProtocol);

impl AsRef<str> for Name {
    fn as_ref(&self) -> &str {
        self.1.as_ref()
    }
}

impl UpgradeInfo for Upgrade {
    type Info = Name;
    type InfoIter = std::vec::IntoIter<Name>;
    fn protocol_info(&self) -> Self::InfoIter {
        self.0.clone().into_iter()
    }
}

impl InboundUpgrade<Stream> for Upgrade {
    type Output = (Kind, Stream);
    type Error = Infallible;
    type Future = Ready<Result<Self::Output, Infallible>>;
    fn upgrade_inbound(self, stream: Stream, name: Name) -> Self::Future {
        ready(Ok((name.0, stream)))
    }
}

impl OutboundUpgrade<Stream> for Upgrade {
    type Output = (Kind, Stream);
    type Error = Infallible;
    type Future = Ready<Result<Self::Output, Infallible>>;
    fn upgrade_outbound(self, stream: Stream, name: Name) -> Self::Future {
        ready(Ok((name.0, stream)))
    }
}
