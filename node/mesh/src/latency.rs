//! The measured round trip to one peer.

use starling_transport::distance;
use std::time::Duration;
use tokio::time::Instant;

/// The shortest round trip is remembered for one to two of these periods. A shorter memory would take the queue of a
/// long upload for the path's own length, and without forgetting, a longer route would seem congested for ever.
const PERIOD: Duration = Duration::from_mins(30);

#[derive(Debug, Default)]
pub(crate) struct Latency {
    /// The newest two samples.
    newest: [Option<Duration>; 2],
    /// The shortest sample of this period and of the one before.
    shortest: [Option<Duration>; 2],
    period_began: Option<Instant>,
}

impl Latency {
    /// Takes a sample. Returns whether it differs so much from the last one that another should follow at once.
    pub(crate) fn note(&mut self, sample: Duration, now: Instant) -> bool {
        if now.saturating_duration_since(*self.period_began.get_or_insert(now)) >= PERIOD {
            (self.shortest, self.period_began) = ([None, self.shortest[0]], Some(now));
        }
        self.shortest[0] = Some(self.shortest[0].map_or(sample, |shortest| shortest.min(sample)));
        let last = self.newest[0].unwrap_or_default();
        self.newest = [Some(sample), self.newest[0]];
        !distance::delay(sample).is_zero() && sample > last + last / 2
    }

    /// The round trip with the present queues. One late reply, as after a lost packet, does not count.
    pub(crate) fn round_trip(&self) -> Duration {
        self.newest.into_iter().flatten().min().unwrap_or_default()
    }

    /// The round trip without queues.
    pub(crate) fn shortest(&self) -> Duration {
        self.shortest.into_iter().flatten().min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn a_longer_round_trip_counts_once_it_is_confirmed() {
        let (mut latency, now) = (Latency::default(), Instant::now());
        let mut note = |millis| (latency.note(ms(millis), now), latency.round_trip());
        assert_eq!(note(20), (false, ms(20)));
        assert_eq!(note(5000), (true, ms(20)));
        assert_eq!(note(21), (false, ms(21)));
        assert_eq!(note(600), (true, ms(21)));
        assert_eq!(note(620), (false, ms(600)));
    }

    #[test]
    fn the_shortest_round_trip_of_a_former_route_is_forgotten() {
        let (mut latency, now) = (Latency::default(), Instant::now());
        for (periods, millis, shortest) in [(0, 20, 20), (1, 300, 20), (2, 300, 300)] {
            latency.note(ms(millis), now + periods * PERIOD);
            assert_eq!(latency.shortest(), ms(shortest));
        }
    }
}
