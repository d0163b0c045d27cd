//! A group whose quorum is lost for good goes on in a new branch.
//!
//! See "Permanent quorum loss" in `docs/internals/consensus.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use starling_protocol::wire::{Ask, DialFailure, LeaderReply, MemberState};
use starling_protocol::{Branch, ModelName, NodeId, PolicyVersion, Term};
use tokio::time::Instant;

use super::Groups;
use super::group::Group;
use crate::consensus::errors::{GroupError, MemberError, ReopenError};
use crate::consensus::log::disk::Disk;
use crate::consensus::log::type_config::Seat;
use crate::consensus::rules::facts::{Status, Unfit};
use crate::consensus::rules::state::Event;
use crate::consensus::rules::survey::{Decision, Survey};

/// How long a request that found no leader counts as work. A client may try four dead voters before it asks again.
const WORK_REMEMBERED: Duration = Duration::from_secs(30);
/// How long a voter counts as running another release after it said so: twice the longest pause between two dials.
const OTHER_PROTOCOL_REMEMBERED: Duration = Duration::from_secs(600);
const NO_INTACT_VERSION: &str = "this node has no intact weights of the model's last steps. Start another server of the \
    model. Otherwise `starling checkpoint list` shows the older versions that are kept, and `starling model copy \
    MODEL@VERSION NEW` makes a new model of one";

impl Groups {
    /// Surveys a group that has no leader, and opens a new branch if that is due and this node's to open. Otherwise it
    /// returns the reason.
    pub(super) async fn open_branch_if_due(self: &Arc<Self>, group: &Arc<Group>) -> Option<String> {
        match self.survey(group).await.decision(false) {
            Decision::Wait(why) => Some(why),
            Decision::Open { survivors, known } => {
                let error = self.open_branch(group, survivors, known).await.err()?;
                Some(format!("a new generation was not opened: {error}"))
            }
        }
    }

    /// This node's branch, log and leader in the group, as it tells them in a survey.
    async fn member_state(&self, group: &Group) -> MemberState {
        // A member whose store cannot be read has no state that a new branch could start from.
        let last = group.disk.run(|d| Ok(d.last_log_id()?.or(d.last_purged()?))).await.unwrap_or_default();
        let last = last.map(|id| (Term(id.committed_leader_id().term), id.index));
        let (state, view) = (group.state.get(), group.leadership.get());
        let (leaderless, able, missed_at) =
            group.read(|it| (it.leaderless(Instant::now()), it.unfit.is_none(), it.leader_missed_at));
        let left = self.config.generation_after.map(|after| after.saturating_sub(leaderless));
        MemberState {
            branch: group.lineage.branch,
            version: last.map_or(PolicyVersion(0), |_| state.version),
            last,
            leader: view.leader,
            able,
            willing_in_ms: left.map(|d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX)),
            has_work: missed_at.is_some_and(|at| at.elapsed() < WORK_REMEMBERED)
                || state.running_job().is_some_and(|job| job.spec.supervised),
        }
    }

    /// Answers [`Ask::Survey`] of `from`; `None` when this node is not in the group.
    pub async fn on_survey(&self, from: NodeId, model: &ModelName) -> Option<MemberState> {
        let group = self.group(model)?;
        group.tell(Event::Surveyed { by: from, is_member: group.has_member(from) }).await;
        Some(self.member_state(&group).await)
    }

    /// The live members that have a say, without this node.
    pub(super) fn other_live_members(&self, group: &Group) -> Vec<NodeId> {
        let counts =
            |node: &NodeId| *node != self.node && self.membership.is_live(*node) && self.is_authorized(group, *node);
        group.metrics().membership_config.membership().nodes().map(|(node, _)| *node).filter(counts).collect()
    }

    /// Asks every live member that has a say for its state.
    pub(super) async fn survey(&self, group: &Group) -> Survey {
        let facts = self.facts(group);
        let asked = self.other_live_members(group).into_iter().map(|node| async move {
            let message = match self.ask_member(group, node, Ask::Survey).await {
                // A member that left the group, or lost its disk and kept its key, has no part in the survey.
                Ok(LeaderReply::MemberState(state)) => Ok(state?),
                Ok(other) => Err(MemberError::UnexpectedReply(Box::new(other))),
                Err(MemberError::OtherModel) => return None,
                Err(why) => Err(why),
            };
            Some((node, message.inspect(|state| self.note_branch(&group.model, node, state.branch))))
        });
        let answers = futures::future::join_all(asked).await;
        let own = self.member_state(group).await;
        // A member in a lesser branch is about to join this one, and is no member of it yet.
        let lesser = |s: &Result<MemberState, MemberError>| s.as_ref().is_ok_and(|s| s.branch < own.branch);
        let others: BTreeMap<_, _> = answers.into_iter().flatten().filter(|(_, s)| !lesser(s)).collect();
        let voters = facts.nodes(|member| member.status == Status::Voter);
        let outcasts = voters.iter().copied().filter(|n| !self.is_authorized(group, *n)).collect();
        let mut refusals = self.transport.unreached();
        refusals.retain(|it| {
            it.kind == DialFailure::OtherVersion && self.membership.now().since(it.at) < OTHER_PROTOCOL_REMEMBERED
        });
        let of_other_protocol = refusals.iter().map(|it| it.peer).filter(|peer| voters.contains(peer)).collect();
        let forgetful = facts.nodes(|member| member.has_lost_store);
        Survey { node: self.node, own, voters, forgetful, outcasts, of_other_protocol, others }
    }

    pub(super) async fn open_branch(
        self: &Arc<Self>,
        group: &Arc<Group>,
        survivors: usize,
        known: u8,
    ) -> Result<Branch, GroupError> {
        let opener = (self.node, Seat { store: self.store_id });
        let open = move |disk: &Disk| {
            let opened = disk.open_branch(opener, known, survivors);
            let failed =
                |error: &std::io::Error| tracing::warn!(model = %disk.group(), %error, "no new generation was opened");
            let branch = opened.inspect_err(failed)?.branch;
            tracing::warn!(model = %disk.group(), line = %branch, survivors, "this node opened a new generation");
            Ok(branch)
        };
        self.change_branch(group, open).await
    }

    /// The models whose newest weights this node lacks since it has found a corrupt file, while no other member is alive to
    /// give them. Blocks briefly.
    #[must_use]
    pub fn with_corrupt_weights(&self) -> Vec<(ModelName, PolicyVersion)> {
        if starling_storage::files::corrupt_count(&self.store).unwrap_or_default() == 0 {
            return Vec::new();
        }
        let groups: Vec<Arc<Group>> = self.groups.lock().values().cloned().collect();
        let lost = |group: &Arc<Group>| {
            let state = group.state.get();
            let is_lost = group.disk.stores_all(state.served_manifests()).is_ok_and(|is_stored| !is_stored);
            (is_lost && self.other_live_members(group).is_empty()).then(|| (group.model.clone(), state.version))
        };
        groups.iter().filter_map(lost).collect()
    }

    /// Opens a new branch now, as an operator asks: without the wait, and though a member may be set never to do it. A lone
    /// leader does it to give up the steps whose weights it has lost.
    ///
    /// # Errors
    /// [`ReopenError`]: also while a majority of the voters is alive, and on a node that has not the newest state.
    pub async fn reopen_branch(self: &Arc<Self>, model: &ModelName) -> Result<Branch, ReopenError> {
        let group = self.group(model).ok_or_else(|| ReopenError::NoGroup(model.clone()))?;
        let refused = |reason: String| ReopenError::Refused { model: model.clone(), reason };
        self.wake_and_await_leader(&group).await;
        if let Some(leader) = group.leadership.get().leader {
            if leader == self.node && self.other_live_members(&group).is_empty() {
                let own = self.own_summary(&group).await.map_err(|error| refused(error.to_string()))?;
                match own.filter(|own| own.stored != own.logged).map(|own| own.stored) {
                    Some(Some(_intact)) => return Ok(self.open_branch(&group, 1, 0).await?),
                    Some(None) => return Err(refused(NO_INTACT_VERSION.into())),
                    None => {}
                }
            }
            return Err(refused(format!("its leader is {}", leader.short())));
        }
        if !self.is_authorized(&group, self.node) {
            return Err(refused(Unfit::Unauthorized.to_string()));
        }
        match self.survey(&group).await.decision(true) {
            Decision::Wait(why) => Err(refused(why)),
            Decision::Open { survivors, known } => Ok(self.open_branch(&group, survivors, known).await?),
        }
    }
}
