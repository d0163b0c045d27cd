//! Steps whose gradient several servers compute.
//!
//! The leader cuts a batch into parts. Invited servers, called contributors, compute some of them, and each sends the
//! sum of its parts' gradients. The leader adds these to its own, and updates and commits as it does alone.
//! [`Team`] decides which servers are asked, and [`PartTable`] which of them computes which part.

mod table;
mod team;

pub use table::{Ability, Pace, PartShape, PartTable, Throughput};
pub use team::{Candidate, Outcome, StepTimes, Team};

use crate::ids::NodeId;
use crate::step::StepMetrics;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What one server did for a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServerShare {
    /// The tokens that it sampled for the step's episodes.
    pub sampled_tokens: u64,
    /// The trained tokens whose gradient it computed.
    pub trained_tokens: u64,
    /// The milliseconds from its first part to its last one.
    pub train_ms: u64,
    /// The milliseconds in which the leader fetched its sum.
    pub transfer_ms: u64,
    /// Why it computed no part, although the job shares its steps.
    pub no_part: Option<NoPart>,
}

/// What the servers did for one step, or for several.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StepShares {
    /// The invited servers; empty if there is only one.
    pub servers: BTreeMap<NodeId, ServerShare>,
    /// The tokens that volunteers sampled.
    pub volunteers_tokens: u64,
    /// Why the leader shares no steps, if it does not.
    pub unshared: Option<Unshared>,
}

impl StepShares {
    /// Adds the tokens of a later step, whose reasons replace the earlier ones.
    pub fn add(&mut self, step: &StepMetrics) {
        if step.servers.is_empty() {
            return;
        }
        for (server, share) in &step.servers {
            let sum = self.servers.entry(*server).or_default();
            sum.sampled_tokens += share.sampled_tokens;
            sum.trained_tokens += share.trained_tokens;
            sum.train_ms += share.train_ms;
            sum.transfer_ms += share.transfer_ms;
            sum.no_part = share.no_part;
        }
        self.volunteers_tokens += step.of_volunteers().unwrap_or_default().given;
        self.unshared = step.unshared;
    }

    /// Each server's percentages of the sampled and of the trained tokens, with the busiest trainer first.
    #[must_use]
    pub fn percentages(&self) -> Vec<(NodeId, [f64; 2], Option<NoPart>)> {
        let sampled = self.volunteers_tokens + self.servers.values().map(|it| it.sampled_tokens).sum::<u64>();
        let trained = self.servers.values().map(|it| it.trained_tokens).sum::<u64>();
        let percent = |part: u64, whole: u64| 100.0 * part as f64 / whole.max(1) as f64;
        let mut servers: Vec<_> = self.servers.iter().collect();
        servers.sort_by_key(|(_, it)| std::cmp::Reverse((it.trained_tokens, it.sampled_tokens)));
        let row = |(server, it): (&NodeId, &ServerShare)| {
            (*server, [percent(it.sampled_tokens, sampled), percent(it.trained_tokens, trained)], it.no_part)
        };
        servers.into_iter().map(row).collect()
    }
}

/// Why a server computed no part of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum NoPart {
    /// The trainers keep up with the episodes.
    NotNeeded,
    /// Its trainer, or the step's adapters, were not ready before the step ended.
    Starting,
    /// It could not have computed and sent a part before the others finished.
    TooSlow,
    /// Its release did not know shared steps. Only steps from before release 0.7.0 have this.
    OlderRelease,
    /// It runs with `--no-shared-steps`.
    OptedOut,
    /// Its device cannot train the job.
    CannotTrain,
    /// It vanished, paused, ran out of memory or took too long, and is asked again after a few steps.
    Failed,
    /// Its sum was not finite or not of its parts, so this leader does not ask it again.
    WrongSum,
    /// A reason that only newer releases know.
    #[serde(other)]
    Newer,
}

impl std::fmt::Display for NoPart {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::NotNeeded => "its help is not needed",
            Self::Starting => "its trainer or the newest adapters were not ready in time",
            Self::TooSlow => "it could not compute and send a part before the others finish",
            Self::OlderRelease => "it ran an older release",
            Self::OptedOut => "it runs with --no-shared-steps",
            Self::CannotTrain => "its device cannot train this job",
            Self::Failed => "it failed in a recent step, and will be asked again",
            Self::WrongSum => "it sent a wrong gradient: check its device with `starling doctor`",
            Self::Newer => "only newer releases know why",
        })
    }
}

/// Why the leader of a job computes every gradient itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Unshared {
    /// The gradient of all weights is too large to send.
    FullFineTuning,
    /// Each minibatch needs the weights that the one before has made.
    Minibatches,
    /// The leader runs with `--no-shared-steps`.
    OptedOut,
    /// A server or the model was of an older release. Only steps from before release 0.7.0 have this.
    OlderNodes,
    /// Sending parts and sums would take longer than it saves.
    ShortSteps,
    /// A reason that only newer releases know.
    #[serde(other)]
    Newer,
}

impl std::fmt::Display for Unshared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::FullFineTuning => "only jobs with LoRA adapters share their steps",
            Self::Minibatches => "a step with several minibatches cannot be shared",
            Self::OptedOut => "the leader runs with --no-shared-steps",
            Self::OlderNodes => "a server or the model was of an older release",
            Self::ShortSteps => "a step takes less than a second, so sharing it would gain nothing",
            Self::Newer => "only newer releases know why",
        })
    }
}
