//! Decides from the sensors whether the machine's owner needs it.

use super::sensors::Sensors;
use super::settings::GuestSettings;
use crate::config::args::OnBattery;
use starling_api::types::machine::{PauseCause, PauseReason};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A reason must be gone for this long before the node resumes, because loading an engine is expensive, and a launcher
/// or a loose plug comes back.
pub(super) const QUIET_TIME: Duration = Duration::from_secs(30);
/// A machine that has been busy for so long may have a desktop that does not report idleness.
const NEVER_IDLE_AFTER: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct OwnerActivity {
    /// The text of each reason, and when it was last seen.
    present: BTreeMap<PauseCause, (String, Instant)>,
    /// The causes that `starling node resume` has overridden. Each counts again once it has been gone.
    overridden: BTreeSet<PauseCause>,
    first_reading: Option<Instant>,
    has_been_idle: bool,
    pub(super) warnings: Vec<String>,
}

impl OwnerActivity {
    /// Takes in a reading, with the `programs` of `--pause-for` that are running.
    pub(super) fn update(
        &mut self,
        settings: &GuestSettings,
        is_volunteer: bool,
        sensors: Sensors,
        programs: &[String],
        now: Instant,
    ) {
        let quiet_time = sensors.quiet_time_s.map_or(QUIET_TIME, Duration::from_secs);
        // `--when-idle` is a quiet time of its own.
        self.present.retain(|cause, (_, seen)| *cause != PauseCause::UserActive && now - *seen < quiet_time);
        let mut note = |cause: PauseCause, text: String| self.present.insert(cause, (text, now));
        if let Some((limit, idle_s)) = settings.when_idle.zip(sensors.idle_s)
            && idle_s < limit.as_secs()
        {
            note(PauseCause::UserActive, "somebody is using the machine (--when-idle)".into());
        }
        if let Some(program) = programs.first() {
            note(PauseCause::Program, format!("the program {program} is running (--pause-for)"));
        }
        let pauses_on_battery = settings.on_battery.map_or(is_volunteer, |choice| choice == OnBattery::Pause);
        if pauses_on_battery && sensors.is_on_battery == Some(true) {
            note(PauseCause::Battery, "the machine is on battery".into());
        }
        self.overridden.retain(|cause| self.present.contains_key(cause));

        self.has_been_idle |= sensors.idle_s > Some(0);
        let is_never_idle = !self.has_been_idle && now - *self.first_reading.get_or_insert(now) >= NEVER_IDLE_AFTER;
        self.warnings.clear();
        if settings.when_idle.is_some() && sensors.idle_s.is_none() {
            self.warnings.push("the idle time is unknown on this system, so --when-idle has no effect".into());
        } else if settings.when_idle.is_some() && is_never_idle {
            self.warnings.push("the desktop has never reported that it is idle, so the node stays paused; some desktops cannot, and need --pause-for instead of --when-idle".into());
        }
        if settings.on_battery == Some(OnBattery::Pause) && sensors.is_on_battery.is_none() {
            self.warnings.push("the system reports no battery, so --on-battery=pause has no effect".into());
        }
    }

    pub(super) fn override_present(&mut self) {
        self.overridden = self.present.keys().copied().collect();
    }

    pub(super) fn reasons(&self) -> impl Iterator<Item = PauseReason> {
        let counted = self.present.iter().filter(|(cause, _)| !self.overridden.contains(cause));
        counted.map(|(cause, (text, _))| PauseReason { cause: *cause, text: text.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volunteer_pauses_on_battery_by_default_and_never_without_a_battery() {
        let pauses = |on_battery, is_volunteer, is_on_battery| {
            let mut activity = OwnerActivity::default();
            let settings = GuestSettings { on_battery, ..GuestSettings::default() };
            activity.update(
                &settings,
                is_volunteer,
                Sensors { is_on_battery, ..Sensors::default() },
                &[],
                Instant::now(),
            );
            activity.reasons().count() == 1
        };
        assert!(pauses(None, true, Some(true)) && pauses(Some(OnBattery::Pause), false, Some(true)));
        assert!(!pauses(None, false, Some(true)) && !pauses(Some(OnBattery::Compute), true, Some(true)));
        assert!(!pauses(None, true, None) && !pauses(None, true, Some(false)));
    }

    #[test]
    fn a_pause_outlasts_its_program_and_an_override_ends_with_it() {
        let start = Instant::now();
        let is_paused = |activity: &mut OwnerActivity, second, runs: bool| {
            let programs = Vec::from_iter(runs.then(|| "game".to_owned()));
            activity.update(
                &GuestSettings::default(),
                true,
                Sensors::default(),
                &programs,
                start + Duration::from_secs(second),
            );
            activity.reasons().count() == 1
        };
        let activity = &mut OwnerActivity::default();
        assert!(is_paused(activity, 0, true) && is_paused(activity, 29, false) && !is_paused(activity, 30, false));
        assert!(is_paused(activity, 40, true));
        activity.override_present();
        assert!(!is_paused(activity, 100, true) && !is_paused(activity, 130, false));
        assert!(is_paused(activity, 140, true));
    }

    #[test]
    fn an_idle_sensor_that_is_missing_or_stuck_is_reported() {
        let settings = GuestSettings { when_idle: Some(Duration::from_secs(180)), ..GuestSettings::default() };
        let start = Instant::now();
        let mut activity = OwnerActivity::default();
        activity.update(&settings, true, Sensors::default(), &[], start);
        assert!(activity.reasons().count() == 0 && activity.warnings[0].contains("unknown"));
        activity.update(
            &settings,
            true,
            Sensors { idle_s: Some(0), ..Sensors::default() },
            &[],
            start + NEVER_IDLE_AFTER,
        );
        assert!(activity.reasons().count() == 1 && activity.warnings[0].contains("never reported"));
    }
}
