//! Finds the number of episodes to run at once, if the user sets none: it grows while more episodes end and the machine
//! has room.
//!
//! An agent's speed may be limited by this machine or by the servers of its model, and both change as others come and
//! go. So the number is found by trial, as TCP does with its window: doubled until that brings too little, then raised
//! in steps of a quarter.

use starling_machine::system::CpuLoad;
use starling_machine::{Memory, memory};
use std::time::Duration;

/// How often the machine's free memory and processors are read.
pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Shortest trial of a number.
const TRIED_FOR: Duration = Duration::from_secs(4);
/// Share of the expected gain that a larger number must bring to be kept.
const GAIN_MIN: f64 = 0.25;
/// Number of trials that pass before the next attempt, after a larger number brought too little.
const SETTLED_TRIES: u32 = 8;
/// Below this share of free memory the number falls.
const MEMORY_MIN: f64 = 0.08;
/// The number grows only above this share of free memory and idle processors.
const ROOM_TO_GROW: f64 = 0.25;

/// Free resources of the machine, as shares.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Room {
    /// Processor time since the last reading that was idle, or used by compute threads alone, which give way.
    pub(crate) processors: f64,
    pub(crate) memory: f64,
}

/// The number of episodes to run at once, and the trial of a new number.
#[derive(Clone, Debug)]
pub(crate) struct Capacity {
    now: usize,
    max: usize,
    /// The former number with its episodes a second, which the present number has to beat.
    before: Option<(usize, f64)>,
    /// Episodes that ended at the present number, and the time since it was set.
    ended: u64,
    lasted: Duration,
    /// Trials left before the next attempt.
    settled: u32,
    doubles: bool,
}

impl Capacity {
    /// Starts with `slots`, and grows up to `max`.
    pub(crate) fn new(slots: usize, max: usize) -> Self {
        Self { now: slots, max, before: None, ended: 0, lasted: Duration::ZERO, settled: 0, doubles: true }
    }

    /// Number of episodes that may run.
    pub(crate) fn slots(&self) -> usize {
        self.now
    }

    /// Counts an episode that ended with a result.
    pub(crate) fn note_ended(&mut self) {
        self.ended += 1;
    }

    /// Adjusts the number; `after` is the time since the last call. `busy`: all slots are in use.
    pub(crate) fn look(&mut self, after: Duration, room: Room, busy: bool) {
        self.lasted += after;
        if room.memory < MEMORY_MIN {
            (self.before, self.doubles) = (None, false);
            self.settle_on((self.now * 3 / 4).max(1));
            return;
        }
        // The first episodes to end ran partly at the former number.
        let tried = self.ended >= 2 * self.now as u64 && self.lasted >= TRIED_FOR;
        if !tried {
            return;
        }
        let rate = self.ended as f64 / self.lasted.as_secs_f64();
        if let Some((slots, rate_before)) = self.before.take() {
            let hoped = self.now as f64 / slots as f64 - 1.0;
            if rate < rate_before * (1.0 + GAIN_MIN * hoped) {
                self.doubles = false;
                self.settle_on(slots);
                return;
            }
        }
        self.settled = self.settled.saturating_sub(1);
        let grows = busy && self.settled == 0 && self.now < self.max;
        if grows && room.memory.min(room.processors) > ROOM_TO_GROW {
            self.before = Some((self.now, rate));
            let more = if self.doubles { self.now } else { self.now.div_ceil(4) };
            self.now = (self.now + more).min(self.max);
        }
        (self.ended, self.lasted) = (0, Duration::ZERO);
    }

    fn settle_on(&mut self, slots: usize) {
        (self.now, self.settled) = (slots, SETTLED_TRIES);
        (self.ended, self.lasted) = (0, Duration::ZERO);
    }
}

/// Reads this machine's load.
#[derive(Debug, Default)]
pub(crate) struct Machine {
    load: CpuLoad,
}

impl Machine {
    pub(crate) fn look(&mut self) -> Room {
        let processors = self.load.free_share();
        let Memory { total_bytes, free_bytes } = memory();
        let memory = if total_bytes == 0 { 1.0 } else { free_bytes as f64 / total_bytes as f64 };
        Room { processors, memory }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FREE: Room = Room { processors: 0.9, memory: 0.9 };

    /// An hour in which episodes take 10 s, or longer where more than `served` of them share the servers.
    fn after_an_hour(capacity: &mut Capacity, served: usize, room: Room) -> usize {
        let mut owed = 0.0;
        for _ in 0..1800 {
            owed += capacity.slots().min(served) as f64 / 10.0 * LOOK_EVERY.as_secs_f64();
            while owed >= 1.0 {
                capacity.note_ended();
                owed -= 1.0;
            }
            capacity.look(LOOK_EVERY, room, true);
        }
        capacity.slots()
    }

    #[test]
    fn it_grows_while_that_brings_more_and_follows_what_changes() {
        let mut capacity = Capacity::new(4, 256);
        let many = after_an_hour(&mut capacity, 24, FREE);
        assert!((24..=40).contains(&many), "{many}");
        let more = after_an_hour(&mut capacity, 100, FREE);
        assert!((90..=160).contains(&more), "{more}");
        assert_eq!(after_an_hour(&mut Capacity::new(4, 10), 100, FREE), 10);
    }

    #[test]
    fn a_machine_without_memory_runs_fewer() {
        let mut capacity = Capacity::new(64, 256);
        let full = Room { processors: 0.9, memory: 0.05 };
        capacity.look(LOOK_EVERY, full, true);
        assert_eq!(capacity.slots(), 48);
        assert_eq!(after_an_hour(&mut capacity, 100, full), 1);
        let busy = Room { processors: 0.1, memory: 0.9 };
        assert_eq!(
            after_an_hour(&mut Capacity::new(4, 256), 100, busy),
            4,
            "nor does one that has no processor left run more"
        );
    }

    #[test]
    fn nothing_grows_while_slots_are_free() {
        let mut capacity = Capacity::new(4, 256);
        (0..100).for_each(|_| capacity.note_ended());
        capacity.look(Duration::from_secs(60), FREE, false);
        assert_eq!(capacity.slots(), 4);
    }
}
