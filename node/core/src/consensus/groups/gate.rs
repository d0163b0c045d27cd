//! The gate decides whose messages count in a group, and who may call a node into one.
//!
//! The transport proves who a caller is. It is heard only if it has the [permission](crate::access::permissions), and belongs to
//! the group, by the membership in the log. A node that hears no leader may know an old membership, so it also listens to
//! its inviter and to the voters that the mesh announces.

use std::sync::Arc;

use starling_protocol::record::Role;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::{Lineage, ModelId, ModelName, NodeId, StoreId};
use starling_transport::InboundError;

use super::Groups;
use super::group::Group;
use crate::access::authorization::MODELS_MAX;
use crate::consensus::errors::JoinError;
use crate::consensus::rules::state::Event;

/// Groups that one node may call this one into: a single node cannot fill all that there may be.
pub(crate) const GROUPS_PER_INVITER_MAX: usize = MODELS_MAX / 2;

impl Groups {
    /// Notes the voters of a model and the length of its log, as the mesh announces them.
    pub fn on_announcement(&self, a: &ModelAnnouncement) {
        if let Some(group) = self.group(&a.model).filter(|group| a.quiet && group.lineage.branch == a.branch) {
            group.notify(Event::AnnouncedQuiet { log_len: a.log_len });
        }
        if a.voters.is_empty() || a.dropped {
            return;
        }
        let mut announced = self.announced.lock();
        if announced.len() >= MODELS_MAX && !announced.contains_key(&a.model) {
            return;
        }
        if announced.get(&a.model).is_some_and(|(branch, _)| *branch > a.branch) {
            return;
        }
        let voters = a.voters.iter().copied().chain(a.leader.map(|(n, _)| n)).take(16).collect();
        announced.insert(a.model.clone(), (a.branch, voters));
    }

    /// Takes part in this branch of `model`'s group from now on, as `from` asks. This node does not vote of its own
    /// accord: the branch's leader brings the log. A node in a lesser branch leaves that once it has lost a meeting.
    ///
    /// # Errors
    /// [`JoinError`]; then nothing has changed.
    pub async fn on_join(
        self: &Arc<Self>,
        from: NodeId,
        (model, id): (&ModelName, Option<ModelId>),
        lineage: &Lineage,
    ) -> Result<(), JoinError> {
        let serves = self.membership.of_record(from, |r| r.has(Role::Server)) == Some(true);
        if !serves || !self.membership.is_live(from) {
            return Err(JoinError::UnknownInviter { from });
        }
        let stranger = || JoinError::NotAMember { from, model: model.clone() };
        if let Some(group) = self.group(model) {
            let (theirs, ours) = (lineage.branch, group.lineage.branch);
            self.note_branch(model, from, theirs);
            if theirs < ours {
                return Err(JoinError::LesserBranch { from, model: model.clone(), theirs, ours });
            }
            if theirs > ours {
                return self.leave_for(&group, from, lineage).await;
            }
            let known = self.may_speak(&group, from) || (group.is_empty() && self.may_invite(model, from));
            if !known {
                return Err(stranger());
            }
            return self.accept(&group, from, id).await;
        }
        if !self.may_invite(model, from) {
            return Err(stranger());
        }
        let invited = self.groups.lock().values().filter(|g| g.inviter() == Some(from)).count();
        if invited >= GROUPS_PER_INVITER_MAX {
            return Err(JoinError::TooMany { from, max: GROUPS_PER_INVITER_MAX });
        }
        let group = self.open(model, Some(from), lineage).await?;
        self.accept(&group, from, id).await
    }

    /// Listens to `from` from now on. An empty log that two models ask for goes to the lower id, so that all voters choose
    /// the same one of two simultaneous creations.
    async fn accept(&self, group: &Group, from: NodeId, id: Option<ModelId>) -> Result<(), JoinError> {
        let _one_at_a_time = self.reserving.lock().await;
        if group.is_empty() {
            let is_repeated = group.inviter() == Some(from);
            if self.reservation(group).is_some_and(|reserved| Some(reserved) < id) && !is_repeated {
                return Err(JoinError::Reserved(group.model.clone()));
            }
            group.tell(Event::Reserved(id)).await;
        }
        group.tell(Event::Invited { by: from }).await;
        Ok(())
    }

    /// The model that the group is reserved for, unless its creation has had its time.
    pub(super) fn reservation(&self, group: &Group) -> Option<ModelId> {
        group.read(|state| state.reserved).filter(|(_, at)| at.elapsed() < self.config.create_timeout)?.0
    }

    /// Whether this node has created as many groups as others would join at its request.
    pub(crate) fn has_created_too_many(&self) -> bool {
        self.groups.lock().values().filter(|group| group.inviter().is_none()).count() >= GROUPS_PER_INVITER_MAX
    }

    /// Whether this node has yet to hear the roster of `model`. A newcomer hears the rosters one after the other, and
    /// until then knows few of the invited nodes.
    pub(crate) fn lacks_roster(&self, model: Option<&ModelName>) -> bool {
        let is_awaited =
            |model: &ModelName| self.announced.lock().contains_key(model) && self.authorization.roster(model).is_none();
        self.authorization.knows_no_model() || model.is_some_and(is_awaited)
    }

    /// Whether `from`, who has a say, may call this node into the group of `model`: a new one, which nobody announces, or
    /// one that it votes in. Otherwise a second group could be made of a model that exists.
    fn may_invite(&self, model: &ModelName, from: NodeId) -> bool {
        self.announced.lock().get(model).is_none_or(|(_, voters)| voters.contains(&from))
    }

    /// Whether `from`, if it has a say, belongs to the group.
    fn may_speak(&self, group: &Group, from: NodeId) -> bool {
        let metrics = group.metrics();
        let mut members = metrics.membership_config.membership().nodes().map(|(n, _)| *n).peekable();
        // A newcomer has no membership before the first entries are in: several messages of its leader.
        let newcomer = members.peek().is_none();
        // A node that was away has a log that may not name its leader yet, and only that leader can bring the rest.
        if members.any(|n| n == from) || metrics.current_leader == Some(from) {
            return true;
        }
        let heard =
            group.read(|state| state.heard_at).is_some_and(|at| at.elapsed() < self.config.election_timeout_max);
        let lonely = !heard && !group.leadership.get().is_self;
        let announced = || {
            let announced = self.announced.lock();
            announced.get(&group.model).is_some_and(|(l, voters)| *l == group.lineage.branch && voters.contains(&from))
        };
        (newcomer || lonely) && (group.inviter() == Some(from) || announced())
    }

    /// Whether a request of `from`, sent with this store, counts in the group.
    pub(super) fn admit(&self, group: &Group, from: NodeId, store: StoreId) -> Result<(), InboundError> {
        let metrics = group.metrics();
        let seat = metrics.membership_config.membership().get_node(&from).copied();
        // I1: a member that lost its store has forgotten its votes. Counted on, it could vote twice in one term and
        // elect a second leader.
        if let Some(seat) = seat.filter(|seat| seat.store != store) {
            let reason = format!("{from} speaks for its store {store}, its seat in the group of {} is", group.model);
            return Err(InboundError::Unavailable(format!("{reason} that of {}", seat.store)));
        }
        if self.may_speak(group, from) {
            return Ok(());
        }
        Err(InboundError::Unavailable(format!("{from} is not a member of the group of {}", group.model)))
    }
}
