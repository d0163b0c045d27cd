//! Verified records, and their sharing between the nodes of one process.

use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;

use hashbrown::HashMap;
use starling_protocol::NodeId;
use starling_protocol::record::{NodeRecord, RecordError, SignedRecord};
use starling_protocol::signed::Verifier;

use crate::directory::Directory;

/// A verified record with its signature. The nodes of one process may share them, see [`SharedRecords`].
#[derive(Debug)]
pub struct VerifiedRecord {
    /// The decoded record.
    pub record: NodeRecord,
    /// The record as the node signed it, to be passed on.
    pub signed: SignedRecord,
}

impl VerifiedRecord {
    /// Approximate length in a message and in memory: the signature, its signer and lengths are 100 bytes.
    pub(crate) fn len_bytes(&self) -> usize {
        self.signed.body.len() + 128
    }
}

/// The newest verified record of each node and a place for its id, for simulations: 10,000 nodes that know each other
/// would hold 10⁸ copies of both and verify each record. Only nodes that use the same [`Verifier`] may share one.
#[derive(Debug, Default)]
pub struct SharedRecords {
    newest: Mutex<HashMap<NodeId, Arc<VerifiedRecord>>>,
    directory: Arc<Directory>,
}

impl SharedRecords {
    pub(crate) fn directory(&self) -> Arc<Directory> {
        self.directory.clone()
    }

    fn newest(&self) -> MutexGuard<'_, HashMap<NodeId, Arc<VerifiedRecord>>> {
        self.newest.lock()
    }

    /// The verified record: the shared copy if it is the same to the last byte.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn verify(&self, signed: &SignedRecord, verifier: &dyn Verifier) -> Result<Arc<VerifiedRecord>, RecordError> {
        let node = signed.signature.signer;
        if let Some(known) = self.newest().get(&node).filter(|k| k.signed == *signed) {
            return Ok(known.clone());
        }
        let known = verified(signed, verifier)?;
        let mut newest = self.newest();
        if newest.get(&node).is_none_or(|k| k.record.sequence < known.record.sequence) {
            newest.insert(node, known.clone());
        }
        Ok(known)
    }
}

/// Verifies a record without looking for a shared copy.
///
/// # Errors
/// [`RecordError`].
pub fn verified(signed: &SignedRecord, verifier: &dyn Verifier) -> Result<Arc<VerifiedRecord>, RecordError> {
    let record = signed.verify(verifier)?;
    Ok(Arc::new(VerifiedRecord { record, signed: signed.clone() }))
}
