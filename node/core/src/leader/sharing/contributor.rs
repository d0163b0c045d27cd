//! A server that computes parts for the model's leader.
//!
//! One task owns the trainer, from the leader's first call until the job ends, this node pauses or comes to lead, or no
//! call has come for a long time.

use super::messages::{PartsAsk, PartsCall, PartsFailure, PartsReply, VersionWeights};
use crate::hosting::TrainingGuard;
use crate::leader::Leader;
use crate::leader::loading::{LoadedTrainer, load_contributor, obstacle};
use crate::runtime::spawn;
use parking_lot::Mutex;
use starling_compute::train::batch::BatchSize;
use starling_compute::train::shared::{GradientSum, PartReport, SharedWork, Work};
use starling_compute::{ComputeError, Sample, SharingTrainer};
use starling_protocol::planted::{self, Bug};
use starling_protocol::shared_step::{Ability, NoPart};
use starling_protocol::{Hash, JobId, NodeId, Term};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// A leader has two parts or four pieces under way, and a few calls of a step that it has given up may still wait.
const CALLS_MAX: usize = 8;
/// How soon a pause or a change of the leader is noticed.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A sum without a part under way for so long is dropped, so that a sampler on the same GPU wakes.
const OPEN_SUM_IDLE: Duration = Duration::from_secs(10);
/// Starting PyTorch takes minutes, so a trainer that was released is kept for so long.
const TRAINER_IDLE: Duration = Duration::from_secs(600);

type Replied = Result<Response, PartsFailure>;
type Call = (Term, PartsAsk, oneshot::Sender<Replied>);

enum Response {
    Now(PartsReply),
    /// The part is in the trainer's queue. The token shows that a caller still waits for it.
    Later(oneshot::Receiver<PartReport>, Arc<()>),
}

/// The way to the task that contributes to a job, if one was started.
#[derive(Debug, Default)]
pub(in crate::leader) struct Contributing(Mutex<Option<(JobId, mpsc::Sender<Call>)>>);

impl Leader {
    /// Serves a call of the node that claims to lead the model.
    pub(crate) async fn on_parts(self: &Arc<Self>, from: NodeId, call: PartsCall) -> PartsReply {
        let PartsCall { term, job, ask, .. } = call;
        let finish = if let PartsAsk::Part { attempt, .. } = ask { Some(PartsAsk::Finish { attempt }) } else { None };
        let reply = async {
            let calls = self.contributor_for(from, term, job)?;
            let (report, _token) = match pass_on(&calls, term, ask).await? {
                Response::Now(reply) => return Ok(reply),
                Response::Later(report, token) => (report, token),
            };
            if let Ok(report) = report.await {
                return Ok(PartsReply::Computed(Box::new(report)));
            }
            // The trainer gives its cause in place of the sum.
            if let Some(finish) = finish {
                pass_on(&calls, term, finish).await?;
            }
            Err(PartsFailure::passing("its trainer dropped the part"))
        };
        reply.await.unwrap_or_else(PartsReply::Failed)
    }

    fn contributor_for(
        self: &Arc<Self>,
        from: NodeId,
        term: Term,
        job: JobId,
    ) -> Result<mpsc::Sender<Call>, PartsFailure> {
        if !self.context.shares_steps {
            return Err(PartsFailure::new(NoPart::OptedOut, NoPart::OptedOut));
        }
        let view = self.context.services.groups.leadership(&self.model).map(|view| view.get());
        if view.is_none_or(|view| view.leader != Some(from) || view.term != term) || !self.may_contribute(job) {
            return Err(PartsFailure::passing("it is paused, or knows another leader or job"));
        }
        let mut running = self.contributing.0.lock();
        running.take_if(|(of_job, calls)| *of_job != job || calls.is_closed());
        let (_, calls) = running.get_or_insert_with(|| {
            let (calls, queue) = mpsc::channel(CALLS_MAX);
            drop(spawn(contribute(self.clone(), job, queue)));
            (job, calls)
        });
        Ok(calls.clone())
    }

    fn may_contribute(&self, job: JobId) -> bool {
        let services = &self.context.services;
        let runs = services
            .groups
            .state(&self.model)
            .is_some_and(|it| it.borrow().running_job().is_some_and(|j| j.job == job));
        let follows = services.groups.leadership(&self.model).is_some_and(|view| !view.borrow().is_self);
        runs && follows && services.pause.get().is_none()
    }
}

async fn pass_on(calls: &mpsc::Sender<Call>, term: Term, ask: PartsAsk) -> Replied {
    let (reply, replied) = oneshot::channel();
    calls.try_send((term, ask, reply)).map_err(|_full| PartsFailure::new(NoPart::Starting, "its trainer is busy"))?;
    replied.await.map_err(|_ended| PartsFailure::passing("it has paused, or stopped contributing"))?
}

async fn contribute(leader: Arc<Leader>, job: JobId, calls: mpsc::Receiver<Call>) {
    let ends = async {
        while leader.may_contribute(job) {
            sleep(LOOK_EVERY).await;
        }
    };
    let contributor = Contributor { leader: &leader, trainer: None, loaded: Vec::new(), ability: None, sum: None };
    tokio::select! {
        biased;
        () = leader.context.shutdown.cancelled() => {}
        () = ends => {}
        () = Box::pin(contributor.serve(calls)) => {}
    }
}

struct Contributor<'a> {
    leader: &'a Leader,
    trainer: Option<LoadedTrainer>,
    /// The consecutive versions that the trainer has, the newest first.
    loaded: Vec<VersionWeights>,
    /// What the trainer said when it loaded the newest of them.
    ability: Option<Ability>,
    sum: Option<Sum>,
}

struct Sum {
    attempt: (Term, u64),
    weights: Hash,
    parts: Vec<usize>,
    state: SumState,
}

enum SumState {
    Open(OpenSum),
    Closed(Result<GradientSum, PartsFailure>),
}

struct OpenSum {
    queue: mpsc::Sender<Work>,
    done: oneshot::Receiver<Result<GradientSum, ComputeError>>,
    /// Each call that waits for a part holds a clone.
    callers: Arc<()>,
    _device: TrainingGuard,
}

impl Contributor<'_> {
    async fn serve(mut self, mut calls: mpsc::Receiver<Call>) {
        let mut used = Instant::now();
        // A start can outlast the call that began it. Its failure then goes to the next one.
        let mut untold = None;
        while used.elapsed() < TRAINER_IDLE {
            match timeout(LOOK_EVERY, calls.recv()).await {
                Ok(None) => return,
                Ok(Some((_, _, reply))) if reply.is_closed() => {}
                Ok(Some((term, ask, reply))) => {
                    let is_prepare = matches!(ask, PartsAsk::Prepare { .. });
                    let replied = match untold.take() {
                        Some(failure) => Err(failure),
                        None => self.on_ask(term, ask).await,
                    };
                    untold = reply.send(replied).err().and_then(Result::err).filter(|_| is_prepare);
                    used = Instant::now();
                }
                Err(_no_call) => {
                    let term =
                        self.leader.context.services.groups.leadership(&self.leader.model).map(|it| it.get().term);
                    self.sum.take_if(|sum| Some(sum.attempt.0) != term);
                    match self.sum.as_ref().map(|sum| &sum.state) {
                        Some(SumState::Open(open)) if Arc::strong_count(&open.callers) > 1 => used = Instant::now(),
                        Some(SumState::Open(_)) if used.elapsed() > OPEN_SUM_IDLE => self.sum = None,
                        _ => {}
                    }
                }
            }
        }
    }

    async fn on_ask(&mut self, term: Term, ask: PartsAsk) -> Replied {
        match ask {
            PartsAsk::Prepare { versions } => {
                self.sum = None;
                let prepared = Box::pin(self.prepare(versions)).await;
                prepared.map(|ability| Response::Now(PartsReply::Ready(ability))).inspect_err(|_| self.loaded.clear())
            }
            PartsAsk::Part { attempt, weights, planned, index, samples } => {
                self.add_part((term, attempt), weights, planned, (index, samples.unpack()))
            }
            PartsAsk::Finish { attempt } => {
                let (sum, pieces) = self.closed_sum((term, attempt)).await?;
                Ok(Response::Now(PartsReply::Summed {
                    weights: sum.weights,
                    parts: sum.parts.clone(),
                    pieces: pieces.0.len(),
                }))
            }
            PartsAsk::Read { attempt, piece } => {
                let (_, pieces) = self.closed_sum((term, attempt)).await?;
                let piece = pieces.0.get(piece).ok_or_else(|| PartsFailure::passing("its sum has no such piece"))?;
                Ok(Response::Now(PartsReply::Piece(piece.clone().into())))
            }
        }
    }

    /// Loads those of `versions` that the trainer lacks, the oldest first.
    async fn prepare(&mut self, versions: Vec<VersionWeights>) -> Result<Ability, PartsFailure> {
        let (leader, services) = (self.leader, &self.leader.context.services);
        let missing = self.loaded.first().and_then(|newest| versions.iter().position(|version| version == newest));
        if missing.is_none() {
            self.loaded.clear();
        }
        let blobs = services.blobs.among(services.models.adapter_swarm_of(&leader.model));
        for (age, version) in versions.iter().enumerate().take(missing.unwrap_or(usize::MAX)).rev() {
            let sources = services.models.sources_of(&leader.model);
            let mut weights = match blobs.open_version(&version.weights, version.delta.as_ref(), &sources).await {
                Ok(weights) => weights,
                // Stores keep only the newest few versions. Parts that need older ones go to other servers.
                Err(_) if age > 0 => {
                    self.loaded.clear();
                    continue;
                }
                Err(why) => return Err(PartsFailure::passing(why)),
            };
            if version.is_start {
                // Only a new trainer has the first adapters.
                (self.trainer, weights.adapters) = (None, None);
            }
            if self.trainer.is_none() {
                let state = services.groups.state(&leader.model).map(|state| state.get()).unwrap_or_default();
                let job = state.running_job().ok_or_else(|| PartsFailure::passing("the job has ended"))?;
                if let Some(why) = obstacle(leader, &state, &job.spec).await.map_err(PartsFailure::passing)? {
                    return Err(PartsFailure::new(NoPart::CannotTrain, why));
                }
                let trainer = load_contributor(leader, &state, job, weights.clone()).await;
                self.trainer = Some(trainer.map_err(|why| PartsFailure::new(NoPart::CannotTrain, why))?);
                tracing::info!(model = %leader.model, "this server computes parts of the leader's steps");
            }
            if planted::has(Bug::ContributeAtOldAdapters) && self.ability.is_some() {
                self.loaded.insert(0, version.clone());
                continue;
            }
            let followed = self.sharing()?.follow(weights).await.unwrap_or(Err(ComputeError::TrainerEnded));
            self.ability = Some(followed.map_err(|why| self.failure_of(&why))?);
            self.loaded.insert(0, version.clone());
        }
        self.loaded.truncate(versions.len());
        let former = self.loaded.len().checked_sub(1).and_then(|former| u32::try_from(former).ok());
        let (ability, former) =
            self.ability.zip(former).ok_or_else(|| PartsFailure::passing("no version was named"))?;
        Ok(Ability { former_versions: ability.former_versions.min(former), ..ability })
    }

    fn add_part(
        &mut self,
        attempt: (Term, u64),
        weights: Hash,
        planned: BatchSize,
        (index, samples): (usize, Vec<Sample>),
    ) -> Replied {
        let is_late = self.sum.as_ref().is_some_and(|sum| sum.attempt > attempt);
        if is_late || self.loaded.first().is_none_or(|loaded| loaded.weights.hash != weights) {
            return Err(PartsFailure::passing("it has loaded the adapters of another step"));
        }
        self.sum.take_if(|sum| sum.attempt != attempt);
        let sum = match self.sum.take() {
            Some(sum) => sum,
            None => {
                let (queue, work) = mpsc::channel(CALLS_MAX);
                let done = self.sharing()?.contribute(SharedWork { planned, queue: work });
                let state = SumState::Open(OpenSum {
                    queue,
                    done,
                    callers: Arc::default(),
                    _device: self.leader.context.hosting.begin_training(),
                });
                Sum { attempt, weights, parts: Vec::new(), state }
            }
        };
        let sum = self.sum.insert(sum);
        let open = match &sum.state {
            SumState::Open(open) => open,
            SumState::Closed(Err(failure)) => return Err(failure.clone()),
            SumState::Closed(Ok(_)) => return Err(PartsFailure::passing("its sum is closed")),
        };
        let (done, report) = oneshot::channel();
        // If the trainer has failed, `done` is dropped, and the caller asks for the cause.
        if open.queue.try_send(Work::Part { samples, done }).is_ok() {
            sum.parts.push(index);
        }
        Ok(Response::Later(report, open.callers.clone()))
    }

    /// The sum of `attempt`, which is closed first if it is open.
    async fn closed_sum(&mut self, attempt: (Term, u64)) -> Result<(&Sum, &GradientSum), PartsFailure> {
        if let Some(mut sum) = self.sum.take_if(|sum| sum.attempt == attempt) {
            if let SumState::Open(OpenSum { queue, done, .. }) = sum.state {
                let _has_failed = queue.send(Work::End(Box::default())).await;
                let summed = done.await.unwrap_or(Err(ComputeError::TrainerEnded));
                sum.state = SumState::Closed(summed.map_err(|why| self.failure_of(&why)));
            }
            self.sum = Some(sum);
        }
        match self.sum.as_ref().filter(|sum| sum.attempt == attempt) {
            Some(sum @ Sum { state: SumState::Closed(closed), .. }) => {
                Ok((sum, closed.as_ref().map_err(Clone::clone)?))
            }
            _ => Err(PartsFailure::passing("it has dropped the step's sum")),
        }
    }

    fn sharing(&self) -> Result<&dyn SharingTrainer, PartsFailure> {
        let sharing = self.trainer.as_ref().and_then(|loaded| loaded.trainer.sharing());
        sharing.ok_or_else(|| PartsFailure::new(NoPart::CannotTrain, "its trainer computes no parts"))
    }

    /// Ends a trainer that has failed, so that the next step finds a fresh one with known versions.
    fn failure_of(&mut self, why: &ComputeError) -> PartsFailure {
        tracing::warn!(model = %self.leader.model, %why, "this server could not compute its parts");
        self.trainer = None;
        self.loaded.clear();
        PartsFailure::new(if why.is_not_finite() { NoPart::WrongSum } else { NoPart::Failed }, why)
    }
}
