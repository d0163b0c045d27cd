use std::sync::{Arc, LazyLock};

use starling_protocol::control::ModelState;
use starling_protocol::{ModelName, Term};

use super::*;
use crate::consensus::GroupConfig;

static CONFIG: LazyLock<GroupConfig> = LazyLock::new(GroupConfig::default);
static MODEL: LazyLock<ModelName> = LazyLock::new(|| "m".parse().unwrap());

fn id(number: u8) -> NodeId {
    NodeId([number; 32])
}

/// One of three voters, which node 1 leads. The model needs no leader.
struct Voter {
    facts: GroupFacts<'static>,
    state: GroupState,
}

impl Voter {
    fn new(number: u8) -> Self {
        let member =
            Member { is_live: true, is_authorized: true, progress: Progress::Acknowledged(9), ..Member::default() };
        let now = Instant::now();
        let facts = GroupFacts {
            config: &CONFIG,
            model: &MODEL,
            state: Arc::new(ModelState { dropped: true, ..ModelState::default() }),
            node: id(number),
            now,
            uptime: Duration::ZERO,
            members: (1..=3).map(|number| (id(number), member.clone())).collect(),
            role: if number == 1 { ServerState::Leader } else { ServerState::Follower },
            term: Term(4),
            raft_leader: Some(id(1)),
            voted_for: id(1),
            quorum_age: (number == 1).then_some(Duration::ZERO),
            log_len: 9,
            applied_len: 9,
            is_joint: false,
            is_membership_committed: true,
            stopped: None,
            disk_failure: None,
            quiet_sightings: Arc::default(),
        };
        let mut voter = Self { facts, state: GroupState::new(now, &CONFIG, None, false) };
        voter.step(if number == 1 { Event::Tick } else { Event::LeaderHeard });
        assert_eq!(voter.state.phase, Phase::Led);
        voter
    }

    fn step(&mut self, event: Event) -> Vec<Action> {
        let mut actions = self.state.step(&self.facts, event);
        actions.retain(|action| !matches!(action, Action::Publish(_)));
        actions
    }

    /// Follows the state's own timer until it returns `action`, and says how long that took.
    fn time_until(&mut self, action: &Action) -> Duration {
        let start = self.facts.now;
        loop {
            self.facts.now = self.state.tick_at.unwrap();
            assert!(self.facts.now - start < Duration::from_secs(60), "no {action:?}");
            if self.step(Event::Tick).contains(action) {
                return self.facts.now - start;
            }
        }
    }
}

#[test]
fn followers_ask_for_votes_in_turns_after_the_lease_and_survey_only_later() {
    let ask = Action::AskForVotes { pre_vote: true };
    let (mut second, mut third) = (Voter::new(2), Voter::new(3));
    assert_eq!(second.time_until(&ask), Duration::from_micros(2_062_500));
    assert_eq!(third.time_until(&ask), Duration::from_micros(2_187_500));
    assert_eq!(second.state.phase, Phase::Leaderless);
    assert!(second.time_until(&Action::Survey) >= Duration::from_secs(3));
    second.facts.now += Duration::from_secs(5);
    assert!(!second.step(Event::Tick).contains(&Action::Survey), "the first survey still runs");
}

#[test]
fn a_leader_stops_acting_exactly_when_its_lease_ends() {
    let mut leader = Voter::new(1);
    leader.facts.quorum_age = Some(Duration::from_millis(1990));
    leader.step(Event::Tick);
    assert_eq!(leader.state.tick_at, Some(leader.facts.now + Duration::from_millis(10)));
    assert!(leader.state.view.is_self);
    leader.facts.quorum_age = Some(Duration::from_secs(2));
    leader.step(Event::Tick);
    assert_eq!((leader.state.phase, leader.state.view.is_self), (Phase::Leaderless, false));
}

#[test]
fn an_unused_group_goes_quiet_and_a_command_wakes_it() {
    let review = Event::Review { has_many_groups: true, is_up_to_date: true };
    let mut leader = Voter::new(1);
    assert_eq!(leader.step(review.clone()), [Action::ChangeMembers]);
    leader.facts.now += QUIET_AFTER;
    assert_eq!(leader.step(review), [Action::SetElectionTimer(false), Action::SetQuiet(true), Action::AnnounceQuiet]);
    assert_eq!((leader.state.phase, leader.state.tick_at), (Phase::Quiet, None));
    assert_eq!(leader.step(Event::Command), [Action::SetQuiet(false)]);

    let mut follower = Voter::new(2);
    follower.step(Event::LeaderWentQuiet);
    assert_eq!(follower.step(Event::MessageWhileQuiet { is_heartbeat: true }), []);
    follower.facts.now += QUIET_AFTER;
    assert_eq!(follower.step(Event::Command), [Action::SetQuiet(false), Action::WakeVoters]);
    assert_eq!(follower.state.phase, Phase::Waking);
}

#[test]
fn a_leader_whose_disk_fails_asks_the_others_in_turns_and_restarts_once() {
    let mut leader = Voter::new(1);
    leader.facts.disk_failure = Some("no space".into());
    leader.time_until(&Action::HandOver(id(3)));
    assert_eq!(leader.time_until(&Action::HandOver(id(2))), CONFIG.election_timeout_max);
    leader.facts.stopped = Some("a write failed".into());
    assert!(leader.step(Event::Tick).contains(&Action::Restart));
    assert_eq!(leader.state.view.wait.as_deref(), Some("the group of m stopped: no space"));
    assert!(!leader.step(Event::Tick).contains(&Action::Restart));
}

#[test]
fn a_suspension_does_not_count_as_time_without_a_leader() {
    let mut follower = Voter::new(2);
    follower.facts.now += Duration::from_secs(3600);
    follower.step(Event::Tick);
    assert_eq!(
        (follower.state.phase, follower.state.leaderless(follower.facts.now)),
        (Phase::Leaderless, Duration::ZERO)
    );
}
