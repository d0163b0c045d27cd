//! How time limits grow with the round trip to a peer. Their constants are written for peers nearby.

use std::time::Duration;

/// Every fixed limit allows for a round trip of this length.
const NEAR: Duration = Duration::from_millis(50);
/// A peer can delay its replies as it likes, and must not stretch other nodes' limits without end.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// A call takes one round trip for a new stream, one for its request and one for a lost packet.
const ROUND_TRIPS_OF_A_CALL: u32 = 3;

/// The part of `round_trip` that fixed limits do not allow for.
#[must_use]
pub fn delay(round_trip: Duration) -> Duration {
    round_trip.saturating_sub(NEAR).min(DELAY_MAX)
}

/// The time that a call gets beyond its limit.
#[must_use]
pub fn allowance(round_trip: Duration) -> Duration {
    ROUND_TRIPS_OF_A_CALL * delay(round_trip)
}
