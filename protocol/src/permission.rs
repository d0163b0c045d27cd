//! The permissions that requests need, and the nodes that have them.

use crate::ids::NodeId;
use crate::roster::{Level, Strangers};

/// What a request of a peer, or an HTTP route, needs of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permission {
    /// Nothing but a connection. A banned node has one for a moment, in which it learns of its ban.
    Connect,
    /// The node is not banned. Such requests reach only the node's own episodes, unless it is invited.
    Participate,
    /// The node is invited, or it is untrusted and the model's job has `strangers = "checked"` or `"trusted"`.
    Serve,
    /// The node is invited, or it is untrusted and the model's job has `strangers = "trusted"`.
    Work,
    /// The node is invited or an owner.
    Member,
    /// The node is the model's leader, which sends no request for what it does.
    Lead,
}

impl Permission {
    /// Whether a node of `level` has this permission; `strangers` is the setting of the model's job.
    #[must_use]
    pub fn is_granted(self, level: Level, strangers: Strangers) -> bool {
        match self {
            Self::Connect => true,
            Self::Participate => level > Level::ShutOut,
            Self::Serve => level >= Level::Invited || level == Level::Stranger && strangers.may_serve(),
            Self::Work => level >= Level::Invited || level == Level::Stranger && strangers.are_trusted(),
            Self::Member => level >= Level::Invited,
            Self::Lead => false,
        }
    }
}

impl std::fmt::Display for Permission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Connect => "connect",
            Self::Participate => "participate",
            Self::Serve => "serve",
            Self::Work => "work",
            Self::Member => "member",
            Self::Lead => "lead",
        })
    }
}

/// A node lacks a permission. The text names the permission, who has it, and the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unauthorized {
    /// The node that made the request.
    pub node: NodeId,
    /// Its level.
    pub level: Level,
    /// The permission that it lacks.
    pub permission: Permission,
}

impl Unauthorized {
    /// The refusal of `node`, which is not a member.
    #[must_use]
    pub fn not_a_member(node: NodeId, level: Level) -> Self {
        Self { node, level, permission: Permission::Member }
    }
}

impl std::error::Error for Unauthorized {}

impl std::fmt::Display for Unauthorized {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { node, level, permission } = *self;
        let short = node.short();
        write!(f, "the permission `{permission}` is missing: ")?;
        let who = match permission {
            Permission::Lead => return f.write_str("only the model's leader writes this entry into its log"),
            _ if level == Level::ShutOut => {
                return write!(
                    f,
                    "{short} was banned by an owner, who alone can lift that: `starling member invite {node}`"
                );
            }
            Permission::Serve => {
                "only invited nodes may, unless the job has `strangers = \"checked\"` or `\"trusted\"`"
            }
            Permission::Work => "only invited nodes may, unless the job has `strangers = \"trusted\"`",
            Permission::Connect | Permission::Participate | Permission::Member => "only invited nodes may",
        };
        write!(
            f,
            "{who}, and {short} is a stranger here: `starling join` it with a `starling ticket` of an invited node"
        )
    }
}
