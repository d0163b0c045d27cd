//! Turns the facts of a group into the situation from which the autopilot plans.

use std::collections::BTreeSet;
use std::time::Duration;

use starling_protocol::NodeId;
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::Role;

use super::autopilot::{LAG_ENTRIES_MAX, Situation};
use super::candidates::better_than_self;
use super::facts::{GroupFacts, Member, Roles, Status, majority};
use super::sightings::Sightings;
use super::state::GroupState;

/// A node with a different model of the same name can only join once it has a new store.
const INVITE_AGAIN_AFTER: Duration = Duration::from_secs(300);

impl Situation {
    /// The group as this node would lead it, if every live node were steady and no learner lagged.
    fn of(facts: &GroupFacts<'_>) -> Self {
        let is_member = |node: &NodeId| facts.members[node].status != Status::Outside;
        let role = |node: &NodeId, role| match facts.members[node].roles {
            Roles::Server => role == Role::Server,
            Roles::WitnessOnly => role == Role::Witness,
            Roles::Neither | Roles::NoRecord => false,
        };
        let known = known_nodes(facts);
        // I13: untrusted nodes get no log. Their servers follow a model from outside its group.
        let is_planted = |n: &NodeId| planted::has(Bug::ServeStrangers) && role(n, Role::Server);
        let (invited, outcasts): (BTreeSet<_>, BTreeSet<_>) =
            known.iter().copied().partition(|node| facts.members[node].is_authorized || is_planted(node));
        // A member without a record, or with neither role because its operator changed it, votes and is missed like a
        // server. To be taken in, a node needs a record with the role.
        let is_server = |node: &&NodeId| role(node, Role::Server) || is_member(node) && !role(node, Role::Witness);
        let speed = |node: &NodeId| Some((*node, facts.members[node].fitness.tokens_per_s()?));
        Self {
            leader: facts.node,
            voters: facts.nodes(|member| member.status == Status::Voter),
            learners: facts.nodes(|member| member.status == Status::Learner),
            live: facts.nodes(Member::answers),
            steady: facts.nodes(Member::answers),
            gone: BTreeSet::new(),
            servers: invited.iter().filter(is_server).copied().collect(),
            witnesses: invited.iter().filter(|node| role(node, Role::Witness)).copied().collect(),
            outcasts: outcasts.into_iter().filter(is_member).collect(),
            caught_up: facts.nodes(|member| member.status == Status::Learner),
            forgetful: facts.nodes(|member| member.is_live && member.has_lost_store),
            draining: &known & &facts.nodes(|member| member.leaves),
            better: BTreeSet::new(),
            speeds: known.iter().filter_map(speed).collect(),
            voters_max: facts.config.voters_max,
        }
    }

    fn after_sightings(facts: &GroupFacts<'_>, sightings: &Sightings, resigned: Option<NodeId>) -> Self {
        let mut situation = Self::of(facts);
        situation.steady = sightings.steady(facts.uptime, facts.config.add_after);
        situation.gone = sightings.gone(facts.uptime, facts.config.remove_after);
        situation.draining.extend(resigned);
        situation
    }

    /// The situation of a quiet group, in which nobody knows how far the members' logs have come.
    pub(crate) fn while_quiet(facts: &GroupFacts<'_>, resigned: Option<NodeId>) -> Self {
        let mut situation = Self::after_sightings(facts, &facts.quiet_sightings, resigned);
        situation.caught_up.retain(|node| facts.is_near(&facts.members[node]));
        situation
    }

    /// The situation of a group that this node leads, or `None` while a change of members is under way.
    pub(crate) fn while_leading(facts: &GroupFacts<'_>, state: &GroupState, resigned: Option<NodeId>) -> Option<Self> {
        if facts.is_joint || !facts.is_membership_committed {
            return None;
        }
        let mut situation = Self::after_sightings(facts, &state.sightings, resigned);
        let has_other_model =
            |node: &NodeId| state.has_other_model.get(node).is_some_and(|at| facts.now - *at < INVITE_AGAIN_AFTER);
        situation.steady.retain(|node| !state.meeting.is_unsettled(*node) && !has_other_model(node));
        let is_nearly_complete = |len: u64| len > 0 && len.saturating_add(LAG_ENTRIES_MAX) >= facts.log_len;
        situation.caught_up =
            facts.nodes(|member| member.log_len().is_some_and(is_nearly_complete) && facts.is_near(member));
        situation.better = better_than_self(facts, state);
        Some(situation)
    }
}

/// The members, and the live nodes that could become members.
pub(crate) fn known_nodes(facts: &GroupFacts<'_>) -> BTreeSet<NodeId> {
    facts.nodes(|member| member.status != Status::Outside || member.answers())
}

/// Why this node, which leaves, must keep its vote for now. `leader` is another node that leads.
pub(crate) fn why_vote_is_needed(facts: &GroupFacts<'_>, leader: Option<NodeId>) -> Option<String> {
    if facts.own().status != Status::Voter {
        return None;
    }
    let mut others = facts.voters().filter(|(node, voter)| *node != facts.node && voter.answers());
    let (alive, voters) = (others.clone().count(), facts.voters().count());
    let next = others.find(|(_, voter)| !voter.leaves).map(|(node, _)| node);
    let leader = leader.or(next).unwrap_or(facts.node);
    if !(Situation { leader, ..Situation::of(facts) }).keeps_seat(facts.node) {
        return Some("this node votes until another has taken its seat".to_owned());
    }
    let needed = majority(voters);
    (alive < needed).then(|| format!("without this node {alive} of {voters} voters are alive, {needed} must answer"))
}
