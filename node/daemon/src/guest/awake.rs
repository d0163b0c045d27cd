//! Keeps the machine awake while the node works on mains power.

use super::sensors::Sensors;
use starling_machine::awake::{BLOCKS_SLEEP_BY_HAND, StayAwake};
use std::time::{Duration, Instant};

/// The request outlasts the work by this time, which bridges the gap between two jobs.
const LINGER: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Wakefulness {
    last_work: Option<Instant>,
    system: Request,
    desktop: Request,
}

/// A request that has failed is not repeated until the work begins anew.
#[derive(Debug, Default)]
struct Request(Option<std::io::Result<StayAwake>>);

impl Request {
    /// Makes or ends the request, and returns whether it is held.
    fn follow(&mut self, is_wanted: bool, make: fn() -> std::io::Result<StayAwake>) -> bool {
        self.0.take_if(|_| !is_wanted);
        is_wanted && self.0.get_or_insert_with(make).as_mut().is_ok_and(StayAwake::is_held)
    }
}

impl Wakefulness {
    fn is_wanted(&mut self, has_work: bool, is_paused: bool, sensors: Sensors, now: Instant) -> bool {
        self.last_work = has_work.then_some(now).or(self.last_work).filter(|last| !is_paused && now - *last < LINGER);
        self.last_work.is_some() && sensors.is_on_battery != Some(true)
    }

    /// Returns whether the machine is being kept awake.
    pub(super) fn update(&mut self, has_work: bool, is_paused: bool, sensors: Sensors) -> bool {
        let is_wanted = self.is_wanted(has_work, is_paused, sensors, Instant::now());
        let by_desktop = self.desktop.follow(is_wanted, StayAwake::request_of_desktop);
        self.system.follow(is_wanted && !would_disturb(sensors), StayAwake::request) || by_desktop
    }
}

/// Whether a request to the system would keep a user who is at the machine from putting it to sleep.
fn would_disturb(sensors: Sensors) -> bool {
    BLOCKS_SLEEP_BY_HAND && sensors.idle_s == Some(0)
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
        let in_use = Sensors { idle_s: Some(0), ..mains };
        assert_eq!((is_wanted(60, true, false, in_use), would_disturb(in_use)), (true, BLOCKS_SLEEP_BY_HAND));
    }
}
