//! AgentJet's engine states, from the leader's report on its batch.
//!
//! | state | here |
//! |---|---|
//! | `OFFLINE` | no job for callers' tasks |
//! | `BOOTING` | the job waits for its turn, or its leader loads it |
//! | `ROLLING` | episodes are given out; also while a step is trained, as far as the job's staleness allows |
//! | `ROLLING_POST` | a step is trained, and new episodes wait for it; running ones go on, and count |
//! | `WEIGHT_SYNCING` | a step on which the clients decided was committed a moment ago |
//!
//! A client notices the last two by asking, every second or, after it agreed to a step, every 5 s. A step may be
//! shorter than that, so `WEIGHT_SYNCING` lasts until every client can have seen it.

use super::{NoRound, Round, Training};
use serde::{Serialize, Serializer};
use starling_protocol::PolicyVersion;
use starling_protocol::job::CollectionRule;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Time for which the leader's answer is reused: each client asks three times a second.
const FRESH: Duration = Duration::from_millis(400);
/// Time for which a committed step is shown to clients that ask once a second.
const SHOWN: Duration = Duration::from_millis(1500);
/// Time for which a step is shown to clients that agreed to it, which ask every 5 s.
const SHOWN_TO_AGREEING: Duration = Duration::from_secs(6);

/// The engine's state in AgentJet's terms, see the module's documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Offline,
    Booting,
    Rolling,
    RollingPost,
    WeightSyncing,
}

impl Phase {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Offline => "ENGINE.OFFLINE",
            Self::Booting => "ENGINE.BOOTING",
            Self::Rolling => "ENGINE.ROLLING",
            Self::RollingPost => "ENGINE.ROLLING_POST",
            Self::WeightSyncing => "ENGINE.WEIGHT_SYNCING",
        }
    }
}

impl Serialize for Phase {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str(self.name())
    }
}

/// The engine's state for a client.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) phase: Phase,
    /// Why the engine is not rolling, or why the leader's answer is old.
    pub(super) detail: Option<String>,
    /// The batch that is being collected, if there is one.
    pub(super) round: Option<Arc<Round>>,
    /// Start of the booting state.
    pub(super) booting_since: Option<SystemTime>,
}

impl View {
    /// Number of steps behind the weights that the next step trains.
    pub(super) fn global_step(&self) -> Option<u64> {
        self.round.as_ref().map(|r| r.status.version.steps())
    }
}

#[derive(Debug, Default)]
struct EngineView {
    asked: Option<Instant>,
    round: Option<Arc<Round>>,
    none: Option<NoRound>,
    booting_since: Option<SystemTime>,
    /// Whether the node saw the current step begin.
    trains: bool,
    /// Time at which the node first saw the step that is trained, or was committed last.
    step_began: Option<Instant>,
    /// Time at which the node last saw a step committed.
    committed: Option<Instant>,
    /// Clients that agree to begin the next step, as the leader confirmed.
    agreeing: BTreeSet<String>,
    /// Whether a client agreed to the step that was committed last.
    was_agreed: bool,
}

/// The node's view of the engine, which all clients share.
#[derive(Debug, Default)]
pub(super) struct Engine {
    seen: Mutex<EngineView>,
    /// Held by the client that starts or stops the engine.
    switch: Mutex<()>,
}

impl Engine {
    /// Waits for the turn to start or stop the engine, with the look at its state before: two clients may start it at
    /// once.
    pub(super) async fn switch(&self) -> MutexGuard<'_, ()> {
        self.switch.lock().await
    }

    /// The current state. Asks the leader unless it answered a moment ago; callers that arrive meanwhile wait for the
    /// same answer.
    pub(super) async fn view(&self, training: &dyn Training) -> View {
        let mut seen = self.seen.lock().await;
        if seen.asked.is_none_or(|at| at.elapsed() >= FRESH) {
            seen.ask(training).await;
        }
        seen.view(Instant::now())
    }

    /// The state by a new answer of the leader, for callers that just changed it.
    pub(super) async fn view_again(&self, training: &dyn Training) -> View {
        let mut seen = self.seen.lock().await;
        seen.ask(training).await;
        seen.view(Instant::now())
    }

    /// Tells the leader that `client` agrees to begin the next step.
    pub(super) async fn agree(&self, training: &dyn Training, client: &str) -> View {
        let mut seen = self.seen.lock().await;
        // Agreement names the version before the step. If a step was committed since this node last asked, the first
        // call names an old one.
        for _ in 0..2 {
            seen.agreeing.insert(client.to_owned());
            seen.ask(training).await;
            let clients = seen.round.as_ref().map(|r| &r.status.clients);
            if clients.is_some_and(|all| all.iter().any(|c| c.name == client && c.agrees)) {
                return seen.view(Instant::now());
            }
        }
        // The client sees that its agreement was not recorded, and can agree again.
        seen.agreeing.remove(client);
        seen.view(Instant::now())
    }
}

impl EngineView {
    async fn ask(&mut self, training: &dyn Training) {
        let version = self.round.as_ref().map_or(PolicyVersion::default(), |r| r.status.version);
        let message = training.round(version, self.agreeing.iter().cloned().collect()).await;
        self.take(message, Instant::now());
    }

    fn take(&mut self, message: Result<Round, NoRound>, now: Instant) {
        self.asked = Some(now);
        match message {
            Ok(round) => {
                if self.round.as_ref().is_some_and(|before| before.status.job != round.status.job) {
                    *self = Self { asked: self.asked, ..Self::default() };
                }
                if self.round.take().is_some_and(|b| b.status.version != round.status.version) {
                    if !self.trains {
                        self.step_began = Some(now);
                    }
                    self.committed = Some(now);
                    self.was_agreed = !self.agreeing.is_empty();
                    self.agreeing.clear();
                    self.trains = false;
                }
                if round.status.training && !self.trains {
                    (self.trains, self.step_began) = (true, Some(now));
                }
                self.none = None;
                self.booting_since = None;
                self.round = Some(Arc::new(round));
            }
            // While a leader is elected the last batch is shown, so that clients stay.
            Err(NoRound::Unreachable(why)) if self.round.is_some() => self.none = Some(NoRound::Unreachable(why)),
            Err(none) => {
                let boots = !matches!(none, NoRound::Offline(_));
                let since = self.booting_since.filter(|_| boots).or_else(|| boots.then(SystemTime::now));
                *self = Self { asked: self.asked, none: Some(none), booting_since: since, ..Self::default() };
            }
        }
    }

    fn view(&self, now: Instant) -> View {
        let phase = match (&self.round, &self.none) {
            (Some(round), _) => self.phase_of(round, now),
            (None, Some(NoRound::Booting(_) | NoRound::Unreachable(_))) => Phase::Booting,
            (None, Some(NoRound::Offline(_)) | None) => Phase::Offline,
        };
        let detail = self.none.as_ref().map(ToString::to_string);
        View { phase, detail, round: self.round.clone(), booting_since: self.booting_since }
    }

    fn phase_of(&self, round: &Round, now: Instant) -> Phase {
        let within = |since: Option<Instant>, time| since.is_some_and(|at| now.duration_since(at) < time);
        let status = &round.status;
        // Clients that decided to train wait for the new weights. Others would only sleep for 5 s after each step.
        let decided = matches!(status.rule, CollectionRule::AnyClientAgrees | CollectionRule::AllClientsAgree);
        if decided && within(self.committed, SHOWN) {
            Phase::WeightSyncing
        } else if status.training && (decided || status.staleness_max == 0) {
            Phase::RollingPost
        } else if !status.training && self.was_agreed && within(self.step_began, SHOWN_TO_AGREEING) {
            Phase::WeightSyncing
        } else {
            Phase::Rolling
        }
    }
}

#[cfg(test)]
#[path = "engine_tests.rs"]
mod tests;
