//! One reading of the machine's battery and input devices.

use serde::Deserialize;
use starling_machine::sensors;

/// A variable that names a JSON file with [`Sensors`], which tests write in place of the system's answers.
const TEST_SENSORS: &str = "STARLING_TEST_SENSORS";

/// `None` means that the system lacks the sensor.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub struct Sensors {
    pub is_on_battery: Option<bool>,
    /// The seconds since the last input.
    pub idle_s: Option<u64>,
    /// Only tests set it, to shorten the wait before a node resumes.
    pub(super) quiet_time_s: Option<u64>,
}

impl Sensors {
    /// Blocks. The idle time is read only if it is needed, because that starts a program on Linux.
    #[must_use]
    pub fn read(needs_idle_time: bool) -> Self {
        if let Some(file) = std::env::var_os(TEST_SENSORS) {
            return serde_json::from_slice(&std::fs::read(file).unwrap_or_default()).unwrap_or_default();
        }
        Self {
            is_on_battery: sensors::is_on_battery(),
            idle_s: needs_idle_time.then(sensors::idle_time).flatten().map(|idle| idle.as_secs()),
            quiet_time_s: None,
        }
    }
}
