//! What a group's supervisor remembers, the events that it receives, and the actions that it carries out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_protocol::{ModelId, NodeId, Term};
use tokio::time::Instant;

use super::facts::Unfit;
use super::failed_leaders::FailedLeaders;
use super::meeting::{Meeting, MeetingEvent};
use super::phases::{MEETING_EVERY, Phase, SURVEY_EVERY};
use super::sightings::Sightings;
use super::succession::Tenures;
use crate::consensus::config::GroupConfig;
use crate::consensus::view::LeaderView;

/// The supervisor of an awake group runs far more often than this, unless its process is suspended.
const SUSPENDED_FROM: Duration = Duration::from_secs(8);

#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// A timer has expired, or openraft's metrics have changed.
    Tick,
    /// The periodic review is due, in which the group may go quiet and a leader checks the members.
    Review {
        has_many_groups: bool,
        /// Whether this node leads, all live members have its log, and neither members nor roster need a change.
        is_up_to_date: bool,
    },
    /// A command needs a leader.
    Command,
    /// A client or a command has asked for a leader and found none.
    LeaderMissed,
    /// The members or the roster need a change, or this member has missed entries.
    UpkeepNeeded,
    /// An owner's decision is logged, so the group need not stay awake for that command.
    DecisionLogged,
    /// A Raft message has reached the group while it was quiet.
    MessageWhileQuiet {
        is_heartbeat: bool,
    },
    /// openraft has accepted a leader's heartbeat, entries or snapshot.
    LeaderHeard,
    /// The leader sends no more heartbeats, and this member has its whole log.
    LeaderWentQuiet,
    /// A node that has no leader asks for this member's state.
    Surveyed {
        by: NodeId,
        is_member: bool,
    },
    Invited {
        by: NodeId,
    },
    /// The group, whose log is empty, is to get this model.
    Reserved(Option<ModelId>),
    /// A node did not join, because it has a different model of this name.
    HasOtherModel(NodeId),
    /// The mesh announces that the group went quiet with so many entries.
    AnnouncedQuiet {
        log_len: u64,
    },
    /// A server has given up its vote because it stops, or with `None`, that is over.
    Resigned(Option<NodeId>),
    /// The leader has looked which of the `known` nodes are alive.
    Sighted {
        known: BTreeSet<NodeId>,
        live: BTreeSet<NodeId>,
    },
    Meeting(MeetingEvent),
    /// [`Action::ChangeMembers`] has ended.
    MembersChanged {
        needs_third_voter: bool,
    },
    /// [`Action::Survey`] has ended, with the reason why no new branch is opened.
    SurveyEnded {
        wait: Option<String>,
    },
    /// [`Action::Meet`] has ended, with what the meeting waits for.
    MeetingRoundEnded {
        wait: Option<String>,
    },
}

impl From<MeetingEvent> for Event {
    fn from(event: MeetingEvent) -> Self {
        Self::Meeting(event)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action {
    /// Show this view to the rest of the node.
    Publish(LeaderView),
    /// Stop or resume heartbeats and all other Raft messages.
    SetQuiet(bool),
    /// Tell the members that their leader goes quiet.
    AnnounceQuiet,
    /// Wake the other voters with a survey.
    WakeVoters,
    /// Switch openraft's own random election timeout on or off.
    SetElectionTimer(bool),
    AskForVotes {
        pre_vote: bool,
    },
    HandOver(NodeId),
    /// Send a member whose log has gone back the entries that it lacks, without taking it in again.
    LetCatchUp(NodeId),
    /// In a child task, bring the roster up to date, and make the next change of members if one is due.
    ChangeMembers,
    /// In a child task, ask the members whether the quorum is lost for good, and open a new branch if it is.
    Survey,
    /// In a child task, hold one round of the meeting with other branches.
    Meet,
    /// In a child task, start the group again as soon as the disk takes writes.
    Restart,
}

/// Only the supervisor changes this, through [`GroupState::step`].
#[derive(Clone, Debug)]
pub(crate) struct GroupState {
    pub(crate) phase: Phase,
    pub(crate) unfit: Option<Unfit>,
    /// Whether this node is a candidate in elections.
    pub(crate) stands: bool,
    pub(crate) inviter: Option<NodeId>,
    /// The model that a creation or an invitation has last meant this group for, and when.
    pub(crate) reserved: Option<(Option<ModelId>, Instant)>,
    /// When each node last said that it has a different model of this name.
    pub(crate) has_other_model: BTreeMap<NodeId, Instant>,
    pub(crate) tenures: Tenures,
    pub(crate) meeting: Meeting,
    /// How long each node has been alive or gone, while this node leads.
    pub(crate) sightings: Sightings,
    /// The server that has last given up its vote, and when.
    pub(crate) resigned: Option<(NodeId, Instant)>,
    /// When a leader was last heard.
    pub(crate) heard_at: Option<Instant>,
    /// When a client or a command last needed a leader and found none.
    pub(crate) leader_missed_at: Option<Instant>,
    pub(crate) woke_at: Option<Instant>,
    pub(crate) no_upkeep_until: Option<Instant>,
    /// The length of the log with which the group last went quiet, as the mesh announces it.
    pub(crate) announced_log_len: u64,
    /// When the supervisor must send [`Event::Tick`] at the latest. A quiet group has no timer.
    pub(crate) tick_at: Option<Instant>,
    /// When the next review is due. This and the next two are `None` while their child task runs.
    pub(super) review_at: Option<Instant>,
    pub(super) survey_at: Option<Instant>,
    pub(super) meeting_at: Option<Instant>,
    pub(super) failed_leaders: FailedLeaders,
    pub(super) view: LeaderView,
    /// A leader that is heard and has no quorum, and when its survey last said so.
    pub(super) leader_without_quorum: Option<(NodeId, Instant)>,
    /// Why the last survey opened no new branch.
    pub(super) survey_wait: Option<String>,
    /// The newest term whose leader was heard.
    pub(super) led_term: Term,
    /// When this node last asked for votes in its turn.
    pub(super) stood_at: Instant,
    pub(super) has_election_timer: bool,
    /// When this node last considered a handover or an election as one that must not lead.
    pub(super) last_resort_at: Instant,
    pub(super) handover_attempts: usize,
    /// When a job, a command or a member without a quorum last needed the group.
    pub(super) used_at: Option<Instant>,
    pub(super) quiet_at: Option<Instant>,
    pub(super) stepped_at: Instant,
    /// The time without a leader, up to `stepped_at`.
    pub(super) leaderless_for: Duration,
}

impl GroupState {
    pub(crate) fn new(now: Instant, config: &GroupConfig, inviter: Option<NodeId>, is_quiet: bool) -> Self {
        Self {
            phase: if is_quiet { Phase::Quiet } else { Phase::Leaderless },
            unfit: config.witness.then_some(Unfit::Witness),
            stands: !config.witness,
            inviter,
            reserved: None,
            has_other_model: BTreeMap::new(),
            tenures: Tenures::default(),
            meeting: Meeting::default(),
            sightings: Sightings::default(),
            resigned: None,
            heard_at: None,
            leader_missed_at: None,
            woke_at: None,
            no_upkeep_until: None,
            announced_log_len: 0,
            tick_at: None,
            review_at: Some(now + config.autopilot_every),
            survey_at: Some(now + SURVEY_EVERY),
            meeting_at: Some(now + MEETING_EVERY),
            failed_leaders: FailedLeaders::default(),
            view: LeaderView::default(),
            leader_without_quorum: None,
            survey_wait: None,
            led_term: Term(0),
            stood_at: now,
            has_election_timer: !config.witness && !is_quiet,
            last_resort_at: now,
            handover_attempts: 0,
            used_at: (!is_quiet).then_some(now),
            quiet_at: None,
            stepped_at: now,
            leaderless_for: Duration::ZERO,
        }
    }

    /// How long the group has needed a leader and had none. The monotonic clock goes on during SIGSTOP, and on some systems
    /// during sleep, but a node has not waited for anybody in that time.
    pub(crate) fn leaderless(&self, now: Instant) -> Duration {
        if self.phase == Phase::Quiet {
            return Duration::ZERO;
        }
        self.leaderless_for + Some(now - self.stepped_at).filter(|gap| *gap < SUSPENDED_FROM).unwrap_or_default()
    }

    pub(crate) fn is_review_due(&self, now: Instant) -> bool {
        self.phase != Phase::Quiet && self.review_at.is_some_and(|at| at <= now)
    }
}
