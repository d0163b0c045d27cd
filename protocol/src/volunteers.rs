//! Volunteers: the untrusted servers of a job with `strangers = "checked"`.
//!
//! The trainer repeats the [draw](crate::draw) of each of their tokens, and finds its margin. A timeline trains only if
//! its margins are [small](is_refused). That alone protects the model; the leader's [`Pool`] only keeps liars from
//! wasting episodes.

mod excluded;
mod pool;

pub use excluded::{ExcludedCalls, Exclusion};
pub use pool::Pool;

use crate::ids::{JobId, ModelName, NodeId, PolicyVersion};
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The margin that each token may have, in nats. It covers rounding and 8-bit weights.
pub const ALLOWANCE: f32 = 0.05;
/// A timeline is refused once its margins exceed the allowance by so many nats.
pub const REFUSED_ABOVE: f32 = 3.0;
/// Volunteers get no completion of a lower temperature, at which rounding alone would use up the allowance.
pub const TEMPERATURE_MIN: f32 = 0.5;
/// Tokens that a volunteer must pass before it gets a full share of the episodes.
pub const TRIAL_TOKENS: u64 = 1000;
/// One in so many episodes goes to the volunteers on trial.
const TRIAL_ONE_IN: u64 = 10;
/// The same while trials are [accelerated](Volunteers::accelerates_trials).
const ACCELERATED_TRIAL_ONE_IN: u64 = 4;

/// One step of the cumulative sum (CUSUM) of the margins beyond the allowance. NaN stays NaN.
fn cumulate(sum: f32, margin: f32) -> f32 {
    (sum + margin - ALLOWANCE).clamp(0.0, f32::MAX)
}

/// Whether a timeline with these margins, in the order of its tokens, gets no gradient.
#[must_use]
pub fn is_refused(margins: impl IntoIterator<Item = f32>) -> bool {
    let mut sum = 0.0;
    !margins.into_iter().all(|margin| {
        sum = cumulate(sum, margin);
        sum <= REFUSED_ABOVE
    })
}

/// What the trainer found of consecutive tokens of one volunteer in one completion.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenCheck {
    /// The volunteer that sampled them.
    pub server: NodeId,
    /// The margin of each.
    pub margins: Vec<f32>,
    /// Whether the timeline got no gradient, which may be another volunteer's fault.
    pub is_refused: bool,
    /// Whether the trainer had the weights that sampled them. If not, the margins may be due to staleness.
    pub is_conclusive: bool,
    /// Whether the client signed for them in the server's place. They then earn no credit.
    pub is_vouched: bool,
    /// Whether the timeline needed no gradient, and was checked only for the volunteer's trial.
    pub is_check_only: bool,
}

/// The tokens of a volunteer. Those that are neither trained nor refused were in timelines that needed no gradient,
/// as in groups with equal rewards, or that did not fit the trainer's memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Contribution {
    /// Tokens that it generated for episodes that a step consumed.
    pub given: u64,
    /// Tokens that passed the check and trained.
    pub trained: u64,
    /// Tokens in timelines that failed the check.
    pub refused: u64,
}

impl Contribution {
    /// The tokens that neither trained nor were refused.
    #[must_use]
    pub fn not_needed(&self) -> u64 {
        self.given.saturating_sub(self.trained).saturating_sub(self.refused)
    }
}

impl std::ops::AddAssign for Contribution {
    fn add_assign(&mut self, more: Self) {
        self.given = self.given.saturating_add(more.given);
        self.trained = self.trained.saturating_add(more.trained);
        self.refused = self.refused.saturating_add(more.refused);
    }
}

impl std::fmt::Display for Contribution {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { given, trained, refused } = self;
        write!(f, "{given} tokens given, {trained} trained, {refused} refused, {} not needed", self.not_needed())
    }
}

/// A volunteer's tokens in one job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobCredit {
    /// The model that the job trains.
    pub model: ModelName,
    /// The job's id.
    pub job: JobId,
    /// The job's name.
    pub name: String,
    /// The sum of the steps' `metrics.volunteers` for this volunteer.
    pub tokens: Contribution,
}

impl JobCredit {
    /// Adds these tokens to the job's entry in `totals`, or appends one.
    pub fn add_to(self, totals: &mut Vec<Self>) {
        match totals.iter_mut().rfind(|total| total.job == self.job && total.model == self.model) {
            Some(total) => total.tokens += self.tokens,
            None => totals.push(self),
        }
    }
}

/// A volunteer's tokens in consecutive steps of a model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreditPage {
    /// The version that the first of the steps trained. A member that joined late lacks the steps before.
    pub after: PolicyVersion,
    /// The version that the last of the steps made.
    pub until: PolicyVersion,
    /// The jobs in which the volunteer has tokens.
    pub jobs: Vec<JobCredit>,
}

/// What a volunteer did wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// Its margins are too large.
    #[error("its tokens are not those that the model draws; check its device with `starling doctor`")]
    Draw,
    /// A token is outside the vocabulary, follows a stop token, or is marked as forced without a grammar.
    #[error("it sent a token that no engine can have drawn")]
    Token,
    /// Its receipt does not verify, or is for another seed.
    #[error("its receipt is not for the request and its tokens")]
    Receipt,
    /// It named a version that the model does not have.
    #[error("it named a version that the model does not have")]
    Version,
    /// A stream broke or stalled after its first token.
    #[error("it broke off completions that it had begun")]
    Stream,
    /// The agent failed an episode in which it had read the volunteer's tokens, which no step will check.
    #[error("agents keep failing after its completions")]
    Agent,
}

/// The volunteers that clients may ask, as the leader announces them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volunteers {
    /// Those that have passed their trial.
    pub accepted: Vec<NodeId>,
    /// Those that share a small part of the episodes.
    pub on_trial: Vec<NodeId>,
    /// Token ids are below this.
    pub vocab_size: u64,
    /// The job's `staleness_max`.
    pub staleness_max: u32,
    /// For each accepted one, the tokens that a client takes from it in one step while other servers can be had. A liar
    /// computes nothing, so speed alone would give it all the work.
    #[serde(default)]
    pub credit: Vec<u64>,
    /// Whether those on trial get more episodes, because the job needs servers and nobody was caught lately.
    #[serde(default)]
    pub accelerates_trials: bool,
}

impl Volunteers {
    /// The [credit](Volunteers::credit) of `server`, if it has one.
    #[must_use]
    pub fn credit_of(&self, server: NodeId) -> Option<u64> {
        self.credit.get(self.accepted.binary_search(&server).ok()?).copied()
    }

    /// The volunteer on trial that gets the episode with this seed, if any does. It gets all of the episode's completions,
    /// so that a liar spoils few episodes however long they are.
    #[must_use]
    pub fn trial_for(&self, episode_seed: u64) -> Option<NodeId> {
        let one_in = if self.accelerates_trials { ACCELERATED_TRIAL_ONE_IN } else { TRIAL_ONE_IN };
        let nth = (episode_seed / one_in).checked_rem(self.on_trial.len() as u64)?;
        self.on_trial.get(usize::try_from(nth).ok()?).copied().filter(|_| episode_seed.is_multiple_of(one_in))
    }

    /// Whether tokens of `version` could no longer train when the model is at `newest`.
    #[must_use]
    pub fn is_stale(&self, version: PolicyVersion, newest: PolicyVersion) -> bool {
        newest.steps().saturating_sub(version.steps()) > u64::from(self.staleness_max)
    }
}

/// Whether a volunteer gets episodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolunteerState {
    /// It does not serve the model now.
    Away,
    /// It waits for a place among those on trial, or among the accepted ones.
    Waiting,
    /// It shares a small part of the episodes with the others on trial.
    OnTrial,
    /// It gets episodes as an invited server does.
    Accepted,
    /// It gets no episodes for a while.
    Suspended,
}

impl std::fmt::Display for VolunteerState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Away => "away",
            Self::Waiting => "waiting",
            Self::OnTrial => "on trial",
            Self::Accepted => "accepted",
            Self::Suspended => "suspended",
        })
    }
}

/// Why and for how long a volunteer gets no episodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Suspension {
    /// The last thing that it did wrong.
    pub fault: Fault,
    /// When it may begin a new trial, on the leader's clock.
    pub until: Timestamp,
}

/// A volunteer, as the leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolunteerStatus {
    /// The server.
    pub node: NodeId,
    /// Whether it gets episodes.
    pub state: VolunteerState,
    /// Tokens that must still pass the check before its trial ends.
    pub trial_tokens_left: u64,
    /// Null unless it is suspended.
    pub suspension: Option<Suspension>,
    /// Its tokens in the running job, or in the last one.
    pub tokens: Contribution,
}

impl VolunteerStatus {
    /// Its state with the reason, and its tokens, for people.
    #[must_use]
    pub fn describe(&self, now: Timestamp) -> String {
        let Self { state, trial_tokens_left, tokens, .. } = self;
        match (self.suspension, state) {
            (Some(Suspension { fault, until }), _) => {
                format!("suspended for {} min, as {fault}; {tokens}", until.since(now).as_secs().div_ceil(60).max(1))
            }
            (None, VolunteerState::OnTrial) => format!("on trial for {trial_tokens_left} more tokens; {tokens}"),
            (None, _) => format!("{state}; {tokens}"),
        }
    }
}

#[cfg(test)]
mod tests;
