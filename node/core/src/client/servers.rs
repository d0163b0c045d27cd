//! The servers that may take a completion.

use super::{Client, Inner, Lease};
use crate::runtime::spawn;
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::codec::encode;
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::{Intake, NodeRecord, Role, UnservedModel};
use starling_protocol::role::RoleSpec;
use starling_protocol::roster::Level;
use starling_protocol::volunteers::{ExcludedCalls, Exclusion, Volunteers};
use starling_protocol::wire::{Generate, ModelAnnouncement, ScoringCall, Service};
use starling_protocol::{EpisodeId, ModelName, NodeId};
use std::time::Duration;
use tokio::time::Instant;

const ASK_TO_LOAD_EVERY: Duration = Duration::from_secs(3);

/// How often a request has asked servers to load its model, and when it last did.
#[derive(Debug, Default)]
pub(super) struct LoadCalls {
    last: Option<Instant>,
    count: usize,
}

/// The servers that may take a completion.
#[derive(Debug, Default)]
pub(super) struct PermittedServers {
    /// The volunteer on trial whose turn it is. It is asked first.
    pub(super) on_trial: Option<NodeId>,
    pub(super) others: Vec<NodeId>,
    /// The untrusted servers among `others` whose tokens nobody checks, unless there is no invited server beside them.
    pub(super) with_limited_share: Vec<NodeId>,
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
        let mut others = core.models().servers_of(model);
        let mut untrusted = self.untrusted_among(model, &others);
        others.retain(|server| is_able(server) && invited.has_for(model, *server));
        let open = (!untrusted.is_empty()).then(|| self.open_episode(request)).flatten();
        let open =
            open.filter(|(announced, lease)| self.retain_able(request, announced, lease, &mut untrusted).is_ok());
        let Some((announced, lease)) = open else {
            return PermittedServers { others, ..PermittedServers::default() };
        };
        if announced.trusts_strangers {
            let with_limited_share = if others.is_empty() { Vec::new() } else { untrusted.clone() };
            others.append(&mut untrusted);
            return PermittedServers { others, with_limited_share, ..PermittedServers::default() };
        }
        let Some(list) = announced.volunteers else {
            return PermittedServers { others, ..PermittedServers::default() };
        };
        others.extend(untrusted.iter().filter(|server| list.accepted.contains(server)));
        if others.is_empty() {
            others.extend(untrusted.iter().filter(|server| list.on_trial.contains(server)));
        }
        let on_trial = list.trial_for(lease.assignment.seed).filter(|server| untrusted.contains(server));
        PermittedServers { on_trial, others, volunteers: Some(list), with_limited_share: Vec::new() }
    }

    /// Why an invited server does not serve `model`. One that is starting its engine goes before the others.
    pub(super) fn unserved(&self, model: &ModelName) -> Option<(NodeId, UnservedModel)> {
        let of_server = |r: &NodeRecord| Some((r.node, r.unserved.iter().find(|it| it.model == *model)?.clone()));
        self.core.invited().of_holders(of_server).into_iter().min_by_key(|(_, unserved)| !unserved.restarts)
    }

    /// Whether an invited server is starting its engine for `model`.
    pub(super) fn is_restarting(&self, model: &ModelName) -> bool {
        self.unserved(model).is_some_and(|(_, unserved)| unserved.restarts)
    }

    /// [`Self::unserved`] as the end of a sentence.
    pub(super) fn describe_unserved(&self, model: &ModelName) -> String {
        self.unserved(model).map(|(server, it)| format!("; on {}, {}", server.short(), it.reason)).unwrap_or_default()
    }

    /// Asks a server to load `model`, unless this request has just done so. It asks one server after another until one
    /// loads it, and then reminds that one.
    pub(super) fn ask_to_load(&self, model: &ModelName, asked: &mut LoadCalls) {
        if asked.last.is_some_and(|last| last.elapsed() < ASK_TO_LOAD_EVERY) {
            return;
        }
        // Servers load the model of a running job unasked.
        let Some(announced) = self.core.models().get(model).filter(|it| it.running_job.is_none()) else { return };
        let can_load = |r: &NodeRecord| {
            let is_working = r.has(Role::Server) && r.paused.is_none() && r.intake != Intake::Draining;
            let is_loaded = r.models.iter().any(|hosted| hosted.model == *model);
            let has_refused = r.unserved.iter().any(|unserved| unserved.model == *model);
            let order = (has_refused, !announced.voters.contains(&r.node));
            (is_working && !is_loaded).then_some((order, r.node))
        };
        let mut servers = self.core.invited().of_holders(can_load);
        servers.sort_unstable();
        let loading = self.unserved(model).filter(|(_, unserved)| unserved.restarts).map(|(server, _)| server);
        let next = servers.iter().cycle().nth(asked.count).map(|(_, server)| *server);
        let Some(server) = loading.or(next) else { return };
        *asked = LoadCalls { last: Some(Instant::now()), count: asked.count + 1 };
        // Any request loads a model, and this one computes nothing. The server's record tells the outcome.
        let call = encode(&ScoringCall::Score { model: model.clone(), tokens: Vec::new(), from: 0, top: 1 });
        let transport = self.core.transport().clone();
        drop(spawn(async move {
            let _refusal = transport.call(server, Service::Scoring, call.into(), ASK_TO_LOAD_EVERY).await;
        }));
    }

    fn untrusted_among(&self, model: &ModelName, servers: &[NodeId]) -> Vec<NodeId> {
        let invited = self.core.invited();
        let is_untrusted =
            |server: NodeId| !invited.has_for(model, server) && invited.level_for(model, server) == Level::Stranger;
        // I5: no leader believes an untrusted node's receipts for its own episodes.
        servers.iter().copied().filter(|server| *server != self.core.node() && is_untrusted(*server)).collect()
    }

    /// The model's announcement, if the assignment's job runs and trusts or checks untrusted servers.
    fn open_job(&self, assignment: &Assignment) -> Option<ModelAnnouncement> {
        let announced = self.core.models().get(&assignment.model)?;
        (announced.strangers().may_serve() && announced.running_job == Some(assignment.job)).then_some(announced)
    }

    /// The model's announcement and the episode's lease, if `request` is of a training episode of such a job. Untrusted
    /// servers get no call of an application, an evaluation, a judge or another job.
    fn open_episode(&self, request: &Generate) -> Option<(ModelAnnouncement, Lease)> {
        let trains = |it: &Assignment| it.model == request.model && it.purpose == Purpose::Train;
        let lease = self.leases.get(request.episode).filter(|lease| trains(&lease.assignment))?;
        Some((self.open_job(&lease.assignment)?, lease))
    }

    /// Keeps the `untrusted` servers that can take `request`, or says why none may.
    fn retain_able(
        &self,
        request: &Generate,
        announced: &ModelAnnouncement,
        lease: &Lease,
        untrusted: &mut Vec<NodeId>,
    ) -> Result<(), Exclusion> {
        let model = &request.model;
        // A completion makes the agent run tools.
        if !lease.is_sandboxed && !self.config.trusts_strangers {
            return Err(Exclusion::NoSandbox);
        }
        // The episode may be this model's part in an episode of another model's job.
        let is_closed_partner = |other: &Assignment| {
            other.roles.values().any(|role| *role == RoleSpec::Learns(model.clone())) && self.open_job(other).is_none()
        };
        if self.leases.any(is_closed_partner) {
            return Err(Exclusion::OtherJob);
        }
        if !request.images.is_empty() {
            retain_or(untrusted, |server| self.takes_images(model, *server), Exclusion::Images)?;
        }
        if announced.trusts_strangers || planted::has(Bug::AskVolunteersAnything) {
            return Ok(());
        }
        Exclusion::of_sampling(request).map_or(Ok(()), Err)
    }

    /// Counts a call that the volunteers of its job may not take.
    pub(super) fn count_if_excluded(&self, request: &Generate) {
        let model = &request.model;
        let Some((announced, lease)) = self.open_episode(request).filter(|(it, _)| it.checks_strangers) else { return };
        let mut untrusted = self.untrusted_among(model, &self.core.models().servers_of(model));
        let Err(reason) = self.retain_able(request, &announced, &lease, &mut untrusted) else { return };
        self.leases.note_excluded(request.episode, reason);
        let job = lease.assignment.job;
        let mut excluded = self.excluded_calls.lock();
        excluded.retain(|(of_model, of_job), _| of_model != model || *of_job == job);
        excluded.entry((model.clone(), job)).or_default().add(reason, 1);
    }
}

impl Client {
    /// This node's calls in the running job of `model` that volunteers were not allowed to take.
    pub(crate) fn excluded_calls(&self, model: &ModelName) -> Option<ExcludedCalls> {
        let job = self.0.core.models().get(model)?.running_job?;
        self.0.excluded_calls.lock().get(&(model.clone(), job)).cloned()
    }
}

/// Keeps the servers that are able. Fails with `reason` if that removes the last one.
fn retain_or(servers: &mut Vec<NodeId>, is_able: impl Fn(&NodeId) -> bool, reason: Exclusion) -> Result<(), Exclusion> {
    let had_any = !servers.is_empty();
    servers.retain(is_able);
    if had_any && servers.is_empty() { Err(reason) } else { Ok(()) }
}
