//! Runs agent programs: one subprocess per episode, or long-lived workers that are handed one episode after another.
//!
//! The crate knows no network. An [`EpisodeHost`] hands out the episodes and takes their rewards; the node
//! implements it over its gateway. [`Runner::run`] keeps a number of slots busy with the host's episodes, and
//! owes the host exactly one answer for each episode: an accepted `end`, or one `abort` with a cause.
//!
//! An agent program can only harm its own episode. It runs in its own process group or job object, with a clean environment, a
//! scratch folder, bounded output, and limits on the resources of its processes together; if asked, in a [`Sandbox`].
//! Processes that it leaves behind is killed when the episode ends, when the runner stops, and when the node itself is
//! killed with -9.
//!
//! A deployed program comes with its episodes, as a [`Program`] from a bundle's files ([`archive`]).
//!
//! `docs/training/agents.md` describes a program's input and output.

pub mod archive;
mod bubblewrap;
mod capacity;
mod cause;
mod config;
mod environment;
mod host;
mod interpreter;
mod launch;
mod limits;
mod lines;
mod loopback_proxy;
mod packages;
mod per_episode;
mod process;
mod program;
mod report;
mod runner;
mod sandbox;
mod scratch;
mod secret_files;
mod secrets;
mod slot;
mod stats;
mod streak;
mod words;
mod worker;

pub use cause::{AbortCause, Stderr};
pub use config::{AgentMode, ConfigError, RunnerConfig};
pub use host::{ClaimOutcome, EndRefused, EpisodeHost, EpisodePurpose, EpisodeStart};
pub use limits::{Excess, Limits, Resource};
pub use packages::install_packages;
pub use program::{AGENT_FILE, Program};
pub use report::{EpisodeReport, ReportError};
pub use runner::{RunError, Runner};
pub use sandbox::{ModelApi, Network, Sandbox};
pub use scratch::remove_leftovers;
pub use secret_files::SecretFiles;
pub use secrets::{Secret, Secrets};
pub use stats::RunnerStats;
pub use words::command_words;
