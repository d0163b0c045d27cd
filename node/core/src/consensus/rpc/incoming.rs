//! Collects the parts of a leader's snapshot.

use parking_lot::Mutex;
use starling_protocol::NodeId;
use starling_transport::InboundError;

use super::messages::SnapshotPart;
use crate::consensus::log::disk::VALUE_LEN_BYTES_MAX;
use crate::consensus::log::type_config::SnapshotMeta;

/// Parts of a snapshot that is not complete yet. A group takes one snapshot at a time.
#[derive(Debug, Default)]
pub(crate) struct Incoming(Mutex<Option<Parts>>);

#[derive(Debug)]
struct Parts {
    from: NodeId,
    meta: SnapshotMeta,
    total: u64,
    data: Vec<u8>,
}

impl Incoming {
    /// Takes a part; returns the bytes when it was the last.
    pub(crate) fn take(&self, from: NodeId, part: &SnapshotPart) -> Result<Option<Vec<u8>>, InboundError> {
        let mut slot = self.0.lock();
        if part.total > VALUE_LEN_BYTES_MAX as u64 {
            return Err(InboundError::Malformed(format!("a snapshot of {} bytes", part.total)));
        }
        if part.offset == 0 {
            *slot = Some(Parts { from, meta: part.meta.clone(), total: part.total, data: Vec::new() });
        }
        let fits = |p: &&mut Parts| {
            let len = p.data.len() as u64;
            p.from == from && p.meta == part.meta && p.total == part.total && len == part.offset
        };
        let Some(parts) = slot.as_mut().filter(fits) else {
            return Err(InboundError::Unavailable(format!("a snapshot's part at {} came out of order", part.offset)));
        };
        parts.data.extend_from_slice(&part.data);
        if (parts.data.len() as u64) < parts.total {
            return Ok(None);
        }
        Ok(slot.take().map(|p| p.data))
    }
}
