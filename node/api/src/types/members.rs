//! Tickets, and who is authorized for a model.

use super::nodes::Reach;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_protocol::roster::{Change, Level, Roster};
use starling_protocol::{GrantId, ModelName, NodeId, Timestamp};

/// The kind of ticket to create.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TicketQuery {
    /// A public ticket without an invitation, for untrusted nodes.
    #[serde(default)]
    pub strangers: bool,
    /// How long the invitation is valid, in milliseconds. The default is one day.
    #[schemars(range(min = 1))]
    pub for_ms: Option<u64>,
    /// How many nodes may join with the invitation. The default is 10.
    #[schemars(range(min = 1))]
    pub uses: Option<u32>,
}

/// A ticket and the rights that it gives.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TicketResponse {
    pub ticket: String,
    /// The ticket's invitation; null for a public ticket.
    pub invites: Option<Invitation>,
    /// Whether this node is authorized to invite.
    pub may_invite: bool,
    /// Whether the ticket has only addresses of this machine.
    pub only_here: bool,
    /// From where the ticket's addresses are reachable.
    pub reach: Reach,
    /// Who cannot join with this ticket, and the remedy.
    pub warning: Option<String>,
}

/// The right to join as a voting member.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Invitation {
    pub grant: GrantId,
    /// How many nodes may join with it.
    pub uses: u32,
    pub expires: Timestamp,
}

/// The models whose members to list.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MembersQuery {
    /// The default is all models.
    pub model: Option<ModelName>,
}

/// Who is authorized for each model.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MemberList {
    /// This node.
    pub node: NodeId,
    pub models: Vec<ModelMembers>,
    /// Live untrusted nodes, at most 64.
    pub strangers: Vec<NodeId>,
    /// The nodes that are invited to the first model; null once a model exists.
    pub trusted: Option<Vec<NodeId>>,
    /// The roster that the next model begins with; null while a model exists.
    #[serde(default)]
    pub interim: Option<Roster>,
}

/// Who is authorized for one model.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ModelMembers {
    pub model: ModelName,
    /// This node's level.
    pub level: Level,
    /// Null until this node has received it.
    pub roster: Option<Roster>,
}

/// A change of authorization.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[expect(missing_debug_implementations, reason = "it may contain a key, which must never reach a log")]
pub struct MembersRequest {
    pub change: MemberChange,
    /// The default is all models.
    #[serde(default)]
    pub model: Option<ModelName>,
}

/// The kinds of change of authorization.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[schemars(extend("minProperties" = 1, "maxProperties" = 1))]
#[expect(missing_debug_implementations, reason = "it may contain a key, which must never reach a log")]
pub enum MemberChange {
    /// Invites a node, by its id or a prefix of it.
    Invite(String),
    /// Bans a node or revokes an invitation.
    Revoke {
        /// An invitation's id, or a node's id or a prefix of it.
        whom: String,
        /// The node that gave the invitation, if its ticket is known.
        #[serde(default)]
        given_by: Option<NodeId>,
        /// Also bans the nodes that have joined since then with the invitation, or with the node's invitations.
        #[serde(default)]
        since: Option<Timestamp>,
    },
    /// Names an owner: a node, or the id of a spare key.
    Own(NodeId),
    /// Makes this node an owner, authorized by this spare key as it stands in its file.
    TakeOver(String),
}

/// The result of a change of authorization, which succeeded for at least one model if the mesh has any.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MembersChanged {
    pub change: Change,
    /// Empty while the mesh has no model.
    pub models: Vec<MembersChangeResult>,
    /// The nodes that this change banned, from any model or while there is none.
    #[serde(default)]
    pub banned: Vec<NodeId>,
    /// The invitations with which these nodes joined and which have not expired. Their machines can join with them again
    /// under new identities, as far as uses are left.
    #[serde(default)]
    pub open_invitations: Vec<GrantId>,
    /// If an invitation was revoked: the nodes that joined with it, or were invited by such a node, and are not banned.
    #[serde(default)]
    pub still_invited: Vec<NodeId>,
    /// When the first of these joined. A revocation with this `since` bans them all.
    #[serde(default)]
    pub first_joined: Option<Timestamp>,
}

/// The result of a change of authorization for one model.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MembersChangeResult {
    pub model: ModelName,
    /// False if the change was already in force, or failed.
    pub changed: bool,
    /// The nodes that this change banned.
    pub shut_out: Vec<NodeId>,
    pub error: Option<String>,
}
