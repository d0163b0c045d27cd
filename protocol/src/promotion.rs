//! A served model: it runs no job, and its versions are weights that it adopts from another model or from its own past.

use crate::control::{Applied, ModelState, Reference, Refusal, StepCommitted};
use crate::ids::{Hash, JobId, NodeId, PolicyVersion, Term};
use crate::job::WeightDtype;
use crate::pin::PinnedVersion;
use crate::run::{RunStep, Weights};
use crate::status::ModelStatus;
use crate::time::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The versions whose weights are kept for rollbacks, the current one included.
const KEPT_MAX: usize = 5;
/// The versions that are listed.
pub const LISTED_MAX: usize = 64;

/// Why a served model has got a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PromotionKind {
    /// It had these weights when a job first named it in `serve`.
    First,
    /// They have passed the gate.
    Gate,
    /// An owner has promoted them.
    Owner,
    /// An owner has gone back to them.
    Rollback,
}

/// A score on held-out tasks.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HeldOutScore {
    /// The mean reward by which versions are compared.
    pub mean: f64,
    /// Two scores measure the same if this is equal: it stands for the tasks and the settings of the evaluation.
    pub scoring: Hash,
}

/// A version of a served model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ServedVersion {
    /// Its number in the served model.
    pub version: PolicyVersion,
    /// The time of its promotion.
    pub at: Timestamp,
    /// Why the model has got it.
    pub kind: PromotionKind,
    /// The step that made its weights, if one did.
    pub source: Option<RunStep>,
    /// Null if it was not evaluated.
    pub score: Option<HeldOutScore>,
    /// The number format in which its adapters are merged.
    pub dtype: WeightDtype,
}

/// The history of a served model; empty in any other.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Promotions {
    /// Its newest versions, ascending.
    pub versions: Vec<ServedVersion>,
    /// The weights that a rollback returns to, one after another from the end. The last are the current ones.
    pub kept: Vec<PinnedVersion>,
    /// Whether the gate promotes nothing, because an owner has rolled back and not promoted since.
    pub is_suspended: bool,
}

impl Promotions {
    /// The version that the model serves; `None` unless it is a served model.
    #[must_use]
    pub fn current(&self) -> Option<&ServedVersion> {
        self.versions.last()
    }

    /// The version to which a rollback would return, with its weights.
    #[must_use]
    pub fn previous(&self) -> Option<(&ServedVersion, Weights)> {
        let kept = self.kept.iter().nth_back(1)?;
        Some((self.versions.iter().find(|it| it.version == kept.version)?, kept.into()))
    }

    fn keep(&mut self, current: PinnedVersion) {
        self.kept.retain(|kept| kept.weights != current.weights);
        self.kept.push(current);
        self.kept.drain(..self.kept.len().saturating_sub(KEPT_MAX));
        let is_kept = |it: &ServedVersion| self.kept.iter().any(|kept| kept.version == it.version);
        if let Some(oldest) = self.versions.iter().position(|it| !is_kept(it))
            && self.versions.len() > LISTED_MAX
        {
            self.versions.remove(oldest);
        }
    }
}

/// The entry by which a served model adopts weights. If it has them already, the entry makes no version: it only adds what
/// is known of them, and an owner's ends a suspension.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Promotion {
    /// The version that its author has seen. A rollback in between therefore wins over the gate.
    pub parent: PolicyVersion,
    /// The version after the entry.
    pub served: ServedVersion,
    /// Its weights.
    pub weights: Weights,
    /// The nodes that hold them durably.
    pub holders: Vec<NodeId>,
}

impl Promotion {
    /// The entry that gives `weights` to the model with this `status`. It sets the version of `served`, and has no holders.
    #[must_use]
    pub fn new(status: &ModelStatus, served: ServedVersion, weights: Weights) -> Self {
        let parent = status.version.unwrap_or_default();
        let has_them = status.weights.as_ref() == Some(&weights.weights);
        let version = if has_them { parent } else { status.lineage.next(parent) };
        Self { parent, served: ServedVersion { version, ..served }, weights, holders: Vec::new() }
    }

    /// Whether it changes what the model answers.
    #[must_use]
    pub fn makes_version(&self) -> bool {
        self.served.version != self.parent
    }

    /// The record of the version that it makes in an entry of `term`.
    pub(crate) fn step(&self, term: Term) -> Option<StepCommitted> {
        let versions = (self.parent, self.served.version);
        let step = || StepCommitted::restart(term, versions, &self.weights, self.holders.clone(), self.served.at);
        self.makes_version().then(step)
    }
}

/// Why a served model refuses an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum PromotionError {
    #[error("the model is served to applications, and changes only by `starling model promote` and `rollback`")]
    TakesNoJobs,
    #[error("the model has a job that is not over, whose steps would reach the applications")]
    HasJob,
    #[error("no job has named the model in `serve`")]
    NotServed,
    #[error("the served model has got version {0} meanwhile")]
    Overtaken(PolicyVersion),
    #[error("the entry does not name the weights that it must")]
    OtherWeights,
    #[error("promotion is suspended after a rollback")]
    Suspended,
}

impl ModelState {
    pub(crate) fn apply_promotion(&mut self, log_term: Term, promotion: &Promotion) -> Result<Applied, Refusal> {
        let Promotion { parent, served, weights, .. } = promotion;
        let is_first = served.kind == PromotionKind::First;
        let is_repeated = promotion.makes_version() && self.promotions.versions.contains(served);
        match self.promotions.current() {
            Some(_) if is_first || is_repeated => return Ok(Applied::Already),
            None if !is_first => return Err(PromotionError::NotServed.into()),
            _ => {}
        }
        let step = promotion.step(log_term);
        let is_previous = || self.promotions.previous().is_some_and(|(_, previous)| previous == *weights);
        if *parent != self.version {
            return Err(PromotionError::Overtaken(self.version).into());
        } else if self.running_job().is_some() {
            return Err(PromotionError::HasJob.into());
        } else if step.is_none() != (self.weights.as_ref() == Some(&weights.weights))
            || served.kind == PromotionKind::Rollback && !is_previous()
        {
            return Err(PromotionError::OtherWeights.into());
        } else if step.is_some() && served.kind == PromotionKind::Gate && self.promotions.is_suspended {
            return Err(PromotionError::Suspended.into());
        }
        step.as_ref().map_or(Ok(()), |step| self.check_next_version(log_term, step))?;

        let dtype = if step.is_some() { served.dtype } else { self.dtype() };
        if is_first {
            self.source = self.source().cloned();
            self.file_released_runs();
            self.file_current_run();
        }
        match served.kind {
            PromotionKind::Owner => self.promotions.is_suspended = false,
            PromotionKind::Rollback => {
                self.promotions.is_suspended = true;
                self.promotions.kept.pop();
            }
            PromotionKind::First | PromotionKind::Gate => {}
        }
        if let Some(step) = &step {
            self.move_to(step);
            let base = weights.adapters.as_ref().map(|adapters| adapters.base.clone());
            self.reference = base.map(|weights| Reference { job: JobId::default(), weights, holders: Vec::new() });
        }
        match self.promotions.versions.last_mut().filter(|_| step.is_none()) {
            Some(current) => {
                current.source = served.source.clone().or(current.source.take());
                current.score = served.score.or(current.score);
            }
            None => self.promotions.versions.push(ServedVersion { dtype, ..served.clone() }),
        }
        self.keep_served_weights();
        Ok(Applied::Yes)
    }

    /// Has the history of a served model end with its current version, to which a new branch may have gone back.
    pub(crate) fn keep_served_weights(&mut self) {
        let newest = self.version.steps();
        self.promotions.versions.retain(|it| it.version.steps() <= newest);
        self.promotions.kept.retain(|it| it.version.steps() <= newest);
        if let Some(current) = self.current_version().filter(|_| self.promotions.current().is_some()) {
            self.promotions.keep(current);
        }
    }
}
