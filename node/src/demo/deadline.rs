//! When the demo gives up. A slow or busy machine is no failure, but a mesh that has stopped training is one.

use std::time::Duration;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Pace {
    Fine,
    /// The usual time has just run out. This comes once.
    JustOverdue,
    /// The usual time is over, and no step has come for so long.
    Stalled(Duration),
}

pub(super) struct Deadline {
    usual_time: Duration,
    steps: u64,
    last_step_at: Duration,
    is_overdue: bool,
}

impl Deadline {
    pub(super) fn new(usual_time: Duration) -> Self {
        Self { usual_time, steps: 0, last_step_at: Duration::ZERO, is_overdue: false }
    }

    /// Judges a demo that has made so many `steps` in the `elapsed` time.
    pub(super) fn check(&mut self, elapsed: Duration, steps: u64) -> Pace {
        if steps > self.steps {
            self.steps = steps;
            self.last_step_at = elapsed;
        }
        if elapsed <= self.usual_time {
            return Pace::Fine;
        }
        let silence = elapsed - self.last_step_at;
        // The final evaluation makes no step, and takes as long as several of them.
        if silence > self.usual_time / 2 {
            return Pace::Stalled(silence);
        }
        if std::mem::replace(&mut self.is_overdue, true) { Pace::Fine } else { Pace::JustOverdue }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_demo_continues_and_a_stalled_one_ends() {
        let mut deadline = Deadline::new(Duration::from_secs(290));
        let paces = [(200, 0), (291, 68), (400, 70), (545, 70), (546, 70)]
            .map(|(seconds, steps)| deadline.check(Duration::from_secs(seconds), steps));
        assert_eq!(
            paces,
            [Pace::Fine, Pace::JustOverdue, Pace::Fine, Pace::Fine, Pace::Stalled(Duration::from_secs(146))]
        );
    }
}
