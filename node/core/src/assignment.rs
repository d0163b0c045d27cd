//! Where invited servers outnumber the running jobs, each samples and contributes for one job, so that it downloads the
//! new weights of only that one. Voters do not change.
//!
//! Each server decides for itself from the announcements and records. Views may differ for a moment, so a server leaves
//! a job only while another one serves it.

use crate::NodeCore;
use crate::consensus::clearly_better;
use crate::services::Services;
use starling_protocol::record::{Intake, NodeRecord, Role};
use starling_protocol::status::Blocker;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::{Hash, ModelName, NodeId};
use std::collections::BTreeSet;

/// A running job and the servers that work for it.
struct Team {
    model: ModelName,
    leader: NodeId,
    voters: Vec<NodeId>,
    /// The servers that could work for it.
    able: BTreeSet<NodeId>,
    servers: Vec<NodeId>,
}

/// Gives each of the `free` servers to one team. The smallest team chooses next, by a hash, so that few servers change
/// their job when one comes or goes.
fn divide(teams: &mut [Team], mut free: BTreeSet<NodeId>) {
    for team in teams.iter_mut() {
        team.servers.extend(free.take(&team.leader));
    }
    while let Some(team) =
        teams.iter_mut().filter(|team| !team.able.is_disjoint(&free)).min_by_key(|team| team.servers.len())
    {
        // A job that shares its leader with another one needs a voter that can take it over.
        let rank = |server: &NodeId| {
            let can_take_over = team.servers.is_empty() && team.voters.contains(server);
            (can_take_over, Hash::of(&[team.model.as_str().as_bytes(), &server.0].concat()))
        };
        let chosen = team.able.intersection(&free).copied().max_by_key(rank);
        team.servers.extend(chosen.and_then(|server| free.take(&server)));
    }
}

impl Services {
    /// Whether this server should follow the versions of `model`. It should unless it works for another job.
    pub(crate) fn is_assigned(&self, model: &ModelName) -> bool {
        let node = self.node();
        let mut teams: Vec<Team> = self.models.running().into_iter().filter_map(|job| self.team_for(job)).collect();
        let servers: BTreeSet<NodeId> = teams.iter().flat_map(|team| &team.able).copied().collect();
        if teams.len() < 2 || servers.len() <= teams.len() {
            return true;
        }
        divide(&mut teams, servers);
        // A server that cannot serve the model has to go on saying so.
        let Some(team) = teams.iter().find(|team| team.model == *model && team.able.contains(&node)) else {
            return true;
        };
        let is_served = self.models.servers_of(model).iter().any(|server| team.servers.contains(server));
        team.leader == node || team.servers.contains(&node) || !is_served || self.outclasses_leader(team)
    }

    /// An empty team, if the job makes new versions and its model was not moved to particular servers.
    fn team_for(&self, job: ModelAnnouncement) -> Option<Team> {
        let ModelAnnouncement { model, leader, voters, blocker, .. } = job;
        let state = self.groups.state(&model)?.get();
        if state.running_job()?.steps == 0 || !state.servers.is_empty() || blocker == Some(Blocker::Clients) {
            return None;
        }
        let is_able = |record: &NodeRecord| {
            record.has(Role::Server)
                && record.paused.is_none()
                && record.intake != Intake::Draining
                && !record.unserved.iter().any(|unserved| unserved.model == model && !unserved.restarts)
        };
        let able = self.membership.of_holders(|record| is_able(record).then_some(record.node));
        let able = able.into_iter().filter(|server| self.invited.has_for(&model, *server)).collect();
        Some(Team { model, leader: leader?.0, voters, able, servers: Vec::new() })
    }

    /// Whether this device is so much faster than the leader's that the job should not do without it.
    fn outclasses_leader(&self, team: &Team) -> bool {
        let speed = |node| self.groups.fitness_at(node, &team.model).tokens_per_s();
        let is_cpu = |node| self.membership.of_record(node, |record| record.device.is_cpu()) == Some(true);
        clearly_better(speed(self.node()), speed(team.leader)) || is_cpu(team.leader) && !is_cpu(self.node())
    }
}

impl NodeCore {
    /// Whether this server leaves the running job of `model` to other servers.
    #[must_use]
    pub fn works_for_other_job(&self, model: &ModelName) -> bool {
        !self.services().is_assigned(model)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_gets_one_job_that_it_can_serve_and_each_job_a_voter() {
        let id = |n: u8| NodeId([n; 32]);
        let team = |name: &str, leader, last_able| Team {
            model: ModelName::new(name).unwrap(),
            leader: id(leader),
            voters: (1..=3).map(id).collect(),
            able: (1..=last_able).map(id).collect(),
            servers: Vec::new(),
        };
        let mut teams = [team("a", 1, 8), team("b", 1, 8), team("c", 2, 2)];
        divide(&mut teams, (1..=8).map(id).collect());
        assert_eq!(
            teams.each_ref().map(|team| (team.servers[0], team.servers.len())),
            [(id(1), 4), (id(3), 3), (id(2), 1)]
        );
        assert_eq!(teams.iter().flat_map(|team| &team.servers).collect::<BTreeSet<_>>().len(), 8);
    }
}
