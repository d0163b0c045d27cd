//! A slot: runs one episode after another, and pauses when the program keeps failing.

mod clock;

use crate::cause::AbortCause;
use crate::config::{AgentMode, RunnerConfig};
use crate::host::{EpisodeHost, EpisodeStart};
use crate::launch::{Launcher, Recipe};
use crate::process::Process;
use crate::program::Program;
use crate::report::EpisodeReport;
use crate::stats::StatsCell;
use crate::streak::Streak;
use crate::{per_episode, worker};
use clock::Clock;
use parking_lot::Mutex;
use starling_protocol::cause::Cause;
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::secrets::Secrets;
use starling_protocol::{EpisodeId, JobId};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// A job that runs on while this many others begin has its workers restarted once more.
const JOBS_REMEMBERED: usize = 256;

/// State that all slots of a runner share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: RunnerConfig,
    pub(crate) host: Arc<dyn EpisodeHost>,
    pub(crate) launcher: Launcher,
    /// The recipe for the program of `config`.
    pub(crate) own: Arc<Recipe>,
    pub(crate) stats: Arc<StatsCell>,
    /// The newest logged failure, so that the same one is not logged over and over.
    pub(crate) logged: Mutex<String>,
    /// The time of each job's first episode here, the newest last.
    pub(crate) jobs: Mutex<VecDeque<(JobId, Instant)>>,
}

impl Shared {
    fn first_episode_of(&self, job: JobId) -> Instant {
        let mut jobs = self.jobs.lock();
        if let Some((_, at)) = jobs.iter().rfind(|(known, _)| *known == job) {
            return *at;
        }
        if jobs.len() == JOBS_REMEMBERED {
            jobs.pop_front();
        }
        let now = Instant::now();
        jobs.push_back((job, now));
        now
    }
}

/// An episode while its program runs it.
#[derive(Debug)]
pub(crate) struct Running<'a> {
    pub(crate) start: &'a EpisodeStart,
    pub(crate) secrets: &'a Secrets,
    pub(crate) clock: &'a Clock<'a>,
    /// Whether this is a worker's first episode, so that the worker may still be starting.
    pub(crate) is_first: bool,
}

/// Tells the host of a failure that is the agent's, and returns the end with which the episode then counts, if any.
pub(crate) async fn end_after(host: &dyn EpisodeHost, episode: EpisodeId, cause: &AbortCause) -> Option<EpisodeEnd> {
    host.end_after_failure(episode, cause.failure()?, cause.in_words()).await
}

/// Why an episode must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Revoked,
    Shutdown,
}

impl Stop {
    pub(crate) fn cause(self) -> AbortCause {
        match self {
            Self::Revoked => AbortCause::Revoked,
            Self::Shutdown => AbortCause::Shutdown,
        }
    }
}

/// The runner's instructions to a running episode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Control {
    pub(crate) stop: Option<Stop>,
    pub(crate) lease_until: Instant,
}

/// Returns when the episode must stop. Cancel-safe.
pub(crate) async fn stopped(control: &mut watch::Receiver<Control>) -> AbortCause {
    let stop = control.wait_for(|c| c.stop.is_some()).await.map(|c| c.stop);
    // An error means that the runner is gone.
    stop.ok().flatten().unwrap_or(Stop::Shutdown).cause()
}

/// An episode for a slot.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) start: EpisodeStart,
    pub(crate) control: watch::Receiver<Control>,
}

/// Events from a slot to the runner.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "every other event is a `Done`, and few wait at a time")]
pub(crate) enum SlotEvent {
    /// The slot can take an episode.
    Ready(usize),
    /// The slot can take no episode: its worker ended while it was idle.
    Unready(usize),
    /// An episode is over. A `Ready` follows when the slot can take another.
    Done(usize, EpisodeId, Result<Finished, AbortCause>),
}

/// An episode that is to be ended.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) report: EpisodeReport,
    /// The agent's crash or timeout, which the report stands for.
    pub(crate) failure: Option<AbortCause>,
    /// The program's failures in a row; the answer to the report ends or lengthens the streak.
    pub(crate) streak: Streak,
}

/// The program that a slot runs now.
#[derive(Clone, Debug)]
struct Loaded {
    /// `None`: the runner's own program.
    program: Option<Arc<Program>>,
    mode: AgentMode,
    recipe: Arc<Recipe>,
}

/// One slot; ends when the runner closes it.
#[derive(Debug)]
pub(crate) struct Slot {
    index: usize,
    shared: Arc<Shared>,
    jobs: mpsc::Receiver<Job>,
    events: mpsc::Sender<SlotEvent>,
    loaded: Loaded,
    streak: Streak,
    /// Workers started so far.
    launches: u64,
    worker: Option<Process>,
    /// When the worker was started.
    launched_at: Instant,
    is_worker_new: bool,
    /// Those of the slot's last episode.
    secrets: Arc<Secrets>,
    /// True when no more episodes come.
    closing: watch::Receiver<bool>,
}

impl Slot {
    pub(crate) fn new(
        index: usize,
        shared: Arc<Shared>,
        jobs: mpsc::Receiver<Job>,
        events: mpsc::Sender<SlotEvent>,
        closing: watch::Receiver<bool>,
    ) -> Self {
        let loaded = Loaded { program: None, mode: shared.config.mode, recipe: Arc::clone(&shared.own) };
        let streak = Streak::new(index, Arc::clone(&shared));
        let secrets = Arc::new(shared.config.secrets_with(""));
        Self {
            index,
            shared,
            jobs,
            events,
            loaded,
            streak,
            launches: 0,
            worker: None,
            launched_at: Instant::now(),
            is_worker_new: true,
            secrets,
            closing,
        }
    }

    pub(crate) async fn run(mut self) {
        while let Some(Job { start, mut control }) = self.next_job().await {
            let episode = start.episode;
            let result = match self.run_job(start, &mut control).await {
                Ok(report) => Ok(Finished { report, failure: None, streak: self.streak.clone() }),
                Err(cause) => self.after_failure(episode, cause).await,
            };
            if self.events.send(SlotEvent::Done(self.index, episode, result)).await.is_err() {
                break;
            }
        }
        self.jobs.close();
        // A job that came while the worker was being replaced still needs an answer.
        while let Some(Job { start, .. }) = self.jobs.recv().await {
            let done = SlotEvent::Done(self.index, start.episode, Err(AbortCause::Shutdown));
            let _runner_gone = self.events.send(done).await;
        }
        self.drop_worker().await;
    }

    async fn after_failure(&self, episode: EpisodeId, cause: AbortCause) -> Result<Finished, AbortCause> {
        let Some(end) = end_after(&*self.shared.host, episode, &cause).await else {
            if cause.repeats() {
                self.streak.add(cause.in_words());
            }
            return Err(cause);
        };
        if end.is_failure() {
            self.streak.add_of_model(cause.in_words());
        }
        let report = EpisodeReport::of_failure(end, &cause);
        Ok(Finished { report, failure: Some(cause), streak: self.streak.clone() })
    }

    /// Gets ready, tells the runner, and waits for a job. `None` when the runner has closed the slot.
    async fn next_job(&mut self) -> Option<Job> {
        loop {
            if !self.make_ready().await {
                return None;
            }
            self.events.send(SlotEvent::Ready(self.index)).await.ok()?;
            let Some(worker) = &mut self.worker else {
                return self.jobs.recv().await;
            };
            let why = tokio::select! {
                biased;
                job = self.jobs.recv() => return job,
                why = worker::idle(worker, &self.secrets) => why,
            };
            // The runner may have sent a job at this very moment; then it waits in the channel until the new worker is
            // there, and the runner ignores the slot's events in between.
            self.events.send(SlotEvent::Unready(self.index)).await.ok()?;
            let stderr = worker.stderr_tail(&self.secrets).0;
            self.streak.add(Cause { reason: format!("agent worker cannot be used any more: {why}"), stderr });
            self.drop_worker().await;
        }
    }

    /// Pauses after failures and starts a worker if one is needed. `false` when the slot is closed.
    async fn make_ready(&mut self) -> bool {
        tokio::select! {
            () = self.streak.pause() => {}
            // A runner that is gone counts as closing.
            _ = self.closing.wait_for(|c| *c) => {}
        }
        if *self.closing.borrow() {
            return false;
        }
        // Some programs end on purpose after a number of episodes.
        if self.worker.as_ref().is_some_and(|w| w.exit.has_ended()) {
            self.drop_worker().await;
        }
        // The next episode decides which program comes next. If that cannot be started, the episode fails and the next
        // one tries again: so the leader gets the error.
        if !self.shared.config.deployed {
            let _fails_its_episode = self.start_worker().await;
        }
        true
    }

    /// Starts a worker if the program's mode needs one and there is none.
    async fn start_worker(&mut self) -> Result<(), AbortCause> {
        if self.loaded.mode == AgentMode::PerEpisode || self.worker.is_some() {
            return Ok(());
        }
        (self.launched_at, self.is_worker_new) = (Instant::now(), true);
        self.worker = Some(self.shared.launcher.launch(&self.loaded.recipe, Vec::new()).await?);
        if self.launches > 0 {
            self.shared.stats.update(|s| s.worker_restarts += 1);
        }
        self.launches += 1;
        Ok(())
    }

    /// Loads the episode's program into the slot. An idle worker of another program ends, and so does one that is older
    /// than the episode's job: its files may have been edited since, which those of a bundle cannot.
    async fn load(&mut self, start: &EpisodeStart) -> Result<(), AbortCause> {
        let program = start.program.as_ref();
        let is_stale = start.job.is_some_and(|job| self.launched_at < self.shared.first_episode_of(job));
        if is_stale && program.is_none() {
            self.drop_worker().await;
            self.launches = 0;
        }
        if self.loaded.program.as_ref() != program {
            self.drop_worker().await;
            self.loaded = match program {
                None => Loaded { program: None, mode: self.shared.config.mode, recipe: Arc::clone(&self.shared.own) },
                Some(program) => {
                    let config = self.shared.config.of_program(program);
                    let failed = |err: io::Error| AbortCause::Launch {
                        program: program.command.join(" "),
                        reason: err.to_string(),
                    };
                    let recipe = self.shared.launcher.recipe(&config).map_err(failed)?;
                    Loaded { program: Some(Arc::clone(program)), mode: program.mode, recipe }
                }
            };
            (self.streak, self.launches) = (Streak::new(self.index, Arc::clone(&self.shared)), 0);
        }
        self.start_worker().await
    }

    async fn run_job(
        &mut self,
        mut start: EpisodeStart,
        control: &mut watch::Receiver<Control>,
    ) -> Result<EpisodeReport, AbortCause> {
        let shared = Arc::clone(&self.shared);
        if shared.config.sets.as_ref().is_some_and(|sets| !sets.contains(&start.set)) {
            return Err(AbortCause::ForeignSet { set: start.set.clone() });
        }
        if start.has_long_task {
            start.task_line = tokio::select! {
                biased;
                cause = stopped(control) => return Err(cause),
                line = shared.host.long_task(start.episode) => line.map_err(|reason| AbortCause::LongTask { reason })?,
            };
        }
        self.load(&start).await?;
        let start = shared.config.seen_inside(&start);
        self.secrets = Arc::new(shared.config.secrets_with(&start.api_key));
        shared.host.keep_out(start.episode, Arc::clone(&self.secrets));
        let clock = Clock::start(&shared, start.episode);
        let is_first = std::mem::take(&mut self.is_worker_new);
        let running = Running { start: &start, secrets: &self.secrets, clock: &clock, is_first };
        let run = async {
            match &mut self.worker {
                Some(worker) => worker::run_episode(&shared, worker, &running, control).await,
                None => (per_episode::run_episode(&shared, &self.loaded.recipe, &running, control).await, true),
            }
        };
        let (result, usable) = clock.during(run).await;
        let result = result.map_err(|cause| clock.excuse(cause));
        if !usable {
            self.drop_worker().await;
        }
        result
    }

    async fn drop_worker(&mut self) {
        if let Some(mut worker) = self.worker.take() {
            // Closing its input asks the worker to end; then its group is killed anyway.
            drop(worker.stdin.take());
            worker.terminate(self.shared.config.kill_grace).await;
            worker.discard().await;
        }
    }
}
