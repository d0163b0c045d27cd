//! How long a server's reports of progress are believed. Any server can send them without computing anything.

use starling_protocol::wire::Delay;
use std::time::Duration;
use tokio::time::Instant;

/// What each token of the context adds to the wait, once it is reported as computed.
const PER_TOKEN: Duration = Duration::from_secs(1);

/// The wait for one token.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProgressLimit {
    since: Instant,
    base: Duration,
    /// Most tokens that were reported as computed.
    computed: u32,
}

impl ProgressLimit {
    /// A wait that begins now, and lasts `base` if nothing is computed.
    pub(super) fn new(base: Duration) -> Self {
        Self { since: Instant::now(), base, computed: 0 }
    }

    /// Begins the wait for the next token.
    pub(super) fn renew(&mut self) {
        *self = Self::new(self.base);
    }

    /// Takes a report about a context of `context_len` tokens. Returns whether it still counts as progress.
    pub(super) fn believes(&mut self, delay: Delay, context_len: usize) -> bool {
        if let Delay::Prefill { computed } = delay {
            self.computed = self.computed.max(computed.min(u32::try_from(context_len).unwrap_or(u32::MAX)));
        }
        self.waited() < self.base + PER_TOKEN * self.computed
    }

    pub(super) fn computed(&self) -> u32 {
        self.computed
    }

    pub(super) fn waited(&self) -> Duration {
        self.since.elapsed()
    }
}
