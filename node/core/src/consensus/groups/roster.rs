//! Who may do what for a model, as its log says: the leader takes in nodes that show an invitation, and names the first
//! owners of a model from a release that knew none.

use crate::access::invited::Invited;
use crate::published::Published;
use std::collections::BTreeSet;

use starling_protocol::codec::Verbatim;
use starling_protocol::control::{Applied, ControlEntry};
use starling_protocol::manifest::Layout;
use starling_protocol::roster::{Level, Roster, SignedDecision, Strangers};
use starling_protocol::{ModelName, NodeId, Term};

use super::Groups;
use super::group::Group;
use crate::consensus::errors::ProposeError;

impl Groups {
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn invited(&self) -> &Invited {
        &self.invited
    }

    pub(crate) fn published(&self) -> &Published {
        &self.published
    }

    /// What untrusted nodes may do for `model`, or for any.
    pub(crate) fn strangers(&self, model: Option<&ModelName>) -> Strangers {
        // The log is newer than what was published from it. An untrusted node's log is one that it no longer gets.
        let group = model.and_then(|model| self.group(model)).filter(|group| self.is_authorized(group, self.node));
        // Outside the group there are only chunks to read, and completions for which the caller must show a lease.
        let published = || if self.published.has(model) { Strangers::Trusted } else { Strangers::Off };
        group.map_or_else(published, |group| group.state.get().strangers())
    }

    /// What `node` may do for `model`, by the newest that this node knows from its log or from others.
    #[must_use]
    pub(crate) fn level_for(&self, model: &ModelName, node: NodeId) -> Level {
        if let Some(group) = self.group(model) {
            self.authorization.note(model, &group.state.get());
            // In a model of a former release, the members count until its first leader has named somebody.
            let state = group.state.get();
            if !state.dropped && self.authorization.roster(model).is_none() && group.has_member(node) {
                return Level::Invited;
            }
        }
        self.invited.level_for(model, node)
    }

    /// Whether `node` may vote and lead in the group.
    pub(super) fn is_authorized(&self, group: &Group, node: NodeId) -> bool {
        self.level_for(&group.model, node) >= Level::Invited
    }

    /// Logs a signed decision, also after invited nodes have revoked invitations meanwhile.
    pub(super) async fn log_decision(
        &self,
        group: &Group,
        decision: Box<SignedDecision>,
    ) -> Result<Applied, ProposeError> {
        self.write(group, Verbatim::new(ControlEntry::DecidedLate(decision))).await
    }

    /// While this node leads: logs what an owner told this node itself, and takes in live nodes that show an invitation.
    pub(super) async fn tend_roster(&self, group: &Group) {
        let state = group.state.get();
        if state.roster.is_empty() || state.dropped {
            return;
        }
        if let Some(decision) = self.authorization.early(&group.model) {
            match self.log_decision(group, Box::new(decision)).await {
                Ok(Applied::Yes | Applied::Already) => {}
                Ok(Applied::Refused(why)) => {
                    tracing::warn!(model = %group.model, %why, "an owner's decision is refused")
                }
                Err(_not_now) => return,
            }
            self.authorization.note(&group.model, &group.state.get());
            self.authorization.forget_early(&group.model);
        }
        self.authorization.note(&group.model, &state);
        let at = self.membership.now();
        for node in self.membership.newcomers() {
            if state.roster.has(node) || !self.invited.shows_invitation(Some(&group.model), node) {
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

    /// Logs what a model of a former release lacks: its owners, and the form of today's weights.
    ///
    /// # Errors
    /// When an entry is not logged.
    pub(crate) async fn upgrade_model(&self, model: &ModelName, term: Term) -> Result<(), ProposeError> {
        let group = self.group(model).ok_or_else(|| ProposeError::NoGroup(model.clone()))?;
        let state = group.state.get();
        if state.model.is_none() || state.dropped {
            return Ok(());
        }
        if state.roster.is_empty() {
            self.found_roster(&group, term).await?;
        }
        if state.layout == Layout::SingleFile {
            self.propose_as(model, term, ControlEntry::ModelUpgraded).await?;
        }
        Ok(())
    }

    /// Names the first owners of a model that has none: whoever may deploy for its newest job, or else its voters. All
    /// voters are invited.
    async fn found_roster(&self, group: &Group, term: Term) -> Result<(), ProposeError> {
        let (model, state) = (&group.model, group.state.get());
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
