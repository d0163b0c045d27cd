//! The pace of one job, and the rule that says when it has stalled. All times are arguments.

use starling_protocol::Timestamp;
use std::collections::VecDeque;
use std::time::Duration;

/// The steps from which the usual time is taken.
pub(super) const STEPS_KEPT: u32 = 32;
/// A stall lasts this many usual steps.
const STALL_STEPS: u32 = 5;
/// A change of leader, or a node's return to its mesh, is over within this time.
const STALL_MIN: Duration = Duration::from_secs(60);
/// The least limit where the usual step says little: while a job loads its model, and while it evaluates.
const LONG_STALL_MIN: Duration = Duration::from_secs(30 * 60);
/// Fewer steps show no pace yet.
const STEPS_MIN: usize = 4;

#[derive(Debug)]
pub(super) struct Pace {
    /// `--stall-after`.
    fixed_limit: Option<Duration>,
    /// The times of the last steps, the oldest first.
    steps: VecDeque<Timestamp>,
    /// Since when this node has watched the job without a break.
    watched_since: Timestamp,
    /// The leader's count of accepted episodes, as last heard since the last step.
    episodes: Option<u64>,
    episodes_grew_at: Option<Timestamp>,
    is_stalled: bool,
}

impl Pace {
    pub(super) fn new(fixed_limit: Option<Duration>, now: Timestamp) -> Self {
        Self {
            fixed_limit,
            steps: VecDeque::new(),
            watched_since: now,
            episodes: None,
            episodes_grew_at: None,
            is_stalled: false,
        }
    }

    /// Notes that this node was suspended until `now`, and may have missed steps.
    pub(super) fn wake(&mut self, now: Timestamp) {
        self.watched_since = now;
    }

    /// Whether steps that this node hears of now may have been committed long ago.
    pub(super) fn is_catching_up(&self, now: Timestamp) -> bool {
        now.since(self.watched_since) < self.limit().min(STALL_MIN)
    }

    pub(super) fn note_step(&mut self, at: Timestamp) {
        if self.steps.len() >= STEPS_KEPT as usize {
            self.steps.pop_front();
        }
        self.steps.push_back(at);
        (self.episodes, self.episodes_grew_at, self.is_stalled) = (None, None, false);
    }

    pub(super) fn note_episodes(&mut self, accepted: u64, now: Timestamp) {
        if self.episodes.replace(accepted).is_some_and(|before| accepted > before) {
            self.episodes_grew_at = Some(now);
        }
    }

    pub(super) fn last_step(&self) -> Option<Timestamp> {
        self.steps.back().copied()
    }

    /// The time for which this node knows of no step.
    pub(super) fn silence(&self, now: Timestamp) -> Duration {
        now.since(self.last_step().unwrap_or(self.watched_since))
    }

    /// The time within which nine of ten steps came. The median would be too short where episodes run ahead, because
    /// steps then come in bursts.
    pub(super) fn usual_step(&self) -> Option<Duration> {
        let pairs = self.steps.iter().zip(self.steps.iter().skip(1));
        let mut times: Vec<Duration> = pairs.map(|(earlier, later)| later.since(*earlier)).collect();
        times.sort_unstable();
        times.get(times.len() * 9 / 10).copied()
    }

    fn limit(&self) -> Duration {
        let least = if self.steps.len() < STEPS_MIN { LONG_STALL_MIN } else { STALL_MIN };
        self.fixed_limit.unwrap_or_else(|| least.max(self.usual_step().unwrap_or_default() * STALL_STEPS))
    }

    /// Whether it is time to ask the leader if episodes still end.
    pub(super) fn is_late(&self, now: Timestamp) -> bool {
        !self.is_stalled && self.silence(now) > self.limit() / 2
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Decides whether a stall has begun. Only a step ends it.
    pub(super) fn judge(&mut self, now: Timestamp) {
        let mut limit = self.limit();
        if self.fixed_limit.is_none() && self.episodes_grew_at.is_some_and(|at| now.since(at) < limit) {
            limit = limit.max(LONG_STALL_MIN);
        }
        self.is_stalled |= self.silence(now) >= limit && !self.is_catching_up(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Timestamp {
        Timestamp(second * 1000)
    }

    /// The seconds from the last of `steps` to the stall. `meanwhile` is called in each of them.
    fn stalls_after(steps: &[u64], meanwhile: impl Fn(&mut Pace, u64, Timestamp)) -> u64 {
        let (mut pace, mut last) = (Pace::new(None, at(0)), 0);
        for seconds in steps {
            last += seconds;
            pace.note_step(at(last));
        }
        let is_stalled = |second: &u64| {
            meanwhile(&mut pace, *second, at(last + second));
            pace.judge(at(last + second));
            pace.is_stalled()
        };
        (0..100_000).find(is_stalled).unwrap()
    }

    #[test]
    fn the_limit_follows_the_usual_step() {
        let limit = |steps: &[u64]| stalls_after(steps, |_, _, _| {});
        assert_eq!([limit(&[]), limit(&[1; 3]), limit(&[1; 4]), limit(&[600; 40])], [1800, 1800, 60, 3000]);
        assert_eq!(limit(&[900, 5, 5, 5].repeat(10)), 4500, "bursts");
        assert_eq!(limit(&[&[20; 20][..], &[30_000, 20]].concat()), 100, "an earlier stall");
    }

    #[test]
    fn episodes_that_still_end_defer_a_stall_but_not_for_ever() {
        let limit = |until: u64| stalls_after(&[1; 9], |pace, second, now| pace.note_episodes(second.min(until), now));
        assert_eq!([limit(0), limit(300), limit(u64::MAX)], [60, 360, 1800]);
    }

    #[test]
    fn a_node_that_wakes_has_a_minute_to_hear_of_steps() {
        let sleeps = |pace: &mut Pace, second, now| {
            if second <= 5000 {
                pace.wake(now);
            }
        };
        assert_eq!(stalls_after(&[1; 9], sleeps), 5060);
    }
}
