//! A group whose quorum is lost for good goes on in a new branch; a node whose branch lost a meeting joins the winner.
//!
//! Both end the run of the group on this node, change what the store says in one synced batch, and start it again: a
//! crash leaves the one branch or the other. See "Permanent quorum loss" in `docs/internals/consensus.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use starling_protocol::wire::{Ask, DialFailure, LeaderReply, MemberState};
use starling_protocol::{Branch, ModelName, NodeId, PolicyVersion, Term};
use tokio::time::{Instant, sleep};

use super::disk::Disk;
use super::errors::{GroupError, MemberError, ReopenError};
use super::group::Group;
use super::groups::Groups;
use super::supervise::{NO_SAY, PROBE_EVERY};
use super::survey::{Decision, Survey};
use super::type_config::Seat;
use super::view::LeaderView;

/// How often a member without a leader asks the others for their state: one small call to each live member.
pub(super) const SURVEY_EVERY: Duration = Duration::from_secs(2);
/// How long a request that found no leader counts as work. A client may try four dead voters before it asks again.
const WORK_REMEMBERED: Duration = Duration::from_secs(30);
/// How long a voter counts as running another release after it said so: twice the longest pause between two dials.
const OTHER_PROTOCOL_REMEMBERED: Duration = Duration::from_secs(600);

impl Groups {
    /// Notes that a client or a command needs a leader of `model`.
    pub fn note_work(&self, model: &ModelName) {
        if let Some(group) = self.group(model) {
            group.note_used();
            self.wake_group(&group, None);
            *group.work_seen_at.lock() = Some(Instant::now());
        }
    }

    /// Looks after a group that has no leader: decides whether it waits or goes on in a new branch, and opens that
    /// branch if it is due and this node's to open.
    pub(super) async fn tend_branch(self: Arc<Self>, group: Arc<Group>) {
        loop {
            group.until_awake().await;
            tokio::select! {
                biased;
                () = group.closed.cancelled() => return,
                () = sleep(SURVEY_EVERY) => {}
            }
            if group.leadership.get().leader.is_some() || self.leaderless(&group) < self.config.patience() {
                *group.decision.lock() = None;
                continue;
            }
            if !self.is_authorized(&group, self.node) {
                *group.decision.lock() = Some(NO_SAY.to_owned());
                continue;
            }
            let survey = tokio::select! {
                biased;
                () = group.closed.cancelled() => return,
                survey = self.survey(&group) => survey,
            };
            match survey.decision(false) {
                Decision::Wait(why) => *group.decision.lock() = Some(why),
                Decision::Open { survivors, known } => match self.open_branch(&group, survivors, known).await {
                    Ok(_) => return,
                    Err(error) => {
                        tracing::warn!(model = %group.model, %error, "no new generation was opened");
                        *group.decision.lock() = Some(format!("a new generation was not opened: {error}"));
                        if group.closed.is_cancelled() {
                            return; // this run is over all the same; the next one goes on
                        }
                    }
                },
            }
        }
    }

    /// How long the group has needed a leader and had none. The silence of a quiet group does not count.
    pub(super) fn leaderless(&self, group: &Group) -> Duration {
        if group.is_quiet() { Duration::ZERO } else { group.leaderless.lock().elapsed() }
    }

    /// This node's branch, log and leader in the group, as it tells them in a survey.
    async fn member_state(&self, group: &Group) -> MemberState {
        // A member whose store cannot be read has no state that a new branch could start from.
        let last = group.disk.run(|d| Ok(d.last_log_id()?.or(d.last_purged()?))).await.unwrap_or_default();
        let last = last.map(|id| (Term(id.committed_leader_id().term), id.index));
        let (state, view) = (group.state.get(), group.leadership.get());
        let left = self.config.generation_after.map(|after| after.saturating_sub(self.leaderless(group)));
        MemberState {
            branch: group.lineage.branch,
            version: last.map_or(PolicyVersion(0), |_| state.version),
            last,
            leader: view.leader,
            able: group.unfit.lock().is_none(),
            willing_in_ms: left.map(|d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX)),
            has_work: group.work_seen_at.lock().is_some_and(|at| at.elapsed() < WORK_REMEMBERED)
                || state.running_job().is_some_and(|job| job.spec.supervised),
        }
    }

    /// Answers [`Ask::Survey`] of `from`; `None` when this node is not in the group.
    pub async fn on_survey(&self, from: NodeId, model: &ModelName) -> Option<MemberState> {
        let group = self.group(model)?;
        // A leader that has lost its quorum goes on sending heartbeats. It would not ask if it could lead.
        if group.metrics().current_leader == Some(from) && !group.is_quiet() {
            *group.powerless.lock() = Some((from, Instant::now()));
        }
        let lacks_quorum = !self.has_live_quorum(&group);
        if lacks_quorum {
            // A new generation needs every survivor to stay awake for the whole waiting period.
            group.note_used();
        }
        if lacks_quorum || group.has_member(from) {
            self.wake_group(&group, Some(from));
        }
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
        let m = group.metrics();
        let asked = self.other_live_members(group).into_iter().map(|node| async move {
            let message = match self.ask_member(group, node, Ask::Survey).await {
                // A member that left the group, or lost its disk and kept its key, has no part in the survey.
                Ok(LeaderReply::MemberState(state)) => Ok(state?),
                Ok(other) => Err(MemberError::UnexpectedReply(Box::new(other))),
                Err(why) => Err(why),
            };
            Some((node, message.inspect(|state| self.note_branch(&group.model, node, state.branch))))
        });
        let answers = futures::future::join_all(asked).await;
        let own = self.member_state(group).await;
        // A member in a lesser branch is about to join this one, and is no member of it yet.
        let lesser = |s: &Result<MemberState, MemberError>| s.as_ref().is_ok_and(|s| s.branch < own.branch);
        let others: BTreeMap<_, _> = answers.into_iter().flatten().filter(|(_, s)| !lesser(s)).collect();
        let voters: BTreeSet<_> = m.membership_config.voter_ids().collect();
        let outcasts = voters.iter().copied().filter(|n| !self.is_authorized(group, *n)).collect();
        let mut refusals = self.transport.unreached();
        refusals.retain(|it| {
            it.kind == DialFailure::OtherVersion && self.membership.now().since(it.at) < OTHER_PROTOCOL_REMEMBERED
        });
        let of_other_protocol = refusals.iter().map(|it| it.peer).filter(|peer| voters.contains(peer)).collect();
        Survey { node: self.node, own, voters, outcasts, of_other_protocol, others }
    }

    pub(super) async fn open_branch(
        self: &Arc<Self>,
        group: &Arc<Group>,
        survivors: usize,
        known: u8,
    ) -> Result<Branch, GroupError> {
        let opener = (self.node, Seat { store: self.store_id });
        let open = move |disk: &Disk| {
            let branch = disk.open_branch(opener, known, survivors)?.branch;
            tracing::warn!(model = %disk.group(), line = %branch, survivors, "this node opened a new generation");
            Ok(branch)
        };
        self.change_branch(group, open).await
    }

    /// Opens a new branch now, as an operator asks: without the wait, and though a member may be set never to do it.
    ///
    /// # Errors
    /// [`ReopenError`]: also while a majority of the voters is alive, and on a node that has not the newest state.
    pub async fn reopen_branch(self: &Arc<Self>, model: &ModelName) -> Result<Branch, ReopenError> {
        let group = self.group(model).ok_or_else(|| ReopenError::NoGroup(model.clone()))?;
        let refused = |reason: String| ReopenError::Refused { model: model.clone(), reason };
        self.wake_and_await_leader(&group).await;
        if let Some(leader) = group.leadership.get().leader {
            return Err(refused(format!("its leader is {}", leader.short())));
        }
        if !self.is_authorized(&group, self.node) {
            return Err(refused(NO_SAY.to_owned()));
        }
        match self.survey(&group).await.decision(true) {
            Decision::Wait(why) => Err(refused(why)),
            Decision::Open { survivors, known } => Ok(self.open_branch(&group, survivors, known).await?),
        }
    }

    /// Ends this run of the group, changes its branch by `change` in the store, and starts the next run in the branch
    /// that the store then has: the new one if the change succeeded, else the old one. Cancel-safe: a change that has
    /// begun is completed.
    pub(super) async fn change_branch<T: Send + 'static>(
        self: &Arc<Self>,
        group: &Arc<Group>,
        change: impl FnOnce(&Disk) -> io::Result<T> + Send + 'static,
    ) -> Result<T, GroupError> {
        let changed = self.scope.spawn(self.clone().change_branch_now(group.clone(), change));
        changed.await.unwrap_or_else(|_the_node_ends| Err(GroupError::Changed { model: group.model.clone() }))
    }

    async fn change_branch_now<T: Send + 'static>(
        self: Arc<Self>,
        group: Arc<Group>,
        change: impl FnOnce(&Disk) -> io::Result<T> + Send + 'static,
    ) -> Result<T, GroupError> {
        let _one_at_a_time = self.opening.lock().await;
        let model = group.model.clone();
        if !self.group(&model).is_some_and(|now| Arc::ptr_eq(&now, &group)) || group.closed.is_cancelled() {
            return Err(GroupError::Changed { model });
        }
        group.closed.cancel();
        group.disk.retire().await;
        let term = group.leadership.get().term;
        let wait = Some(format!("the group of {model} changes its line"));
        group.publish(LeaderView { term, wait, ..LeaderView::default() });
        if let Err(error) = group.raft.shutdown().await {
            tracing::debug!(%model, %error, "group did not stop in order");
        }
        let disk = Disk::new(Arc::new(self.store.clone()), model.clone());
        let changed = disk.run(change).await.map_err(|source| GroupError::Store { model: model.clone(), source });
        match self.run(&model, group.leadership.clone(), group.state.clone(), false).await {
            Ok(next) => self.pass_on_rivals(&group, &next),
            Err(error) => {
                tracing::warn!(%model, %error, "the group does not start over yet");
                drop(self.scope.spawn(self.clone().run_later(group)));
            }
        }
        changed
    }

    /// Starts a group over that could not be started at once, until it can.
    async fn run_later(self: Arc<Self>, ended: Arc<Group>) {
        loop {
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return,
                () = sleep(PROBE_EVERY) => {}
            }
            let _one_at_a_time = self.opening.lock().await;
            match self.run(&ended.model, ended.leadership.clone(), ended.state.clone(), false).await {
                Ok(_) => return,
                Err(error) => tracing::warn!(model = %ended.model, %error, "the group does not start over yet"),
            }
        }
    }
}
