//! The summaries by which branches are compared: this node's from its store, and a peer's by asking.

use std::io;

use starling_protocol::NodeId;
use starling_protocol::meeting::BranchSummary;
use starling_protocol::wire::{Ask, LeaderReply};

use super::Groups;
use super::group::Group;
use crate::consensus::errors::MemberError;
use crate::consensus::log::disk::Disk;
use crate::consensus::rules::meeting::Rival;

impl Groups {
    pub(super) async fn own_summary(&self, group: &Group) -> io::Result<Option<BranchSummary>> {
        let Some(mut summary) = group.disk.run(Disk::summary).await? else { return Ok(None) };
        summary.leader = group.leadership.get().leader;
        group.read(|state| {
            summary.can_lead = state.unfit.is_none();
            summary.ready_for = state.meeting.ready_for.as_ref().map(|winner| winner.lineage.branch);
        });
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
