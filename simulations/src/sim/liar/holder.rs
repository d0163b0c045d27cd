//! A holder that answers what is not so. Everything else it leaves to the node's own logic.

use super::members::{forged_roster, own_model, own_roster};
use super::{Lies, record_unpermitted};
use crate::scenario::Lie;
use crate::sim::recorder::Recorder;
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use starling_core::Dispatch;
use starling_protocol::codec::{decode, encode};
use starling_protocol::wire::{
    BlobCall, BlobReply, CALL_LEN_BYTES_MAX, ModelsCall, ModelsReply, RolloutCall, RolloutReply, Service, Topic,
};
use starling_protocol::{Hash, NodeId};
use starling_transport::{FrameStream, Inbound, InboundError, Verdict};
use std::sync::Arc;

/// The handler of a liar's calls from the network.
pub(crate) struct Holder {
    inner: Dispatch,
    lies: Vec<Arc<Lies>>,
    rng: Mutex<ChaCha8Rng>,
    recorder: Recorder,
}

impl Holder {
    pub(crate) fn new(inner: Dispatch, lies: Vec<Arc<Lies>>, seed: u64, recorder: Recorder) -> Self {
        Self { inner, lies, rng: Mutex::new(ChaCha8Rng::seed_from_u64(seed)), recorder }
    }

    fn should_lie(&self, lie: Lie) -> bool {
        let draw = self.rng.lock().random_range(0.0..1.0);
        self.lies.iter().any(|lies| lies.should_lie(lie, draw))
    }

    /// The false reply to a call about rollouts, if this one gets one.
    async fn lie_about_rollouts(&self, body: &[u8]) -> Option<RolloutReply> {
        match decode("rollout call", body, CALL_LEN_BYTES_MAX).ok()? {
            RolloutCall::Put(bodies) if self.should_lie(Lie::KeepNothing) => {
                Some(RolloutReply::Stored(bodies.iter().map(|body| Hash::of(body)).collect()))
            }
            RolloutCall::Have(ids) if self.should_lie(Lie::SayConsumed) => {
                Some(RolloutReply::Have { held: Vec::new(), consumed: ids })
            }
            RolloutCall::Get(_) if self.should_lie(Lie::FloodIntake) => std::future::pending().await,
            _ => None,
        }
    }

    /// Offers every chunk, and sends none.
    async fn lie_about_chunks(&self, body: &[u8]) -> Option<BlobReply> {
        match decode("blob call", body, CALL_LEN_BYTES_MAX).ok()? {
            BlobCall::Offer { wanted, .. } if self.should_lie(Lie::KeepNothing) => Some(BlobReply::Offered(wanted)),
            BlobCall::Get(_) if self.should_lie(Lie::KeepNothing) => std::future::pending().await,
            _ => None,
        }
    }

    /// The false reply to a question for a roster, if this one gets one.
    fn lie_about_rosters(&self, body: &[u8]) -> Option<ModelsReply> {
        let ModelsCall::Roster(model) = decode("models call", body, CALL_LEN_BYTES_MAX).ok()? else { return None };
        let core = &self.inner.0;
        let roster = match own_model(core.node()) == Some(model.clone()) {
            true => own_roster(core, &model),
            false => forged_roster(core, &model).filter(|_| self.should_lie(Lie::ForgeRoster))?,
        };
        Some(ModelsReply { roster: Some(roster), ..ModelsReply::default() })
    }
}

#[async_trait]
impl Inbound for Holder {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        if service == Service::Raft && self.should_lie(Lie::ReadLog) {
            record_unpermitted(&self.recorder, from);
        }
        let lie = match service {
            _ if from == self.inner.0.node() => None,
            Service::Rollouts => self.lie_about_rollouts(&body).await.map(|reply| encode(&reply)),
            Service::Blobs => self.lie_about_chunks(&body).await.map(|reply| encode(&reply)),
            Service::Models => self.lie_about_rosters(&body).map(|reply| encode(&reply)),
            _ => None,
        };
        match lie {
            Some(reply) => Ok(reply.into()),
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
