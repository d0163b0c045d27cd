//! The status of a model: version, term, jobs, and the leader's progress with the next step.

use crate::NodeCore;
use crate::history::is_listed;
use crate::models::LeaderError;
use starling_protocol::control::ModelState;
use starling_protocol::roster::Level;
use starling_protocol::run::Run;
use starling_protocol::status::{Blocker, JobStatus, ModelStatus};
use starling_protocol::wire::{Ask, LeaderReply};
use starling_protocol::{ModelName, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;

/// Longest wait for the leader's answer: a person who asks for the status wants to see it now.
const LEADER_WAIT: Duration = Duration::from_secs(2);
/// The last jobs that a status has, so that whoever polls it sees each of them end.
const RECENT_JOBS: usize = 4;

/// A model's leader or group gives no status now. Retryable.
#[derive(Debug, thiserror::Error)]
pub enum StatusError {
    /// This node knows no leader; `wait` is what its part of the group waits for.
    #[error("model {model} has no leader now: {}", .wait.as_deref().unwrap_or("no leader is known"))]
    NoLeader { model: ModelName, wait: Option<String> },
    /// Another member replied in the leader's place.
    #[error("the leader of {0} cannot be reached now")]
    Unreachable(ModelName),
    /// The reply is not a status.
    #[error("the leader of {0} answers another question")]
    UnexpectedReply(ModelName),
    /// No reply came in time.
    #[error("the leader of {0} has not answered for {LEADER_WAIT:?}")]
    Timeout(ModelName),
    /// The call failed or was refused.
    #[error(transparent)]
    Leader(#[from] LeaderError),
}

impl NodeCore {
    /// A model's status, as this node sees it.
    #[must_use]
    pub fn model_status(&self, model: &ModelName) -> ModelStatus {
        let own_excluded = || self.client()?.excluded_calls(model);
        let (Some(view), Some(state)) = (self.groups().leadership(model), self.groups().state(model)) else {
            let known = self.models().get(model);
            let (leader, term) = known.as_ref().and_then(|a| a.leader).unzip();
            let (as_volunteer, excluded) = self.hosting().as_volunteer(model).unzip();
            return ModelStatus {
                version: known.map(|a| a.version),
                term,
                leader,
                volunteers: as_volunteer.into_iter().collect(),
                excluded_calls: excluded.or_else(own_excluded).unwrap_or_default(),
                ..ModelStatus::default()
            };
        };
        let (view, state) = (view.get(), state.get());
        let leader = self.leader(model);
        let mut activity = leader.as_ref().map(|l| l.activity()).unwrap_or_default();
        if view.is_quiet {
            activity.doing = "no job: the model is idle, and elects a leader when a command needs one".into();
            activity.redacted.clone_from(&activity.doing);
        }
        ModelStatus {
            member: true,
            version: Some(state.version),
            term: Some(view.term),
            leader: view.leader,
            is_leader: view.is_self,
            lineage: self.groups().lineage(model).unwrap_or_default(),
            fitness: self.groups().fitness(model),
            wait: view.wait,
            voters: self.groups().established_voters(model),
            weights: state.weights.clone(),
            weights_delta: state.weights_delta.clone(),
            optimizer_state: state.optimizer_state.clone(),
            reference: state.reference.as_ref().map(|r| r.weights.clone()),
            files: state.files.clone(),
            consumed: state.consumed_count(),
            terms: state.terms.clone(),
            agents: leader.as_ref().map(|l| l.deployments()).unwrap_or_default(),
            activity,
            ledger: leader.as_ref().and_then(|l| l.ledger_status()),
            jobs: recent_jobs(&state),
            served: state.served_step(),
            source: state.source().cloned(),
            servers: state.servers.clone(),
            pins: state.pins.clone(),
            promotions: state.promotions.clone(),
            set_aside: state.set_aside.clone(),
            meeting: self.groups().meeting_wait(model),
            log_len: self.groups().log_len(model),
            excluded_calls: leader.as_ref().and_then(|l| l.excluded_calls()).or_else(own_excluded).unwrap_or_default(),
            volunteers: leader.filter(|_| view.is_self).map(|l| l.volunteers()).unwrap_or_default(),
        }
    }

    /// The status for `peer`. An untrusted node gets what it needs for its work: no optimizer state, pins or settings, no text of
    /// other nodes' agents, no other volunteer, and no job that does not trust it.
    pub(crate) fn status_for(&self, peer: NodeId, model: &ModelName) -> LeaderReply {
        let (Some(_), Some(state)) = (self.leader(model), self.groups().state(model)) else {
            return LeaderReply::NotLeader(None);
        };
        let mut status = self.model_status(model);
        if self.groups().level_for(model, peer) < Level::Invited {
            let state = state.get();
            (status.optimizer_state, status.pins, status.set_aside, status.meeting) = Default::default();
            (status.source, status.served, status.promotions) = Default::default();
            status.activity.doing.clone_from(&status.activity.redacted);
            status.agents.redact();
            if let Some(ledger) = &mut status.ledger {
                (ledger.failures, ledger.failing_share, ledger.last_step) = Default::default();
            }
            let trusts = |job| state.jobs.iter().any(|j| j.job == job && j.spec.strangers.may_serve());
            status.volunteers.retain(|volunteer| volunteer.node == peer);
            status.jobs.retain(|job| trusts(job.current));
            status.jobs.iter_mut().for_each(|job| (job.settings, job.kept, job.origin) = Default::default());
        }
        LeaderReply::Status(Box::new(status))
    }

    /// What the running job of `model` lacks, if this node leads it.
    #[must_use]
    pub fn blocker(&self, model: &ModelName) -> Option<Blocker> {
        let leads = self.groups().leadership(model)?.get().is_self && self.paused().is_none();
        let runs = self.groups().state(model)?.borrow().running_job().is_some();
        self.leader(model).filter(|_| leads && runs)?.blocker()
    }

    /// The status as the model's leader gives it, wherever the leader is.
    ///
    /// # Errors
    /// The reason why the leader gives no status now.
    pub async fn status_at_leader(&self, model: &ModelName) -> Result<ModelStatus, StatusError> {
        let here = self.model_status(model);
        if here.is_leader {
            return Ok(here);
        }
        // A quiet group has no leader, and each member with the whole log knows as much as one.
        if let Some(known) = self.models().get(model).filter(|known| known.quiet) {
            return if here.log_len >= known.log_len { Ok(here) } else { self.status_at_group(model).await };
        }
        if here.leader.is_none() {
            return Err(StatusError::NoLeader { model: model.clone(), wait: here.wait });
        }
        let message = self.status_at_group(model).await?;
        if message.is_leader { Ok(message) } else { Err(StatusError::Unreachable(model.clone())) }
    }

    /// The status as the model's leader gives it, or another member when the leader cannot.
    ///
    /// # Errors
    /// The reason why none gives it now.
    pub async fn status_at_group(&self, model: &ModelName) -> Result<ModelStatus, StatusError> {
        let leader = self.models().get(model).and_then(|announced| announced.leader);
        let allowance = leader.map(|(leader, _)| self.blobs().allowance(leader)).unwrap_or_default();
        match timeout(LEADER_WAIT + allowance, self.ask_leader(model, Ask::Status)).await {
            Ok(Ok(LeaderReply::Status(message))) => Ok(*message),
            Ok(Ok(_)) => Err(StatusError::UnexpectedReply(model.clone())),
            Ok(Err(e)) => Err(e.into()),
            Err(_elapsed) => Err(StatusError::Timeout(model.clone())),
        }
    }
}

/// The jobs that a status has: see [`ModelStatus::jobs`].
#[must_use]
pub fn recent_jobs(state: &ModelState) -> Vec<JobStatus> {
    let served = state.served_step();
    let newest: Vec<_> = state.jobs.iter().rev().take(RECENT_JOBS).map(|job| job.job).collect();
    let is_recent = |run: &&Run<'_>| {
        let job = run.current_job();
        job.end.is_none() || newest.contains(&job.job) || served.as_ref().is_some_and(|served| served.job == run.id())
    };
    let unfinished = state.jobs.iter().filter(|job| job.end.is_none()).map(|job| job.job);
    let jobs = unfinished.chain(newest.iter().copied()).chain(served.as_ref().map(|served| served.job));
    let runs: BTreeMap<_, _> = jobs.filter_map(|job| state.run(job)).map(|run| (run.id(), run)).collect();
    let mut recent: Vec<_> = runs.values().filter(|run| is_listed(run)).filter(is_recent).collect();
    recent.sort_by_cached_key(|run| state.jobs.iter().rposition(|job| job.job == run.current_job().job));
    recent.into_iter().map(JobStatus::from).collect()
}
