//! A node's control API, shared by the node that serves it and the commands that call it.
//!
//! [`routes`] declares each route once, with the [`types`] of its request and response. The node's router,
//! [`client::AdminClient`] and the [`openapi`] document all follow from these declarations.

pub mod adapter_base;
pub mod checkpoint;
pub mod client;
pub mod data_dir;
#[doc(hidden)]
pub mod examples;
pub mod openapi;
pub mod output;
pub mod overview;
pub mod points;
pub mod progress;
pub mod replacing;
pub mod routes;
pub mod step_follower;
pub mod step_notices;
pub mod terminal;
pub mod types;
pub mod units;

use serde::Serialize;
use starling_protocol::Timestamp;
use std::fmt;
use std::io::Write;
use std::time::{SystemTime, UNIX_EPOCH};

/// The default name of the byte-level model that the binary carries.
pub const EMBEDDED_MODEL: &str = "starling-byte";

/// Milliseconds since the Unix epoch.
#[must_use]
pub fn wall_clock() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// An error in the user's input: exit code 2.
#[derive(Debug)]
pub struct BadInput(anyhow::Error);

impl BadInput {
    /// Marks an error as the user's.
    pub fn wrap(e: impl Into<anyhow::Error>) -> anyhow::Error {
        anyhow::Error::new(Self(e.into()))
    }

    /// The error that was marked.
    #[must_use]
    pub fn error(&self) -> &anyhow::Error {
        &self.0
    }
}

impl fmt::Display for BadInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#}", self.0)
    }
}

impl std::error::Error for BadInput {}

/// Prints facts: as JSON, or as text for people. A closed pipe is not an error. Control characters in other people's
/// text do nothing to a terminal.
///
/// # Errors
/// Any other failure of standard output.
pub fn print<T: Serialize>(json: bool, facts: &T, text: impl FnOnce() -> String) -> anyhow::Result<()> {
    let out = if json { serde_json::to_string_pretty(facts)? } else { text() };
    match writeln!(std::io::stdout(), "{}", units::harmless(&out)) {
        Err(e) if e.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        r => Ok(r?),
    }
}
