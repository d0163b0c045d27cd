//! The interface to the host, which hands out episodes and takes their rewards.

use crate::cause::AbortCause;
use crate::program::Program;
use crate::report::EpisodeReport;
use async_trait::async_trait;
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::cause::Cause;
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::secrets::Secrets;
use starling_protocol::{EpisodeId, JobId};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Hands out episodes and takes their ends. The runner calls it from several tasks at once.
#[async_trait]
pub trait EpisodeHost: Send + Sync + 'static {
    /// Asks for up to `want` episodes and renews the leases of `running`: all episodes that were handed out and
    /// not answered yet. `want` is 0 when only the leases are due.
    ///
    /// The runner asks again on its own, so this should not wait for episodes: return those that are there, and say in
    /// [`ClaimOutcome::wait`] why it is less than `want`. Dropping the future is allowed only on shutdown.
    async fn claim(&self, want: usize, running: &[EpisodeId]) -> ClaimOutcome;

    /// The line of an episode that [has a long task](EpisodeStart::has_long_task). The runner renews leases meanwhile,
    /// and drops the future when the episode has to stop.
    ///
    /// # Errors
    /// The reason in words; the runner then calls [`EpisodeHost::abort`].
    async fn long_task(&self, _episode: EpisodeId) -> Result<String, String> {
        Err("this host has no long tasks".into())
    }

    /// Whether the episode's agent waits for a completion now, which does not count against its time limit.
    fn awaits_model(&self, _episode: EpisodeId) -> bool {
        false
    }

    /// Whether a model has answered the episode's agent.
    fn has_completions(&self, _episode: EpisodeId) -> bool {
        false
    }

    /// The time limit that the episode's job sets for all clients.
    fn time_limit(&self, _episode: EpisodeId) -> Option<Duration> {
        None
    }

    /// Takes the secrets that the episode's program is about to get, which must stay out of what the host stores.
    fn keep_out(&self, _episode: EpisodeId, _secrets: Arc<Secrets>) {}

    /// Hears of this `failure` of the agent, an error or a timeout. Returns the end with which the episode counts against
    /// the model; without one, the runner aborts it.
    async fn end_after_failure(&self, _episode: EpisodeId, _failure: EpisodeEnd, _cause: Cause) -> Option<EpisodeEnd> {
        None
    }

    /// Ends an episode. Its reward and every metric are finite as `f32`.
    ///
    /// # Errors
    /// [`EndRefused`]. After [`EndRefused::NotNow`] the runner tries again while the lease is valid, so a repetition of
    /// an end that was accepted must be accepted too. After the last failure it calls [`EpisodeHost::abort`].
    async fn end(&self, episode: EpisodeId, report: EpisodeReport) -> Result<(), EndRefused>;

    /// Gives an episode up; it will not be ended. Also called for a revoked episode, once its program is gone.
    async fn abort(&self, episode: EpisodeId, cause: AbortCause);
}

impl fmt::Debug for dyn EpisodeHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EpisodeHost")
    }
}

/// Why an end was not accepted, in words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndRefused {
    /// The same end may be accepted later.
    #[error("{0}")]
    NotNow(String),
    /// The end will never be accepted: the report does not fit the episode. The agent is at fault.
    #[error("{0}")]
    Never(String),
    /// The episode is over, or leased to another client by now. Nobody is at fault.
    #[error("{0}")]
    Over(String),
}

/// Result of a claim.
#[derive(Clone, Debug, Default)]
pub struct ClaimOutcome {
    /// New episodes, at most as many as were wanted.
    pub episodes: Vec<EpisodeStart>,
    /// Running episodes whose lease is lost: their programs are killed at once.
    pub revoked: Vec<EpisodeId>,
    /// Why there were fewer episodes than wanted, in words.
    pub wait: Option<String>,
    /// True when the leases of the running episodes that are not revoked were renewed; false when their keeper
    /// could not be asked.
    pub renewed: bool,
}

/// Purpose of an episode, as the agent sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpisodePurpose {
    /// Its rollout may be trained on.
    Train,
    /// Its rollout is only scored.
    Eval,
}

impl EpisodePurpose {
    /// `train` or `eval`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Train => "train",
            Self::Eval => "eval",
        }
    }
}

impl fmt::Display for EpisodePurpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl From<&Purpose> for EpisodePurpose {
    fn from(purpose: &Purpose) -> Self {
        match purpose {
            Purpose::Train => Self::Train,
            Purpose::Eval { .. } => Self::Eval,
        }
    }
}

/// An episode to run.
#[derive(Clone)]
pub struct EpisodeStart {
    pub episode: EpisodeId,
    /// Its job, for which workers are started anew.
    pub job: Option<JobId>,
    /// The task's line, a JSON object without line breaks, as it stands in the set.
    pub task_line: String,
    /// Whether the line is still to be asked of the host, as it is too long to come with a claim.
    pub has_long_task: bool,
    /// Base URL of this episode's OpenAI API, with `/v1`.
    pub base_url: String,
    /// The episode's API key.
    pub api_key: String,
    /// Name of the model to call.
    pub model: String,
    /// A seed that differs in every episode.
    pub seed: u64,
    /// A seed that the episodes of a group share.
    pub environment_seed: u32,
    /// The task set's name.
    pub set: String,
    /// The task's id.
    pub task_id: String,
    /// Training or evaluation.
    pub purpose: EpisodePurpose,
    /// How long a lease lasts from its last renewal.
    pub lease_ttl: Duration,
    /// The program that runs the episode, for a runner whose programs come with their episodes.
    pub program: Option<Arc<Program>>,
}

impl EpisodeStart {
    /// An episode from its assignment, with the gateway's address and key.
    #[must_use]
    pub fn from_assignment(assignment: &Assignment, base_url: String, api_key: String) -> Self {
        Self {
            episode: assignment.episode,
            job: Some(assignment.job),
            task_line: assignment.task_line.clone(),
            has_long_task: assignment.has_long_task(),
            base_url,
            api_key,
            model: assignment.model.to_string(),
            seed: assignment.seed,
            environment_seed: assignment.environment_seed(),
            set: assignment.task.set.clone(),
            task_id: assignment.task.id.clone(),
            purpose: (&assignment.purpose).into(),
            lease_ttl: Duration::from_millis(assignment.lease_ttl_ms),
            program: None,
        }
    }
}

impl fmt::Debug for EpisodeStart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The key is left out, so that it never reaches a log.
        f.debug_struct("EpisodeStart")
            .field("episode", &self.episode)
            .field("set", &self.set)
            .field("task_id", &self.task_id)
            .field("purpose", &self.purpose)
            .finish_non_exhaustive()
    }
}
