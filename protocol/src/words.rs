//! Numbers and times as people write them.

use std::time::Duration;

/// Work that has gone on for less says little of its pace.
const TELLING: Duration = Duration::from_secs(2);

/// Whether a sentence quotes the output of agents and judges, which not every reader may see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quotes {
    /// The sentence has them.
    Shown,
    /// The sentence leaves them out.
    Hidden,
}

impl Quotes {
    /// `quote` behind a colon, for the end of a sentence; empty if quotes are hidden.
    #[must_use]
    pub fn after_colon(self, quote: &str) -> String {
        match self {
            Self::Shown => format!(": {quote}"),
            Self::Hidden => String::new(),
        }
    }
}

/// `1 episode`, `2 episodes`, `3 copies`: a number with what it counts.
///
/// ```
/// use starling_protocol::words::count;
/// assert_eq!([count(1, "episode"), count(0, "episode")], ["1 episode", "0 episodes"]);
/// assert_eq!([count(1, "copy"), count(2, "copy"), count(2, "crash")], ["1 copy", "2 copies", "2 crashes"]);
/// ```
#[must_use]
pub fn count(number: impl TryInto<u64>, one: &str) -> String {
    let number = number.try_into().unwrap_or(u64::MAX);
    match (number, one.strip_suffix('y')) {
        (1, _) => format!("1 {one}"),
        (_, Some(stem)) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{number} {stem}ies"),
        _ if one.ends_with("sh") => format!("{number} {one}es"),
        _ => format!("{number} {one}s"),
    }
}

/// The number with as few digits as tell it from the other ones of its kind: an `f32` that becomes an `f64` shows digits that
/// nobody wrote.
///
/// ```
/// use starling_protocol::words::shortest;
/// assert_eq!(f64::from(0.2_f32).to_string(), "0.20000000298023224");
/// assert_eq!(shortest(0.2).to_string(), "0.2");
/// ```
#[must_use]
pub fn shortest(number: f32) -> f64 {
    number.to_string().parse().unwrap_or(f64::from(number))
}

/// The time that the rest of some work takes if it goes on as it did: `done` of `of`, for `elapsed`. `None` as long as
/// nobody can say.
#[must_use]
pub fn time_left(done: u64, of: u64, elapsed: Duration) -> Option<Duration> {
    if done == 0 || elapsed < TELLING {
        return None;
    }
    let parts = u128::from(of.saturating_sub(done));
    let millis = elapsed.as_millis().saturating_mul(parts) / u128::from(done);
    Some(Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX)))
}

/// [`time_left`] behind a comma, for the end of a phrase; empty as long as nobody can say.
///
/// ```
/// use starling_protocol::words::and_time_left;
/// use std::time::Duration;
/// assert_eq!(and_time_left(1, 4, Duration::from_secs(15)), ", about 45 s left");
/// assert_eq!(and_time_left(0, 4, Duration::from_secs(15)), "");
/// ```
#[must_use]
pub fn and_time_left(done: u64, of: u64, elapsed: Duration) -> String {
    let Some(left) = time_left(done, of, elapsed) else { return String::new() };
    let seconds = left.as_secs();
    let left = match seconds {
        0..100 => format!("{} s", seconds.max(1)),
        100..6000 => format!("{} min", (seconds + 30) / 60),
        _ => format!("{} h", (seconds + 1800) / 3600),
    };
    format!(", about {left} left")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_takes_as_long_as_the_pace_so_far_says() {
        let left = |done, of, seconds| and_time_left(done, of, Duration::from_secs(seconds));
        assert_eq!(left(1, 100, 1), "", "after a second nobody can say");
        assert_eq!(left(50, 100, 99), ", about 99 s left");
        assert_eq!(left(50, 100, 150), ", about 3 min left");
        assert_eq!(left(1, 100, 600), ", about 17 h left");
        assert_eq!(left(100, 100, 600), ", about 1 s left");
    }
}
