//! Keeps the machine awake while the node works on mains power.

use super::sensors::Sensors;
use starling_machine::awake::{BLOCKS_SLEEP_BY_HAND, StayAwake};
use std::time::{Duration, Instant};

/// The request outlasts the work by this time, which bridges the gap between two jobs.
const LINGER: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Wakefulness {
    last_work: Option<Instant>,
    /// A request that has failed is not repeated until the work begins anew.
    request: Option<std::io::Result<StayAwake>>,
}

impl Wakefulness {
    fn is_wanted(&mut self, has_work: bool, is_paused: bool, sensors: Sensors, now: Instant) -> bool {
        self.last_work = has_work.then_some(now).or(self.last_work).filter(|last| !is_paused && now - *last < LINGER);
        let would_disturb = BLOCKS_SLEEP_BY_HAND && sensors.idle_s == Some(0);
        self.last_work.is_some() && sensors.is_on_battery != Some(true) && !would_disturb
    }

    /// Returns whether the machine is being kept awake.
    pub(super) fn update(&mut self, has_work: bool, is_paused: bool, sensors: Sensors) -> bool {
        if !self.is_wanted(has_work, is_paused, sensors, Instant::now()) {
            self.request = None;
            return false;
        }
        self.request.get_or_insert_with(StayAwake::request).as_mut().is_ok_and(StayAwake::is_held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_request_follows_the_work_and_ends_with_a_pause_or_on_battery() {
        let start = Instant::now();
        let mut wakefulness = Wakefulness::default();
        let mut is_wanted = |second, has_work, is_paused, sensors| {
            wakefulness.is_wanted(has_work, is_paused, sensors, start + Duration::from_secs(second))
        };
        let mains = Sensors::default();
        assert!(!is_wanted(0, false, false, mains));
        assert!(is_wanted(1, true, false, mains) && is_wanted(30, false, false, mains));
        assert!(!is_wanted(31, false, false, mains));
        assert!(is_wanted(40, true, false, mains) && !is_wanted(41, true, true, mains));
        assert!(!is_wanted(50, true, false, Sensors { is_on_battery: Some(true), ..mains }));
        assert_eq!(is_wanted(60, true, false, Sensors { idle_s: Some(0), ..mains }), !BLOCKS_SLEEP_BY_HAND);
    }
}
