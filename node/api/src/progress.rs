//! Signs of life of long work, on standard error.

use crate::terminal::{Passing, Terminal};
use starling_protocol::words::and_time_left;
use std::time::{Duration, Instant};

/// Work that ends sooner needs no word.
const SILENT_FOR: Duration = Duration::from_secs(3);
/// How often a line is printed where none can be overwritten.
const REPEAT_EVERY: Duration = Duration::from_secs(10);

/// Tells how far some work is: in one line that changes, or every ten seconds in a file.
#[derive(Debug)]
pub struct Progress {
    out: Terminal,
    passing: Passing,
    since: Instant,
    reported: Option<Instant>,
}

impl Default for Progress {
    fn default() -> Self {
        Self { out: Terminal::of_stderr(), passing: Passing::default(), since: Instant::now(), reported: None }
    }
}

impl Progress {
    /// Says what happens now.
    pub fn say(&mut self, what: &str) {
        let now = Instant::now();
        if now.duration_since(self.since) < SILENT_FOR {
            return;
        }
        if self.out.rewrites {
            self.passing.show(self.out, what);
        } else if self.reported.is_none_or(|reported| now.duration_since(reported) >= REPEAT_EVERY) {
            eprintln!("{what}");
            self.reported = Some(now);
        }
    }

    /// Says how much of the work is done, and how long the rest takes.
    pub fn say_part(&mut self, work: &str, done: usize, of: usize) {
        let left = and_time_left(done as u64, of as u64, self.since.elapsed());
        self.say(&format!("{work}: {done} of {of}{left}"));
    }
}
