//! A holder that answers what is not so. Everything else it leaves to the node's own logic.

use super::Lies;
use crate::scenario::Lie;
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use starling_core::Dispatch;
use starling_core::transport::{FrameStream, Inbound, InboundError, Verdict};
use starling_protocol::codec::{decode, encode};
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, RolloutCall, RolloutReply, Service, Topic};
use starling_protocol::{Hash, NodeId};
use std::sync::Arc;

/// The handler of a liar's calls from the network.
pub(crate) struct Holder {
    inner: Dispatch,
    lies: Vec<Arc<Lies>>,
    rng: Mutex<ChaCha8Rng>,
}

impl Holder {
    pub(crate) fn new(inner: Dispatch, lies: Vec<Arc<Lies>>, seed: u64) -> Self {
        Self { inner, lies, rng: Mutex::new(ChaCha8Rng::seed_from_u64(seed)) }
    }

    fn should_lie(&self, lie: Lie) -> bool {
        let draw = self.rng.lock().random_range(0.0..1.0);
        self.lies.iter().any(|lies| lies.should_lie(lie, draw))
    }

    /// The false answer to a call, if this one gets one.
    fn lie(&self, body: &[u8]) -> Option<RolloutReply> {
        match decode("rollout call", body, CALL_LEN_BYTES_MAX).ok()? {
            RolloutCall::Put(bodies) if self.should_lie(Lie::KeepNothing) => {
                Some(RolloutReply::Stored(bodies.iter().map(|body| Hash::of(body)).collect()))
            }
            RolloutCall::Have(ids) if self.should_lie(Lie::SayConsumed) => {
                Some(RolloutReply::Have { held: Vec::new(), consumed: ids })
            }
            _ => None,
        }
    }
}

#[async_trait]
impl Inbound for Holder {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        let is_asked = service == Service::Rollouts && from != self.inner.0.node();
        match is_asked.then(|| self.lie(&body)).flatten() {
            Some(reply) => Ok(encode(&reply).into()),
            None => self.inner.on_call(from, service, body).await,
        }
    }
    fn is_of_new_step(&self, service: Service, request: &[u8]) -> bool {
        self.inner.is_of_new_step(service, request)
    }
    async fn on_generate(&self, from: NodeId, stream: FrameStream) {
        self.inner.on_generate(from, stream).await;
    }
    fn on_gossip(&self, from: NodeId, topic: &Topic, body: &[u8]) -> Verdict {
        self.inner.on_gossip(from, topic, body)
    }
    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.inner.on_connection(peer, connected);
    }
}
