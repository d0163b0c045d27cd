//! What the names of runs and of their versions mean.

use super::{Run, RunStep, Weights};
use crate::checkpoint::{CheckpointKind, PEAK};
use crate::control::ModelState;
use crate::ids::{JobId, PolicyVersion};
use crate::lineage::Lineage;
use crate::pin::{BEST, PinnedVersion};
use crate::status::JobStatus;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The most alternatives that a refusal names.
const NAMED_MAX: usize = 5;

/// The job that `text` means among `jobs`: by its name, or by the id of one of its jobs or a beginning of that. Of several
/// runs with the name, it is the one that runs first, or else the one that was submitted or resumed last. An evaluation has
/// a name only while no run has it.
///
/// # Errors
/// The jobs whose ids begin with `text`, if these are none or several.
pub fn job_named<'a>(
    jobs: impl Iterator<Item = &'a JobStatus> + Clone,
    text: &str,
) -> Result<&'a JobStatus, Vec<&'a JobStatus>> {
    let recency = |job: &&JobStatus| {
        let (is_open, at) = (job.end.is_none(), i128::from(job.resumed_at.0));
        (job.of > 0, is_open, if is_open { -at } else { at })
    };
    let by_id = text.parse().ok().and_then(|id: JobId| jobs.clone().find(|job| job.jobs.contains(&id)));
    if let Some(named) = by_id.or_else(|| jobs.clone().filter(|job| job.name == text).max_by_key(recency)) {
        return Ok(named);
    }
    let fits = |job: &&JobStatus| !text.is_empty() && job.jobs.iter().any(|id| id.to_string().starts_with(text));
    match jobs.filter(fits).collect::<Vec<_>>()[..] {
        [only] => Ok(only),
        ref others => Err(others.to_vec()),
    }
}

/// A version that a user has named.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NamedVersion {
    /// Its number in the chain, or in a branch that has ended.
    pub version: PolicyVersion,
    /// Its place in a run.
    pub step: Option<RunStep>,
    /// `None` if only the record of its step names them, so that nodes may have deleted them.
    pub weights: Option<Weights>,
    /// Whether it is in the model's chain.
    pub is_in_chain: bool,
}

/// Why a name means no version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum VersionError {
    /// The run is unknown or deleted.
    #[error("job {0} is not known to its model")]
    NoRun(JobId),
    /// The name fits nothing.
    #[error("version: expected {expected}, got {got:?}")]
    Unknown {
        /// What would fit, in words.
        expected: String,
        /// The name.
        got: String,
    },
    /// The run has no evaluation.
    #[error("job {0} has no best version, because it has finished no evaluation; give it held-out tasks")]
    NoBest(String),
    /// The run has no peak.
    #[error("job {0} has no peak; a job with rewards keeps one, unless it has `keep_every = 0`")]
    NoPeak(String),
}

impl From<&PinnedVersion> for Weights {
    fn from(pin: &PinnedVersion) -> Self {
        Self { weights: pin.weights.clone(), adapters: pin.adapters.clone() }
    }
}

impl Run<'_> {
    /// The step after which the training reward was highest.
    #[must_use]
    pub fn peak_step(&self) -> Option<u64> {
        let of_kind = |kind| self.checkpoints().filter(move |(_, kept)| kept.kind == kind);
        let peak = of_kind(CheckpointKind::Peak).reduce(|best, next| if next.1.beats(best.1) { next } else { best });
        // In a job's first ten steps, its first weights are the only candidate.
        peak.or_else(|| of_kind(CheckpointKind::Recent).next()).map(|(step, _)| step)
    }

    /// The steps whose weights the model's state names.
    #[must_use]
    pub fn kept_steps(&self) -> BTreeSet<u64> {
        let listed = self.checkpoints().map(|(step, _)| step).chain(self.pins().map(|(_, step)| step));
        let ends = [self.first_step(), self.last_step()].into_iter();
        let is_listed = |step: &u64| self.checkpoints().any(|(other, _)| other == *step);
        listed.chain(ends.filter(|step| !is_listed(step) && self.weights_of(*step).is_some())).collect()
    }

    fn named(&self, step: u64) -> Option<NamedVersion> {
        let (version, weights) = (self.version_of(step)?, self.weights_of(step));
        Some(NamedVersion { version, step: Some(self.at(step)), weights, is_in_chain: !self.is_carried() })
    }

    /// `name` is a step's number, `best` or `peak`.
    fn version_named(&self, name: &str) -> Result<Option<NamedVersion>, VersionError> {
        let job = || self.current_job().spec.name.clone();
        Ok(match name {
            BEST => self.named(self.best_step().ok_or_else(|| VersionError::NoBest(job()))?),
            PEAK => self.named(self.peak_step().ok_or_else(|| VersionError::NoPeak(job()))?),
            _ => name.parse().ok().and_then(|step| self.named(step)),
        })
    }
}

impl ModelState {
    /// The version that `name` means in the run of `job`, or without one in the run that the model serves. A name is a
    /// step's number, `best`, `peak`, a pin, a policy version such as `v57`, or a version that was set aside. Without a name
    /// it is the run's newest version, or what the model serves.
    ///
    /// # Errors
    /// [`VersionError`]
    pub fn version_named(&self, job: Option<JobId>, name: Option<&str>) -> Result<NamedVersion, VersionError> {
        let run = match job {
            Some(job) => Some(self.run(job).filter(Run::trains).ok_or(VersionError::NoRun(job))?),
            None => self.served_step().and_then(|served| self.run(served.job)),
        };
        let name = match (name, job.and(run.as_ref())) {
            (Some(name), _) => name.to_owned(),
            (None, Some(run)) => run.last_step().to_string(),
            (None, None) => return Ok(self.in_chain(self.version, run.as_ref())),
        };
        let lineage = run.as_ref().filter(|_| job.is_some()).map_or(&self.lineage, |run| run.lineage);
        let numbered = self.pins.get(&name).map(|pin| pin.version).or_else(|| policy_version_named(&name, lineage));
        let found = match run.as_ref().filter(|_| job.is_some()) {
            Some(run) => numbered.and_then(|version| run.named(run.step_of(version)?)),
            None => numbered.filter(|it| it.steps() <= self.version.steps()).map(|it| self.in_chain(it, run.as_ref())),
        };
        if let Some(found) = found {
            return Ok(found);
        }
        if let Some(aside) = self.set_aside.iter().find(|aside| aside.name() == name) {
            let weights = Some((&aside.as_pin()).into());
            return Ok(NamedVersion { version: aside.version, step: None, weights, is_in_chain: false });
        }
        let found = match &run {
            Some(run) => run.version_named(&name)?,
            None => (name == "0" && self.version.steps() == 0).then(|| self.in_chain(self.version, None)),
        };
        found.ok_or_else(|| VersionError::Unknown { expected: self.names(run.as_ref(), job.is_some()), got: name })
    }

    /// A version of the chain, with its step in `run` if it has one there.
    fn in_chain(&self, version: PolicyVersion, run: Option<&Run<'_>>) -> NamedVersion {
        let in_run = run.filter(|run| !run.is_carried()).and_then(|run| Some(run.at(run.step_of(version)?)));
        let served = (version == self.version).then(|| self.served_step()).flatten();
        let step = in_run.or(served).or_else(|| self.maker_of(version));
        let current = self.current_version();
        let named = current.iter().chain(self.named_versions()).find(|pin| pin.version == version).map(Weights::from);
        let of_step = || self.run(step.as_ref()?.job)?.weights_of(step.as_ref()?.step);
        let source = || self.source().filter(|_| version.steps() == 0).cloned().map(Weights::from);
        NamedVersion { version, weights: named.or_else(of_step).or_else(source), step, is_in_chain: true }
    }

    /// The names that would mean a version, in words.
    fn names(&self, run: Option<&Run<'_>>, only_own_pins: bool) -> String {
        let steps = run.map(|run| {
            format!("a step of job {} from {} to {}", run.current_job().spec.name, run.first_step(), run.last_step())
        });
        let is_listed =
            |pin: &PinnedVersion| !only_own_pins || run.is_some_and(|run| run.step_of(pin.version).is_some());
        let pins = self.pins.iter().filter(|(_, pin)| is_listed(pin)).map(|(name, _)| name.clone());
        let pins: Vec<_> = pins.chain(self.set_aside.iter().map(|aside| aside.name())).take(NAMED_MAX).collect();
        let pins = (!pins.is_empty()).then(|| format!("a pin such as {}", pins.join(", ")));
        let versions = format!("a policy version from v0 to v{}", self.version);
        steps.into_iter().chain(pins).chain([versions]).collect::<Vec<_>>().join(", or ")
    }
}

/// `name` is `v42`, or `vg1.42` in a later generation.
fn policy_version_named(name: &str, lineage: &Lineage) -> Option<PolicyVersion> {
    let name = name.strip_prefix('v')?;
    let number = PolicyVersion(name.rsplit('.').next()?.parse().ok()?).steps();
    let version = lineage.at(number);
    [version.to_string(), version.0.to_string(), number.to_string()].iter().any(|it| it == name).then_some(version)
}
