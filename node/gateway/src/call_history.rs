//! What an episode's calls have used of its budget, and which limit they have run into.

use crate::api::ApiError;
use axum::http::StatusCode;
use starling_protocol::episode::{EpisodeBudget, EpisodeEnd};
use std::time::{Duration, Instant};

/// An agent that fails this soon after a completion has failed at it, and did not lose patience with its other calls.
const REACTION_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct CallHistory {
    budget: EpisodeBudget,
    /// Completions that are recorded or running.
    turns: u32,
    /// Tokens of the recorded completions.
    tokens: u32,
    /// The limit that refused a call or cut off a completion, unless another call was accepted since. An agent that
    /// shortens its history after an overflow and goes on has not ended at a limit.
    pub(crate) limit: Option<EpisodeEnd>,
    /// Whether `sampling.max_tokens` has cut off a completion, and no other call was accepted since.
    pub(crate) is_cut_by_job: bool,
    /// The time of the last completion, unless another call was accepted since.
    answered_at: Option<Instant>,
    /// Whether a call has failed through no fault of its own, and no other was accepted since.
    pub(crate) has_mesh_failed: bool,
    /// The tool calls that could not be parsed; `None` until a completion has been offered tools.
    pub(crate) unparsed_calls: Option<usize>,
}

impl CallHistory {
    pub(crate) fn new(budget: EpisodeBudget) -> Self {
        Self { budget, ..Self::default() }
    }

    /// The most tokens that each of so many new completions may have.
    ///
    /// Running completions reserve no tokens. They mostly use far fewer than they may, so a reservation would refuse
    /// parallel calls while the budget is unspent.
    pub(crate) fn allowance(&mut self, completions: u32) -> Result<u32, ApiError> {
        if let Some(max_turns) = self.budget.max_turns
            && self.turns + completions > max_turns
        {
            self.limit = Some(EpisodeEnd::MaxTurns);
            let turn = self.turns + completions;
            let message = format!("the job's `episode.max_turns` is {max_turns}, and this call would be turn {turn}");
            return Err(ApiError::new(StatusCode::BAD_REQUEST, "episode_max_turns", message));
        }
        let Some(max_tokens) = self.budget.max_tokens else { return Ok(u32::MAX) };
        let each = max_tokens.saturating_sub(self.tokens) / completions;
        if each == 0 {
            self.limit = Some(EpisodeEnd::MaxTokens);
            let used = self.tokens;
            let message = format!("the job's `episode.max_tokens` is {max_tokens}, and the episode has sampled {used}");
            return Err(ApiError::new(StatusCode::BAD_REQUEST, "episode_max_tokens", message));
        }
        Ok(each)
    }

    pub(crate) fn note_accepted(&mut self, completions: u32) {
        self.turns += completions;
        self.limit = None;
        self.is_cut_by_job = false;
        self.answered_at = None;
        self.has_mesh_failed = false;
    }

    /// Gives back the turns of an accepted call that failed, or for which the agent stopped waiting.
    pub(crate) fn note_unanswered(&mut self, completions: u32) {
        self.turns -= completions;
        self.has_mesh_failed |= !self.was_just_answered();
    }

    pub(crate) fn was_just_answered(&self) -> bool {
        self.answered_at.is_some_and(|at| at.elapsed() < REACTION_TIME_MAX)
    }

    pub(crate) fn note_completion(&mut self, tokens: usize, cut_by: Option<EpisodeEnd>) {
        self.tokens = self.tokens.saturating_add(u32::try_from(tokens).unwrap_or(u32::MAX));
        self.limit = self.limit.or(cut_by);
        self.answered_at = Some(Instant::now());
    }
}
