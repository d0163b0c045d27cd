//! Jobs that resume others, on the same model or on a copy of it.

use crate::control::{JobEnd, JobState, ModelFiles, ModelState, Reference};
use crate::ids::{JobId, ModelName, PolicyVersion};
use crate::job::JobSpec;
use crate::manifest::{DeltaManifest, Manifest};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The place at which a job takes over from another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Resumed {
    /// The earlier job's model, which is another one after a fork.
    pub model: ModelName,
    /// The earlier job.
    pub job: JobId,
    /// The version of that model from which training goes on.
    pub version: PolicyVersion,
    /// The number of steps that the run has taken up to that version.
    pub steps: u64,
}

/// What is kept of the training that made a version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResumePoint {
    /// The job that made the version, with its progress at that time.
    pub source: JobState,
    /// The version's number in that job's model.
    pub version: PolicyVersion,
    /// The unmerged adapters with which a copy begins.
    pub adapters: Option<DeltaManifest>,
    /// The run's newest optimizer state up to the version.
    pub optimizer_state: Option<Manifest>,
    /// The number of steps between that state and the version.
    pub optimizer_age: u64,
    /// The weights before the run's first step, if the run needed them and they are kept.
    pub reference: Option<Manifest>,
}

impl ResumePoint {
    /// The value of [`JobSpec::resumes`] for a job that goes on from here.
    #[must_use]
    pub fn place(&self) -> Resumed {
        self.source.place_at(self.version)
    }
}

/// All that a server needs to create a model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelSeed {
    /// The new model's name.
    pub model: ModelName,
    /// The weights of version 0.
    pub weights: Manifest,
    /// Its tokenizer, configuration and templates.
    pub files: ModelFiles,
    /// The model whose servers have the files of a copy.
    pub copy_of: Option<ModelName>,
    /// The training that a copy can resume.
    pub fork: Option<Box<ResumePoint>>,
}

impl ModelSeed {
    /// The manifests without which the model cannot be served.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        let adapters = self.fork.as_ref().and_then(|fork| fork.adapters.as_ref());
        crate::pin::stored_manifests(&self.weights, adapters).chain(self.files.values())
    }
}

/// A setting that a job cannot change when it resumes another.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: expected {before} as in the resumed job, whose optimizer state depends on it, got {now}")]
pub struct ChangedKey {
    key: &'static str,
    before: String,
    now: String,
}

impl JobSpec {
    /// The steps of the run before this job's first.
    #[must_use]
    pub fn steps_before(&self) -> u64 {
        self.resumes.as_ref().map_or(0, |resumed| resumed.steps)
    }

    /// The length of the whole run, over which schedules extend.
    #[must_use]
    pub fn planned_steps(&self) -> u64 {
        self.steps_before().saturating_add(self.steps)
    }

    /// Whether the model keeps checkpoints of this job, and after its end all that a resume needs. Only jobs
    /// of release 0.6.0 or newer do, and only those name their submitter.
    #[must_use]
    pub fn keeps_state(&self) -> bool {
        self.submitted_by.is_some()
    }

    /// Checks that the optimizer state of the job `earlier` means the same under these settings.
    ///
    /// # Errors
    /// The first key that differs.
    pub fn check_resumes(&self, earlier: &Self) -> Result<(), ChangedKey> {
        let keys = |spec: &Self| {
            let lora = spec.trainer.lora.as_ref();
            let mut targets: Vec<_> = lora.iter().flat_map(|lora| &lora.targets).map(|target| target.name()).collect();
            targets.sort_unstable();
            let tasks = if spec.feedback.is_some() { "\"feedback\"" } else { "tasks" };
            [
                ("tasks", if spec.supervised { "only transcripts" } else { tasks }.to_owned()),
                ("trainer.lora", if lora.is_some() { "adapters" } else { "full fine-tuning" }.to_owned()),
                ("trainer.lora.rank", lora.map_or(0, |lora| lora.rank).to_string()),
                ("trainer.lora.alpha", lora.map_or(0.0, |lora| lora.alpha).to_string()),
                ("trainer.lora.targets", targets.join(" ")),
                ("trainer.dtype", format!("{:?}", spec.trainer.dtype).to_lowercase()),
                ("trainer.betas", format!("{:?}", spec.trainer.betas)),
            ]
        };
        let changed = keys(earlier).into_iter().zip(keys(self)).find(|(before, now)| before != now);
        changed.map_or(Ok(()), |((key, before), (_, now))| Err(ChangedKey { key, before, now }))
    }
}

impl JobState {
    fn place_at(&self, version: PolicyVersion) -> Resumed {
        Resumed { model: self.spec.model.clone(), job: self.job, version, steps: self.run_steps() }
    }

    /// Takes over as much of the progress of `source` as means the same under this job's settings.
    pub(crate) fn inherit(&mut self, source: Self) {
        let steering = |spec: &JobSpec| spec.trainer.update_kl_target.map(|_| spec.trainer.learning_rate);
        self.rate_factor = source.rate_factor.filter(|_| steering(&self.spec) == steering(&source.spec));
        if self.spec.tasks.iter().map(|set| &set.train).eq(source.spec.tasks.iter().map(|set| &set.train)) {
            self.lowest_rewards = source.lowest_rewards;
            if self.spec.draw_by_difficulty {
                self.difficulties = source.difficulties;
            }
            if self.spec.seed == source.spec.seed {
                self.sets = source.sets;
            }
        }
    }

    /// The committed steps of this job and of those that it resumes.
    #[must_use]
    pub fn run_steps(&self) -> u64 {
        self.spec.steps_before().saturating_add(self.steps)
    }

    /// Whether the job's next step is the first of a run, before which the model's adapters are merged.
    #[must_use]
    pub fn begins_afresh(&self) -> bool {
        self.spec.steps > 0 && self.run_steps() == 0
    }

    /// Whether a step of this job's run made `version`, or a later run did. `newest` is the job's newest version.
    #[must_use]
    pub fn reaches_back_to(&self, version: PolicyVersion, newest: PolicyVersion) -> bool {
        newest.steps().saturating_sub(version.steps()) < self.run_steps()
    }
}

impl ModelState {
    /// The job that took the newest step.
    #[must_use]
    pub fn last_trained_job(&self) -> Option<&JobState> {
        self.jobs.iter().rfind(|job| job.steps > 0)
    }

    pub(crate) fn begin_as_fork(&mut self, fork: &ResumePoint) {
        self.weights_delta.clone_from(&fork.adapters);
        self.optimizer_state = fork.optimizer_state.clone().map(|state| (self.version, state));
        let reference = fork.adapters.as_ref().map(|adapters| &adapters.base).or(fork.reference.as_ref()).cloned();
        self.reference = reference.map(|weights| Reference { job: fork.source.job, weights, holders: Vec::new() });
        self.fork = Some(Box::new(fork.clone()));
    }

    /// Gives a resume of release 0.6.0, which names no start, the progress of the job that made the current version. It
    /// fails if another job has come in between.
    pub(crate) fn take_over(&self, job: &mut JobState) {
        let Some(resumed) = job.spec.resumes.as_ref().filter(|_| job.spec.start.is_none()) else { return };
        let is_busy = self.jobs.iter().any(|other| other.end.is_none() && other.spec.steps > 0);
        let newest = match self.last_trained_job() {
            Some(newest) => Some((newest, self.version)),
            None => self.fork.as_ref().map(|fork| (&fork.source, fork.version)),
        };
        let source = match newest.filter(|(source, version)| !is_busy && source.place_at(*version) == *resumed) {
            Some((source, _)) => job.spec.check_resumes(&source.spec).map(|()| source).map_err(|why| why.to_string()),
            None => Err(format!("another job has gone on from version {}, which it was to resume", resumed.version)),
        };
        match source {
            Ok(source) => job.inherit(source.clone()),
            Err(why) => (job.end, job.failure) = (Some(JobEnd::Stopped), Some(why)),
        }
    }
}
