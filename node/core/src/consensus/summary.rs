//! The summaries by which branches are compared: this node's from its store, and a peer's by asking.

use std::io;

use openraft::EntryPayload;
use starling_protocol::control::Applied;
use starling_protocol::manifest::Manifest;
use starling_protocol::meeting::BranchSummary;
use starling_protocol::wire::{Ask, LeaderReply};
use starling_protocol::{NodeId, Term};
use starling_storage::blobs;

use super::disk::{Disk, failed};
use super::errors::MemberError;
use super::group::Group;
use super::groups::Groups;

/// A node that is in another branch of the same model.
#[derive(Debug)]
pub(super) struct Rival {
    pub(super) node: NodeId,
    pub(super) summary: BranchSummary,
}

impl Rival {
    pub(super) fn leads(&self) -> bool {
        self.summary.leader == Some(self.node)
    }
}

impl Disk {
    pub(super) fn stores_all<'a>(&self, manifests: impl Iterator<Item = &'a Manifest>) -> io::Result<bool> {
        for manifest in manifests {
            if !blobs::is_held(self.log.store(), manifest).map_err(failed)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The history from which [`Disk::open_branch`] would go on; `None` while the log has no model.
    pub(super) fn summary(&self) -> io::Result<Option<BranchSummary>> {
        let applied = self.applied()?;
        let mut state = applied.state;
        let mut unapplied_steps = Vec::new();
        let first_unapplied = applied.last_applied.map_or(0, |id| id.index + 1);
        for entry in self.entries(first_unapplied, u64::MAX, usize::MAX)? {
            let EntryPayload::Normal(payload) = entry.payload else { continue };
            let outcome = state.apply(Term(entry.log_id.committed_leader_id().term), &payload.0);
            unapplied_steps.extend(payload.0.into_inner().into_step().filter(|_| outcome == Applied::Yes));
        }
        if state.model.is_none() {
            return Ok(None);
        }
        let mut summary = BranchSummary::of(&state);
        for (name, pin) in &summary.pins {
            if !self.stores_all(pin.manifests())? {
                summary.pins_elsewhere.insert(name.clone());
            }
        }
        if !self.stores_all(state.served_manifests())? {
            self.give_up_lost_weights(&mut state, &unapplied_steps)?;
            let is_stored = self.stores_all(state.served_manifests())?;
            summary.stored = state.current_version().filter(|_| is_stored);
        }
        Ok(Some(summary))
    }
}

impl Groups {
    pub(super) async fn own_summary(&self, group: &Group) -> io::Result<Option<BranchSummary>> {
        let Some(mut summary) = group.disk.run(Disk::summary).await? else { return Ok(None) };
        summary.leader = group.leadership.get().leader;
        summary.can_lead = group.unfit.lock().is_none();
        summary.ready_for = group.meeting.lock().ready_for.as_ref().map(|winner| winner.lineage.branch);
        Ok(Some(summary))
    }

    /// Asks `node` for its summary, and with `pause` also to commit no step for a while. Returns `None` if the node is in
    /// this branch or has no history.
    pub(super) async fn ask_rival(
        &self,
        group: &Group,
        node: NodeId,
        pause: bool,
    ) -> Result<Option<Rival>, MemberError> {
        let reply = self.ask_member(group, node, Ask::Meet { branch: group.lineage.branch, pause }).await?;
        let LeaderReply::Summary(summary) = reply else { return Err(MemberError::UnexpectedReply(Box::new(reply))) };
        let Some(mut summary) = summary.filter(|it| it.lineage.branch != group.lineage.branch) else { return Ok(None) };
        let own_roster = &group.state.get().roster;
        if !own_roster.is_empty() && !summary.roster.is_empty() && summary.roster.id != own_roster.id {
            return Err(MemberError::OtherModel);
        }
        summary.leader.take_if(|leader| !self.is_authorized(group, *leader));
        Ok(Some(Rival { node, summary: *summary }))
    }
}
