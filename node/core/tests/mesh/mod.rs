//! Nodes that only take part in membership, over the memory network.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use starling_core::membership::{Membership, MembershipConfig, SharedRecords};
use starling_core::runtime::NodeScope;
use starling_memory_network::{MemoryConfig, MemoryNetwork};
use starling_protocol::codec::decode;
use starling_protocol::record::Role;
use starling_protocol::wire::{GOSSIP_LEN_BYTES_MAX, Gossip, Service, Topic};
use starling_protocol::{NodeId, Timestamp};
use starling_transport::{FrameStream, Inbound, InboundError, Verdict};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::common::{TestKey, record};

pub(crate) fn id(n: u16) -> NodeId {
    let mut bytes = [0; 32];
    bytes[..2].copy_from_slice(&n.to_be_bytes());
    NodeId(bytes)
}

struct Dispatch(Arc<Membership>, TestKey);

#[async_trait]
impl Inbound for Dispatch {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        match service {
            Service::Swim => self.0.on_packet(from, &body).await,
            _ => Ok(body),
        }
    }
    async fn on_generate(&self, _from: NodeId, _stream: FrameStream) {}
    fn on_gossip(&self, _from: NodeId, _topic: &Topic, body: &[u8]) -> Verdict {
        match decode::<Gossip>("gossip", body, GOSSIP_LEN_BYTES_MAX) {
            Ok(Gossip::Node(record)) => self.0.on_record(&record, &self.1),
            _ => Verdict::Reject,
        }
    }
    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.0.on_connection(peer, connected);
    }
}

pub(crate) struct Mesh {
    pub(crate) network: Arc<MemoryNetwork>,
    started: Instant,
    pub(crate) nodes: BTreeMap<NodeId, (NodeScope, Arc<Membership>)>,
    shared: Arc<SharedRecords>,
    seed: u64,
}

impl Mesh {
    pub(crate) fn new(seed: u64, config: MemoryConfig) -> Self {
        let network = MemoryNetwork::new(seed, config);
        Self { network, started: Instant::now(), nodes: BTreeMap::new(), shared: Arc::default(), seed }
    }

    /// Starts a node whose seeds are `seeds`.
    pub(crate) async fn start(&mut self, node: NodeId, seeds: &[NodeId]) {
        let seed = self.seed * 1_000_000 + self.nodes.len() as u64;
        let scope = NodeScope::new(seed);
        let now = Timestamp(1_000_000) + self.started.elapsed();
        let membership = scope
            .run(async {
                let transport = self.network.transport(node).shared();
                let key = TestKey(node);
                let config = MembershipConfig {
                    seeds: seeds.to_vec(),
                    shared_records: Some(self.shared.clone()),
                    ..MembershipConfig::default()
                };
                let membership =
                    Membership::start(transport, Arc::new(key), config, seed, now, CancellationToken::new());
                self.network.attach(node, Arc::new(Dispatch(membership.clone(), key)));
                membership.publish_record(record(node, Role::Server), &key);
                membership
            })
            .await;
        self.nodes.insert(node, (scope, membership));
    }

    pub(crate) fn crash(&mut self, node: NodeId) {
        if let Some((scope, _)) = self.nodes.remove(&node) {
            self.network.detach(node);
            scope.crash();
        }
    }
}
