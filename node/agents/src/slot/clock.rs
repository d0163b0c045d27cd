//! The time that an agent has used in an episode. It cannot help how busy the servers are, or that its machine sleeps, so
//! neither counts.

use super::Shared;
use crate::cause::{AbortCause, Stderr};
use crate::host::EpisodeHost;
use parking_lot::Mutex;
use starling_protocol::EpisodeId;
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;
use tokio::time::Instant;

const TICK: Duration = Duration::from_millis(100);
/// A longer gap between two ticks is a suspension, and not a busy machine.
const GAP_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct Clock<'a> {
    host: &'a dyn EpisodeHost,
    episode: EpisodeId,
    limit: Duration,
    /// Whether the limit is this client's own, and the job allows more.
    is_shorter_than_job_s: bool,
    reading: Mutex<Reading>,
    is_out: Notify,
}

#[derive(Debug)]
struct Reading {
    /// The monotonic clock stands still while some systems sleep, and the calendar's does not.
    at: (Instant, SystemTime),
    /// `None` until the program runs: it may wait for many others to be started.
    used: Option<Duration>,
    was_suspended: bool,
    /// Whether the time so far is forgotten at the first completion.
    is_provisional: bool,
}

impl<'a> Clock<'a> {
    pub(super) fn start(Shared { host, config, .. }: &'a Shared, episode: EpisodeId) -> Self {
        let of_job = host.time_limit(episode);
        let is_shorter_than_job_s = config.is_time_limit_strict && of_job > Some(config.time_limit);
        let limit = of_job.filter(|_| !is_shorter_than_job_s).unwrap_or(config.time_limit);
        let reading = Reading {
            at: (Instant::now(), SystemTime::now()),
            used: None,
            was_suspended: false,
            is_provisional: false,
        };
        Self { host: &**host, episode, limit, is_shorter_than_job_s, reading: reading.into(), is_out: Notify::new() }
    }

    /// Keeps the time while `work` runs.
    pub(super) async fn during<T>(&self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            let done = tokio::time::timeout(TICK, &mut work).await;
            self.tick();
            if let Ok(done) = done {
                return done;
            }
        }
    }

    fn tick(&self) {
        let awaits_model = self.host.awaits_model(self.episode);
        let mut reading = self.reading.lock();
        let (monotonic, calendar) = std::mem::replace(&mut reading.at, (Instant::now(), SystemTime::now()));
        let passed = monotonic.elapsed();
        if passed.max(calendar.elapsed().unwrap_or_default()) > GAP_MAX {
            reading.was_suspended = true;
        } else if !awaits_model {
            reading.used = reading.used.map(|used| used + passed);
        }
        if reading.is_provisional && self.host.has_completions(self.episode) {
            (reading.used, reading.is_provisional) = (Some(Duration::ZERO), false);
        }
        if reading.used >= Some(self.limit) {
            self.is_out.notify_one();
        }
    }

    /// Counts anew from the first completion, before which no timeout counts against the model.
    pub(crate) fn restart_at_first_completion(&self) {
        self.reading.lock().is_provisional = true;
    }

    /// Starts to count the agent's time, and returns once that is used up.
    pub(crate) async fn run_out(&self) -> AbortCause {
        self.reading.lock().used = Some(Duration::ZERO);
        self.is_out.notified().await;
        match self.is_shorter_than_job_s {
            true => AbortCause::ClientTimeLimit { limit: self.limit },
            false => AbortCause::TimeLimit { limit: self.limit, stderr: Stderr::default() },
        }
    }

    /// The cause of a failure, unless a suspension may have brought it about.
    pub(super) fn excuse(&self, cause: AbortCause) -> AbortCause {
        if cause.blames_agent() && self.reading.lock().was_suspended { AbortCause::Suspended } else { cause }
    }
}
