//! One task for all quiet groups, which wakes a few at a time when their members or their roster have to change, or when
//! this node has missed some of their entries.

use std::collections::BTreeSet;
use std::sync::Arc;

use starling_protocol::NodeId;
use tokio::time::{Instant, sleep};

use super::Groups;
use super::group::Group;
use crate::consensus::rules::autopilot::{Situation, plan};
use crate::consensus::rules::candidates::first_candidate;
use crate::consensus::rules::facts::GroupFacts;
use crate::consensus::rules::phases::UPKEEP_LIMIT;
use crate::consensus::rules::state::Event;

/// The groups that are examined in one round, so that a round's cost does not grow with the number of models.
const EXAMINED_MAX: usize = 64;
/// No group is woken for upkeep while so many that woke recently are still awake.
const WOKEN_MAX: usize = 24;

impl Groups {
    pub(super) async fn tend_quiet_groups(self: Arc<Self>) {
        let mut next = 0;
        // The members of the groups that were examined in this pass and in the one before it.
        let mut members: [BTreeSet<NodeId>; 2] = Default::default();
        while self.shutdown.run_until_cancelled(sleep(self.config.autopilot_every)).await.is_some() {
            let groups: Vec<Arc<Group>> = self.groups.lock().values().cloned().collect();
            if !self.has_many_groups() && !groups.iter().any(|group| group.is_quiet()) {
                continue;
            }
            let mut live: BTreeSet<NodeId> = self.membership.live_holders().into_iter().collect();
            live.extend(members.iter().flatten().filter(|member| self.membership.is_live(**member)));
            let known = members.iter().flatten().chain(&live).copied().collect();
            self.sightings.modify(|sightings| {
                Arc::make_mut(sightings).note(self.started.elapsed(), &known, &live);
                true
            });

            let is_woken = |group: &&Arc<Group>| {
                !group.is_quiet() && group.read(|state| state.woke_at).is_some_and(|at| at.elapsed() < UPKEEP_LIMIT)
            };
            let mut woken = groups.iter().filter(is_woken).count();
            let newcomers = self.membership.newcomers();
            for group in groups.iter().skip(next).take(EXAMINED_MAX) {
                if woken >= WOKEN_MAX {
                    break;
                }
                next += 1;
                members[0].extend(group.metrics().membership_config.membership().nodes().map(|(member, _)| *member));
                if self.is_due_to_wake(group, &newcomers) {
                    group.notify(Event::UpkeepNeeded);
                    woken += 1;
                }
            }
            if next >= groups.len() {
                next = 0;
                members[1] = std::mem::take(&mut members[0]);
            }
        }
    }

    fn is_due_to_wake(&self, group: &Group, newcomers: &[NodeId]) -> bool {
        let (put_off_until, announced_len) = group.read(|state| (state.no_upkeep_until, state.announced_log_len));
        if !group.is_quiet() || put_off_until.is_some_and(|until| Instant::now() < until) {
            return false;
        }
        let facts = self.facts(group);
        let is_first = || first_candidate(&facts, None) == Some(self.node);
        facts.has_majority(|voter| voter.is_live)
            && facts.own().is_authorized
            && (announced_len > facts.log_len
                || is_first() && self.needs_upkeep(group, &self.facts_of_all(group), newcomers))
    }

    /// The periodic review of an awake group. Only one that could go quiet is examined closely.
    pub(super) fn review(&self, group: &Group) -> Event {
        let has_many_groups = self.has_many_groups();
        let is_up_to_date = has_many_groups && group.leadership.get().is_self && {
            let facts = self.facts_of_all(group);
            facts.is_idle() && facts.is_replicated() && !self.needs_upkeep(group, &facts, &self.membership.newcomers())
        };
        Event::Review { has_many_groups, is_up_to_date }
    }

    /// Whether this node, as the group's leader, would change its roster or its members.
    fn needs_upkeep(&self, group: &Group, facts: &GroupFacts<'_>, newcomers: &[NodeId]) -> bool {
        let state = &facts.state;
        let is_to_be_admitted =
            |node: &NodeId| !state.roster.has(*node) && self.invited.shows_invitation(Some(&group.model), *node);
        if !state.dropped
            && (self.authorization.early(&group.model).is_some() || newcomers.iter().any(is_to_be_admitted))
        {
            return true;
        }
        plan(&Situation::while_quiet(facts, self.resigning(group))).is_some()
    }
}
