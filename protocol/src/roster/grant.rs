//! Invitations: who holds a ticket's secret key may come in, as long as its grant says.

use crate::codec::{Text, Verbatim};
use crate::ids::{GrantId, Hash, NodeId};
use crate::signed::{Domain, Signature, Signer, Verifier};
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What an invitation allows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Grant {
    /// Public half of the key in the ticket: who has the other half may use the grant.
    pub key: NodeId,
    /// Most nodes that come by it.
    pub uses: u32,
    /// Nobody comes by it after this time, on the clock of the model's leader.
    pub expires: Timestamp,
}

impl Text for Grant {}

impl Grant {
    /// Names the grant, in `starling member list` and for `starling revoke`.
    #[must_use]
    pub fn id(&self) -> GrantId {
        let mut id = GrantId::default();
        let len = id.0.len();
        id.0.copy_from_slice(&Hash::of(&self.key.0).0[..len]);
        id
    }
}

/// A grant with the signature of the node that gave it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SignedGrant {
    /// The signed text, as the giver wrote it.
    #[schemars(with = "Grant")]
    pub grant: Verbatim<Grant>,
    /// Signature of the giver's node.
    pub signature: Signature,
}

impl SignedGrant {
    /// Gives `grant` in the name of `signer`.
    #[must_use]
    pub fn seal(grant: Grant, signer: &dyn Signer) -> Self {
        let grant = Verbatim::new(grant);
        let signature = Signature::new(signer, Domain::Grant, grant.bytes());
        Self { grant, signature }
    }
    /// Who gave it.
    #[must_use]
    pub fn by(&self) -> NodeId {
        self.signature.signer
    }
}

/// A grant, shown by a node that was given the secret half of its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Credential {
    /// The invitation.
    pub grant: SignedGrant,
    /// Signature of the grant's key over the node's id, 64 bytes: a grant that was seen on its way is of no use to
    /// others.
    #[serde(with = "serde_bytes")]
    #[schemars(with = "Vec<u8>")]
    pub proof: Vec<u8>,
}

impl Credential {
    /// Shows `grant` for `node`; `key` signs with the secret half of the grant's key.
    #[must_use]
    pub fn new(grant: SignedGrant, key: &dyn Signer, node: NodeId) -> Self {
        Self { grant, proof: key.sign(&Domain::Credential.message(&node.0)) }
    }
    /// Whether the giver signed the grant, and its key this node.
    #[must_use]
    pub fn is_authentic(&self, node: NodeId, verifier: &dyn Verifier) -> bool {
        let SignedGrant { grant, signature } = &self.grant;
        signature.verifies(verifier, Domain::Grant, grant.bytes())
            && verifier.verify(grant.key, &Domain::Credential.message(&node.0), &self.proof)
    }
}
