//! The one task that owns a group's state. It turns timers and other tasks' events into steps, and carries out their
//! actions. Whatever may wait runs in a child task.

use std::sync::Arc;

use futures::future::{OptionFuture, join_all};
use starling_protocol::NodeId;
use starling_protocol::codec::encode;
use starling_protocol::wire::{Ask, LeaderCall, Service};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::Groups;
use super::group::{Group, Mail};
use crate::consensus::rpc::messages::{QuietNotice, RaftFrame, RaftRequest};
use crate::consensus::rules::state::{Action, Event, GroupState};
use crate::watch::Sender;

/// Events that may wait for the supervisor, which never waits itself. It is twice the 512 connections of a node, each of
/// which may bring one at the same moment.
pub(super) const EVENTS_MAX: usize = 1024;

pub(super) struct Supervisor {
    pub(super) groups: Arc<Groups>,
    pub(super) group: Arc<Group>,
    pub(super) state: Sender<GroupState>,
    pub(super) quiet: Sender<bool>,
}

impl Supervisor {
    pub(super) async fn run(self, mut events: mpsc::Receiver<Mail>) {
        let group = &self.group;
        let mut metrics = group.raft.metrics();
        let mut has_metrics = true;
        self.step(Event::Tick, has_metrics);
        loop {
            let tick = OptionFuture::from(group.read(|state| state.tick_at).map(sleep_until));
            let (event, done) = tokio::select! {
                biased;
                () = group.closed.cancelled() => break,
                Some(mail) = events.recv() => mail,
                changed = metrics.changed(), if has_metrics => {
                    has_metrics = changed.is_ok();
                    (Event::Tick, None)
                }
                Some(()) = tick => (Event::Tick, None),
            };
            self.step(event, has_metrics);
            if group.read(|state| state.is_review_due(Instant::now())) {
                self.step(self.groups.review(group), has_metrics);
            }
            if let Some(done) = done {
                let _gone = done.send(());
            }
        }
        // Nobody waits for this supervisor while openraft stops.
        drop(events);
        if let Err(error) = group.raft.shutdown().await {
            tracing::debug!(model = %group.model, %error, "group did not stop in order");
        }
    }

    fn step(&self, event: Event, has_metrics: bool) {
        let mut facts = self.groups.facts(&self.group);
        if !has_metrics {
            facts.stopped.get_or_insert_with(|| "it was shut down".to_owned());
        }
        let mut actions = Vec::new();
        self.state.modify(|state| {
            actions = state.step(&facts, event);
            false // nobody waits for a change
        });
        // Once this run is closed, another one may publish to the same feeds.
        if !self.group.closed.is_cancelled() {
            actions.into_iter().for_each(|action| self.carry_out(action));
        }
    }

    fn carry_out(&self, action: Action) {
        let (groups, group) = (self.groups.clone(), self.group.clone());
        match action {
            Action::Publish(view) => group.publish(view),
            Action::SetQuiet(is_quiet) => {
                group.raft.runtime_config().heartbeat(!is_quiet);
                self.quiet.replace(is_quiet);
            }
            Action::AnnounceQuiet => self.announce_quiet(),
            Action::WakeVoters => {
                let survey = encode(&LeaderCall { model: group.model.clone(), id: group.model_id(), ask: Ask::Survey });
                self.send(
                    Service::Leader,
                    groups.voters(&group.model).into_iter().map(|voter| (voter, survey.clone())),
                );
            }
            Action::SetElectionTimer(is_on) => group.raft.runtime_config().elect(is_on),
            Action::AskForVotes { pre_vote } => self.spawn(async move { group.raft.trigger().elect(pre_vote).await }),
            Action::HandOver(to) => self.spawn(async move { group.raft.trigger().transfer_leader(to).await }),
            Action::LetCatchUp(member) => group.acknowledged.forget(member),
            Action::ChangeMembers => self.spawn(async move {
                let needs_third_voter = Box::pin(groups.change_members(&group)).await;
                group.tell(Event::MembersChanged { needs_third_voter }).await;
            }),
            Action::Survey => self.spawn(async move {
                let wait = Box::pin(groups.open_branch_if_due(&group)).await;
                group.tell(Event::SurveyEnded { wait }).await;
            }),
            Action::Meet => self.spawn(async move {
                let wait = Box::pin(groups.meet(&group)).await.err().map(|error| error.to_string());
                group.tell(Event::MeetingRoundEnded { wait }).await;
            }),
            Action::Restart => drop(self.groups.scope.spawn(async move { groups.revive(&group).await })),
        }
    }

    /// Starts a child task that ends with this run of the group.
    fn spawn<T: Send + 'static>(&self, child: impl Future<Output = T> + Send + 'static) {
        drop(self.groups.scope.spawn(self.group.closed.clone().run_until_cancelled_owned(child)));
    }

    fn announce_quiet(&self) {
        let (group, metrics) = (&self.group, self.group.metrics());
        let notices = metrics.membership_config.membership().nodes().map(|(member, seat)| {
            let frame = RaftFrame {
                model: group.model.clone(),
                branch: group.lineage.branch,
                from: self.groups.store_id,
                to: seat.store,
                request: RaftRequest::Quiet(QuietNotice { vote: metrics.vote, last_log_id: metrics.last_applied }),
            };
            (*member, encode(&frame))
        });
        self.send(Service::Raft, notices);
    }

    /// Sends each of the other live nodes its message, without waiting for the replies.
    fn send(&self, service: Service, messages: impl Iterator<Item = (NodeId, Vec<u8>)>) {
        let groups = &self.groups;
        let calls =
            messages.filter(|(to, _)| *to != groups.node && groups.membership.is_live(*to)).map(|(to, body)| {
                let (transport, limit) = (groups.transport.clone(), groups.config.propose_timeout);
                async move { transport.call(to, service, body.into(), limit).await }
            });
        self.spawn(join_all(calls));
    }
}
