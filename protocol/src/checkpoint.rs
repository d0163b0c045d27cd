//! Versions that a model keeps without being asked to pin them, so that a run can go back.

use crate::control::{JobState, ModelState, StepMetrics};
use crate::ids::PolicyVersion;
use crate::manifest::Manifest;
use crate::pin::PinnedVersion;
use crate::run::Weights;
use crate::statistics::mean;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The name of the version after which the training reward was highest, unless a pin has that name.
pub const PEAK: &str = "peak";
/// A version is judged by the rewards of so many steps after it. That is more than the highest staleness, so a collapsed
/// version cannot be judged by its predecessors' episodes alone.
const WINDOW: u64 = 10;
/// The most versions that a run keeps for `keep_every`. The oldest one makes room.
pub const PERIODIC_MAX: usize = 8;

/// Why a version is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CheckpointKind {
    /// The job's `keep_every` asks for it, with its optimizer state.
    Periodic,
    /// The steps after it may yet make it the peak.
    Recent,
    /// The ten steps after it had the run's highest training reward.
    Peak,
    /// The run began with it.
    Base,
    /// It has the run's best held-out score.
    Best,
    /// It is the run's newest.
    Last,
}

/// A version that is kept.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Why it is kept.
    pub kind: CheckpointKind,
    /// The version with its weights.
    pub weights: PinnedVersion,
    /// The newest optimizer state at that time, with its own version.
    pub optimizer_state: Option<(PolicyVersion, Manifest)>,
    /// The mean rewards of the steps after it.
    pub(crate) rewards: Vec<f64>,
}

impl Checkpoint {
    pub(crate) fn new(kind: CheckpointKind, version: PolicyVersion, Weights { weights, adapters }: Weights) -> Self {
        let weights = PinnedVersion { version, weights, adapters, pinned_by: None };
        Self { kind, weights, optimizer_state: None, rewards: Vec::new() }
    }

    /// Whether it takes the place of `peak`. After fewer steps than a window, it takes none.
    pub(crate) fn beats(&self, peak: &Self) -> bool {
        self.rewards.len() as u64 >= WINDOW && mean(&self.rewards) > mean(&peak.rewards)
    }

    /// The manifests whose chunks must not get lost.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        self.weights.manifests().chain(self.optimizer_state.iter().map(|(_, state)| state))
    }
}

impl ModelState {
    /// The checkpoint that the running `job` must take of the current version before its next step.
    #[must_use]
    pub fn due_checkpoint(&self, job: &JobState) -> Option<CheckpointKind> {
        let lacks = |kind| !self.checkpoints.iter().any(|it| it.kind == kind && it.weights.version == self.version);
        let is_periodic = job.steps > 0 && job.run_steps().is_multiple_of(job.spec.keep_every.unwrap_or(0));
        if is_periodic && lacks(CheckpointKind::Periodic) {
            return Some(CheckpointKind::Periodic);
        }
        let seeks_peak = job.spec.keeps_state() && !job.spec.supervised && job.spec.keep_every != Some(0);
        let is_judging = self.checkpoints.iter().any(|kept| kept.kind == CheckpointKind::Recent);
        let begins_window = job.steps < job.spec.steps && job.steps.is_multiple_of(WINDOW);
        (seeks_peak && begins_window && !is_judging).then_some(CheckpointKind::Recent)
    }

    /// Keeps the current version if that is due, and returns whether it was.
    pub(crate) fn keep_checkpoint(&mut self, version: PolicyVersion, kind: CheckpointKind) -> bool {
        let is_due =
            version == self.version && self.running_job().and_then(|job| self.due_checkpoint(job)) == Some(kind);
        let Some(weights) = self.current_version().filter(|_| is_due) else { return false };
        let optimizer_state = self.optimizer_state.clone().filter(|_| kind == CheckpointKind::Periodic);
        self.checkpoints.push(Checkpoint { kind, weights, optimizer_state, rewards: Vec::new() });
        if self.checkpoints.iter().filter(|kept| kept.kind == kind).count() > PERIODIC_MAX {
            self.take_checkpoint(kind);
        }
        true
    }

    /// Counts a committed step towards the version that is being judged.
    pub(crate) fn judge_checkpoint(&mut self, step: &StepMetrics) {
        let Some(recent) = self.checkpoints.iter_mut().find(|kept| kept.kind == CheckpointKind::Recent) else { return };
        if !step.reward.is_empty() {
            recent.rewards.push(step.reward.values().sum::<f64>() / step.reward.len() as f64);
        }
        if recent.rewards.len() as u64 >= WINDOW {
            self.settle_peak();
        }
    }

    /// Makes the judged version the peak, or lets it go.
    pub(crate) fn settle_peak(&mut self) {
        let Some(recent) = self.take_checkpoint(CheckpointKind::Recent).filter(|it| !it.rewards.is_empty()) else {
            return;
        };
        let run_steps = self.last_trained_job().map_or(0, JobState::run_steps);
        let run_start = self.version.steps().saturating_sub(run_steps);
        let former = self.take_checkpoint(CheckpointKind::Peak);
        // Since release 0.7.0, the peaks of earlier runs are among their results.
        let is_own = |peak: &Checkpoint| peak.weights.version.steps() >= run_start || !self.results.is_empty();
        let former = former.filter(|peak| is_own(peak) && !recent.beats(peak));
        self.checkpoints.push(former.unwrap_or(Checkpoint { kind: CheckpointKind::Peak, ..recent }));
    }

    /// Removes the oldest checkpoint of this kind.
    fn take_checkpoint(&mut self, kind: CheckpointKind) -> Option<Checkpoint> {
        let oldest = self.checkpoints.iter().position(|kept| kept.kind == kind)?;
        Some(self.checkpoints.remove(oldest))
    }
}
