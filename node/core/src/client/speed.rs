//! The speed of a server, from the tokens that this node's own streams get. No server's claim counts.

use std::time::Duration;
use tokio::time::Instant;

/// Time constant, in seconds of use, after which measurements fade.
const MEMORY_S: f64 = 3.0;
/// A forward pass has a fixed cost, taken to be that of so many sequences. An error here is corrected by the next
/// measurements, at the new load.
const FIXED_COST: f64 = 4.0;
/// A server without any token is taken for a slow one after so many seconds.
const SILENT_S: f64 = 1.0;
/// An unused server is measured anew after the time of so many of its tokens, within these bounds in seconds.
const FORGOTTEN_AFTER: (f64, f64, f64) = (100.0, 2.0, 30.0);

/// Sums over the recent time in which the server had streams.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Speed {
    /// The number of streams that this node has open there now.
    pub(super) open: u32,
    busy_s: f64,
    stream_s: f64,
    tokens: f64,
    idle_s: f64,
    updated: Option<Instant>,
}

impl Speed {
    /// An idle server that has sent so many tokens in one second, on one stream.
    #[cfg(test)]
    pub(super) fn of_one_stream(tokens: u32) -> Self {
        Self { busy_s: 1.0, stream_s: 1.0, tokens: f64::from(tokens), ..Self::default() }
    }

    /// Brings the sums up to `now`. It must precede every change of `open`.
    pub(super) fn advance(&mut self, now: Instant) {
        let passed = self.updated.replace(now).map_or(Duration::ZERO, |then| now - then).as_secs_f64();
        if self.open > 0 {
            let kept = libm::exp(-passed / MEMORY_S);
            let added = MEMORY_S * (1.0 - kept);
            self.busy_s = self.busy_s * kept + added;
            self.stream_s = self.stream_s * kept + added * f64::from(self.open);
            self.tokens *= kept;
            self.idle_s = 0.0;
        } else {
            self.idle_s += passed;
        }
    }

    /// Whether the server should get a stream so that it is measured.
    pub(super) fn is_unknown(&self) -> bool {
        let (tokens, least, most) = FORGOTTEN_AFTER;
        self.per_token(1).is_none_or(|time| self.open == 0 && self.idle_s > (tokens * time).clamp(least, most))
    }

    /// Lets the coming measurements outweigh the old ones.
    pub(super) fn fade(&mut self) {
        for sum in [&mut self.busy_s, &mut self.stream_s, &mut self.tokens] {
            *sum /= 16.0;
        }
    }

    /// Makes a server unmeasured again if only its silence was measured.
    pub(super) fn excuse_silence(&mut self, now: Instant) {
        if self.tokens < 1.0 {
            *self = Self { open: self.open, updated: Some(now), ..Self::default() };
        }
    }

    pub(super) fn note_tokens(&mut self, now: Instant, count: usize) {
        self.advance(now);
        // The first tokens after a hold took an unknown time.
        if self.busy_s > 0.0 {
            self.tokens += count as f64;
        }
    }

    /// The seconds that a token is expected to take with so many streams; `None` if the server is not measured.
    pub(super) fn per_token(&self, streams: u32) -> Option<f64> {
        let is_measured = self.busy_s > 0.0 && (self.tokens > 0.0 || self.busy_s >= SILENT_S);
        is_measured.then(|| {
            let load = (f64::from(streams) + FIXED_COST) / (self.stream_s / self.busy_s + FIXED_COST);
            load * self.stream_s / self.tokens.max(1e-3)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_load_and_silence_and_is_forgotten_when_unused() {
        let (start, mut speed) = (Instant::now(), Speed { open: 4, ..Speed::default() });
        let at = |ms| start + Duration::from_millis(ms);
        speed.advance(start);
        assert_eq!(speed.per_token(4), None);
        (1..=500).for_each(|pass| speed.note_tokens(at(20 * pass), 4));
        assert_eq!([4, 12].map(|streams| format!("{:.3}", speed.per_token(streams).unwrap())), ["0.020", "0.040"]);
        speed.advance(at(13_000));
        assert!(speed.per_token(4) > Some(0.05));
        speed.open = 0;
        speed.advance(at(30_000));
        assert!(speed.is_unknown());
    }
}
