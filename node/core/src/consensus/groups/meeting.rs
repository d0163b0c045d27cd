//! Branches that meet: the one with more training goes on, and the other one is set aside.
//!
//! Each member compares its own history with that of every node that it knows to be in another branch, once a second.
//! A round starts from the stores alone, so a meeting that a crash or a partition interrupts simply begins again.
//!
//! ```text
//! winner: opens a greater generation if it needs one ─▶ fetches and logs what the loser has ─▶ invites it
//! loser:  commits no more steps ─▶ fetches the winner's weights ─▶ sees its own set aside ─▶ accepts
//! ```

use std::cmp::Reverse;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures::future::join_all;
use starling_protocol::codec::Verbatim;
use starling_protocol::control::{Applied, ControlEntry};
use starling_protocol::meeting::BranchSummary;
use starling_protocol::pin::PinnedVersion;
use starling_protocol::run::CarriedRun;
use starling_protocol::wire::{Ask, LeaderReply};
use starling_protocol::{Branch, Lineage, ModelName, NodeId};
use tokio::time::{Instant, timeout};

use super::Groups;
use super::group::Group;
use crate::blobs::BlobError;
use crate::consensus::errors::{JoinError, MeetingError, MemberError};
use crate::consensus::rules::meeting::{MeetingEvent, Rival, Round, may_open_generation, round, wins_against_all};
use crate::consensus::rules::phases::MEETING_EVERY;
use crate::consensus::rules::survey::Decision;

impl Groups {
    /// Notes that `node` speaks for `branch` of `model`. If that is not this node's branch, the two will be compared.
    pub(crate) fn note_branch(&self, model: &ModelName, node: NodeId, branch: Branch) {
        let Some(group) = self.group(model).filter(|group| group.lineage.branch != branch) else { return };
        // I13: an untrusted node's claims are not even read.
        if node != self.node && self.is_authorized(&group, node) {
            group.notify(MeetingEvent::RivalFound(node));
        }
    }

    /// What a meeting of `model`'s branches waits for on this node, if there is one.
    #[must_use]
    pub fn meeting_wait(&self, model: &ModelName) -> Option<String> {
        self.group(model)?.read(|state| state.meeting.wait.clone())
    }

    /// Answers [`starling_protocol::wire::Ask::Meet`].
    pub async fn on_meet(&self, from: NodeId, model: &ModelName, branch: Branch, pause: bool) -> LeaderReply {
        let Some(group) = self.group(model) else { return LeaderReply::Summary(None) };
        self.note_branch(model, from, branch);
        if pause {
            group.tell(MeetingEvent::Pause).await;
        }
        match self.own_summary(&group).await {
            Ok(summary) => LeaderReply::Summary(summary.map(Box::new)),
            Err(error) => LeaderReply::Refused(format!("its log cannot be read: {error}")),
        }
    }

    /// One round. An error is what the meeting waits for.
    pub(super) async fn meet(self: &Arc<Self>, group: &Arc<Group>) -> Result<(), MeetingError> {
        let (mut rivals, mut outcome) = self.ask_rivals(group, false).await;
        if rivals.is_empty() {
            return outcome;
        }
        let Some(own) = self.own_summary_with_weights(group, &rivals).await? else { return outcome };
        let lacks_leader = group.read(|state| state.leaderless(Instant::now())) >= self.config.patience();
        let claims_generation = match round(self.node, &own, lacks_leader, &rivals) {
            Round::Leave(winner) => return self.prepare_to_leave(group, &own, winner).await,
            Round::ClaimGeneration => true,
            Round::Stay => false,
        };
        group.tell(MeetingEvent::ReadyFor(None)).await;
        if let Some(winner) = rivals.iter().find(|it| it.summary.wins_against(&own)) {
            outcome = Err(MeetingError::WinnerNotReady { node: winner.node, branch: winner.summary.lineage.branch });
        }
        if claims_generation {
            self.fetch_newest_weights(group, &own, &mut rivals).await;
            if may_open_generation(&own, &rivals) {
                return self.open_above_rivals(group, &rivals).await;
            }
        }
        if own.leader == Some(self.node) {
            // The longest history comes first, so that those of lagging members need not be set aside too.
            rivals.sort_by_key(|rival| Reverse(rival.summary.steps()));
            for rival in &rivals {
                let has_lost = !rival.is_greater(&own) && own.wins_against(&rival.summary);
                let merged = if has_lost { self.merge(group, rival).await } else { Ok(()) };
                group.tell(MeetingEvent::Compared { rival: rival.node, may_invite: has_lost && merged.is_ok() }).await;
                outcome = outcome.and(merged);
            }
        }
        outcome
    }

    /// The live nodes of other branches, and the first failure to ask one.
    async fn ask_rivals(&self, group: &Group, pause: bool) -> (Vec<Rival>, Result<(), MeetingError>) {
        let nodes: Vec<NodeId> = group.read(|state| state.meeting.rivals.keys().copied().collect());
        let ask = async |node: NodeId| {
            let counts = self.membership.is_live(node) && self.is_authorized(group, node);
            (node, if counts { self.ask_rival(group, node, pause).await } else { Ok(None) })
        };
        let mut rivals = Vec::new();
        let mut outcome = Ok(());
        for (node, reply) in join_all(nodes.into_iter().map(ask)).await {
            match reply {
                Ok(Some(rival)) => {
                    if let Some(leader) = rival.summary.leader {
                        self.note_branch(&group.model, leader, rival.summary.lineage.branch);
                    }
                    rivals.push(rival);
                }
                Ok(None) | Err(MemberError::OtherModel) => group.tell(MeetingEvent::RivalGone(node)).await,
                Err(reason) => outcome = outcome.and(Err(MeetingError::NoSummary { node, reason })),
            }
        }
        (rivals, outcome)
    }

    /// This node's summary, after an attempt to fetch its newest weights if they could decide the meeting.
    async fn own_summary_with_weights(&self, group: &Group, rivals: &[Rival]) -> io::Result<Option<BranchSummary>> {
        let Some(mut own) = self.own_summary(group).await? else { return Ok(None) };
        if let Some(logged) = &own.logged
            && own.can_lead
            && own.stored != own.logged
            && !rivals.iter().all(|rival| rival.summary.has(logged.version))
            && self.fetch_version(group, logged, own.leader).await.is_ok()
        {
            own.stored = own.logged.clone();
        }
        Ok(Some(own))
    }

    async fn fetch_version(
        &self,
        group: &Group,
        version: &PinnedVersion,
        first: Option<NodeId>,
    ) -> Result<(), BlobError> {
        let others = self.invited.holders().into_iter().filter(|node| Some(*node) != first);
        let mut peers: Vec<NodeId> = first.into_iter().chain(others).collect();
        peers.retain(|node| *node != self.node && self.is_authorized(group, *node));
        group
            .tell(MeetingEvent::Fetching(format!("this node fetches the weights of version {}", version.version)))
            .await;
        for manifest in version.manifests() {
            Box::pin(self.blobs.hold(manifest, &peers)).await?;
        }
        Ok(())
    }

    /// A rival may still be fetching its newest weights. They count if any node can give them.
    async fn fetch_newest_weights(&self, group: &Group, own: &BranchSummary, rivals: &mut [Rival]) {
        for Rival { summary, .. } in rivals {
            if let Some(logged) = &summary.logged
                && summary.stored != summary.logged
                && Some(logged.version.steps()) >= own.steps()
                && self.fetch_version(group, logged, summary.leader).await.is_ok()
            {
                summary.stored = summary.logged.clone();
            }
        }
    }

    /// Pauses all branches, compares them once more, and continues this one in a generation above them.
    async fn open_above_rivals(self: &Arc<Self>, group: &Arc<Group>, rivals: &[Rival]) -> Result<(), MeetingError> {
        let generation_of = |rivals: &[Rival]| rivals.iter().map(|it| it.summary.lineage.branch.generation).max();
        if generation_of(rivals).max(Some(group.lineage.branch.generation)) == Some(u8::MAX) {
            return Err(MeetingError::LastGeneration);
        }
        if !group.leadership.get().is_self
            && let Decision::Wait(why) = self.survey(group).await.within_branch().decision(true)
        {
            return Err(MeetingError::NotOpened(why));
        }
        // This branch's other members pause too, or they could elect a leader and overtake the new generation.
        let members = self.other_live_members(group);
        for member in &members {
            group.tell(MeetingEvent::RivalFound(*member)).await;
        }
        let (paused, _unanswered) = self.ask_rivals(group, true).await;
        let Some(own) = self.own_summary(group).await? else { return Ok(()) };
        let all_answered = rivals.iter().all(|rival| paused.iter().any(|it| it.node == rival.node));
        if all_answered && wins_against_all(&own, &paused) {
            self.open_branch(group, 1 + members.len(), generation_of(&paused).unwrap_or_default()).await?;
        }
        Ok(())
    }

    /// Has the next run of a group go on with the meeting of the run that `ended`, and with its former members.
    pub(super) async fn pass_on_rivals(&self, ended: &Group, next: &Group) {
        let mut nodes = self.other_live_members(ended);
        ended.read(|state| nodes.extend(state.meeting.rivals.keys()));
        for node in nodes {
            next.tell(MeetingEvent::RivalFound(node)).await;
        }
    }

    /// As the winner's leader, logs what only `loser` has. Succeeds once the loser can be invited.
    async fn merge(&self, group: &Group, loser: &Rival) -> Result<(), MeetingError> {
        let node = loser.node;
        if let Some(mut merge) = BranchSummary::of(&group.state.get()).merge_of(&loser.summary) {
            for run in &mut merge.runs {
                self.fetch_run(group, run, node).await?;
            }
            for version in &merge.set_aside {
                let fetched = self.fetch_version(group, &version.as_pin(), Some(node)).await;
                // Other weights may be on a machine that is switched off, which keeps them because the log names them.
                if !loser.summary.set_aside.contains(version) {
                    fetched.map_err(|source| MeetingError::Weights { node, source })?;
                }
            }
            let lost = BranchSummary::of(&group.state.get()).jobs_lost(&loser.summary);
            if !lost.is_empty() {
                tracing::warn!(model = %group.model, ?lost, "the records of these jobs end with their branch");
            }
            let set_aside: Vec<String> = merge.set_aside.iter().map(|version| version.name()).collect();
            let written = self.write(group, Verbatim::new(ControlEntry::BranchMerged(Box::new(merge)))).await;
            if let Applied::Refused(source) = written.map_err(|source| MeetingError::NotLogged { node, source })? {
                return Err(MeetingError::Refused { node, source });
            }
            let branch = loser.summary.lineage.branch;
            tracing::warn!(model = %group.model, %branch, ?set_aside, "another branch ends, and this one goes on");
        }
        let is_ready = loser.summary.ready_for == Some(group.lineage.branch);
        if is_ready { Ok(()) } else { Err(MeetingError::LoserNotReady { node }) }
    }

    /// Fetches the steps of a run that only `loser` has, which it deletes when it leaves its branch. The run's other files
    /// may be on another of its members, which keeps them because the log names them.
    async fn fetch_run(&self, group: &Group, run: &mut CarriedRun, loser: NodeId) -> Result<(), MeetingError> {
        let no_steps = |reason| MeetingError::NoSummary { node: loser, reason };
        if let (None, Some(first)) = (&run.steps, run.jobs.first()) {
            let reply = self.ask_member(group, loser, Ask::StepsOfRun(first.job)).await.map_err(no_steps)?;
            let LeaderReply::StepsOfRun(steps) = reply else {
                return Err(no_steps(MemberError::UnexpectedReply(Box::new(reply))));
            };
            let held = Box::pin(self.blobs.hold(&steps, &[loser])).await;
            held.map_err(|source| MeetingError::Weights { node: loser, source })?;
            run.steps = Some(steps);
        }
        for kept in &run.results.versions {
            let _elsewhere = self.fetch_version(group, &kept.weights, Some(loser)).await;
        }
        Ok(())
    }

    /// Checks that the autopilot may invite `node`, which it must not do before the branches were compared.
    pub(super) async fn may_add(&self, group: &Group, node: NodeId) -> Result<bool, MemberError> {
        if group.lineage.branch.generation > 0
            && !group.read(|state| state.meeting.rivals.contains_key(&node))
            && let rival @ (Ok(Some(_)) | Err(_)) = self.ask_rival(group, node, false).await
        {
            group.tell(MeetingEvent::RivalFound(node)).await;
            rival?;
        }
        Ok(!group.read(|state| state.meeting.is_unsettled(node)))
    }

    async fn prepare_to_leave(&self, group: &Group, own: &BranchSummary, winner: &Rival) -> Result<(), MeetingError> {
        let node = winner.node;
        let branch = winner.summary.lineage.branch;
        group.tell(MeetingEvent::Pause).await;
        let needs_weights = !self.config.witness
            && self.may_serve(&group.model)
            && group.read(|state| state.meeting.fetched) != Some(branch);
        if let Some(newest) = winner.summary.stored.as_ref().filter(|_| needs_weights) {
            let mut fetching = pin!(self.fetch_version(group, newest, Some(node)));
            let fetched = loop {
                match timeout(MEETING_EVERY, &mut fetching).await {
                    Ok(fetched) => break fetched,
                    Err(_elapsed) if self.membership.is_live(node) => group.tell(MeetingEvent::Pause).await,
                    Err(_elapsed) => return Ok(()),
                }
            };
            fetched.map_err(|source| MeetingError::Weights { node, source })?;
            group.tell(MeetingEvent::WeightsFetched(branch)).await;
        }
        let is_merged = winner.summary.merge_of(own).is_none();
        group.tell(MeetingEvent::ReadyFor(is_merged.then(|| Arc::new(winner.summary.clone())))).await;
        if is_merged { Ok(()) } else { Err(MeetingError::NotSetAside { node, branch }) }
    }

    /// Leaves this node's branch for the greater one that `from` leads, if that loses nothing.
    pub(super) async fn leave_for(
        self: &Arc<Self>,
        group: &Arc<Group>,
        from: NodeId,
        lineage: &Lineage,
    ) -> Result<(), JoinError> {
        let winner = group.read(|state| state.meeting.ready_for.clone()).filter(|winner| winner.lineage == *lineage);
        let not_yet = || JoinError::NotCompared { model: group.model.clone() };
        if winner.is_none() && !matches!(self.own_summary(group).await, Ok(None)) {
            return Err(not_yet());
        }
        let theirs = lineage.branch;
        let lineage = lineage.clone();
        let left = self.change_branch(group, move |disk| {
            // The log may have grown since the comparison. It cannot grow any more now.
            let is_merged =
                |own| winner.is_some_and(|winner| winner.wins_against(&own) && winner.merge_of(&own).is_none());
            let may_leave = disk.summary()?.is_none_or(is_merged);
            may_leave.then(|| disk.join_branch(&lineage, from)).transpose()
        });
        left.await?.ok_or_else(not_yet)?;
        tracing::warn!(model = %group.model, ours = %group.lineage.branch, %theirs, "this node has left its branch for another");
        Ok(())
    }
}
