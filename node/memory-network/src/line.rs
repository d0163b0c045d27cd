//! A node's connection to the internet, which all its messages share.

use std::time::Duration;
use tokio::time::Instant;

/// A chunk of this length stands for a whole one: it takes a line's time, and hardly any memory.
pub const STAND_IN_LEN_BYTES: usize = 1001;
/// Connections share a line packet by packet, so messages up to this length do not wait behind bulk transfers.
const SHORT_LEN_BYTES: usize = 256 << 10;

/// One direction of a line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Line {
    bytes_per_s: f64,
    /// The times until which it carries all that it was given, and the short messages among that.
    busy: Instant,
    busy_short: Instant,
}

impl Line {
    pub(crate) fn new(mbit_per_s: f64) -> Self {
        Self { bytes_per_s: mbit_per_s * 125e3, busy: Instant::now(), busy_short: Instant::now() }
    }

    /// When `len` bytes that are given to it now are through.
    pub(crate) fn carry(&mut self, len: usize) -> Instant {
        let (now, takes) = (Instant::now(), Duration::from_secs_f64(len as f64 / self.bytes_per_s));
        self.busy = self.busy.max(now) + takes;
        if len > SHORT_LEN_BYTES {
            return self.busy;
        }
        self.busy_short = self.busy_short.max(now) + takes;
        self.busy_short
    }
}
