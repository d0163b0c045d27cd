//! Records network messages in the trace.

use super::recorder::Recorder;
use crate::event::Event;
use starling_memory_network::{Fate, MessageKind, NetworkObserver};
use starling_protocol::NodeId;
use starling_protocol::wire::Service;
use tokio::time::Instant;

/// Writes every message into the trace's hash.
#[derive(Debug)]
pub(crate) struct Tap(pub(crate) Recorder);

impl NetworkObserver for Tap {
    fn on_message(&self, _at: Instant, from: NodeId, to: NodeId, kind: MessageKind, len: usize, fate: Fate) {
        self.0.message(from, to, kind, len, fate);
        if kind == MessageKind::Call(Service::Parts)
            && let Some(node) = self.0.as_stranger(to)
        {
            self.0.record(Event::AskedForParts { node });
        }
    }
}
