//! Identities without cryptography: a signature is a hash that names its signer. No node of a simulation breaks
//! cryptography; a dishonest one sends values that do not verify.

use crate::scenario::Admission;
use starling_core::access::authorization::Invitation;
use starling_protocol::roster::{Credential, Grant, SignedGrant};
use starling_protocol::signed::{Signer, Verifier};
use starling_protocol::{Hash, NodeId, Timestamp};

/// A node's key; it can also verify the signatures of others.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimKey(pub(crate) NodeId);

impl SimKey {
    /// The key of the node called `name`: ids are spread evenly, as public keys are.
    pub(crate) fn named(name: &str) -> Self {
        Self(NodeId(Hash::of(name.as_bytes()).0))
    }
}

/// What `node` brings: the names of the mesh's owner and of `trusted` nodes, and if it is invited, the owner's
/// invitation, which lasts for the run.
pub(crate) fn invitation(node: NodeId, admission: Admission, trusted: &[NodeId]) -> Invitation {
    let (owner, key) = (SimKey::named("owner"), SimKey::named("invitation"));
    let grant = Grant { key: key.0, uses: u32::MAX, expires: Timestamp(u64::MAX) };
    let credential = Credential::new(SignedGrant::seal(grant, &owner), &key, node);
    let credential = (admission == Admission::Invited).then_some(credential);
    let trusted = trusted.iter().copied().chain([owner.0]).collect();
    Invitation { trusted: Some(trusted), credential, ..Invitation::default() }
}

fn signature(node: NodeId, message: &[u8]) -> Vec<u8> {
    let mut h = blake3::Hasher::new();
    h.update(&node.0);
    h.update(message);
    let mut out = vec![0; 64];
    h.finalize_xof().fill(&mut out);
    out
}

impl Signer for SimKey {
    fn node_id(&self) -> NodeId {
        self.0
    }
    fn sign(&self, message: &[u8]) -> Vec<u8> {
        signature(self.0, message)
    }
}

impl Verifier for SimKey {
    fn verify(&self, node: NodeId, message: &[u8], given: &[u8]) -> bool {
        signature(node, message) == given
    }
}
