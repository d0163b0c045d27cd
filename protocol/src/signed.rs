//! Signatures over typed messages. The keys are in `bootstrap`; this crate knows signer and verifier as traits.

use crate::ids::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Signs as one node. Implemented by the node's identity.
pub trait Signer: Send + Sync {
    /// The public key that verifies what [`Signer::sign`] returns.
    fn node_id(&self) -> NodeId;
    /// ed25519 signature (RFC 8032) of `message`, 64 bytes.
    fn sign(&self, message: &[u8]) -> Vec<u8>;
}

/// Verifies any node's signature.
pub trait Verifier: Send + Sync {
    /// Whether `signature` is `node`'s over `message`.
    fn verify(&self, node: NodeId, message: &[u8], signature: &[u8]) -> bool;

    /// Whether all signatures are valid. Of many signatures this takes a third of the time that verifying each takes.
    ///
    /// A signer can make a signature that passes here and not in [`Verifier::verify`] (ed25519 with a part of small
    /// order), but nobody can make one for another node. So this is enough to pass messages on, and not enough to count
    /// them.
    fn verify_all(&self, signed: &[SignedMessage<'_>]) -> bool {
        signed.iter().all(|s| self.verify(s.node, &s.message, s.signature))
    }
}

/// A signed message that has not been verified.
#[derive(Clone, Debug)]
pub struct SignedMessage<'a> {
    /// The node that claims to have signed.
    pub node: NodeId,
    /// The bytes that [`Domain::message`] makes of the body.
    pub message: Vec<u8>,
    /// ed25519 (RFC 8032), 64 bytes.
    pub signature: &'a [u8],
}

/// Purpose of a signature. Signing covers the domain, so a signature of one kind never passes for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Domain {
    /// A sealed rollout.
    Rollout,
    /// A sealed rollout whose timelines are a tree.
    TreeRollout,
    /// A server's receipt for one turn.
    Receipt,
    /// The same for a prompt with images.
    ImageReceipt,
    /// The log-probabilities at the sampling temperature that go with a receipt.
    TemperedLogprobs,
    /// The log-probabilities under a grammar's mask that go with a receipt.
    MaskedLogprobs,
    /// A client's receipt for tokens whose server did not sign.
    VouchedTokens,
    /// A node record.
    NodeRecord,
    /// A deployer's order to the clients of a model.
    AgentOrder,
    /// A lease of an episode.
    Lease,
    /// An invitation.
    Grant,
    /// A newcomer's use of an invitation.
    Credential,
    /// An owner's decision about who may do what.
    Decision,
}

impl Domain {
    fn prefix(self) -> &'static [u8] {
        match self {
            Self::Rollout => b"starling/rollout/1\0",
            Self::TreeRollout => b"starling/rollout/2\0",
            Self::Receipt => b"starling/receipt/1\0",
            Self::ImageReceipt => b"starling/image-receipt/1\0",
            Self::TemperedLogprobs => b"starling/tempered-logprobs/1\0",
            Self::MaskedLogprobs => b"starling/masked-logprobs/1\0",
            Self::VouchedTokens => b"starling/vouched-tokens/1\0",
            Self::NodeRecord => b"starling/node-record/1\0",
            Self::AgentOrder => b"starling/agent-order/1\0",
            Self::Lease => b"starling/lease/1\0",
            Self::Grant => b"starling/grant/1\0",
            Self::Credential => b"starling/credential/1\0",
            Self::Decision => b"starling/decision/1\0",
        }
    }
    /// The bytes that are signed for `body`: domain, then blake3 of the body.
    #[must_use]
    pub fn message(self, body: &[u8]) -> Vec<u8> {
        let mut m = self.prefix().to_vec();
        m.extend_from_slice(blake3::hash(body).as_bytes());
        m
    }
}

/// An ed25519 signature with its signer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Signature {
    /// The node whose key verifies the signature.
    pub signer: NodeId,
    /// 64 bytes, RFC 8032.
    #[serde(with = "serde_bytes")]
    #[schemars(with = "Vec<u8>")]
    pub bytes: Vec<u8>,
}

impl Signature {
    /// Signs `body` for `domain`.
    #[must_use]
    pub fn new(signer: &dyn Signer, domain: Domain, body: &[u8]) -> Self {
        Self { signer: signer.node_id(), bytes: signer.sign(&domain.message(body)) }
    }
    /// Whether this is a valid signature of `body` for `domain` by [`Signature::signer`].
    #[must_use]
    pub fn verifies(&self, verifier: &dyn Verifier, domain: Domain, body: &[u8]) -> bool {
        verifier.verify(self.signer, &domain.message(body), &self.bytes)
    }
    /// The signature of `body` for `domain` as [`Verifier::verify_all`] takes it.
    #[must_use]
    pub fn of(&self, domain: Domain, body: &[u8]) -> SignedMessage<'_> {
        SignedMessage { node: self.signer, message: domain.message(body), signature: &self.bytes }
    }
}
