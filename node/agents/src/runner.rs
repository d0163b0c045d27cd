//! Keeps the slots busy: claims episodes, renews their leases, hands results to the host.

use crate::capacity::{Capacity, LOOK_EVERY, Machine};
use crate::cause::AbortCause;
use crate::config::{ConfigError, RunnerConfig};
use crate::host::{ClaimOutcome, EndRefused, EpisodeHost, EpisodeStart};
use crate::launch::Launcher;
use crate::program::Program;
use crate::report::{EpisodeReport, ReportError};
use crate::slot::{Control, Finished, Job, Shared, Slot, SlotEvent, Stop, end_after};
use crate::stats::{RunnerStats, StatsCell};
use parking_lot::Mutex;
use starling_protocol::EpisodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

/// Pause after a claim that brought too little; doubles up to the longest.
const CLAIM_PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause between claims.
const CLAIM_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Shortest time between two renewals, whatever the lease's length.
const RENEWAL_MIN: Duration = Duration::from_millis(20);
/// First pause between attempts to end an episode; doubles up to the longest.
const END_PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause between attempts to end an episode.
const END_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Limit for a running claim and running ends on shutdown.
const FAREWELL: Duration = Duration::from_secs(3);

/// Why a runner did not start. Nothing was changed; the operator has to correct it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// A setting is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The thread that starts programs could not be started.
    #[error("agent runner: could not start its launcher")]
    Launcher(#[source] std::io::Error),
}

/// Runs agent programs for the episodes of a host.
#[derive(Clone, Debug)]
pub struct Runner {
    config: RunnerConfig,
    stats: Arc<StatsCell>,
}

impl Runner {
    /// Checks the settings.
    ///
    /// # Errors
    /// [`ConfigError`] for the first one that is wrong.
    pub fn new(config: RunnerConfig) -> Result<Self, ConfigError> {
        config.validate()?;
        Ok(Self { config, stats: Arc::default() })
    }

    /// Counters so far. Cheap enough for a dashboard.
    #[must_use]
    pub fn stats(&self) -> RunnerStats {
        self.stats.update(|s| s.clone())
    }

    /// Runs episodes until `shutdown` resolves. Then programs are ended, their episodes are aborted, running ends
    /// get 3 s, and no process is left when this returns.
    ///
    /// Dropping the future kills the programs as well, but tells the host nothing.
    ///
    /// # Errors
    /// [`RunError`] when it could not start.
    pub async fn run(
        &self,
        host: Arc<dyn EpisodeHost>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), RunError> {
        self.config.validate()?;
        let launcher = Launcher::start(&self.config).map_err(RunError::Launcher)?;
        let own = launcher.recipe(&self.config).map_err(RunError::Launcher)?;
        let shared = Arc::new(Shared {
            config: self.config.clone(),
            host: Arc::clone(&host),
            launcher,
            own,
            stats: Arc::clone(&self.stats),
            logged: Mutex::default(),
            jobs: Mutex::default(),
        });
        let mut state = RunnerState::open(host, &shared);
        state.serve(shutdown).await;
        state.close().await;
        if let Some(shared) = Arc::into_inner(shared) {
            shared.launcher.stop().await;
        }
        Ok(())
    }
}

type Claiming = Pin<Box<dyn Future<Output = ClaimReply> + Send>>;

/// A claim's outcome with the claim's arguments.
struct ClaimReply {
    want: usize,
    asked: Vec<EpisodeId>,
    asked_at: Instant,
    outcome: ClaimOutcome,
}

/// An episode that was handed out and not answered yet.
struct OpenEpisode {
    control: watch::Sender<Control>,
    lease_ttl: Duration,
    /// When its program was done with it.
    done: Option<std::time::Instant>,
}

/// First number of slots of a runner that finds their number itself.
const SLOTS_AT_FIRST: usize = 4;

/// A slot as the runner sees it.
struct SlotEntry {
    /// `None`: the slot is closed, as fewer episodes run at once than before.
    jobs: Option<mpsc::Sender<Job>>,
    busy: bool,
    /// The program of its last episode: a worker of it may still run.
    program: Option<Arc<Program>>,
}

/// The runner's state while it runs. Every episode in `open` is either in a slot or in `ending`.
struct RunnerState {
    host: Arc<dyn EpisodeHost>,
    stats: Arc<StatsCell>,
    shared: Arc<Shared>,
    capacity: Capacity,
    machine: Machine,
    look_at: Instant,
    slots: Vec<SlotEntry>,
    ready: BTreeSet<usize>,
    open: BTreeMap<EpisodeId, OpenEpisode>,
    ending: JoinSet<EpisodeId>,
    slot_tasks: JoinSet<()>,
    events: mpsc::Receiver<SlotEvent>,
    /// The sender for new slots; `None` once no more open.
    tell: Option<mpsc::Sender<SlotEvent>>,
    closing: watch::Sender<bool>,
    claim: Option<Claiming>,
    renewal: Option<Claiming>,
    claim_pause: Duration,
    claim_not_before: Instant,
    renew_at: Instant,
}

impl RunnerState {
    fn open(host: Arc<dyn EpisodeHost>, shared: &Arc<Shared>) -> Self {
        let slots = shared.config.slots;
        let at_first = if shared.config.adaptive { slots.min(SLOTS_AT_FIRST) } else { slots };
        // Each slot sends at most three events before they are read: done, ready, unready.
        let (tell, events) = mpsc::channel(3 * slots);
        let mut state = Self {
            host,
            stats: Arc::clone(&shared.stats),
            shared: Arc::clone(shared),
            capacity: Capacity::new(at_first, slots),
            machine: Machine::default(),
            look_at: Instant::now() + LOOK_EVERY,
            slots: Vec::new(),
            ready: BTreeSet::new(),
            open: BTreeMap::new(),
            ending: JoinSet::new(),
            slot_tasks: JoinSet::new(),
            events,
            tell: Some(tell),
            closing: watch::channel(false).0,
            claim: None,
            renewal: None,
            claim_pause: Duration::ZERO,
            claim_not_before: Instant::now(),
            renew_at: Instant::now(),
        };
        state.fit_slots();
        state
    }

    /// Opens and closes slots until their number is right; a slot with an episode closes when that is over.
    fn fit_slots(&mut self) {
        let wanted = self.capacity.slots();
        self.stats.update(|s| s.slots = wanted);
        for index in 0..wanted.max(self.slots.len()) {
            let (opens, is_open) = (index < wanted, self.slots.get(index).is_some_and(|s| s.jobs.is_some()));
            if opens && !is_open {
                let Some(tell) = &self.tell else { return };
                let (jobs, inbox) = mpsc::channel(1);
                let slot = Slot::new(index, Arc::clone(&self.shared), inbox, tell.clone(), self.closing.subscribe());
                self.slot_tasks.spawn(slot.run());
                let entry = SlotEntry { jobs: Some(jobs), busy: false, program: None };
                match self.slots.get_mut(index) {
                    Some(closed) => *closed = entry,
                    None => self.slots.push(entry),
                }
            } else if let Some(slot) = self.slots.get_mut(index).filter(|s| !opens && !s.busy) {
                slot.jobs = None;
                self.ready.remove(&index);
            }
        }
    }

    /// Adjusts the number of slots to the episodes per second and the machine's load.
    fn look(&mut self) {
        let now = Instant::now();
        let after = LOOK_EVERY + now.saturating_duration_since(self.look_at);
        self.look_at = now + LOOK_EVERY;
        let busy = self.slots.iter().filter(|s| s.busy).count() >= self.capacity.slots();
        let before = self.capacity.slots();
        self.capacity.look(after, self.machine.look(), busy);
        if self.capacity.slots() != before {
            tracing::info!(slots = self.capacity.slots(), before, "another number of episodes at once");
        }
        self.fit_slots();
    }

    async fn serve(&mut self, shutdown: impl Future<Output = ()> + Send) {
        tokio::pin!(shutdown);
        loop {
            let want = self.want();
            let claim_due = want > 0 && self.claim.is_none();
            let renewal_due = !self.open.is_empty() && self.renewal.is_none();
            tokio::select! {
                () = &mut shutdown => return,
                Some(event) = self.events.recv() => {
                    self.on_slot(event);
                    // Slots that became free together are filled with one claim.
                    while let Ok(event) = self.events.try_recv() {
                        self.on_slot(event);
                    }
                }
                Some(done) = self.ending.join_next() => self.on_answered(done),
                Some(ended) = self.slot_tasks.join_next() => on_slot_end(ended),
                reply = poll(&mut self.claim), if self.claim.is_some() => {
                    self.claim = None;
                    self.on_claim(reply);
                }
                reply = poll(&mut self.renewal), if self.renewal.is_some() => {
                    self.renewal = None;
                    self.on_leases(&reply);
                }
                () = sleep_until(self.claim_not_before), if claim_due => self.claim = Some(self.ask(want)),
                () = sleep_until(self.renew_at), if renewal_due => self.renewal = Some(self.ask(0)),
                () = sleep_until(self.look_at), if self.shared.config.adaptive => self.look(),
            }
        }
    }

    /// Number of episodes to claim. Ends that the host is slow to accept hold new episodes back once there are
    /// as many as slots, so that at most twice as many episodes as slots are open.
    fn want(&self) -> usize {
        self.ready.len().min((2 * self.capacity.slots()).saturating_sub(self.open.len()))
    }

    fn ask(&mut self, want: usize) -> Claiming {
        let host = Arc::clone(&self.host);
        let asked: Vec<_> = self.open.keys().copied().collect();
        let asked_at = Instant::now();
        if want == 0 {
            self.schedule_renewal(asked_at);
        }
        Box::pin(async move {
            let outcome = host.claim(want, &asked).await;
            ClaimReply { want, asked, asked_at, outcome }
        })
    }

    /// Most claims renew leases, too, so the next renewal counts from the newest of them.
    fn schedule_renewal(&mut self, asked_at: Instant) {
        let shortest = self.open.values().map(|o| o.lease_ttl).min();
        self.renew_at = asked_at + shortest.map_or(Duration::from_secs(1), |ttl| (ttl / 3).max(RENEWAL_MIN));
    }

    fn on_claim(&mut self, mut reply: ClaimReply) {
        self.on_leases(&reply);
        let episodes = std::mem::take(&mut reply.outcome.episodes);
        let (got, want) = (episodes.len(), reply.want);
        for start in episodes {
            self.take(start, reply.asked_at);
        }
        if reply.outcome.renewed {
            self.schedule_renewal(reply.asked_at);
        }
        if got >= want {
            self.claim_pause = Duration::ZERO;
            self.note_wait(None);
            return;
        }
        let reason = reply.outcome.wait.take();
        self.note_wait(Some(reason.unwrap_or_else(|| format!("the host gave {got} of {want} and no reason"))));
        self.claim_pause = match got {
            0 => (self.claim_pause * 2).clamp(CLAIM_PAUSE_MIN, CLAIM_PAUSE_MAX),
            _ => CLAIM_PAUSE_MIN,
        };
        self.claim_not_before = Instant::now() + self.claim_pause;
    }

    fn on_leases(&mut self, ClaimReply { asked, asked_at, outcome, .. }: &ClaimReply) {
        if outcome.renewed {
            for open in asked.iter().filter_map(|id| self.open.get(id)) {
                // The lease counts from the time of the request: the keeper's clock cannot have started earlier.
                open.control.send_modify(|c| c.lease_until = c.lease_until.max(*asked_at + open.lease_ttl));
            }
        }
        for id in &outcome.revoked {
            if let Some(open) = self.open.get(id) {
                tracing::info!(episode = %id, "lease revoked");
                open.control.send_modify(|c| c.stop = Some(Stop::Revoked));
            }
        }
    }

    fn note_wait(&mut self, reason: Option<String>) {
        let changed = self.stats.update(|s| {
            let changed = s.wait != reason;
            s.wait.clone_from(&reason);
            changed
        });
        match (changed, reason) {
            (true, Some(reason)) => tracing::info!(reason, "agents wait for episodes"),
            (true, None) => tracing::info!("agents have episodes again"),
            (false, _) => {}
        }
    }

    /// Gives an episode to a slot.
    fn take(&mut self, start: EpisodeStart, asked_at: Instant) {
        let episode = start.episode;
        let Some(control) = self.enter(&start, asked_at) else { return };
        let knows = |index: &&usize| self.slots.get(**index).is_some_and(|s| s.program == start.program);
        let index = self.ready.iter().find(knows).or(self.ready.first()).copied();
        let slot = index.filter(|index| self.ready.remove(index)).and_then(|index| self.slots.get_mut(index));
        let (program, job) = (start.program.clone(), Job { start, control });
        // An idle slot has an empty channel.
        let given = slot.is_some_and(|slot| {
            slot.program = program;
            slot.busy = slot.jobs.as_ref().is_some_and(|jobs| jobs.try_send(job).is_ok());
            slot.busy
        });
        if !given {
            self.answer(episode, Err(AbortCause::Surplus));
        }
        self.count_open();
    }

    /// Adds an episode that was handed out to the open ones; from here on the host must get an answer.
    fn enter(&mut self, start: &EpisodeStart, asked_at: Instant) -> Option<watch::Receiver<Control>> {
        let (episode, lease_ttl) = (start.episode, start.lease_ttl);
        if self.open.contains_key(&episode) {
            tracing::warn!(%episode, "handed out although it is running here: ignored");
            return None;
        }
        let (control, follow) = watch::channel(Control { stop: None, lease_until: asked_at + lease_ttl });
        self.open.insert(episode, OpenEpisode { control, lease_ttl, done: None });
        self.stats.update(|s| s.started += 1);
        Some(follow)
    }

    fn on_slot(&mut self, event: SlotEvent) {
        match event {
            // The event of a busy slot is out of date: the slot sent it before its job arrived.
            SlotEvent::Ready(index) => {
                if self.slots.get(index).is_some_and(|s| !s.busy && s.jobs.is_some()) {
                    self.ready.insert(index);
                }
            }
            SlotEvent::Unready(index) => {
                self.ready.remove(&index);
            }
            SlotEvent::Done(index, episode, result) => {
                if let Some(slot) = self.slots.get_mut(index) {
                    slot.busy = false;
                }
                if result.as_ref().is_ok_and(|finished| finished.failure.is_none()) {
                    self.capacity.note_ended();
                }
                if index >= self.capacity.slots() {
                    self.fit_slots();
                }
                self.answer(episode, result);
                self.count_open();
            }
        }
    }

    /// Reports an episode's result to the host in a task of its own, as the host may take long.
    fn answer(&mut self, episode: EpisodeId, result: Result<Finished, AbortCause>) {
        let Some(open) = self.open.get_mut(&episode) else { return };
        open.done = Some(std::time::Instant::now());
        let (host, stats, control) = (Arc::clone(&self.host), Arc::clone(&self.stats), open.control.subscribe());
        self.ending.spawn(async move {
            let answered = match result {
                Ok(finished) => finish(&*host, episode, finished, control).await,
                Err(cause) => Err(cause),
            };
            match answered {
                Ok(None) => stats.update(|s| s.ended += 1),
                Ok(Some(failure)) => stats.aborted(&failure),
                Err(cause) => {
                    tracing::debug!(%episode, %cause, "episode given up");
                    stats.aborted(&cause);
                    host.abort(episode, cause).await;
                }
            }
            episode
        });
    }

    fn on_answered(&mut self, done: Result<EpisodeId, tokio::task::JoinError>) {
        match done {
            Ok(episode) => {
                self.open.remove(&episode);
            }
            // The host panicked. Its episode stays open until the lease runs out, which is what a dead node looks like.
            Err(err) => tracing::error!(%err, "episode host failed"),
        }
        self.count_open();
    }

    fn count_open(&self) {
        let running = self.slots.iter().filter(|s| s.busy).count();
        let ending = self.open.len().saturating_sub(running);
        let since = self.open.values().filter_map(|open| open.done).min();
        self.stats.update(|s| (s.running, s.ending, s.ending_since) = (running, ending, since));
    }

    /// Ends every program and answers for every episode.
    async fn close(mut self) {
        self.closing.send_replace(true);
        for open in self.open.values() {
            open.control.send_modify(|c| c.stop = Some(Stop::Shutdown));
        }
        if self.claim.is_some()
            && let Ok(reply) = timeout(FAREWELL, poll(&mut self.claim)).await
        {
            // Episodes that the host handed out during the shutdown need an answer, too.
            for start in reply.outcome.episodes {
                if self.enter(&start, reply.asked_at).is_some() {
                    self.answer(start.episode, Err(AbortCause::Shutdown));
                }
            }
        }
        // Without senders the slots end; their last events are still read.
        self.tell = None;
        self.slots.iter_mut().for_each(|slot| slot.jobs = None);
        loop {
            tokio::select! {
                Some(event) = self.events.recv() => self.on_slot(event),
                Some(done) = self.ending.join_next() => self.on_answered(done),
                Some(ended) = self.slot_tasks.join_next() => on_slot_end(ended),
                else => break,
            }
        }
    }
}

async fn poll(claim: &mut Option<Claiming>) -> ClaimReply {
    match claim {
        Some(claim) => claim.await,
        None => std::future::pending().await,
    }
}

fn on_slot_end(ended: Result<(), tokio::task::JoinError>) {
    if let Err(err) = ended {
        tracing::error!(%err, "a slot of the agent runner failed; it takes no more episodes");
    }
}

/// Ends an episode, and returns the agent's failure if it counts as one.
async fn finish(
    host: &dyn EpisodeHost,
    episode: EpisodeId,
    Finished { report, failure, streak }: Finished,
    control: watch::Receiver<Control>,
) -> Result<Option<AbortCause>, AbortCause> {
    let refusal = match end(host, episode, report, control.clone()).await {
        Ok(()) => {
            if failure.is_none() {
                streak.end();
            }
            return Ok(failure);
        }
        Err(refusal) if refusal.blames_agent() && failure.is_none() => refusal,
        Err(cause) => return Err(cause),
    };
    // A reward that does not fit the episode is a failure like any other.
    streak.add(refusal.in_words());
    let Some(counted_as) = end_after(host, episode, &refusal).await else { return Err(refusal) };
    end(host, episode, EpisodeReport::of_failure(counted_as, &refusal), control).await.map(|()| Some(refusal))
}

/// Ends an episode, with repeated attempts while its lease is valid.
///
/// A revocation does not cancel an attempt: the leader also revokes the lease of an episode whose rollout it has
/// accepted, and that can happen before the last holder has answered.
async fn end(
    host: &dyn EpisodeHost,
    episode: EpisodeId,
    report: EpisodeReport,
    mut control: watch::Receiver<Control>,
) -> Result<(), AbortCause> {
    let lease = control.clone();
    let give_up = async {
        drop(control.wait_for(|c| c.stop == Some(Stop::Shutdown)).await);
        tokio::time::sleep(FAREWELL).await;
        AbortCause::Shutdown
    };
    let attempts = async {
        let mut pause = END_PAUSE_MIN;
        loop {
            let last_error = match host.end(episode, report.clone()).await {
                Ok(()) => return Ok(()),
                Err(_) if lease.borrow().stop == Some(Stop::Revoked) => return Err(AbortCause::Revoked),
                Err(EndRefused::Never(reason)) => {
                    let reason = ReportError::Refused { reason };
                    return Err(AbortCause::Report { reason, stderr: Default::default() });
                }
                Err(EndRefused::Over(last_error)) => return Err(AbortCause::EndRefused { last_error }),
                Err(EndRefused::NotNow(last_error)) => last_error,
            };
            let next = Instant::now() + pause;
            if next >= lease.borrow().lease_until {
                tracing::warn!(%episode, last_error, "an episode's end was not accepted while its lease was valid");
                return Err(AbortCause::EndRefused { last_error });
            }
            tracing::debug!(%episode, last_error, ?pause, "the episode's end was not accepted, trying again");
            sleep_until(next).await;
            pause = (pause * 2).min(END_PAUSE_MAX);
        }
    };
    tokio::select! {
        biased;
        done = attempts => done,
        cause = give_up => Err(cause),
    }
}
