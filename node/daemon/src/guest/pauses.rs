//! Merges all reasons for which a node gives no compute into one pause.

use super::gpu_preemption::Guest;
use super::owner_activity::OwnerActivity;
use super::traffic::TrafficMeter;
use crate::config::hours::Hours;
use chrono::{DateTime, Local, TimeZone};
use parking_lot::Mutex;
use starling_agents::Runner;
use starling_api::data_dir::DataDir;
use starling_api::types::machine::{MachineStatus, PauseCause, PauseReason, describe_reasons};
use starling_api::types::nodes::PauseOverride;
use starling_api::wall_clock;
use starling_core::NodeCore;
use starling_machine::engines;
use starling_protocol::Timestamp;
use starling_protocol::record::Pause;
use starling_protocol::volunteers::JobCredit;
use starling_protocol::words::count;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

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
    pub(super) core: Arc<NodeCore>,
    pub(super) data: DataDir,
    pub(super) traffic: Arc<TrafficMeter>,
    hours: Option<Hours>,
    pub(super) state: Mutex<PauseState>,
}

/// What the operator and the sensors have said.
#[derive(Debug, Default)]
pub(super) struct PauseState {
    by_hand: Option<PauseOverride>,
    /// By the number of the GPU's sensor.
    pub(super) gpus: BTreeMap<usize, Guest>,
    pub(super) gpu_warnings: Vec<String>,
    pub(super) activity: OwnerActivity,
    pub(super) stays_awake: bool,
    reasons: Vec<PauseReason>,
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
    pub(crate) fn new(
        core: Arc<NodeCore>,
        data: DataDir,
        hours: Option<Hours>,
        traffic: Arc<TrafficMeter>,
    ) -> anyhow::Result<Arc<Self>> {
        let state = Mutex::new(PauseState { by_hand: data.by_hand()?, ..PauseState::default() });
        let pauses = Arc::new(Self { core, data, traffic, hours, state });
        pauses.follow();
        Ok(pauses)
    }

    /// Pauses or resumes the node, as its state and the clock say.
    pub(super) fn follow(&self) {
        let mut state = self.state.lock();
        let reason = |cause: PauseCause, text: &str| PauseReason { cause, text: text.to_owned() };
        let scheduled = due(self.hours.as_ref(), state.by_hand, &Local::now());
        let mut reasons =
            Vec::from_iter(scheduled.map(|pause| match state.by_hand == Some(PauseOverride::Paused(pause)) {
                true => reason(PauseCause::Command, "it was paused by hand"),
                false => reason(PauseCause::Hours, "the time is outside its --hours"),
            }));
        if state.gpus.values().any(|gpu| gpu.message().is_some()) {
            reasons.push(reason(PauseCause::GpuMemory, "another program needs the GPU's memory"));
        }
        reasons.extend(state.activity.reasons());
        let is_out_of_traffic = self.traffic.is_exhausted();
        if is_out_of_traffic {
            reasons.push(reason(PauseCause::Traffic, "it has reached its traffic limit (--traffic)"));
        }
        if reasons != state.reasons && !reasons.is_empty() {
            tracing::info!("this node pauses, because {}", describe_reasons(&reasons));
        }
        let since = self.core.paused().map_or_else(wall_clock, |pause| pause.since);
        self.core.maintenance().set_out_of_traffic(is_out_of_traffic);
        if reasons.is_empty() {
            engines::set_allowed(true);
        }
        self.core.pause(scheduled.or(reasons.first().map(|_| Pause { since, until: None })));
        state.reasons = reasons;
    }

    /// Engines that serve end with their models when the node pauses. One that is still starting has no owner yet.
    pub(super) fn cancel_engine_starts(&self) {
        let is_loading = self.core.hosting().is_loading();
        let state = self.state.lock();
        engines::set_allowed(state.reasons.is_empty() || !is_loading);
    }

    pub(crate) fn reasons(&self) -> Vec<PauseReason> {
        self.state.lock().reasons.clone()
    }

    pub(crate) fn machine_status(&self, credit: Vec<JobCredit>) -> MachineStatus {
        let state = self.state.lock();
        MachineStatus {
            pause_reasons: state.reasons.clone(),
            sensor_warnings: [&state.gpu_warnings[..], &state.activity.warnings].concat(),
            stays_awake: state.stays_awake,
            traffic: self.traffic.status(),
            credit,
        }
    }

    /// Why this machine's GPU is left to others now, if it is so.
    #[must_use]
    pub fn gpu_left(&self) -> Option<String> {
        self.state.lock().gpus.values().find_map(Guest::message)
    }

    fn say(&self, message: Option<PauseOverride>) -> anyhow::Result<()> {
        self.data.write_by_hand(message.as_ref())?;
        self.state.lock().by_hand = message;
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
    /// theirs from now on, and ends nothing. Only the traffic limit cannot be overridden.
    ///
    /// # Errors
    /// When that cannot be written down; nothing changes then.
    pub fn resume(&self) -> anyhow::Result<()> {
        self.state.lock().gpus.values_mut().for_each(Guest::come_back);
        self.state.lock().activity.override_present();
        let by_hours = due(self.hours.as_ref(), None, &Local::now());
        self.say(by_hours.map(|pause| PauseOverride::Resumed { until: pause.until }))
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
