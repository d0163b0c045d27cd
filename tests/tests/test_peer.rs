//! A member of the mesh inside the test's process, whose clock and record the test controls.

use anyhow::ensure;
use async_trait::async_trait;
use bytes::Bytes;
use starling_bootstrap::peers::PeerSource;
use starling_bootstrap::ticket::Ticket;
use starling_bootstrap::{Ed25519Verifier, Identity};
use starling_core::membership::{Membership, MembershipConfig};
use starling_mesh::{Mesh, MeshConfig};
use starling_protocol::codec::{decode, encode};
use starling_protocol::record::{NodeRecord, Role as NodeRole};
use starling_protocol::wire::{GOSSIP_LEN_BYTES_MAX, Gossip, ModelsReply, Service, Topic};
use starling_protocol::{NodeId, Timestamp};
use starling_transport::{FrameStream, Inbound, InboundError, Transport, Verdict};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio_util::sync::CancellationToken;

pub(crate) struct TestPeer {
    key: Identity,
    mesh: Arc<Mesh>,
    membership: Arc<Membership>,
    shutdown: CancellationToken,
}

struct Answers(Arc<Membership>);

#[async_trait]
impl Inbound for Answers {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        match service {
            Service::Swim => self.0.on_packet(from, &body).await,
            Service::Models => Ok(encode(&ModelsReply { now: self.0.now(), ..ModelsReply::default() }).into()),
            _ => Err(InboundError::Unavailable("busy".into())),
        }
    }
    async fn on_generate(&self, _from: NodeId, _stream: FrameStream) {}
    fn on_gossip(&self, _from: NodeId, topic: &Topic, body: &[u8]) -> Verdict {
        match decode::<Gossip>("gossip", body, GOSSIP_LEN_BYTES_MAX) {
            Ok(Gossip::Node(record)) if *topic == Topic::Nodes => self.0.on_record(&record, &Ed25519Verifier),
            _ => Verdict::Accept,
        }
    }
    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.0.on_connection(peer, connected);
    }
}

impl TestPeer {
    /// Joins with a clock that is `ahead`, and publishes no record yet.
    pub(crate) async fn join(ticket: &Ticket, ahead: Duration) -> anyhow::Result<Self> {
        let key = Identity::generate();
        let config = MeshConfig { bootstrap: ticket.peers(), ..MeshConfig::new(key.clone(), ticket.network) };
        let (mesh, shutdown) = (Mesh::start(config).await?, CancellationToken::new());
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)? + ahead;
        let now = Timestamp(u64::try_from(now.as_millis())?);
        let (verifier, settings) = (Arc::new(Ed25519Verifier), MembershipConfig::default());
        let membership = Membership::start(mesh.clone(), verifier, settings, 1, now, shutdown.clone());
        ensure!(mesh.serve(Arc::new(Answers(membership.clone()))), "it answers");
        Ok(Self { key, mesh, membership, shutdown })
    }

    pub(crate) fn id(&self) -> NodeId {
        self.key.node_id()
    }

    pub(crate) fn publish_records_of_a_future_release(&self) {
        let key = self.key.clone();
        let addresses = self.mesh.addresses();
        let stop = self.shutdown.clone();
        let publisher = self.membership.clone();
        tokio::spawn(async move {
            for free in 1.. {
                let record = NodeRecord {
                    roles: vec![NodeRole::Client],
                    version: "99.0.0".into(),
                    addresses: addresses.clone(),
                    storage_free_bytes: free,
                    ..NodeRecord::default()
                };
                publisher.publish_record(record, &key);
                let pause = tokio::time::sleep(Duration::from_millis(300));
                if stop.run_until_cancelled(pause).await.is_none() {
                    return;
                }
            }
        });
    }

    pub(crate) async fn leave(self) {
        self.shutdown.cancel();
        // A node that goes without a word is missed.
        self.membership.left().await;
        self.mesh.shutdown().await;
    }
}
