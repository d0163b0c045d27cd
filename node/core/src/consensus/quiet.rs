//! A group without a job goes quiet: it sends no heartbeats, holds no elections and runs no timers until it is needed.
//!
//! Only timers stop. Votes and logs stay as they are, and a quiet member answers every message, so Raft's safety does not
//! depend on anything here. A member that misses the leader's notice asks for votes, which wakes the others.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use openraft::ServerState;
use starling_protocol::codec::encode;
use starling_protocol::control::ModelState;
use starling_protocol::wire::{Ask, LeaderCall, Service};
use starling_protocol::{ModelName, NodeId, Term};
use tokio::time::{Instant, timeout_at};

use super::awake::AwakeStopwatch;
use super::group::Group;
use super::groups::Groups;
use super::messages::{QuietNotice, RaftFrame, RaftRequest};
use super::view::LeaderView;

/// A node with at most this many groups keeps all of them awake, since their heartbeats cost little.
pub(super) const FEW_GROUPS: usize = 8;
/// A group stays awake for this long after a job or a command, because another one often follows.
const QUIET_AFTER: Duration = Duration::from_secs(10);
/// A group that nobody uses has this long to elect a leader and finish its upkeep.
pub(super) const UPKEEP_LIMIT: Duration = Duration::from_secs(60);
/// The pause after upkeep that did not finish.
const UPKEEP_BACKOFF: Duration = Duration::from_secs(300);
/// A heartbeat that arrives this soon after the leader's notice was probably sent before it.
const LATE_HEARTBEAT: Duration = Duration::from_secs(1);

/// The times that decide when a group goes quiet or wakes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QuietTimes {
    /// When a job, a command or a member without a quorum last needed the group.
    pub(super) used_at: Option<Instant>,
    pub(super) woke_at: Option<Instant>,
    pub(super) quiet_at: Option<Instant>,
    pub(super) no_upkeep_until: Option<Instant>,
}

pub(super) fn is_within(time: Option<Instant>, limit: Duration) -> bool {
    time.is_some_and(|at| at.elapsed() < limit)
}

/// Whether a leader would have nothing to do for a model in this state.
pub(super) fn needs_no_leader(state: &ModelState) -> bool {
    state.dropped || !state.roster.is_empty() && state.running_job().is_none()
}

impl Group {
    pub(super) fn is_quiet(&self) -> bool {
        self.quiet.get()
    }

    /// Returns once the group is awake or closed.
    pub(super) async fn until_awake(&self) {
        self.closed.run_until_cancelled(self.quiet.receiver().wait_for(|is_quiet| !is_quiet)).await;
    }

    pub(super) fn note_used(&self) {
        self.quiet_times.lock().used_at = Some(Instant::now());
    }

    /// Whether this member has applied its whole log, and knows of no job, change of voters or other branch.
    fn is_idle(&self) -> bool {
        let metrics = self.metrics();
        metrics.running_state.is_ok()
            && metrics.last_applied.map(|id| id.index) == metrics.last_log_index
            && metrics.membership_config.membership().get_joint_config().len() <= 1
            && needs_no_leader(&self.state.get())
            && !self.meeting.lock().has_rivals()
    }

    /// Starts this member's timers again. Returns whether it was quiet.
    pub(super) fn wake(&self) -> bool {
        let mut times = self.quiet_times.lock();
        if !self.is_quiet() {
            return false;
        }
        tracing::debug!(model = %self.model, "the group wakes");
        times.woke_at = Some(Instant::now());
        *self.leaderless.lock() = AwakeStopwatch::start();
        self.raft.runtime_config().heartbeat(true);
        self.quiet.replace(false);
        true
    }

    fn go_quiet(&self, times: &mut QuietTimes) {
        tracing::debug!(model = %self.model, "the group goes quiet");
        times.quiet_at = Some(Instant::now());
        *self.work_seen_at.lock() = None;
        self.raft.runtime_config().heartbeat(false);
        self.quiet.replace(true);
    }

    /// Goes quiet unless the group was used or woken a moment ago. Returns whether it did.
    fn go_quiet_if_unused(&self, unused_for: Duration, awake_for: Duration) -> bool {
        let mut times = self.quiet_times.lock();
        let is_unused = !is_within(times.used_at, unused_for) && !is_within(times.woke_at, awake_for);
        if is_unused {
            self.go_quiet(&mut times);
        }
        is_unused
    }

    /// Goes quiet or wakes, as a member's `request` calls for.
    pub(super) fn note_request(&self, request: &RaftRequest) {
        match request {
            RaftRequest::Quiet(notice) => {
                let metrics = self.metrics();
                if metrics.vote == notice.vote && metrics.last_applied == notice.last_log_id && self.is_idle() {
                    self.go_quiet(&mut self.quiet_times.lock());
                }
            }
            RaftRequest::Append(append)
                if append.is_heartbeat() && is_within(self.quiet_times.lock().quiet_at, LATE_HEARTBEAT) => {}
            _ => drop(self.wake()),
        }
    }

    /// Shows the group as quiet, and returns once it is awake or closed.
    pub(super) async fn stay_quiet(&self) {
        let mut metrics = self.raft.metrics();
        while self.is_idle() {
            // openraft's first metrics are empty.
            if !self.is_empty() {
                let term = Term(self.metrics().current_term);
                self.publish(LeaderView { term, is_quiet: true, ..LeaderView::default() });
            }
            tokio::select! {
                biased;
                () = self.until_awake() => return,
                changed = metrics.changed() => if changed.is_err() { break },
            }
        }
        self.wake();
    }
}

impl Groups {
    /// Whether the group of `model` is quiet on this node.
    #[must_use]
    pub fn is_quiet(&self, model: &ModelName) -> bool {
        self.group(model).is_some_and(|group| group.is_quiet())
    }

    /// Returns once the group of `model` is not quiet. It does not wake the group.
    pub(crate) async fn until_awake(&self, model: &ModelName) {
        if let Some(group) = self.group(model) {
            group.until_awake().await;
        }
    }

    /// The node that this one last voted for, which usually led, and the term of the log's last entry.
    pub(crate) fn last_leader(&self, model: &ModelName) -> Option<(NodeId, Term)> {
        let metrics = self.group(model)?.metrics();
        Some((metrics.vote.leader_id.voted_for, Term(metrics.last_applied?.committed_leader_id().term)))
    }

    /// Wakes the group for a request of `from` that needs a leader, and gives it a moment to find one.
    pub(crate) async fn wake_for(&self, from: NodeId, model: &ModelName) {
        if let Some(group) = self.group(model).filter(|group| self.is_authorized(group, from)) {
            self.wake_and_await_leader(&group).await;
        }
    }

    pub(super) async fn wake_and_await_leader(&self, group: &Arc<Group>) {
        group.note_used();
        self.wake_group(group, None);
        let Some(woke_at) = group.quiet_times.lock().woke_at else { return };
        let mut view = group.leadership.receiver();
        let deadline = woke_at + self.config.patience() + 4 * self.delay_of_voters(group);
        let _leaderless = timeout_at(deadline, view.wait_for(|view| view.leader.is_some())).await;
    }

    /// Wakes this member, and through it the others: by its heartbeats if it still leads, by an election if it is the
    /// first candidate, and else by a survey. `asked_by` is a member whose survey has woken all voters already.
    pub(super) fn wake_group(&self, group: &Arc<Group>, asked_by: Option<NodeId>) {
        if !group.wake() || group.metrics().state == ServerState::Leader {
            return;
        }
        self.judge_fitness(group);
        if self.first_candidate(group, asked_by) == Some(self.node) && group.stands.load(Ordering::Relaxed) {
            let group = group.clone();
            drop(self.scope.spawn(async move { group.raft.trigger().elect(true).await }));
        } else if asked_by.is_none() {
            let survey = encode(&LeaderCall { model: group.model.clone(), ask: Ask::Survey });
            self.notify(Service::Leader, self.voters(&group.model).into_iter().map(|voter| (voter, survey.clone())));
        }
    }

    /// Sends each of the other live nodes its message, without waiting for the replies.
    fn notify(&self, service: Service, messages: impl Iterator<Item = (NodeId, Vec<u8>)>) {
        let limit = self.config.propose_timeout;
        let calls = messages.filter(|(to, _)| *to != self.node && self.membership.is_live(*to)).map(|(to, body)| {
            let transport = self.transport.clone();
            async move { transport.call(to, service, body.into(), limit).await }
        });
        drop(self.scope.spawn(join_all(calls)));
    }

    /// The voter that is to lead a group that wakes, which is its last leader if possible.
    pub(super) fn first_candidate(&self, group: &Group, except: Option<NodeId>) -> Option<NodeId> {
        let metrics = group.metrics();
        let (answering, _) = self.answering(group);
        let voters =
            metrics.membership_config.voter_ids().filter(|voter| answering.contains(voter) && Some(*voter) != except);
        voters.min_by_key(|voter| (!self.may_lead(*voter, group), *voter != metrics.vote.leader_id.voted_for, *voter))
    }

    pub(super) fn has_many_groups(&self) -> bool {
        self.groups.lock().len() > FEW_GROUPS
    }

    /// Lets the group go quiet if that is due, and returns whether it did. A leader tells the other members.
    pub(super) fn quiet_if_due(&self, group: &Group) -> bool {
        if group.state.get().running_job().is_some() {
            group.note_used();
        }
        if !self.has_many_groups() || !group.is_idle() {
            return false;
        }
        let metrics = group.metrics();
        let members = || metrics.membership_config.membership().nodes();
        let view = group.leadership.get();
        // A member that was removed during its absence never hears a leader again.
        let is_abandoned = self.leaderless(group) >= UPKEEP_LIMIT && group.work_seen_at.lock().is_none();
        if !(view.is_self || is_abandoned) {
            return false;
        }
        let mut logs = metrics.replication.iter().flatten();
        let is_replicated =
            logs.all(|(member, last)| *last == metrics.last_applied || !self.membership.is_live(*member));
        if view.is_self && is_replicated && !self.needs_upkeep(group, &self.membership.newcomers()) {
            if !group.go_quiet_if_unused(QUIET_AFTER, self.lease(group)) {
                return false;
            }
        } else if group.go_quiet_if_unused(UPKEEP_LIMIT, UPKEEP_LIMIT) {
            tracing::warn!(model = %group.model, "the group's members are not up to date; it tries again in {UPKEEP_BACKOFF:?}");
            group.quiet_times.lock().no_upkeep_until = Some(Instant::now() + UPKEEP_BACKOFF);
        } else {
            return false;
        }
        let notices = members().filter(|_| view.is_self).map(|(member, seat)| {
            let request = RaftRequest::Quiet(QuietNotice { vote: metrics.vote, last_log_id: metrics.last_applied });
            let frame = RaftFrame {
                model: group.model.clone(),
                branch: group.lineage.branch,
                from: self.store_id,
                to: seat.store,
                request,
            };
            (*member, encode(&frame))
        });
        self.notify(Service::Raft, notices);
        true
    }
}
