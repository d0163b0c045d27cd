//! Gathers the facts of a group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use openraft::{Instant as _, RaftMetrics};
use starling_protocol::record::{Intake, Role};
use starling_protocol::{NodeId, StoreId, Term};
use tokio::time::Instant;

use super::Groups;
use super::group::Group;
use crate::consensus::log::type_config::TypeConfig;
use crate::consensus::rules::facts::{GroupFacts, Member, Progress, Roles, Status};

impl Groups {
    /// The facts with rows for the voters, which decide elections. The supervisor gathers them several times a second.
    pub(super) fn facts<'a>(&'a self, group: &'a Group) -> GroupFacts<'a> {
        self.facts_with(group, &group.metrics(), BTreeSet::new())
    }

    /// The facts with rows for the learners too, and for the live nodes that could join.
    pub(super) fn facts_of_all<'a>(&'a self, group: &'a Group) -> GroupFacts<'a> {
        let metrics = group.metrics();
        let members = metrics.membership_config.membership().nodes().map(|(node, _)| *node);
        self.facts_with(group, &metrics, members.chain(self.membership.live_holders()).collect())
    }

    fn facts_with<'a>(
        &'a self,
        group: &'a Group,
        metrics: &RaftMetrics<TypeConfig>,
        mut nodes: BTreeSet<NodeId>,
    ) -> GroupFacts<'a> {
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        nodes.extend(voters.iter().copied().chain([self.node]).chain(metrics.current_leader));
        let (state, now) = (group.state.get(), Instant::now());
        let member = |node: NodeId| {
            let seat = membership.get_node(&node);
            let mut member = Member {
                status: match seat {
                    Some(_) if voters.contains(&node) => Status::Voter,
                    Some(_) => Status::Learner,
                    None => Status::Outside,
                },
                roles: Roles::NoRecord,
                is_live: self.membership.is_live(node),
                is_authorized: self.is_authorized(group, node),
                fitness: self.fitness_at(node, &group.model),
                round_trip: self.transport.round_trip(node),
                progress: match metrics.replication.as_ref().and_then(|logs| logs.get(&node)) {
                    Some(_) if group.acknowledged.has_gone_back(node, Term(metrics.current_term)) => Progress::GoneBack,
                    Some(last) => Progress::Acknowledged(last.map_or(0, |id| id.index + 1)),
                    None => Progress::Unknown,
                },
                ..Member::default()
            };
            self.membership.of_record(node, |record| {
                member.roles = match (record.has(Role::Server), record.has(Role::Witness)) {
                    (true, _) => Roles::Server,
                    (false, true) => Roles::WitnessOnly,
                    (false, false) => Roles::Neither,
                };
                member.has_lost_store =
                    record.store != StoreId::default() && seat.is_some_and(|seat| seat.store != record.store);
                member.leaves = record.intake == Intake::Draining;
                member.is_disk_full = record.intake == Intake::Full;
                member.is_paused = record.paused.is_some();
            });
            // This node's own record may lag behind what it knows.
            if node == self.node {
                member.has_lost_store = seat.is_some_and(|seat| seat.store != self.store_id);
                member.leaves = self.is_draining();
                member.is_paused = self.paused.load(Ordering::Relaxed);
            }
            member.has_lost_store |= member.progress == Progress::GoneBack;
            member.leaves |= !self.serves(node, &state);
            (node, member)
        };
        GroupFacts {
            members: nodes.into_iter().map(member).collect::<BTreeMap<_, _>>(),
            config: &self.config,
            model: &group.model,
            state,
            node: self.node,
            now,
            uptime: now - self.started,
            role: metrics.state,
            term: Term(metrics.current_term).max(group.first_term),
            raft_leader: metrics.current_leader,
            voted_for: metrics.vote.leader_id.voted_for,
            quorum_age: metrics.last_quorum_acked.map(|at| at.elapsed()),
            log_len: metrics.last_log_index.map_or(0, |index| index + 1),
            applied_len: metrics.last_applied.map_or(0, |id| id.index + 1),
            is_joint: membership.get_joint_config().len() > 1,
            is_membership_committed: metrics.membership_config == metrics.committed_membership_config,
            stopped: metrics.running_state.as_ref().err().map(ToString::to_string),
            disk_failure: self.store.failing(),
            quiet_sightings: self.sightings.get(),
        }
    }
}
