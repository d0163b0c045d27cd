//! One task for all quiet groups, which wakes a few at a time when their members or their roster have to change, or when
//! this node has missed some of their entries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use starling_protocol::NodeId;
use tokio::time::{Instant, sleep};

use super::autopilot::plan;
use super::group::Group;
use super::groups::Groups;
use super::quiet::{UPKEEP_LIMIT, is_within};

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
            self.sightings.lock().note(self.started.elapsed(), &known, &live);

            let is_woken =
                |group: &&Arc<Group>| !group.is_quiet() && is_within(group.quiet_times.lock().woke_at, UPKEEP_LIMIT);
            let mut woken = groups.iter().filter(is_woken).count();
            let newcomers = self.membership.newcomers();
            for group in groups.iter().skip(next).take(EXAMINED_MAX) {
                if woken >= WOKEN_MAX {
                    break;
                }
                next += 1;
                members[0].extend(group.metrics().membership_config.membership().nodes().map(|(member, _)| *member));
                if self.is_due_to_wake(group, &newcomers) {
                    self.wake_group(group, None);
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
        let is_put_off = group.quiet_times.lock().no_upkeep_until.is_some_and(|until| Instant::now() < until);
        if !group.is_quiet() || is_put_off || !self.has_live_quorum(group) || !self.is_authorized(group, self.node) {
            return false;
        }
        group.announced_log_len.load(Ordering::Relaxed) > self.log_len(&group.model)
            || self.first_candidate(group, None) == Some(self.node) && self.needs_upkeep(group, newcomers)
    }

    pub(super) fn has_live_quorum(&self, group: &Group) -> bool {
        let voters = self.voters(&group.model);
        2 * voters.iter().filter(|voter| self.membership.is_live(**voter)).count() > voters.len()
    }

    /// Whether this node, as the group's leader, would change its roster or its members.
    pub(super) fn needs_upkeep(&self, group: &Group, newcomers: &[NodeId]) -> bool {
        let state = group.state.get();
        let is_to_be_admitted =
            |node: &NodeId| !state.roster.has(*node) && self.invited.shows_invitation(Some(&group.model), *node);
        if !state.dropped
            && (self.authorization.early(&group.model).is_some() || newcomers.iter().any(is_to_be_admitted))
        {
            return true;
        }
        let now = self.started.elapsed();
        let mut situation = self.picture(group, self.node);
        situation.gone = self.sightings.lock().gone(now, self.config.remove_after);
        situation.steady = self.sightings.lock().steady(now, self.config.add_after);
        situation.caught_up.retain(|node| self.is_near_enough(*node));
        situation.draining.extend(self.resigning(group));
        plan(&situation).is_some()
    }
}
