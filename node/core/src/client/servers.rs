//! The servers that may take a completion.

use super::{Inner, Lease};
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::NodeRecord;
use starling_protocol::role::RoleSpec;
use starling_protocol::roster::Level;
use starling_protocol::volunteers::{Volunteers, is_checkable};
use starling_protocol::wire::{Generate, ModelAnnouncement};
use starling_protocol::{EpisodeId, ModelName, NodeId};

/// The servers that may take a completion.
#[derive(Debug, Default)]
pub(super) struct PermittedServers {
    /// The volunteer on trial whose turn it is. It is asked first.
    pub(super) on_trial: Option<NodeId>,
    pub(super) others: Vec<NodeId>,
    /// The job's list, if it checks its untrusted servers.
    pub(super) volunteers: Option<Volunteers>,
}

impl Inner {
    /// Live servers of `model` that may generate outside of episodes.
    pub(super) fn servers_of(&self, model: &ModelName) -> Vec<NodeId> {
        let is_of_use = |server: &NodeId| {
            self.core.invited().has_for(model, *server) || self.is_own_untrusted_server(model, *server)
        };
        self.core.models().servers_of(model).into_iter().filter(is_of_use).collect()
    }

    fn is_own_untrusted_server(&self, model: &ModelName, server: NodeId) -> bool {
        server == self.core.node() && self.core.invited().level_for(model, server) == Level::Stranger
    }

    /// Live servers that may generate for `request`.
    pub(super) fn permitted_servers(&self, request: &Generate) -> PermittedServers {
        let (core, invited, model) = (&self.core, self.core.invited(), &request.model);
        let is_able = |server: &NodeId| request.images.is_empty() || self.takes_images(model, *server);
        if request.episode == EpisodeId::default() {
            return PermittedServers {
                others: self.servers_of(model).into_iter().filter(is_able).collect(),
                ..PermittedServers::default()
            };
        }
        let (mut others, mut untrusted): (Vec<_>, Vec<_>) = core
            .models()
            .servers_of(model)
            .into_iter()
            .filter(is_able)
            .partition(|server| invited.has_for(model, *server));
        // I5: no leader believes an untrusted node's receipts for its own episodes.
        untrusted.retain(|server| *server != core.node() && invited.level_for(model, *server) == Level::Stranger);
        let open = (!untrusted.is_empty()).then(|| self.open_to_untrusted_servers(model, request.episode)).flatten();
        let Some((announced, episode_seed)) = open else {
            return PermittedServers { others, ..PermittedServers::default() };
        };
        if announced.trusts_strangers {
            others.append(&mut untrusted);
            return PermittedServers { others, ..PermittedServers::default() };
        }
        let may_ask = is_checkable(request) || planted::has(Bug::AskVolunteersAnything);
        let Some(list) = announced.volunteers.filter(|_| may_ask) else {
            return PermittedServers { others, ..PermittedServers::default() };
        };
        others.extend(untrusted.iter().filter(|server| list.accepted.contains(server)));
        if others.is_empty() {
            others.extend(untrusted.iter().filter(|server| list.on_trial.contains(server)));
        }
        let on_trial = list.trial_for(episode_seed).filter(|server| untrusted.contains(server));
        PermittedServers { on_trial, others, volunteers: Some(list) }
    }

    /// Whether an invited server is starting its engine for `model` again.
    pub(super) fn is_restarting(&self, model: &ModelName) -> bool {
        let restarts = |r: &NodeRecord| r.unserved.iter().any(|it| it.model == *model && it.restarts).then_some(());
        !self.core.invited().of_holders(restarts).is_empty()
    }

    /// The model's announcement and the episode's seed, if untrusted servers may read the prompts of `episode` and write its
    /// completions. They get the training episodes of a job that trusts or checks them, and no call of an application, an
    /// evaluation, a judge or another job.
    fn open_to_untrusted_servers(&self, model: &ModelName, episode: EpisodeId) -> Option<(ModelAnnouncement, u64)> {
        let open = |a: &Assignment| {
            self.core.models().get(&a.model).filter(|m| m.strangers().may_serve() && m.running_job == Some(a.job))
        };
        let Lease { assignment: a, is_sandboxed, .. } = self.leases.get(episode)?;
        // The episode may be this model's part in an episode of another model's job.
        let is_closed_partner = |other: &Assignment| {
            other.roles.values().any(|role| *role == RoleSpec::Learns(model.clone())) && open(other).is_none()
        };
        // A completion makes the agent run tools.
        let is_contained = is_sandboxed || self.config.trusts_strangers;
        let is_open =
            is_contained && a.model == *model && a.purpose == Purpose::Train && !self.leases.any(is_closed_partner);
        Some((open(&a).filter(|_| is_open)?, a.seed))
    }
}
