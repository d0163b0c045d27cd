//! Steps whose gradient invited servers share: see [`starling_protocol::shared_step`].

mod contributor;
pub(super) mod messages;
mod step;

pub(super) use contributor::Contributing;

use super::Leader;
use super::loading::LoadedTrainer;
use super::publish::Published;
use crate::runtime::spawn;
use messages::VersionWeights;
use parking_lot::Mutex;
use starling_compute::train::batch::BatchSize;
use starling_compute::train::parts::{cost_of, cut};
use starling_compute::train::shared::SharedWork;
use starling_compute::{ComputeError, StepInput, Stepped};
use starling_protocol::control::{JobState, StepMetrics};
use starling_protocol::ledger::TrainingBatch;
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::{Fitness, NodeRecord};
use starling_protocol::roster::Level;
use starling_protocol::shared_step::{
    Candidate, NoPart, Outcome, PartTable, ServerShare, StepTimes, Team, Throughput, Unshared,
};
use starling_protocol::step::{NAMES_MAX, most_frequent};
use starling_protocol::{NodeId, PolicyVersion, Term};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use step::{Progress, SharedStep};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

/// The shared steps of one job in one term.
pub(super) struct Sharing {
    leader: Arc<Leader>,
    term: Term,
    job: JobState,
    team: Team,
    /// The newest version that this run has committed, and those before it that stale tokens are checked against.
    versions: Vec<VersionWeights>,
    /// Why the last step was not shared, if no step can be.
    unshared: Option<Unshared>,
    /// The servers that have failed and not contributed since, each with the cause.
    failures: BTreeMap<NodeId, String>,
    /// The cost of the batch that is being trained.
    cost: f64,
    /// `None` while the leader trains alone.
    progress: Option<Arc<Mutex<Progress>>>,
}

impl Sharing {
    pub(super) fn new(leader: Arc<Leader>, term: Term, job: JobState) -> Self {
        let (team, versions, failures) = Default::default();
        Self { leader, term, job, team, versions, unshared: None, failures, cost: 0.0, progress: None }
    }

    /// Begins a step: with the contributors if there are any and it `may_share`, and otherwise on the `loaded` trainer alone.
    pub(super) fn begin(
        &mut self,
        (loaded, version): (&LoadedTrainer, PolicyVersion),
        input: StepInput,
        may_share: bool,
    ) -> oneshot::Receiver<Result<Stepped, ComputeError>> {
        let trainer = &*loaded.trainer;
        self.cost = cost_of(&input.samples);
        self.progress = None;
        if self.versions.is_empty() && self.job.begins_afresh() {
            self.prepare_first_step(loaded, version);
        }
        let contributors: Vec<_> = self.team.contributors().collect();
        let planned = BatchSize::of(&input.samples);
        let is_shared = may_share && self.unshared.is_none() && planned.tokens > 0 && !contributors.is_empty();
        let Some(sharing) = trainer.sharing().filter(|_| is_shared) else { return trainer.step(input) };
        let (own, parts) = cut(input.samples);
        let (queue, work) = mpsc::channel(1);
        let mut stepped = sharing.lead(StepInput { samples: own, ..input }, SharedWork { planned, queue: work });
        let node = self.leader.context.services.node();
        let step = SharedStep {
            leader: self.leader.clone(),
            term: self.term,
            job: self.job.job,
            // This node may lead the same term again after an error, and its clock never goes back.
            attempt: self.leader.now().0,
            versions: self.versions.clone(),
            planned,
            table: Mutex::new(PartTable::new(parts.iter().map(|part| part.shape), node, self.team.own_pace())),
            parts,
            queue,
            progress: self.progress.insert(Arc::default()).clone(),
            changed: Notify::new(),
            begun: Instant::now(),
        };
        let (mut answer, done) = oneshot::channel();
        drop(spawn(async move {
            let feed = async {
                Box::pin(step.run(contributors)).await;
                std::future::pending().await
            };
            tokio::select! {
                biased;
                () = answer.closed() => {}
                stepped = &mut stepped => drop(stepped.map(|stepped| answer.send(stepped).is_ok())),
                () = feed => {}
            }
        }));
        done
    }

    fn prepare_first_step(&mut self, loaded: &LoadedTrainer, version: PolicyVersion) {
        let Some(base) = &loaded.base else { return };
        self.versions.push(VersionWeights { version, weights: base.manifest.clone(), delta: None, is_start: true });
        if let Some(speed) = self.own_tokens_per_s() {
            self.team.prepare_first_step(self.cost, speed.into(), &self.candidates());
        }
    }

    /// Adds each server's share of the step that has just been trained to its metrics.
    pub(super) fn add_shares(&self, batch: &TrainingBatch, metrics: &mut StepMetrics) {
        let services = &self.leader.context.services;
        let mut servers = BTreeMap::from([(services.node(), ServerShare::default())]);
        for (server, able) in self.other_servers() {
            let no_part = able.err().or(self.team.no_part(server)).or(Some(NoPart::NotNeeded));
            servers.insert(
                server,
                ServerShare { no_part: no_part.filter(|_| self.unshared.is_none()), ..Default::default() },
            );
        }
        let mut of_others = 0;
        if let Some(progress) = self.progress.as_ref().map(|progress| progress.lock()) {
            for (server, outcome) in &progress.outcomes {
                let share = servers.entry(*server).or_default();
                match outcome {
                    Outcome::NoPart(reason) => share.no_part = Some(*reason),
                    Outcome::Added { throughput, transfer_s } => {
                        (share.train_ms, share.transfer_ms) = (millis(throughput.seconds), millis(*transfer_s));
                        share.no_part = None;
                    }
                }
            }
            for (server, report) in progress.reports.values().filter(|(server, _)| *server != services.node()) {
                servers.entry(*server).or_default().trained_tokens += report.sums.tokens;
                of_others += report.sums.tokens;
            }
        }
        let own_ms = self.progress.as_ref().map_or(metrics.train_ms, |progress| millis(progress.lock().own.seconds));
        let own = servers.entry(services.node()).or_default();
        (own.trained_tokens, own.train_ms) = (metrics.trained_tokens.saturating_sub(of_others), own_ms);
        let turns = batch.groups.iter().flat_map(|group| &group.rollouts).flat_map(|it| &it.rollout.turns);
        for (tokens, receipt) in turns.flat_map(|turn| turn.parts()) {
            servers.entry(receipt.server()).and_modify(|share| share.sampled_tokens += tokens.len() as u64);
        }
        if servers.len() > 1 {
            metrics.servers = most_frequent(servers, NAMES_MAX, |share| share.trained_tokens + share.sampled_tokens);
            metrics.unshared = self.unshared;
        }
    }

    /// Takes the measurements of a committed step, and chooses the contributors of the next one. A server whose parts were
    /// not finite is blamed only here, since the leader has now computed them without a fault.
    pub(super) fn note_committed(&mut self, version: PolicyVersion, published: &Published, times: CommitTimes) {
        let Published { weights, delta, .. } = published.clone();
        self.versions.insert(0, VersionWeights { version, weights, delta, is_start: false });
        self.versions.truncate(self.job.spec.trainer_spec().former_versions as usize + 1);
        let alone = Throughput { cost: self.cost, seconds: times.trained.as_secs_f64() };
        let progress = self.progress.take().map(|progress| std::mem::take(&mut *progress.lock()));
        let Progress { own, outcomes, causes, .. } = progress.unwrap_or(Progress { own: alone, ..Progress::default() });
        self.failures.retain(|server, _| !matches!(outcomes.get(server), Some(Outcome::Added { .. })));
        for (server, cause) in causes {
            let is_fault = matches!(outcomes[&server], Outcome::NoPart(NoPart::Failed | NoPart::WrongSum));
            if is_fault {
                tracing::warn!(model = %self.leader.model, server = %server.short(), "a contributor is left out: {cause}");
                self.failures.insert(server, cause);
            }
        }
        let step = StepTimes {
            waited_s: times.waited.as_secs_f64(),
            worked_s: (times.trained + times.committed).as_secs_f64(),
            published_s: times.committed.as_secs_f64(),
            cost: self.cost,
            own,
            servers_idle_share: self.leader.with_ledger(|ledger| ledger.servers_idle_share()).unwrap_or_default(),
        };
        self.team.note_step(step, &outcomes);
        self.team.adjust(&self.candidates());
        self.unshared = self.obstacle().or(self.team.are_steps_short().then_some(Unshared::ShortSteps));
        self.failures.retain(|server, _| matches!(self.team.no_part(*server), Some(NoPart::Failed | NoPart::WrongSum)));
    }

    /// The servers that were left out, for the status.
    pub(super) fn notices(&self) -> impl Iterator<Item = String> {
        let first_line = |cause: &str| cause.lines().next().unwrap_or_default().chars().take(200).collect::<String>();
        self.failures
            .iter()
            .map(move |(server, cause)| format!("{} computes no parts: {}", server.short(), first_line(cause)))
    }

    fn obstacle(&self) -> Option<Unshared> {
        let (context, spec) = (&self.leader.context, &self.job.spec);
        if !context.compute.can_share_steps(&spec.trainer) {
            Some(Unshared::FullFineTuning)
        } else if spec.trainer.minibatches > 1 {
            Some(Unshared::Minibatches)
        } else {
            (!context.shares_steps).then_some(Unshared::OptedOut)
        }
    }

    fn candidates(&self) -> Vec<Candidate> {
        let able = self.other_servers().into_iter().filter_map(|(_, able)| able.ok());
        if self.obstacle().is_none() { able.collect() } else { Vec::new() }
    }

    fn fitness(&self, record: &NodeRecord) -> Option<Fitness> {
        Some(record.models.iter().find(|hosted| hosted.model == self.leader.model)?.fitness)
    }

    fn own_tokens_per_s(&self) -> Option<u32> {
        let services = &self.leader.context.services;
        services.membership.of_record(services.node(), |record| self.fitness(record))??.tokens_per_s()
    }

    /// The other invited servers of the model, each as a candidate or with the reason why it is none.
    fn other_servers(&self) -> Vec<(NodeId, Result<Candidate, NoPart>)> {
        let (services, model) = (&self.leader.context.services, &self.leader.model);
        let own = self.own_tokens_per_s();
        let mut servers = services.invited.of_holders(|record| {
            let (server, fitness) = (record.node, self.fitness(record)?);
            let relative_speed =
                fitness.tokens_per_s().zip(own).map_or(1.0, |(its, own)| f64::from(its) / f64::from(own));
            let able = match fitness {
                Fitness::TooSmall => Err(NoPart::CannotTrain),
                _ => Ok(Candidate { server, relative_speed }),
            };
            Some((server, able))
        });
        // An invitation that the log does not have yet is not enough to train.
        let is_member = |server: NodeId| services.groups.level_for(model, server) >= Level::Invited;
        servers.retain(|(server, _)| *server != services.node() && is_member(*server));
        if planted::has(Bug::AskVolunteersForParts) {
            let volunteers = services.models.servers_of(model).into_iter().filter(|server| !is_member(*server));
            servers.extend(volunteers.map(|server| (server, Ok(Candidate { server, relative_speed: 2.0 }))));
        }
        servers
    }
}

/// The phases of a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommitTimes {
    pub(super) waited: Duration,
    pub(super) trained: Duration,
    pub(super) committed: Duration,
}

fn millis(seconds: f64) -> u64 {
    u64::try_from(Duration::from_secs_f64(seconds).as_millis()).unwrap_or(u64::MAX)
}
