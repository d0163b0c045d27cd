//! What a member of a group does in each phase.
//!
//! ```text
//! Quiet ─▶ Waking ─▶ Led ◀─▶ Leaderless      Waking ─▶ Leaderless, if no leader comes in time
//!   ▲                 │          │           any phase ─▶ Stopped, if openraft stops
//!   └─────────────────┴──────────┘
//! ```
//!
//! [`GroupState::step`] notes an event, finds the phase from the facts, and returns what the phase calls for. It reads no
//! clock and waits for nothing, so the end of a lease is never noticed late.
//!
//! A group starts without a leader, or quiet if its node has many groups. It is idle when it runs, has applied its whole
//! log, and no job needs a leader. A branch is one generation of the model's history, which a survey may open.

use std::time::Duration;

use openraft::ServerState;
use starling_protocol::NodeId;
use tokio::time::Instant;

use super::candidates::{emergency_successor, first_candidate, is_turn_of_last_resort, next_turn};
use super::facts::{GroupFacts, Member, Progress, Unfit};
use super::meeting::MeetingEvent;
use super::sightings::Sightings;
use super::state::{Action, Event, GroupState};
use crate::consensus::view::LeaderView;

/// How often a member without a leader asks the others for their state: one small call to each live member.
pub(super) const SURVEY_EVERY: Duration = Duration::from_secs(2);
/// The pause between two rounds of a meeting.
pub(crate) const MEETING_EVERY: Duration = Duration::from_secs(1);
/// A leader's survey says for so long that it has no quorum. It asks again sooner.
const WITHOUT_QUORUM_FOR: Duration = Duration::from_secs(SURVEY_EVERY.as_secs() * 3);
/// A group stays awake for this long after a job or a command, because another one often follows.
const QUIET_AFTER: Duration = Duration::from_secs(10);
/// A group that nobody uses has this long to elect a leader and finish its upkeep.
pub(crate) const UPKEEP_LIMIT: Duration = Duration::from_secs(60);
/// The pause after upkeep that did not finish.
const UPKEEP_BACKOFF: Duration = Duration::from_secs(300);
/// A heartbeat that arrives this soon after the leader's notice was probably sent before it.
const LATE_HEARTBEAT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The model has no job and the node has many groups, so this one sends nothing and runs no timer.
    ///
    /// Only timers stop. Votes and logs stay as they are, and the member answers every message, so Raft's safety does not
    /// depend on this phase. A member that misses the leader's notice asks for votes, which wakes the others.
    Quiet,
    /// The group was quiet a moment ago, and has no leader yet. The last leader resumes, or one voter asks for votes.
    Waking,
    /// A leader is heard, or a quorum answers this node as the leader. The leader keeps the members up to date.
    Led,
    /// No leader can act. The voters ask for votes in turns. If that fails, surveys decide whether to open a new branch.
    Leaderless,
    /// openraft has stopped, usually because a write failed. A new run of the group will replace this one.
    Stopped,
}

impl GroupState {
    pub(crate) fn step(&mut self, facts: &GroupFacts<'_>, event: Event) -> Vec<Action> {
        self.leaderless_for = self.leaderless(facts.now);
        self.stepped_at = facts.now;
        let mut step = Step { state: self, facts, actions: Vec::new() };
        step.note(event);
        step.find_phase();
        match step.state.phase {
            Phase::Quiet => {}
            Phase::Waking | Phase::Led | Phase::Leaderless => {
                step.take_part_in_elections();
                step.try_last_resort();
                step.let_needed_voters_catch_up();
                step.start_survey();
                step.start_meeting_round();
            }
            Phase::Stopped => {
                step.start_survey();
                step.start_meeting_round();
            }
        }
        step.state.tick_at = step.next_tick();
        step.actions
    }
}

struct Step<'a> {
    state: &'a mut GroupState,
    facts: &'a GroupFacts<'a>,
    actions: Vec<Action>,
}

impl Step<'_> {
    fn is_within(&self, time: Option<Instant>, limit: Duration) -> bool {
        time.is_some_and(|at| self.facts.now - at < limit)
    }

    fn note(&mut self, event: Event) {
        let (facts, now) = (self.facts, self.facts.now);
        match event {
            Event::Tick => {}
            Event::Review { has_many_groups, is_up_to_date } => self.review(has_many_groups, is_up_to_date),
            Event::Command => {
                self.state.used_at = Some(now);
                self.wake_group(None);
            }
            Event::LeaderMissed => {
                (self.state.used_at, self.state.leader_missed_at) = (Some(now), Some(now));
                self.wake_group(None);
            }
            Event::UpkeepNeeded => self.wake_group(None),
            Event::DecisionLogged => self.state.used_at = None,
            Event::MessageWhileQuiet { is_heartbeat } => {
                if !(is_heartbeat && self.is_within(self.state.quiet_at, LATE_HEARTBEAT)) {
                    self.wake();
                }
            }
            Event::LeaderHeard => self.state.heard_at = Some(now),
            Event::LeaderWentQuiet if self.is_idle() => self.go_quiet(),
            Event::LeaderWentQuiet => {}
            Event::Surveyed { by, is_member } => self.note_survey(by, is_member),
            Event::Invited { by } => self.state.inviter = Some(by),
            // An invitation names its inviter next. A creation has none.
            Event::Reserved(id) => (self.state.reserved, self.state.inviter) = (Some((id, now)), None),
            Event::HasOtherModel(node) => drop(self.state.has_other_model.insert(node, now)),
            Event::AnnouncedQuiet { log_len } => self.state.announced_log_len = log_len,
            Event::Resigned(node) => self.state.resigned = node.map(|node| (node, now)),
            Event::Sighted { known, live } => self.state.sightings.note(facts.uptime, &known, &live),
            Event::Meeting(event) => {
                if matches!(event, MeetingEvent::RivalFound(_)) {
                    self.wake_group(None);
                }
                self.state.meeting.note(now, event);
            }
            Event::MembersChanged { needs_third_voter } => {
                // Two voters survive no failure, so the third follows at once.
                let pause = facts.config.autopilot_every / if needs_third_voter { 20 } else { 1 };
                self.state.review_at = Some(now + pause);
            }
            Event::SurveyEnded { wait } => {
                (self.state.survey_wait, self.state.survey_at) = (wait, Some(now + SURVEY_EVERY))
            }
            Event::MeetingRoundEnded { wait } => {
                if let (None, Some(wait)) = (&self.state.meeting.wait, &wait) {
                    tracing::info!(model = %facts.model, wait, "this node has met another branch");
                }
                (self.state.meeting.wait, self.state.meeting_at) = (wait, Some(now + MEETING_EVERY));
            }
        }
    }

    fn note_survey(&mut self, by: NodeId, is_member: bool) {
        // A leader that has lost its quorum goes on sending heartbeats. It would not ask if it could lead.
        if self.facts.raft_leader == Some(by) && self.state.phase != Phase::Quiet {
            self.state.leader_without_quorum = Some((by, self.facts.now));
        }
        let lacks_quorum = !self.facts.has_majority(|voter| voter.is_live);
        if lacks_quorum {
            // A new branch needs every survivor to stay awake for the whole waiting period.
            self.state.used_at = Some(self.facts.now);
        }
        if lacks_quorum || is_member {
            self.wake_group(Some(by));
        }
    }

    /// Sets the phase that the facts show, and publishes who leads.
    fn find_phase(&mut self) {
        let facts = self.facts;
        if self.state.phase == Phase::Quiet && !self.is_idle() {
            self.wake();
        }
        let view = match self.state.phase {
            Phase::Stopped => return,
            // openraft's first metrics are empty.
            Phase::Quiet if facts.is_empty() => return,
            Phase::Quiet => LeaderView { term: facts.term, is_quiet: true, ..LeaderView::default() },
            Phase::Waking | Phase::Led | Phase::Leaderless => {
                self.judge_fitness();
                self.find_awake_phase()
            }
        };
        self.state.view = view.clone();
        self.actions.push(Action::Publish(view));
    }

    fn find_awake_phase(&mut self) -> LeaderView {
        let (facts, patience) = (self.facts, self.facts.config.patience());
        if let Some(stopped) = &facts.stopped {
            self.state.phase = Phase::Stopped;
            self.actions.push(Action::Restart);
            let why = facts.disk_failure.as_ref().unwrap_or(stopped);
            let wait = Some(format!("the group of {} stopped: {why}", facts.model));
            return LeaderView { term: facts.term, wait, ..LeaderView::default() };
        }
        let is_elected = facts.role == ServerState::Leader && facts.raft_leader == Some(facts.node);
        let mut view = if is_elected { self.view_as_leader() } else { self.view_as_follower() };
        self.state.phase = match view.leader {
            Some(_) => Phase::Led,
            None if self.is_within(self.state.woke_at, patience) => Phase::Waking,
            None => Phase::Leaderless,
        };
        if self.state.phase == Phase::Led {
            (self.state.leaderless_for, self.state.led_term) = (Duration::ZERO, facts.term);
        } else if view.wait.is_none() && self.state.leaderless_for >= patience {
            let survey = self.state.survey_wait.as_ref().map(|wait| format!("; {wait}")).unwrap_or_default();
            view.wait = Some(facts.why_no_quorum() + &survey);
        }
        self.state.tenures.note(facts.uptime, view.leader, facts.state.version);
        self.state.failed_leaders.note(facts, view.leader);
        view
    }

    fn view_as_leader(&self) -> LeaderView {
        let (facts, unfit) = (self.facts, self.state.unfit.as_ref());
        // A sole voter is its own quorum, which openraft notes only when it has something to send.
        let is_alone = facts.voters().map(|(node, _)| node).eq([facts.node]);
        let age = if is_alone { Some(Duration::ZERO) } else { facts.quorum_age };
        // A node that must not lead does not show itself as the leader, so that nobody waits for its steps.
        let is_self = unfit.is_none() && age.is_some_and(|age| age < facts.lease());
        LeaderView {
            leader: is_self.then_some(facts.node),
            term: facts.term,
            is_self,
            quorum_acked_at: age.and_then(|age| facts.now.checked_sub(age)),
            wait: unfit
                .map(|why| format!("this node has the leadership of {} and must not use it: {why}", facts.model)),
            is_quiet: false,
        }
    }

    fn view_as_follower(&self) -> LeaderView {
        let facts = self.facts;
        let lacks_quorum = |leader| {
            self.state
                .leader_without_quorum
                .is_some_and(|(node, at)| node == leader && facts.now - at < WITHOUT_QUORUM_FOR)
        };
        let leader = facts.raft_leader.filter(|leader| {
            let is_heard = self.is_within(self.state.heard_at, facts.lease());
            *leader != facts.node && is_heard && !lacks_quorum(*leader) && facts.members[leader].is_authorized
        });
        LeaderView { leader, term: facts.term, ..LeaderView::default() }
    }

    fn judge_fitness(&mut self) {
        let (model, unfit) = (self.facts.model, self.facts.unfit());
        match &unfit {
            _ if unfit == self.state.unfit => {}
            Some(why) => tracing::warn!(%model, why = why.to_string(), "this node does not stand for election"),
            None => tracing::info!(%model, "this node stands for election again"),
        }
        // A node that is to give the model up goes on leading until it has handed over, and is no candidate afterwards.
        self.state.stands = unfit.is_none() && !self.facts.gives_up_lead();
        self.state.unfit = unfit;
    }

    /// Asks for votes once the leader's lease is over and this node's turn has come.
    fn take_part_in_elections(&mut self) {
        let facts = self.facts;
        let turn = next_turn(facts, self.state);
        // Between distant voters, openraft's random timeouts lie too close together, and split the votes.
        let relies_on_turns = turn.is_some() && !facts.delay_of_voters().is_zero();
        // In a group that has just woken, openraft's timeouts have all expired long ago.
        let has_just_woken = self.is_within(self.state.woke_at, facts.config.patience());
        self.set_election_timer(self.state.stands && !relies_on_turns && !has_just_woken);
        if turn.is_some_and(|at| at <= facts.now) {
            tracing::debug!(model = %facts.model, term = facts.term.0, "no leader is heard: this node asks for votes");
            self.state.stood_at = facts.now;
            self.actions.push(Action::AskForVotes { pre_vote: true });
        }
    }

    fn set_election_timer(&mut self, is_on: bool) {
        if std::mem::replace(&mut self.state.has_election_timer, is_on) != is_on {
            self.actions.push(Action::SetElectionTimer(is_on));
        }
    }

    /// Once in each election timeout, a node that must not lead hands over if it was elected, and asks for votes if
    /// nobody else can win.
    fn try_last_resort(&mut self) {
        let facts = self.facts;
        if self.is_within(Some(self.state.last_resort_at), facts.config.election_timeout_max) {
            return;
        }
        self.state.last_resort_at = facts.now;
        if let (ServerState::Leader, Some(why)) = (facts.role, &self.state.unfit) {
            self.state.handover_attempts = self.state.handover_attempts.wrapping_add(1);
            if let Some(to) = emergency_successor(facts, self.state.handover_attempts) {
                let why = why.to_string();
                tracing::info!(model = %facts.model, to = %to.short(), why, "this node hands leadership over");
                self.actions.push(Action::HandOver(to));
            }
        } else if !self.state.stands && is_turn_of_last_resort(facts, self.state.leaderless_for) {
            tracing::info!(model = %facts.model, "no other can be elected: this node stands, to hand over");
            self.actions.push(Action::AskForVotes { pre_vote: false });
        }
    }

    /// A voter whose log has gone back is removed and taken in again. If that cannot be committed without it, it catches
    /// up where it is.
    fn let_needed_voters_catch_up(&mut self) {
        if !self.facts.has_majority(Member::answers) {
            let gone_back = self.facts.voters().filter(|(_, voter)| voter.progress == Progress::GoneBack);
            self.actions.extend(gone_back.map(|(node, _)| Action::LetCatchUp(node)));
        }
    }

    /// Surveys the members once the group has lacked a leader for longer than an election takes.
    fn start_survey(&mut self) {
        let facts = self.facts;
        if self.state.survey_at.is_none_or(|at| facts.now < at) {
            return;
        }
        self.state.survey_at = Some(facts.now + SURVEY_EVERY);
        if self.state.leaderless_for < facts.config.patience() {
            self.state.survey_wait = None;
        } else if !facts.own().is_authorized {
            self.state.survey_wait = Some(Unfit::Unauthorized.to_string());
        } else {
            self.state.survey_at = None;
            self.actions.push(Action::Survey);
        }
    }

    /// Compares this branch with the others for as long as a node seems to be in one.
    fn start_meeting_round(&mut self) {
        if self.state.meeting_at.is_none_or(|at| self.facts.now < at) {
            return;
        }
        if self.state.meeting.has_rivals() {
            self.state.meeting_at = None;
            self.actions.push(Action::Meet);
        } else {
            (self.state.meeting.wait, self.state.meeting_at) = (None, Some(self.facts.now + MEETING_EVERY));
        }
    }

    fn review(&mut self, has_many_groups: bool, is_up_to_date: bool) {
        let facts = self.facts;
        self.state.review_at = Some(facts.now + facts.config.autopilot_every);
        if facts.state.running_job().is_some() {
            self.state.used_at = Some(facts.now);
        }
        if has_many_groups && self.is_idle() {
            self.go_quiet_if_unused(is_up_to_date);
        }
        if self.state.phase == Phase::Quiet {
            return;
        }
        if self.state.view.is_self {
            self.state.review_at = None;
            self.actions.push(Action::ChangeMembers);
        } else if !self.is_within(self.state.woke_at, 2 * facts.config.patience()) {
            // A new leader waits the full times again, unless its group woke to replace a member that it has waited for.
            self.state.sightings = Sightings::default();
        }
    }

    fn is_idle(&self) -> bool {
        self.facts.is_idle() && !self.state.meeting.has_rivals()
    }

    fn go_quiet_if_unused(&mut self, is_up_to_date: bool) {
        let (facts, leads) = (self.facts, self.state.view.is_self);
        // A member that was removed during its absence never hears a leader again.
        let is_abandoned = self.state.leaderless_for >= UPKEEP_LIMIT && self.state.leader_missed_at.is_none();
        let (unused_for, awake_for) =
            if is_up_to_date { (QUIET_AFTER, facts.lease()) } else { (UPKEEP_LIMIT, UPKEEP_LIMIT) };
        let is_needed = self.is_within(self.state.used_at, unused_for) || self.is_within(self.state.woke_at, awake_for);
        if is_needed || !(leads || is_abandoned) {
            return;
        }
        if !is_up_to_date {
            tracing::warn!(model = %facts.model, "the group's members are not up to date; it tries again in {UPKEEP_BACKOFF:?}");
            self.state.no_upkeep_until = Some(facts.now + UPKEEP_BACKOFF);
        }
        self.go_quiet();
        self.actions.extend(leads.then_some(Action::AnnounceQuiet));
    }

    fn go_quiet(&mut self) {
        tracing::debug!(model = %self.facts.model, "the group goes quiet");
        self.state.phase = Phase::Quiet;
        self.state.quiet_at = Some(self.facts.now);
        (self.state.leader_missed_at, self.state.meeting.wait) = (None, None);
        self.set_election_timer(false);
        self.actions.push(Action::SetQuiet(true));
    }

    /// Starts the timers of this member again, if it is quiet.
    fn wake(&mut self) {
        let (state, facts, now) = (&mut *self.state, self.facts, self.facts.now);
        if state.phase != Phase::Quiet {
            return;
        }
        tracing::debug!(model = %facts.model, "the group wakes");
        state.phase = Phase::Waking;
        (state.woke_at, state.leaderless_for, state.led_term) = (Some(now), Duration::ZERO, facts.term);
        state.sightings = Sightings::clone(&facts.quiet_sightings);
        state.review_at = state.review_at.and(Some(now + facts.config.autopilot_every));
        state.survey_at = state.survey_at.and(Some(now + SURVEY_EVERY));
        state.meeting_at = state.meeting_at.and(Some(now + MEETING_EVERY));
        self.actions.push(Action::SetQuiet(false));
    }

    /// Wakes this member, and through it the others: by its heartbeats if it still leads, by an election if it is the
    /// first candidate, and else by a survey. `surveyed_by` is a member whose survey has woken all voters already.
    fn wake_group(&mut self, surveyed_by: Option<NodeId>) {
        let was_quiet = self.state.phase == Phase::Quiet;
        self.wake();
        if !was_quiet || self.facts.role == ServerState::Leader {
            return;
        }
        self.judge_fitness();
        if self.state.stands && first_candidate(self.facts, surveyed_by) == Some(self.facts.node) {
            self.actions.push(Action::AskForVotes { pre_vote: true });
        } else if surveyed_by.is_none() {
            self.actions.push(Action::WakeVoters);
        }
    }

    fn next_tick(&self) -> Option<Instant> {
        let (state, facts) = (&*self.state, self.facts);
        if state.phase == Phase::Quiet {
            return None;
        }
        let regular = facts.now + facts.config.heartbeat.min(facts.config.election_timeout_min / 4);
        // `is_self` must fall when the lease ends, because another node may be elected right after.
        let lease_ends = state.view.quorum_acked_at.map(|at| at + facts.lease());
        let timers =
            [Some(regular), lease_ends, next_turn(facts, state), state.review_at, state.survey_at, state.meeting_at];
        timers.into_iter().flatten().filter(|at| *at > facts.now).min()
    }
}

#[cfg(test)]
#[path = "phases_tests.rs"]
mod tests;
