//! Who leads next.
//!
//! | occasion | function | order |
//! |---|---|---|
//! | the leader has fallen silent | [`next_turn`] | no short or failed tenure, the fastest device, the lowest id |
//! | the leader hands over between steps | [`successor`] | the same, but voters that stay alive come first |
//! | a quiet group wakes | [`first_candidate`] | the last leader, which all members know, then the lowest id |
//! | the leader must not lead at all | [`emergency_successor`] | the voters with the longest log, in turns |
//! | only voters that must not lead can win | [`is_turn_of_last_resort`] | those voters, in turns |

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use openraft::ServerState;
use starling_protocol::NodeId;
use starling_protocol::record::Fitness;
use tokio::time::Instant;

use super::facts::{GroupFacts, Member};
use super::state::GroupState;
use super::succession::{Candidate, Occasion, OtherJobs, best_successor, clearly_better};

/// Whether the last tenure of `node` speaks against it.
fn is_passed_over(facts: &GroupFacts<'_>, state: &GroupState, node: NodeId) -> bool {
    state.tenures.is_barred(facts.uptime, node) || state.failed_leaders.contains(node)
}

/// The voters that could replace a silent leader. Nodes agree on their order as far as their records do.
fn election_order(facts: &GroupFacts<'_>, state: &GroupState) -> Vec<NodeId> {
    let is_able = |(node, voter): &(NodeId, &Member)| {
        *node == facts.node || facts.raft_leader != Some(*node) && voter.answers() && facts.may_lead(*node)
    };
    let mut order: Vec<_> = facts.voters().filter(is_able).collect();
    order.sort_by_key(|(node, voter)| {
        (is_passed_over(facts, state, *node), Reverse(voter.fitness.tokens_per_s()), *node)
    });
    order.into_iter().map(|(node, _)| node).collect()
}

/// When this node next asks for votes unless it hears a leader. The voters ask as soon as the lease is over, but one after
/// the other, so that they do not split the votes.
///
/// They ask by a pre-vote, which a quorum that still hears a leader refuses, and which binds nobody. openraft's own random
/// timeout begins with the end of the lease too, and is longer than all turns: it is for failures of this order.
pub(crate) fn next_turn(facts: &GroupFacts<'_>, state: &GroupState) -> Option<Instant> {
    // In a newer term, another node is a candidate already.
    if facts.role != ServerState::Follower || facts.term != state.led_term || !state.stands {
        return None;
    }
    let order = election_order(facts, state);
    let turn = u32::try_from(order.iter().position(|node| *node == facts.node)?).ok()?;
    let turns = u32::try_from(order.len()).ok()?;
    // The last heartbeat did not reach all at the same time.
    let first = state.woke_at.max(state.heard_at)? + facts.lease() + facts.config.heartbeat / 4;
    // The pre-vote of one member and its request for votes must arrive before the next one asks.
    let delay = facts.delay_of_voters();
    let pause = facts.config.heartbeat / 2 + 2 * delay;
    let rounds = (0..).map(|round| first + pause * (turn + round * turns));
    let over = first + facts.config.election_timeout_min + 4 * delay * turns;
    rounds.take_while(|at| *at < over).find(|at| *at > state.stood_at)
}

/// The voter that is to lead a group that wakes.
pub(crate) fn first_candidate(facts: &GroupFacts<'_>, except: Option<NodeId>) -> Option<NodeId> {
    let voters = facts.voters().filter(|(node, voter)| voter.answers() && Some(*node) != except);
    voters.map(|(node, _)| node).min_by_key(|node| (!facts.may_lead(*node), *node != facts.voted_for, *node))
}

/// The other voters that may lead, and whose logs lack at most `lag` entries of the longest among them.
fn up_to_date_voters<'a>(facts: &'a GroupFacts<'_>, lag: u64) -> Vec<(NodeId, &'a Member)> {
    let able = facts.voters().filter(|(node, _)| *node != facts.node && facts.may_lead(*node));
    let longest = able.clone().filter_map(|(_, voter)| voter.log_len()).max().unwrap_or_default();
    able.filter(|(_, voter)| voter.log_len().is_some_and(|len| len + lag >= longest)).collect()
}

/// The running jobs of all groups on this node.
#[derive(Debug, Default)]
pub(crate) struct Workload {
    /// The leader of each job.
    pub(crate) leaders: Vec<NodeId>,
    pub(crate) own: OtherJobs,
}

/// The voter to which this leader should hand over between two steps. Its log may lack `lag` entries.
pub(crate) fn successor(
    facts: &GroupFacts<'_>,
    state: &GroupState,
    workload: &Workload,
    occasion: Occasion<'_>,
    lag: u64,
) -> Option<NodeId> {
    let steady = state.sightings.steady(facts.uptime, facts.config.transfer_after);
    let candidate = |(node, voter): (NodeId, &Member)| Candidate {
        node,
        speed: voter.fitness.tokens_per_s(),
        steady: steady.contains(&node) && !voter.is_disk_full,
        barred: match occasion {
            // One that failed is no worse than a leader that fails now.
            Occasion::Stuck => state.tenures.is_barred(facts.uptime, node),
            Occasion::Idle | Occasion::Committed(_) => is_passed_over(facts, state, node),
        },
        jobs: workload.leaders.iter().map(|leader| u32::from(*leader == node)).sum(),
    };
    let candidates: Vec<Candidate> = up_to_date_voters(facts, lag).into_iter().map(candidate).collect();
    let own_speed = facts.own().fitness.tokens_per_s();
    best_successor(facts.node, own_speed, workload.own, facts.gives_up_lead(), occasion, &candidates)
}

/// The nodes to which leadership would move if they voted.
pub(crate) fn better_than_self(facts: &GroupFacts<'_>, state: &GroupState) -> BTreeSet<NodeId> {
    let own = facts.own();
    let mut better = facts.nodes(|member| {
        let speed = member.fitness.tokens_per_s();
        own.is_paused
            || own.fitness == Fitness::TooSmall && speed.is_some()
            || clearly_better(speed, own.fitness.tokens_per_s())
    });
    better.retain(|node| *node != facts.node && facts.may_lead(*node) && !is_passed_over(facts, state, *node));
    better
}

/// The voter that a leader which must not lead asks in this `attempt`. They change, because one may refuse.
pub(crate) fn emergency_successor(facts: &GroupFacts<'_>, attempt: usize) -> Option<NodeId> {
    let voters = up_to_date_voters(facts, 0);
    voters.get(attempt % voters.len().max(1)).map(|(node, _)| *node)
}

/// Whether this node, which must not lead, is to ask for votes now. It may have the newest log, and then refuses its vote
/// to all others. Several such voters take turns, or they would end each other's elections.
pub(crate) fn is_turn_of_last_resort(facts: &GroupFacts<'_>, leaderless: Duration) -> bool {
    let is_unable = |(node, voter): &(NodeId, &Member)| *node == facts.node || voter.is_live && !facts.may_lead(*node);
    let unable: Vec<NodeId> = facts.voters().filter(is_unable).map(|(node, _)| node).collect();
    let turn = leaderless.as_millis() / facts.config.election_timeout_max.as_millis().max(1);
    let is_turn = (0..).zip(&unable).any(|(index, node)| *node == facts.node && turn % unable.len() as u128 == index);
    is_turn
        && facts.has_majority(|voter| voter.is_live)
        && facts.own().is_authorized
        && leaderless >= 2 * facts.config.patience()
}
