//! Who may do what for a model, as its log says: the leader takes in nodes that show an invitation, and names the first
//! owners of a model from a release that knew none.

use std::collections::BTreeSet;

use starling_protocol::codec::Verbatim;
use starling_protocol::control::{Applied, ControlEntry, ModelState};
use starling_protocol::roster::{Level, Roster};
use starling_protocol::{ModelName, NodeId, Term};

use super::errors::ProposeError;
use super::group::Group;
use super::groups::Groups;
use crate::authorization::Unauthorized;

impl Groups {
    /// What `node` may do for the model of `state`. An invitation counts as soon as it is shown: the log takes it in
    /// within a second.
    #[must_use]
    pub fn level(&self, state: &ModelState, node: NodeId) -> Level {
        let level = state.roster.level(node);
        if level == Level::Stranger && self.is_invited(&state.roster, node) { Level::Invited } else { level }
    }

    /// What `node` may do for `model`, by the newest that this node knows from its log or from others.
    #[must_use]
    pub(crate) fn level_for(&self, model: &ModelName, node: NodeId) -> Level {
        if let Some(group) = self.group(model) {
            self.authorization.note(model, &group.state.get().roster);
            // In a model of a former release, the members count until its first leader has named somebody.
            if self.authorization.roster(model).is_none() && group.has_member(node) {
                return Level::Invited;
            }
        }
        match self.authorization.level_for(model, node) {
            Level::Stranger if self.shows_invitation(model, node) => Level::Invited,
            level => level,
        }
    }

    /// Whether `node` may vote and lead in the group.
    pub(super) fn is_authorized(&self, group: &Group, node: NodeId) -> bool {
        self.level_for(&group.model, node) >= Level::Invited
    }

    /// Whether `node` may have the model's log and weights: it has a say, or the running job takes strangers' work.
    /// Between two jobs the former one counts.
    pub(super) fn may_learn(&self, state: &ModelState, node: NodeId) -> bool {
        let Some(model) = &state.model else { return true };
        let job = state.running_job().or(state.jobs.last());
        match self.level_for(model, node) {
            Level::Owner | Level::Invited => true,
            Level::Stranger => job.is_some_and(|job| job.spec.strangers.are_trusted()),
            Level::ShutOut => false,
        }
    }

    fn shows_invitation(&self, model: &ModelName, node: NodeId) -> bool {
        if self.authorization.knows_no_model() {
            let (record, now) = (self.membership.record(node), self.membership.now());
            self.authorization.welcome(record.as_slice(), now, self.membership.verifier());
            return self.authorization.has(node);
        }
        match self.authorization.roster(model) {
            Some(roster) => self.is_invited(&roster, node),
            None => self.authorization.rosters().values().any(|roster| self.is_invited(roster, node)),
        }
    }

    fn is_invited(&self, roster: &Roster, node: NodeId) -> bool {
        let now = self.membership.now();
        let shows = self.membership.of_record(node, |r| {
            r.credential.as_ref().filter(|c| roster.admits(node, &c.grant.grant, c.grant.by(), now).is_ok()).cloned()
        });
        shows.flatten().is_some_and(|credential| credential.is_authentic(node, self.membership.verifier()))
    }

    /// Notes that `from`, who has no say, was refused to do `what`. Returns the reason, with what helps.
    pub(super) fn refuse(&self, from: NodeId, level: Level, what: String) -> Unauthorized {
        let why = Unauthorized::new(from, level);
        self.authorization.refuse(from, what, why, self.membership.now());
        why
    }

    /// While this node leads: logs what an owner told this node itself, and takes in live nodes that show an invitation.
    pub(super) async fn tend_roster(&self, group: &Group) {
        let state = group.state.get();
        if state.roster.is_empty() || state.dropped {
            return;
        }
        if let Some(decision) = self.authorization.early(&group.model) {
            match self.write(group, Verbatim::new(ControlEntry::Decided(Box::new(decision)))).await {
                Ok(Applied::Yes | Applied::Already) => {}
                Ok(Applied::Refused(why)) => {
                    tracing::warn!(model = %group.model, %why, "an owner's decision is refused")
                }
                Err(_not_now) => return,
            }
            self.authorization.note(&group.model, &group.state.get().roster);
            self.authorization.forget_early(&group.model);
        }
        let at = self.membership.now();
        for node in self.membership.newcomers() {
            if state.roster.has(node) || !self.is_invited(&state.roster, node) {
                continue;
            }
            let Some(Some(credential)) = self.membership.of_record(node, |r| r.credential.clone()) else { continue };
            let entry = ControlEntry::Admitted { node, credential: Box::new(credential), at };
            match self.write(group, Verbatim::new(entry)).await {
                Ok(Applied::Yes | Applied::Already) => {
                    tracing::info!(model = %group.model, node = %node.short(), "invited, and taken in");
                }
                Ok(Applied::Refused(why)) => {
                    tracing::warn!(model = %group.model, node = %node.short(), %why, "an invitation is refused");
                }
                Err(_not_now) => return,
            }
        }
    }

    /// Names the first owners of a model that has none: whoever may deploy for its newest job, or else its voters. All
    /// voters are invited.
    ///
    /// # Errors
    /// When the entry is not logged.
    pub(crate) async fn found_roster(&self, model: &ModelName, term: Term) -> Result<(), ProposeError> {
        let group = self.group(model).ok_or_else(|| ProposeError::NoGroup(model.clone()))?;
        let state = group.state.get();
        if !state.roster.is_empty() || state.model.is_none() || state.dropped {
            return Ok(());
        }
        let voters: BTreeSet<NodeId> = group.metrics().membership_config.voter_ids().collect();
        let deployers: BTreeSet<NodeId> = state.deployers().iter().copied().collect();
        let owners = if deployers.is_empty() { voters.clone() } else { deployers };
        let named: Vec<_> = owners.iter().map(NodeId::short).collect();
        let roster = Roster::founded(model, self.membership.now(), owners, voters);
        self.propose_as(model, term, ControlEntry::RosterFounded { roster }).await?;
        tracing::warn!(%model, owners = ?named, "the model had no owners: these are, since they submitted its newest job or vote for it");
        Ok(())
    }
}
