//! Jobs and their training steps.

use super::fit::{Fit, MemoryShortage, TorchChoice};
use crate::points::Point;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use starling_protocol::control::{EvaluationCompleted, JobEnd};
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::Manifest;
use starling_protocol::resume::Resumed;
use starling_protocol::run::RunStep;
use starling_protocol::script::ScriptSettings;
use starling_protocol::status::{JobStatus, KeptStep, PrintedFormula};
use starling_protocol::step::StepSummary;
use starling_protocol::words::count;
use starling_protocol::{Hash, JobId, ModelName, NodeId, PolicyVersion, Timestamp};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Which jobs to list.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct JobsQuery {
    /// Lists only this model's open and last few jobs, without their evaluations. The list may be two seconds old.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress_of: Option<ModelName>,
    /// Lists only this model's jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<ModelName>,
    /// Lists only the job with this name, id or id prefix, or is refused with the nearest names. Of several jobs with the
    /// name, it is the one that runs, or else the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named: Option<String>,
    /// Also lists the jobs of models that were dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dropped: bool,
}

impl JobsQuery {
    /// The jobs of all models, with their evaluations.
    pub const ALL: &Self = &Self { progress_of: None, model: None, named: None, dropped: false };
}

/// The jobs of all models.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct JobList {
    pub jobs: Vec<JobEntry>,
}

impl JobList {
    /// The jobs whose progress is known.
    pub fn known(&self) -> impl DoubleEndedIterator<Item = &Job> {
        self.jobs.iter().filter_map(JobEntry::known)
    }

    /// The running job of each model, the oldest first. A model's other open jobs are queued behind it.
    #[must_use]
    pub fn running(&self) -> Vec<&JobEntry> {
        let mut open: Vec<&JobEntry> = self.jobs.iter().filter(|job| job.is_open()).collect();
        open.sort_by_key(|job| job.known().map(|job| job.resumed));
        let mut running: Vec<&JobEntry> = Vec::new();
        for job in open {
            if running.iter().all(|other| other.model() != job.model()) {
                running.push(job);
            }
        }
        running
    }
}

/// A job, or a placeholder for the jobs of a model whose servers do not respond.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, try_from = "Value")]
#[expect(clippy::large_enum_variant, reason = "nearly all entries are known jobs")]
pub enum JobEntry {
    Known(Job),
    Unavailable(UnavailableJobs),
}

// The reader that serde derives for an untagged enum cannot read the integer keys of `pass_at`.
impl TryFrom<Value> for JobEntry {
    type Error = serde_json::Error;

    fn try_from(entry: Value) -> Result<Self, Self::Error> {
        match UnavailableJobs::deserialize(&entry) {
            Ok(unavailable) => Ok(Self::Unavailable(unavailable)),
            Err(_) => Job::deserialize(&entry).map(Self::Known),
        }
    }
}

impl JobEntry {
    /// The job, if its progress is known.
    #[must_use]
    pub fn known(&self) -> Option<&Job> {
        match self {
            Self::Known(job) => Some(job),
            Self::Unavailable(_) => None,
        }
    }

    /// The job's id; `None` for the placeholder of a model that runs no job.
    #[must_use]
    pub fn id(&self) -> Option<JobId> {
        match self {
            Self::Known(job) => Some(job.job),
            Self::Unavailable(unavailable) => unavailable.job,
        }
    }

    #[must_use]
    pub fn model(&self) -> &ModelName {
        match self {
            Self::Known(Job { model, .. }) | Self::Unavailable(UnavailableJobs { model, .. }) => model,
        }
    }

    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.known().map(|job| job.name.as_str())
    }

    /// How the job ended, if it has.
    #[must_use]
    pub fn end(&self) -> Option<&JobEnd> {
        self.known()?.end.as_ref()
    }

    /// Whether this is a job that is running or queued.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.id().is_some() && self.end().is_none()
    }
}

/// A job with its progress, which includes that of its resumes.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Job {
    pub job: JobId,
    pub name: String,
    pub model: ModelName,
    /// The number of its newest step.
    pub steps: u64,
    /// The number of its last step, when it is finished; 0 for an evaluation.
    pub of: u64,
    /// Null while the job is running or queued.
    pub end: Option<JobEnd>,
    /// Why the leader has stopped the job, if it could not be trained.
    #[serde(default)]
    pub failure: Option<String>,
    pub evaluations: Vec<EvaluationCompleted>,
    /// For each evaluation, its metrics under the tags of `starling job export`.
    #[serde(default)]
    pub evaluation_metrics: Vec<BTreeMap<String, f64>>,
    /// Whether the evaluation of its newest step is still to come.
    #[serde(default)]
    pub awaits_evaluation: bool,
    pub submitted: Timestamp,
    /// The number of episodes in a group; null if callers bring the tasks, or the job is supervised.
    pub group_size: Option<u32>,
    /// The policy version of its best evaluation.
    #[serde(default)]
    pub best: Option<PolicyVersion>,
    /// The supervised job that runs before it.
    #[serde(default)]
    pub warm_start: Option<JobId>,
    /// Null if the job does not set it.
    #[serde(default)]
    pub straggler_timeout_s: Option<u32>,
    /// The number of groups in a step, or of transcripts.
    #[serde(default)]
    pub groups_per_step: Option<u32>,
    /// Whether its loss has a KL penalty. Otherwise its steps do not measure `reference_kl`.
    #[serde(default)]
    pub has_kl_penalty: bool,
    /// How the Python script that submitted the job runs its episodes; null once the job is over, except for the
    /// last job that trained its model.
    #[serde(default)]
    pub script: Option<Box<ScriptSettings>>,
    /// Set if the job has no step yet, and no present server has the memory to train it. It is left out with `progress_of`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortage: Option<Box<MemoryShortage>>,
    /// The job whose training and numbers this one continues, if it is a fork or has gone back to an earlier step.
    #[serde(default)]
    pub resumes: Option<Resumed>,
    /// The node at which it was submitted; null for a job from before release 0.6.0.
    #[serde(default)]
    pub submitted_by: Option<NodeId>,
    /// The node at which somebody stopped it.
    #[serde(default)]
    pub stopped_by: Option<NodeId>,
    /// Whether its model was dropped.
    #[serde(default)]
    pub dropped: bool,
    /// Its own formulas of the loss and of the advantages.
    pub formulas: Vec<PrintedFormula>,
    /// The ids of its submissions, which are its own and one for each resume. Episodes carry these.
    pub submissions: Vec<JobId>,
    /// The time of its newest submission.
    pub resumed: Timestamp,
    /// The step at which it began, which is 0 unless it continues another job's numbers.
    pub first_step: u64,
    /// The policy version of its newest step, or with which it began; null before it begins.
    pub version: Option<PolicyVersion>,
    /// The step of its best evaluation.
    pub best_step: Option<u64>,
    /// How many of its newest evaluations measure the same. A resume can change what they measure.
    pub comparable_evaluations: u64,
    /// The version of another job from which it began, or which it evaluates.
    pub origin: Option<RunStep>,
    /// The versions that it keeps, besides its model's few newest ones.
    pub kept: Vec<KeptStep>,
    /// The length of the weights and task sets that deleting it frees; 0 unless all jobs of its model are listed.
    pub size_bytes: u64,
}

impl Job {
    /// The evaluation with the best score.
    #[must_use]
    pub fn best_evaluation(&self) -> Option<&EvaluationCompleted> {
        self.evaluations.iter().rfind(|evaluation| Some(evaluation.step) == self.best_step)
    }

    #[must_use]
    pub fn new(model: &ModelName, job: &JobStatus) -> Self {
        let is_supervised = job.settings.as_ref().is_some_and(|settings| settings.supervised);
        Self {
            job: job.job,
            name: job.name.clone(),
            model: model.clone(),
            steps: job.steps,
            of: job.of,
            end: job.end.clone(),
            failure: job.failure.clone(),
            evaluations: job.evaluations.clone(),
            evaluation_metrics: job.evaluations.iter().map(|it| Point::of_evaluation(it, 0.0).values).collect(),
            awaits_evaluation: job.awaits_evaluation,
            submitted: job.at,
            group_size: (!job.callers && job.feedback.is_none() && !is_supervised && job.group_size > 0)
                .then_some(job.group_size),
            best: job.best,
            warm_start: job.settings.as_ref().and_then(|settings| settings.warm_start),
            straggler_timeout_s: job.settings.as_ref().and_then(|settings| settings.straggler_timeout_s),
            groups_per_step: job.settings.as_ref().map(|settings| settings.groups_per_step),
            has_kl_penalty: job.settings.as_ref().is_some_and(|settings| settings.has_kl_penalty),
            script: job.settings.as_ref().and_then(|settings| settings.script.clone()),
            shortage: None,
            resumes: job.settings.as_ref().and_then(|settings| settings.resumes.clone()),
            submitted_by: job.settings.as_ref().and_then(|settings| settings.submitted_by),
            stopped_by: job.settings.as_ref().and_then(|settings| settings.stopped_by),
            dropped: false,
            formulas: job.settings.iter().flat_map(|settings| settings.formulas.clone()).collect(),
            submissions: job.jobs.clone(),
            resumed: job.resumed_at,
            first_step: job.first_step,
            version: job.versions.map(|(_, newest)| newest),
            best_step: job.best_step,
            comparable_evaluations: job.comparable_evaluations,
            origin: job.origin.clone(),
            kept: job.kept.clone(),
            size_bytes: job.size_bytes,
        }
    }
}

/// The last announcement of a model whose jobs cannot be listed now.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct UnavailableJobs {
    pub model: ModelName,
    /// The running job, if the model has one.
    pub job: Option<JobId>,
    pub version: PolicyVersion,
    /// Always false: this node is not in the model's Raft group.
    pub member: bool,
    /// Why no member of the group listed the jobs.
    pub error: String,
}

/// A job that was stopped.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JobStopped {
    pub job: JobId,
    pub end: JobEnd,
}

/// A job that was deleted.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JobDeleted {
    pub job: JobId,
    pub name: String,
    /// The length of the weights and task sets that nothing else of its model needs. Its episodes are deleted too.
    pub size_bytes: u64,
    /// Running nodes free the space within so many seconds, and others after their next start.
    pub freed_within_s: u64,
}

/// How a job is resumed.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ResumeRequest {
    /// The number of further steps. The default completes the job's schedule.
    pub steps: Option<u64>,
    /// The name of a new model on which training goes on. Without it, a running job is stopped first.
    pub fork: Option<ModelName>,
    /// The version from which training goes on: a step, a pin, `best` or `peak`. The default is the job's newest. An
    /// earlier one begins a new job.
    pub from: Option<String>,
    /// The keys of a job file that change. All others keep their stored values.
    pub set: Map<String, Value>,
    /// Confirms that the functions in `set.script` may be others than the job's.
    pub change_functions: bool,
    /// As in a submission.
    pub abandoned: Vec<JobId>,
}

/// The range of steps to list.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct StepsQuery {
    /// The first policy version to list.
    #[serde(default)]
    pub from: u64,
    /// Lists only this job's steps. If `from` is not one of them, as after a change of branch, all of them are listed. So
    /// to follow a job, pass the last version that you have read, and replace what you have read by the steps' numbers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobId>,
    /// Whether to add `flat_metrics` and `notices`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub flat: bool,
}

/// The committed steps of a model, in ascending order.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct StepList {
    pub model: ModelName,
    pub steps: Vec<StepSummary>,
    /// With `flat`, the metrics of each step under the tags of `starling job export`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flat_metrics: Vec<BTreeMap<String, f64>>,
    /// With `flat`, the warnings and the alarm that `starling job watch` prints for each step.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<Vec<String>>,
}

/// A job ready to be submitted: its spec and the task files that the spec's manifests describe.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Submission {
    pub model: ModelSource,
    /// The job's spec, for the model's log.
    pub spec: JobSpec,
    /// Contents of the task files, JSON lines, but for those whose chunks were uploaded before.
    pub files: Vec<String>,
    /// Only the `starling` program sets this. It maps the hash of each large task set that the program has checked to the
    /// uploaded list of that set's ids and line offsets. The node reads and checks any other task set itself.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub indexes: BTreeMap<Hash, Manifest>,
    /// The file names no learning rate, so the node, which knows the model, chooses it.
    #[serde(default)]
    pub chooses_learning_rate: bool,
    /// The file names no targets for its adapters, so the node, which knows the model's layers, chooses them.
    #[serde(default)]
    pub chooses_lora_targets: bool,
    /// The `staleness_max` that replaces the spec's if the model has several invited servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool_staleness_max: Option<u32>,
    /// A supervised job that runs before this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm_start: Option<WarmStart>,
    /// The source of the job's teacher. Left out: the mesh must have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub teacher: Option<ModelSource>,
    /// Confirms that untrusted servers may get the weights of a model that is gated or private on the Hub.
    #[serde(default)]
    pub share_gated_weights: bool,
    /// The weights and the adapter as the job file names them, to be compared with those of a model that the mesh has.
    /// Left out: the paths in `model`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub model_parts: Vec<SourcePart>,
    /// The same for the teacher.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub teacher_parts: Vec<SourcePart>,
    /// The `prompt` of each task goes to the model as it is, so the node checks that it can.
    #[serde(default)]
    pub check_prompts: bool,
    /// Set if the job resumes the one that `set.name` names, or else its model's current one. `set` has the keys that the job
    /// file names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume: Option<ResumeRequest>,
    /// Set if the job only evaluates. It has the keys that the job file names, and all others are those that trained the
    /// version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evaluation: Option<Map<String, Value>>,
    /// If the model is busy, the job runs on a copy instead of waiting.
    #[serde(default)]
    pub beside: bool,
    /// The submissions of jobs whose scripts have ended. Those that are in this job's way are stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub abandoned: Vec<JobId>,
}

/// The place of a model's weights, or of an adapter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SourcePart {
    /// `owner/name`, perhaps with `@revision`.
    Hub(String),
    Path(PathBuf),
}

impl Submission {
    /// A job without files, which leaves nothing to the node.
    #[must_use]
    pub fn new(model: ModelSource, spec: JobSpec) -> Self {
        Self {
            model,
            spec,
            files: Vec::new(),
            indexes: BTreeMap::new(),
            chooses_learning_rate: false,
            chooses_lora_targets: false,
            pool_staleness_max: None,
            warm_start: None,
            teacher: None,
            share_gated_weights: false,
            model_parts: Vec::new(),
            teacher_parts: Vec::new(),
            check_prompts: false,
            resume: None,
            evaluation: None,
            beside: false,
            abandoned: Vec::new(),
        }
    }
}

/// The supervised first stage of a job.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct WarmStart {
    /// Its set has rows with messages, which the node tokenizes.
    pub spec: JobSpec,
    /// The file names no learning rate for it.
    #[serde(default)]
    pub chooses_learning_rate: bool,
}

/// A job whose models the node would take.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct JobChecked {
    pub model: ModelName,
    /// Those of the submission's warnings that are about its teacher and its requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Whether this node has the memory to train the job.
    #[serde(default)]
    pub fit: Fit,
    /// Set if PyTorch without vLLM would have the model on this node.
    #[serde(default)]
    pub torch: Option<TorchChoice>,
    /// Whether the mesh has the job's model or teacher, but not the weights that the job names, so it needs their files.
    pub imports_again: bool,
}

/// A chunk of a task set that the node has stored.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StoredChunk {
    /// The hash by which the set's manifest names the chunk.
    pub hash: Hash,
}

/// The source of the job's model.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ModelSource {
    /// The model's name in the mesh, or the name or id of a job.
    pub name: ModelName,
    /// A version of that model or job, such as `40` or `best`. Left out: what the model serves, or the job's newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// A Hugging Face folder or a GGUF file on the submitting machine. Left out: see `from`.
    pub path: Option<PathBuf>,
    /// The source that is meant if there is no path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<ModelOrigin>,
    /// A directory with a PEFT adapter, which is merged into the weights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adapter: Option<PathBuf>,
    /// The repository that `path` was downloaded from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hub: Option<HubOrigin>,
    /// The format to which the weights at `path` are quantized when they are imported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quantize: Option<Quantization>,
    /// Settings that replace those of the model's image processor when it is imported, such as `size`.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub image_processor: Map<String, Value>,
}

/// A format of quantized weights.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Quantization {
    /// Symmetric 4-bit integers with one scale for 32 weights.
    Int4,
}

impl std::str::FromStr for Quantization {
    type Err = serde::de::value::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::deserialize(serde::de::value::StrDeserializer::new(text))
    }
}

/// A model on the Hugging Face Hub.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct HubOrigin {
    /// `owner/name`.
    pub repository: String,
    /// The commit.
    pub revision: String,
    /// Whether it is gated or private, or the Hub could not be asked.
    pub gated: bool,
    /// The length of its weights.
    pub len_bytes: u64,
}

impl ModelSource {
    /// A model by its name.
    #[must_use]
    pub fn named(name: ModelName) -> Self {
        Self {
            name,
            version: None,
            path: None,
            from: None,
            adapter: None,
            hub: None,
            quantize: None,
            image_processor: Map::new(),
        }
    }
}

/// The source of a model without a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ModelOrigin {
    /// The mesh, which must have the model.
    Mesh,
    /// The binary's embedded model.
    Embedded,
}

/// Result of a submission.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SubmitReport {
    /// The job's id, which a resumed job keeps.
    pub job: JobId,
    /// The id of this submission, which its episodes carry.
    pub submission: JobId,
    pub model: ModelName,
    /// Whether the submission created the model.
    pub created: bool,
    /// The learning rate, if the node chose it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learning_rate: Option<f64>,
    /// Sentences for people about risks of this job: in its rows, in its models, or on this mesh's servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The one among `warnings` that says that servers lack the memory to train the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity_warning: Option<String>,
    /// Sentences for people about what is as intended, but may be unexpected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The supervised job that runs first, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm_start: Option<WarmStartReport>,
    /// The job and the step from which it goes on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumes: Option<Resumed>,
}

/// A warm start that was submitted.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct WarmStartReport {
    pub job: JobId,
    pub steps: u64,
    pub learning_rate: f64,
}

impl SubmitReport {
    /// The notes and the warnings, each after a line break.
    #[must_use]
    pub fn remarks(&self) -> String {
        let warnings: String = self.warnings.iter().flat_map(|warning| ["\nwarning: ", warning]).collect();
        let notes: String = self.notes.iter().flat_map(|note| ["\nnote: ", note]).collect();
        crate::terminal::plain(&(notes + &warnings))
    }

    /// The report for people, who know the file that they submitted.
    #[must_use]
    pub fn text(&self, submitted: &Submission) -> String {
        let source = &submitted.model;
        let how = match (self.created, &source.path) {
            (false, _) => "already on the mesh",
            (true, Some(_)) => "new on the mesh",
            (true, None) => "new on the mesh: a copy of the embedded 0.9 M model",
        };
        let rate = self.learning_rate.map(|rate| {
            format!("\nlearning rate {rate:e}, by the model's size and the job's settings: `trainer.learning_rate` is left to the node")
        });
        let remarks = self.remarks();
        let hub = source.hub.as_ref().filter(|_| self.created);
        let hub = hub.map(|hub| format!(", from {} at commit {}", hub.repository, hub.revision)).unwrap_or_default();
        let first = self.warm_start.as_ref().map(|WarmStartReport { job, steps, learning_rate }| {
            format!("\nits warm start is job {job}: {} at the learning rate {learning_rate:e}", count(*steps, "step"))
        });
        let (rate, first) = (rate.unwrap_or_default(), first.unwrap_or_default());
        format!("job {} trains {} ({how}{hub}){rate}{first}{remarks}", self.job, self.model)
    }
}
