//! When this node gives compute: in the hours of `--hours`, as its operator says by hand, and not while another program
//! needs its GPU.

use crate::config::hours::Hours;
use crate::lifecycle::allocator;
use crate::lifecycle::gpu_preemption::{GpuMemory, Guest};
use chrono::{DateTime, Local, TimeZone};
use parking_lot::{Mutex, MutexGuard};
use starling_agents::Runner;
use starling_api::data_dir::DataDir;
use starling_api::types::nodes::PauseOverride;
use starling_api::wall_clock;
use starling_core::NodeCore;
use starling_protocol::Timestamp;
use starling_protocol::record::Pause;
use starling_protocol::words::count;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often the hours are compared with the clock, which may jump: laptops sleep.
const BEAT: Duration = Duration::from_secs(1);

/// The pause that is due at `now`.
fn due<Tz: TimeZone>(hours: Option<&Hours>, by_hand: Option<PauseOverride>, now: &DateTime<Tz>) -> Option<Pause> {
    let at = Timestamp(u64::try_from(now.timestamp_millis()).unwrap_or_default());
    let lasts = |until: Option<Timestamp>| until.is_none_or(|until| at < until);
    match by_hand {
        Some(PauseOverride::Paused(pause)) if lasts(pause.until) => Some(pause),
        Some(PauseOverride::Resumed { until }) if lasts(until) => None,
        _ => hours.and_then(|hours| hours.pause_at(now)),
    }
}

/// Pauses this node and lets it go on.
pub struct Pauses {
    core: Arc<NodeCore>,
    data: DataDir,
    hours: Option<Hours>,
    by_hand: Mutex<Option<PauseOverride>>,
    gpu: Arc<GpuMemory>,
    guest: Mutex<Guest>,
}

impl std::fmt::Debug for Pauses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pauses").field("hours", &self.hours).finish_non_exhaustive()
    }
}

impl Pauses {
    /// Begins with the pause that is due now.
    ///
    /// # Errors
    /// When the operator's last word cannot be read.
    pub fn new(core: Arc<NodeCore>, data: DataDir, hours: Option<Hours>, gpu: GpuMemory) -> anyhow::Result<Arc<Self>> {
        let by_hand = Mutex::new(data.by_hand()?);
        let pauses = Arc::new(Self { core, data, hours, by_hand, gpu: Arc::new(gpu), guest: Mutex::default() });
        pauses.follow();
        Ok(pauses)
    }

    fn follow(&self) {
        let by_hand = *self.by_hand.lock();
        let left = self.guest().look(&self.gpu, wall_clock());
        let due = due(self.hours.as_ref(), by_hand, &Local::now());
        self.core.pause(due.or(left.map(|since| Pause { since, until: None })));
    }

    fn guest(&self) -> MutexGuard<'_, Guest> {
        self.guest.lock()
    }

    /// Why this machine's GPU is left to others now, if it is so.
    #[must_use]
    pub fn gpu_left(&self) -> Option<String> {
        self.guest().message()
    }

    fn say(&self, message: Option<PauseOverride>) -> anyhow::Result<()> {
        self.data.write_by_hand(message.as_ref())?;
        *self.by_hand.lock() = message;
        self.follow();
        Ok(())
    }

    /// Pauses the node for `length`, or until [`Pauses::resume`].
    ///
    /// # Errors
    /// When that cannot be written down; nothing changes then.
    pub fn pause(&self, length: Option<Duration>) -> anyhow::Result<()> {
        let now = wall_clock();
        let since = self.core.paused().map_or(now, |pause| pause.since);
        self.say(Some(PauseOverride::Paused(Pause { since, until: length.map(|length| now + length) })))
    }

    /// Ends a pause; outside the hours, compute is given until they end next. What other programs have of the GPU is
    /// theirs from now on, and ends nothing.
    ///
    /// # Errors
    /// When that cannot be written down; nothing changes then.
    pub fn resume(&self) -> anyhow::Result<()> {
        self.guest().come_back();
        let by_hours = due(self.hours.as_ref(), None, &Local::now());
        self.say(by_hours.map(|pause| PauseOverride::Resumed { until: pause.until }))
    }

    /// Pauses and goes on by the clock until `shutdown`.
    pub async fn watch(self: Arc<Self>, shutdown: CancellationToken) {
        let mut was_free = false;
        while shutdown.run_until_cancelled(tokio::time::sleep(BEAT)).await.is_some() {
            self.follow();
            let is_free = self.core.paused().is_some() && !self.core.computes();
            if is_free && !was_free {
                // The memory of models goes back to the machine at once.
                allocator::trim_now().await;
                let gpu = Arc::clone(&self.gpu);
                let _panic = tokio::task::spawn_blocking(move || gpu.trim()).await;
            }
            was_free = is_free;
        }
    }

    /// What still runs on this machine although the node is paused, in words.
    #[must_use]
    pub fn ending(&self, runner: Option<&Runner>) -> Vec<String> {
        if self.core.paused().is_none() {
            return Vec::new();
        }
        let running = runner.map_or(0, |runner| runner.stats().running);
        let agents = (running > 0).then(|| format!("agents give {} back", count(running, "episode")));
        let models = self.core.computes().then(|| "models are unloaded from memory".to_owned());
        agents.into_iter().chain(models).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chrono::Utc;

    #[test]
    fn what_is_said_by_hand_counts_more_than_the_hours() {
        let at = |hour: u32| Utc.with_ymd_and_hms(2026, 6, 1, hour, 0, 0).unwrap();
        let stamp = |hour| Timestamp(at(hour).timestamp_millis().try_into().unwrap());
        let hours: Hours = "22-7".parse().unwrap();
        let due = |by_hand, hour| due(Some(&hours), by_hand, &at(hour));
        let by_day = Pause { since: stamp(7), until: Some(stamp(22)) };
        assert_eq!((due(None, 6), due(None, 12)), (None, Some(by_day)));
        let pause = |until| Pause { since: stamp(5), until };
        let (open, short) = (pause(None), pause(Some(stamp(6))));
        assert_eq!(due(Some(PauseOverride::Paused(open)), 23), Some(open), "the hours do not end it");
        assert_eq!(due(Some(PauseOverride::Paused(short)), 5), Some(short));
        assert_eq!([6, 12].map(|hour| due(Some(PauseOverride::Paused(short)), hour)), [None, Some(by_day)]);
        let resumed = Some(PauseOverride::Resumed { until: by_day.until });
        assert_eq!((due(resumed, 12), due(resumed, 23)), (None, None));
    }
}
