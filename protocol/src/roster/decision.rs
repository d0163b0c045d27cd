//! Decisions of owners. They are signed, so that no leader can make one up.

use crate::codec::{Text, Verbatim};
use crate::ids::{GrantId, Hash, NodeId};
use crate::signed::{Domain, Signature, Signer, Verifier};
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Who is shut out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Whom {
    /// A node, whatever it is.
    Node(NodeId),
    /// Whoever else would come by this grant.
    Grant(GrantId),
    /// Something that only newer releases know.
    #[serde(other)]
    Newer,
}

/// What an owner decides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// This node, or the spare key with this id, is an owner from now on.
    Own {
        /// The new owner.
        node: NodeId,
    },
    /// This node is invited, without a ticket.
    Invite {
        /// A stranger, or a node that was shut out.
        node: NodeId,
    },
    /// Someone has no say any more, and nobody talks with him.
    ShutOut {
        /// The node, or the grant.
        whom: Whom,
        /// Who gave the grant; for a node, the node itself.
        given_by: NodeId,
        /// Also whoever came since then by the grant, or by the node's invitations.
        since: Option<Timestamp>,
    },
    /// A decision that only newer releases know.
    #[serde(other)]
    Newer,
}

/// A change with the roster for which it is meant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// [`super::Roster::id`].
    pub roster: Hash,
    /// [`super::Roster::decisions`] as the owner saw it.
    pub number: u64,
    /// When it was made, on the owner's clock.
    pub at: Timestamp,
    /// What changes.
    pub change: Change,
}

impl Text for Decision {}

/// A decision with its owner's signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedDecision {
    /// The signed text, as the owner wrote it.
    pub decision: Verbatim<Decision>,
    /// Signature of the owner's node, or of a spare key.
    pub signature: Signature,
}

impl SignedDecision {
    /// Signs `decision`.
    #[must_use]
    pub fn seal(decision: Decision, signer: &dyn Signer) -> Self {
        let decision = Verbatim::new(decision);
        let signature = Signature::new(signer, Domain::Decision, decision.bytes());
        Self { decision, signature }
    }
    /// Who decided.
    #[must_use]
    pub fn by(&self) -> NodeId {
        self.signature.signer
    }
    /// Whether the signature is valid for this decision.
    #[must_use]
    pub fn is_authentic(&self, verifier: &dyn Verifier) -> bool {
        self.signature.verifies(verifier, Domain::Decision, self.decision.bytes())
    }
}
