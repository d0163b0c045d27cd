//! The levels of nodes with the invitations that they show, and the holders whose replicas count.
//!
//! An untrusted node may say "stored" and keep nothing, or say "consumed" of everything, and nobody could tell.

use crate::access::authorization::Authorization;
use crate::membership::Membership;
use parking_lot::Mutex;
use starling_protocol::permission::Permission;
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::NodeRecord;
use starling_protocol::roster::{Credential, Level};
use starling_protocol::{ModelName, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Invitations whose signatures are remembered, at 400 bytes each. Most are in a roster a second after they were shown.
const VERIFIED_MAX: usize = 1024;

/// How long a node without a record may be one that just came: its record, which would show its invitation, follows its
/// first connection. As long does this node wait for the mesh's rosters after its own start.
const NEW_FOR: Duration = Duration::from_secs(5);
/// Such nodes that are remembered.
const NEW_MAX: usize = 1024;

/// Tells invited nodes from strangers.
#[derive(Clone)]
pub struct Invited {
    membership: Arc<Membership>,
    authorization: Arc<Authorization>,
    /// Whether the invitation that each node shows is authentic.
    verified: Arc<Mutex<BTreeMap<NodeId, (Credential, bool)>>>,
    /// When nodes without a record were first refused something.
    new: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    started: Instant,
}

impl std::fmt::Debug for Invited {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Invited")
    }
}

impl Invited {
    #[must_use]
    pub fn new(membership: Arc<Membership>, authorization: Arc<Authorization>) -> Self {
        Self { membership, authorization, verified: Arc::default(), new: Arc::default(), started: Instant::now() }
    }

    /// The most that `node` may do for any model. An invitation counts as soon as it is shown: rosters follow within
    /// seconds, and a mesh of two nodes needs the second one at once.
    #[must_use]
    pub fn level(&self, node: NodeId) -> Level {
        let level = self.authorization.level(node);
        if level == Level::Stranger && self.shows_invitation(None, node) { Level::Invited } else { level }
    }

    /// Whether `node` has a say.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.level(node) >= Level::Invited
    }

    /// [`Invited::level`] for one model.
    #[must_use]
    pub fn level_for(&self, model: &ModelName, node: NodeId) -> Level {
        let level = self.authorization.level_for(model, node);
        if level == Level::Stranger && self.shows_invitation(Some(model), node) { Level::Invited } else { level }
    }

    /// Whether `node` may read and hold the data of `model`.
    #[must_use]
    pub fn has_for(&self, model: &ModelName, node: NodeId) -> bool {
        self.level_for(model, node) >= Level::Invited || planted::has(Bug::TrustInvited) && self.has(node)
    }

    /// [`Invited::has_for`]; for data of an unknown model, `node` must be invited to every model that this node is.
    pub(crate) fn has_for_any(&self, model: Option<&ModelName>, node: NodeId) -> bool {
        match model {
            Some(model) => self.has_for(model, node),
            None => self.has(node) && self.authorization.models_without(node).iter().all(|m| self.has_for(m, node)),
        }
    }

    /// Whether `node` shows an invitation that admits it to `model`, or to any.
    pub(crate) fn shows_invitation(&self, model: Option<&ModelName>, node: NodeId) -> bool {
        let Some(Some(credential)) = self.membership.of_record(node, |r| r.credential.clone()) else { return false };
        self.authorization.admits(model, node, &credential, self.membership.now())
            && self.is_authentic(node, credential)
    }

    fn is_authentic(&self, node: NodeId, credential: Credential) -> bool {
        if let Some((known, is_authentic)) = self.verified.lock().get(&node)
            && *known == credential
        {
            return *is_authentic;
        }
        let is_authentic = credential.is_authentic(node, self.membership.verifier());
        let mut verified = self.verified.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(node, (credential, is_authentic));
        is_authentic
    }

    /// The results of `of` on the records of live nodes whose copies count, by node.
    pub fn of_holders<T>(&self, mut of: impl FnMut(&NodeRecord) -> Option<T>) -> Vec<T> {
        let all = self.membership.of_holders(|r| Some((r.node, of(r)?)));
        all.into_iter().filter(|(node, _)| self.has(*node)).map(|(_, found)| found).collect()
    }

    /// Live nodes whose copies count, ascending.
    #[must_use]
    pub fn holders(&self) -> Vec<NodeId> {
        self.of_holders(|r| Some(r.node))
    }

    /// Live nodes whose copies count and who take more, ascending.
    #[must_use]
    pub fn takers(&self) -> Vec<NodeId> {
        self.of_holders(|r| r.takes_rollouts().then_some(r.node))
    }

    /// Whether this node and its peers may still be exchanging their first records and rosters.
    pub(crate) fn has_just_started(&self) -> bool {
        self.started.elapsed() < NEW_FOR
    }

    /// Whether `node` may have an invitation that has not come here yet.
    pub(crate) fn is_new(&self, node: NodeId) -> bool {
        if self.authorization.knows_no_model() && self.has_just_started() {
            return true;
        }
        if self.membership.of_record(node, |_| ()).is_some() {
            return false;
        }
        let mut new = self.new.lock();
        if new.len() >= NEW_MAX && !new.contains_key(&node) {
            new.clear();
        }
        new.entry(node).or_insert_with(Instant::now).elapsed() < NEW_FOR
    }

    /// Notes for the status that `from`, which is not a member, went beyond the limit `rule`. Returns the refusal.
    pub(crate) fn refuse(&self, from: NodeId, what: &str, rule: &str) -> String {
        if self.is_new(from) {
            return format!("{} may not {what} yet: nothing is known of it here", from.short());
        }
        let why =
            format!("the permission `{}` is missing, and {rule}: a `starling ticket` invites it", Permission::Member);
        self.note(from, what, &why);
        format!("{} may not {what}: {why}", from.short())
    }

    /// Notes for the status that `from`, whoever it is, was refused to do `what`.
    pub(crate) fn note(&self, from: NodeId, what: &str, why: &str) {
        self.authorization.refuse(from, what, why, self.membership.now());
    }
}
