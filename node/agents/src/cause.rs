//! Why an episode was given up.

use crate::limits::Excess;
use crate::report::ReportError;
use starling_protocol::EpisodeId;
pub use starling_protocol::cause::Stderr;
use starling_protocol::cause::{AbortKind, Cause};
use starling_protocol::episode::EpisodeEnd;
use std::time::Duration;

/// Why an episode was given up. The text goes to the host and from there to the users who look at the job.
///
/// `stderr` is the tail of the program's standard error, redacted.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum AbortCause {
    /// The program could not be started. The operator has to correct it.
    #[error("agent `{program}` could not be started: {reason}")]
    Launch {
        program: String,
        /// The system's error.
        reason: String,
    },
    /// The program failed. The agent is at fault.
    #[error("agent exited with {status}{stderr}")]
    Exit {
        /// Exit code or signal, in words.
        status: String,
        /// Tail of its standard error.
        stderr: Stderr,
    },
    /// The program ended well but printed no valid result, or that of another episode. The agent is at fault.
    #[error("agent's result: {reason}{stderr}")]
    Report {
        /// The field, the expected value and the actual one.
        reason: ReportError,
        /// Tail of its standard error.
        stderr: Stderr,
    },
    /// The program itself reports that it failed.
    #[error("agent reported an error: {error}{stderr}")]
    Agent {
        /// The program's message.
        error: String,
        /// Tail of its standard error.
        stderr: Stderr,
    },
    /// The program reports that its environment is away: a simulator, a website, a database.
    #[error("environment unavailable: {error}{stderr}")]
    Environment {
        /// The program's message.
        error: String,
        /// Tail of its standard error.
        stderr: Stderr,
    },
    /// The worker ended, or closed its output, in the middle of the episode. The agent is at fault.
    #[error("agent worker ended during the episode: {status}{stderr}")]
    WorkerGone {
        /// Exit code or signal, in words.
        status: String,
        /// Tail of its standard error.
        stderr: Stderr,
    },
    /// The worker answered for another episode than its own. The agent is at fault.
    #[error("agent worker: field `episode`: expected \"{expected}\", got {got}")]
    WrongEpisode {
        /// The worker's episode.
        expected: EpisodeId,
        /// The episode in its answer.
        got: String,
    },
    /// The episode took longer than its time limit.
    #[error("agent ran past its time limit of {limit:?}{stderr}")]
    TimeLimit {
        limit: Duration,
        /// Tail of its standard error.
        stderr: Stderr,
    },
    /// The episode took longer than this client allows, which is less than its job does.
    #[error("agent ran past this client's `--time-limit` of {limit:?}, which is shorter than the job's")]
    ClientTimeLimit { limit: Duration },
    /// The agent failed after this machine was suspended, which breaks connections and sets off timeouts.
    #[error("the client was suspended during the episode")]
    Suspended,
    /// The episode's processes exceeded a limit and were killed.
    #[error("agent used {excess}{stderr}")]
    Limit {
        /// The resource, its use, and the limit.
        excess: Excess,
        /// Tail of its standard error.
        stderr: Stderr,
    },
    /// The program wrote too much to its standard output.
    #[error("agent wrote more than {limit_bytes} bytes to its standard output in one episode")]
    OutputLimit { limit_bytes: u64 },
    /// The task line cannot be handed to a worker. The task set is at fault.
    #[error("task line: expected one JSON object without line breaks, got {got}")]
    TaskLine {
        /// The kind of the line.
        got: String,
    },
    /// The task's line, which is too long to come with a claim, did not come afterwards. The host is at fault.
    #[error("the task did not arrive: {reason}")]
    LongTask { reason: String },
    /// The episode belongs to a task set that this agent does not take. The host is at fault.
    #[error("task set {set:?} is not among those that this agent takes")]
    ForeignSet { set: String },
    /// The host handed out more episodes than the runner asked for.
    #[error("no free slot: more episodes were handed out than asked for")]
    Surplus,
    /// The lease was lost; another client may run the task now.
    #[error("the lease was revoked")]
    Revoked,
    /// The runner stops.
    #[error("the agent runner is shutting down")]
    Shutdown,
    /// The end was not accepted while the lease was valid, or came when the episode was over.
    #[error("the end was not accepted while the lease was valid: {last_error}")]
    EndRefused {
        /// The host's last error.
        last_error: String,
    },
}

impl AbortCause {
    /// A short name for counters.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Launch { .. } => "launch",
            Self::Exit { .. } => "exit",
            Self::Report { .. } => "report",
            Self::Agent { .. } => "agent",
            Self::Environment { .. } => "environment",
            Self::WorkerGone { .. } => "worker_gone",
            Self::WrongEpisode { .. } => "wrong_episode",
            Self::TimeLimit { .. } | Self::ClientTimeLimit { .. } => "time_limit",
            Self::Suspended => "suspended",
            Self::Limit { .. } => "limit",
            Self::OutputLimit { .. } => "output_limit",
            Self::TaskLine { .. } => "task_line",
            Self::LongTask { .. } => "long_task",
            Self::ForeignSet { .. } => "foreign_set",
            Self::Surplus => "surplus",
            Self::Revoked => "revoked",
            Self::Shutdown => "shutdown",
            Self::EndRefused { .. } => "end_refused",
        }
    }

    /// Whether the next episode in the slot may have to wait: this failure will most likely happen again at once.
    #[must_use]
    pub fn repeats(&self) -> bool {
        self.blames_agent() || matches!(self, Self::Environment { .. })
    }

    /// The cause for people, with standard error apart.
    #[must_use]
    pub fn in_words(&self) -> Cause {
        let mut bare = self.clone();
        let stderr = match &mut bare {
            Self::Exit { stderr, .. }
            | Self::Report { stderr, .. }
            | Self::Agent { stderr, .. }
            | Self::Environment { stderr, .. }
            | Self::WorkerGone { stderr, .. }
            | Self::TimeLimit { stderr, .. }
            | Self::Limit { stderr, .. } => std::mem::take(&mut stderr.0),
            _ => String::new(),
        };
        Cause { reason: bare.to_string(), stderr }
    }

    /// What the leader is told of a failure that is not the agent's.
    #[must_use]
    pub fn outage(&self) -> Option<AbortKind> {
        match self {
            Self::Environment { .. } => Some(AbortKind::Environment),
            Self::ClientTimeLimit { .. } => Some(AbortKind::Client),
            _ => None,
        }
    }

    /// How the agent has failed, if it has: with an error or a timeout.
    pub(crate) fn failure(&self) -> Option<EpisodeEnd> {
        let is_timeout = matches!(self, Self::TimeLimit { .. });
        self.blames_agent().then_some(if is_timeout { EpisodeEnd::Timeout } else { EpisodeEnd::Error })
    }

    /// Whether the program is at fault: then the failure counts against it and its task.
    #[must_use]
    pub fn blames_agent(&self) -> bool {
        matches!(
            self,
            Self::Launch { .. }
                | Self::Exit { .. }
                | Self::Report { .. }
                | Self::Agent { .. }
                | Self::WorkerGone { .. }
                | Self::WrongEpisode { .. }
                | Self::TimeLimit { .. }
                | Self::Limit { .. }
                | Self::OutputLimit { .. }
        )
    }
}
