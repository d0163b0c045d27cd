//! Jobs: the model, its tasks, and how it is trained on them.

use crate::advantage::AdvantageRule;
use crate::algorithm::AlgorithmSpec;
use crate::episode::EpisodeSpec;
use crate::feedback::FeedbackSpec;
use crate::field::need;
use crate::formula::AdvantageFormula;
use crate::ids::{JobId, ModelName, NAME_LEN_BYTES_MAX, NodeId};
use crate::judge::Judging;
use crate::lora::LoraSpec;
use crate::manifest::Manifest;
use crate::mix::{TaskWeight, silent_step};
use crate::resume::Resumed;
use crate::role::{self, Roles};
use crate::roster::Strangers;
use crate::run::{RunStep, Start};
use crate::script::{Clients, ScriptSettings};
use crate::teacher::TeacherSpec;
use crate::timeline::HistoryRule;
use crate::volunteers::TEMPERATURE_MIN;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::collection::CollectionRule;
pub use crate::field::JobError;
pub use crate::sampling::Sampling;

/// Most nodes that a job may have hold each of its rollouts.
pub const REPLICATION_MAX: usize = 16;

/// Course of the learning rate over a job's steps, after the warm-up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ScheduleShape {
    /// The same rate in every step.
    #[default]
    Constant,
    /// A straight line down to `final_fraction`.
    Linear,
    /// Half a cosine down to `final_fraction`: Loshchilov and Hutter, arXiv:1608.03983.
    Cosine,
}

/// The learning rate over a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Schedule {
    /// Course of the rate after the warm-up.
    pub shape: ScheduleShape,
    /// Steps in which the rate goes up in a straight line; 0 for none.
    pub warmup_steps: u64,
    /// Share of the learning rate at the job's end, 0 to 1.
    pub final_fraction: f64,
}

impl Schedule {
    /// Share of the learning rate for step `step` (from 0) of `steps`; above 0, at most 1.
    ///
    /// With `w` warm-up steps: `(step + 1)/(w + 1)` below `w`; then the shape, from 1 at step `w` to `final_fraction`
    /// where the step after the last would be.
    ///
    /// ```
    /// use starling_protocol::job::{Schedule, ScheduleShape};
    /// let s = Schedule { shape: ScheduleShape::Cosine, warmup_steps: 1, final_fraction: 0.1 };
    /// let all: Vec<f64> = (0..4).map(|i| s.factor(i, 4)).collect();
    /// assert!(all.iter().zip([0.5, 1.0, 0.775, 0.325]).all(|(a, b)| (a - b).abs() < 1e-12));
    /// ```
    #[must_use]
    pub fn factor(&self, step: u64, steps: u64) -> f64 {
        if step < self.warmup_steps {
            return (step as f64 + 1.0) / (self.warmup_steps as f64 + 1.0);
        }
        let after = steps.saturating_sub(self.warmup_steps).max(1);
        let gone = ((step - self.warmup_steps) as f64 / after as f64).min(1.0);
        let left = match self.shape {
            ScheduleShape::Constant => return 1.0,
            ScheduleShape::Linear => 1.0 - gone,
            ScheduleShape::Cosine => 0.5 * (1.0 + libm::cos(std::f64::consts::PI * gone)),
        };
        self.final_fraction + (1.0 - self.final_fraction) * left
    }
}

/// Number format of a job's published weights. Gradients, AdamW's moments and the weights that it updates are f32
/// always.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum WeightDtype {
    /// The format of training: nothing is rounded.
    #[default]
    F32,
    /// Rounded to bf16, in half the bytes. Servers sample from what is published, and training computes with it.
    Bf16,
}

/// Optimizer and loss settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TrainerSpec {
    /// Highest learning rate of the schedule, for AdamW.
    pub learning_rate: f64,
    /// Share of `learning_rate` in each step.
    pub schedule: Schedule,
    /// AdamW weight decay.
    pub weight_decay: f64,
    /// AdamW first and second moment decay.
    pub betas: (f64, f64),
    /// Global gradient norm limit.
    pub max_grad_norm: f64,
    /// Optimizer updates per committed step. An episode is never split between two.
    pub minibatches: u32,
    /// A step whose mismatch KL is above it raises the alarm, nats a token: [`crate::alarm`].
    pub mismatch_kl_alarm: f64,
    /// The formulas from rewards to the gradient.
    pub algorithm: AlgorithmSpec,
    /// Adapters that are trained in place of the weights; `None`: the weights are trained.
    pub lora: Option<LoraSpec>,
    /// A layer's activations are computed again in the backward pass instead of being kept: Chen et al.,
    /// arXiv:1604.06174.
    pub gradient_checkpointing: bool,
    /// Number format of the published weights.
    pub dtype: WeightDtype,
    /// The `update_kl` towards which the learning rate is steered, nats a token; `None`: the rate follows its schedule alone.
    #[serde(default)]
    pub update_kl_target: Option<f64>,
    /// Number of versions before the current one whose weights the trainer keeps: see [`JobSpec::trainer_spec`].
    #[serde(skip)]
    pub former_versions: u32,
    /// The tokens of the longest training sequence, if the job shows that beforehand.
    #[serde(skip)]
    pub sample_tokens_max: Option<u32>,
}

impl TrainerSpec {
    /// Whether training needs the weights from before the job's first step: to compare with, or under the adapters.
    #[must_use]
    pub fn needs_first_weights(&self) -> bool {
        self.lora.is_some() || self.algorithm.needs_reference()
    }
}

impl Default for TrainerSpec {
    fn default() -> Self {
        Self {
            learning_rate: 1e-6,
            schedule: Schedule::default(),
            weight_decay: 0.0,
            betas: (0.9, 0.95),
            max_grad_norm: 1.0,
            minibatches: 1,
            mismatch_kl_alarm: 0.05,
            algorithm: AlgorithmSpec::default(),
            lora: None,
            gradient_checkpointing: false,
            dtype: WeightDtype::F32,
            update_kl_target: None,
            former_versions: 0,
            sample_tokens_max: None,
        }
    }
}

/// One task set of a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TaskSetSpec {
    /// Name of the set in the job, in metrics and in task references.
    pub name: String,
    /// Share of the groups relative to the other sets.
    pub weight: TaskWeight,
    /// The training tasks, JSON lines.
    pub train: Manifest,
    /// Tasks never trained on, for evaluation.
    pub heldout: Option<Manifest>,
    /// Settings that the set has otherwise than the job.
    pub own: SetSettings,
    /// The index of `train`, if that has more than 256 MiB or a line of more than 64 KiB. The node that takes the job
    /// builds it.
    #[serde(default)]
    pub train_index: Option<Manifest>,
    /// The same for `heldout`.
    #[serde(default)]
    pub heldout_index: Option<Manifest>,
    /// The tokens of the longest prompt in `train` that the node has checked, if it has checked any.
    #[serde(default)]
    pub prompt_tokens_max: Option<u32>,
}

impl TaskSetSpec {
    /// A set with the job's settings, and without held-out tasks.
    #[must_use]
    pub fn new(name: String, weight: TaskWeight, train: Manifest) -> Self {
        let own = SetSettings::default();
        Self {
            name,
            weight,
            train,
            heldout: None,
            own,
            train_index: None,
            heldout_index: None,
            prompt_tokens_max: None,
        }
    }

    /// The stored indexes of the set's files.
    pub fn indexes(&self) -> impl Iterator<Item = &Manifest> {
        self.train_index.iter().chain(&self.heldout_index)
    }

    /// The set's files and their indexes.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        std::iter::once(&self.train).chain(&self.heldout).chain(self.indexes())
    }
}

/// Settings of one task set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SetSettings {
    /// Formula from rewards to advantages, where the set has its own. A rule's figures over the batch are then taken
    /// over the set's part of it.
    pub advantage: Option<AdvantageRule>,
    /// Factor of the set's advantages.
    pub scale: f32,
    /// Defaults of its episodes' requests.
    pub sampling: Option<Sampling>,
}

impl Default for SetSettings {
    fn default() -> Self {
        Self { advantage: None, scale: 1.0, sampling: None }
    }
}

impl Sampling {
    fn validate(&self, at: &str) -> Result<(), JobError> {
        let at = |field: &str| format!("{at}.{field}");
        need((0.0..=2.0).contains(&self.temperature), &at("temperature"), "0 to 2", self.temperature)?;
        need(self.top_p > 0.0 && self.top_p <= 1.0, &at("top_p"), "above 0, at most 1", self.top_p)?;
        need((1..=1 << 20).contains(&self.max_tokens), &at("max_tokens"), "1 to 1048576", self.max_tokens)
    }
}

/// Evaluation on the held-out tasks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EvaluateSpec {
    /// Whether the weights before the first step are evaluated.
    pub at_start: bool,
    /// Whether the weights after the last step are evaluated.
    pub at_end: bool,
    /// Steps between evaluations; 0 for none within the job.
    pub every: u64,
    /// Episodes per set sampled with the job's own sampling.
    pub samples: u32,
    /// Episodes per set at temperature 0.
    pub greedy: u32,
    /// Lowest reward that passes, for pass@k.
    pub pass_reward: f32,
    /// The job ends after this many evaluations in a row that are no better than its best; 0 for never.
    #[serde(default)]
    pub patience: u32,
}

impl EvaluateSpec {
    /// Whether the job has any evaluation.
    #[must_use]
    pub fn is_some(&self) -> bool {
        self.at_start || self.at_end || self.every > 0
    }
}

/// Most evaluations of a job.
pub const EVALUATIONS_MAX: u64 = 1000;
/// Most steps of a job.
pub const STEPS_MAX: u64 = 1_000_000;

/// A job as it stands in the model's log. Made from `job.toml` by the node that submits it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct JobSpec {
    /// Name for people; jobs are told apart by their id.
    pub name: String,
    /// The model that the job trains.
    pub model: ModelName,
    /// Seed of the tasks' order and of the episodes' sampling.
    pub seed: u64,
    /// The job ends after this many committed steps; 0 for one that only evaluates.
    pub steps: u64,
    /// Groups that a step trains on.
    pub groups_per_step: u32,
    /// Episodes in a group; at least 2.
    pub group_size: u32,
    /// Rule by which a step's batch is complete.
    pub collection: CollectionRule,
    /// Most versions between the weights trained and the oldest that sampled (η), 0 to 8.
    pub staleness_max: u32,
    /// Nodes that hold a rollout before its episode's end is acknowledged.
    pub replication: u8,
    /// Time in milliseconds after which an episode without a sign of life is given to another client.
    pub lease_ttl_ms: u64,
    /// Steps between two copies of the optimizer's state; 0 keeps none.
    pub optimizer_state_every: u64,
    /// Defaults of the agents' requests.
    pub sampling: Sampling,
    /// When a call of an episode continues an earlier one.
    pub timelines: HistoryRule,
    /// Settings of optimizer and loss.
    pub trainer: TrainerSpec,
    /// The job's task sets. Empty: the caller that runs an episode brings its task, and names it at the end.
    pub tasks: Vec<TaskSetSpec>,
    /// Evaluation on the held-out tasks.
    pub evaluate: EvaluateSpec,
    /// Nodes whose deployed agents the job's clients run; empty: none.
    pub deployers: Vec<NodeId>,
    /// Models that take part in the episodes, besides the job's own.
    pub roles: Roles,
    /// Judges that score the episodes, besides their agents.
    pub judging: Judging,
    /// Whether strangers' episodes and answers train.
    #[serde(default)]
    pub strangers: Strangers,
    /// Whether copies of the optimizer's state are left out so that they take at most a tenth of the job's time.
    #[serde(default)]
    pub optimizer_state_paced: bool,
    /// Whether the job's one set has transcripts, of which a step trains on `groups_per_step`. No episodes run then.
    #[serde(default)]
    pub supervised: bool,
    /// The model that is distilled into this one.
    #[serde(default)]
    pub teacher: Option<TeacherSpec>,
    /// The datasets of the Hugging Face Hub that its sets were read from, each as `owner/name@commit`.
    #[serde(default)]
    pub datasets: Vec<String>,
    /// The supervised job that was submitted with this one, and runs before it. Stopping this job stops that too.
    #[serde(default)]
    pub warm_start: Option<JobId>,
    /// Seconds for which a slow group may keep the trainer idle before the step takes another. If it is not set, steps
    /// wait for the running agents of invited clients, and for 600 seconds for other episodes.
    #[serde(default)]
    pub straggler_timeout_s: Option<u32>,
    /// Whether tasks whose groups had equal rewards come up less often.
    #[serde(default)]
    pub draw_by_difficulty: bool,
    /// The limits of an episode, and what happens at them.
    #[serde(default)]
    pub episode: EpisodeSpec,
    /// How the Python script that submitted the job runs its episodes.
    #[serde(default)]
    pub script: Option<Box<ScriptSettings>>,
    /// The job whose adapters, optimizer state and reference policy this one takes over. The submitting node sets it.
    #[serde(default)]
    pub resumes: Option<Resumed>,
    /// The steps between two versions that are kept with their optimizer state. With 0, not even the peak is kept.
    #[serde(default)]
    pub keep_every: Option<u64>,
    /// The submitting node; null in jobs from before release 0.6.0.
    #[serde(default)]
    pub submitted_by: Option<NodeId>,
    /// Where it starts; `None` for what its model serves by then. The submitting node sets it.
    #[serde(default)]
    #[schemars(skip)]
    pub start: Option<Box<Start>>,
    /// The version of another run from which it starts, or which it evaluates. The node sets it.
    #[serde(default)]
    pub origin: Option<RunStep>,
    /// Which clients run the episodes of a script's job. It is null in jobs from before release 0.7.0, which take any.
    #[serde(default)]
    pub clients: Option<Clients>,
    /// Set if the job trains on rated calls. Its only task set is then the held-out one, if it has any.
    #[serde(default)]
    pub feedback: Option<Box<FeedbackSpec>>,
}

/// The highest `staleness_max`.
pub(crate) const STALENESS_MAX: u32 = 8;
/// Most deployers of a job.
const DEPLOYERS_MAX: usize = 64;

impl JobSpec {
    /// Episodes in a full step.
    #[must_use]
    pub fn episodes_per_step(&self) -> u64 {
        u64::from(self.groups_per_step) * u64::from(self.group_size)
    }

    /// The time for which a slow group may keep the trainer idle.
    #[must_use]
    pub fn straggler_timeout(&self) -> std::time::Duration {
        std::time::Duration::from_secs(self.straggler_timeout_s.map_or(600, u64::from))
    }

    /// The settings of its trainer, which checks a volunteer's token against the version that sampled it.
    #[must_use]
    pub fn trainer_spec(&self) -> TrainerSpec {
        let former_versions = if self.strangers == Strangers::Checked { self.staleness_max } else { 0 };
        TrainerSpec { former_versions, sample_tokens_max: self.sample_tokens_max(), ..self.trainer.clone() }
    }

    /// The longest prompt with its completion, if each episode is one completion that a script's `reward` scores.
    fn sample_tokens_max(&self) -> Option<u32> {
        let script = self.script.as_ref().filter(|_| self.clients != Some(Clients::Any))?;
        let names_length = script.generation_kwargs.0.keys().any(|field| field.starts_with("max_"));
        if names_length || script.functions.keys().any(|argument| argument != "reward") {
            return None;
        }
        let of_set = |set: &TaskSetSpec| {
            Some(set.prompt_tokens_max?.saturating_add(set.own.sampling.unwrap_or(self.sampling).max_tokens))
        };
        self.tasks.iter().map(of_set).collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    /// Refuses what would leave volunteers without work, or would train on their word.
    fn validate_checked(&self) -> Result<(), JobError> {
        let Sampling { temperature, top_p, top_k, .. } = self.sampling;
        let is_checkable = |it: Sampling| it.temperature >= TEMPERATURE_MIN && it.top_p >= 1.0 && it.top_k == 0;
        need(
            is_checkable(self.sampling) || self.tasks.iter().filter_map(|set| set.own.sampling).any(is_checkable),
            "sampling",
            "a temperature of at least 0.5 and no `top_p` or `top_k`, as `strangers = \"checked\"` repeats each draw",
            format!("temperature {temperature}, top_p {top_p}, top_k {top_k}"),
        )?;
        let expected = "\"off\" or \"trusted\" with a teacher, whose loss needs the servers' log-probabilities";
        need(self.teacher.is_none(), "strangers", expected, "\"checked\"")
    }

    /// The job's adapters, if they go on from those of the version that it starts from, given an equal shape. The job
    /// behind a warm start gets fresh ones.
    #[must_use]
    pub fn continued_adapters(&self) -> Option<&LoraSpec> {
        self.trainer.lora.as_ref().filter(|_| self.warm_start.is_none())
    }

    /// Whether callers bring the tasks of this job, instead of its task sets.
    #[must_use]
    pub fn has_callers_tasks(&self) -> bool {
        self.tasks.is_empty() && self.feedback.is_none()
    }

    /// Whether a training episode is leased without a task, and its rollout names one. Its group then has any size.
    #[must_use]
    pub fn groups_by_task_id(&self) -> bool {
        self.tasks.is_empty() || self.feedback.is_some()
    }

    /// The rule for the advantages of the task set with this index.
    #[must_use]
    pub fn advantage_rule(&self, set: usize) -> &AdvantageRule {
        self.tasks.get(set).and_then(|set| set.own.advantage.as_ref()).unwrap_or(&self.trainer.algorithm.advantage)
    }

    /// The job's advantage formulas, each with the name of its task set unless it is the whole job's.
    pub fn advantage_formulas(&self) -> impl Iterator<Item = (Option<&str>, &AdvantageFormula)> {
        let of_sets = self.tasks.iter().filter_map(|set| Some((Some(set.name.as_str()), set.own.advantage.as_ref()?)));
        let rules = std::iter::once((None, &self.trainer.algorithm.advantage)).chain(of_sets);
        rules.filter_map(
            |(set, rule)| if let AdvantageRule::Formula(formula) = rule { Some((set, formula)) } else { None },
        )
    }

    fn validate_draw(&self) -> Result<(), JobError> {
        let has_rewards = !self.supervised && self.teacher.as_ref().is_none_or(|teacher| !teacher.alone);
        let expected = "false, as it needs a job that trains on the rewards of its own task sets";
        need(!self.draw_by_difficulty || has_rewards && !self.groups_by_task_id(), "draw_by_difficulty", expected, true)
    }

    /// The id of this job when submitted at `at_ms` (milliseconds since the epoch).
    #[must_use]
    pub fn id(&self, at_ms: u64) -> JobId {
        let hash = blake3::hash(&crate::codec::encode(&(self, at_ms)));
        let mut id = [0; 16];
        id.copy_from_slice(&hash.as_bytes()[..16]);
        JobId(id)
    }

    /// Checks every field.
    ///
    /// # Errors
    /// [`JobError`] for the first field that cannot be.
    pub fn validate(&self) -> Result<(), JobError> {
        let t = &self.trainer;
        need(
            !self.name.is_empty() && self.name.len() <= NAME_LEN_BYTES_MAX,
            "name",
            "1 to 128 bytes",
            self.name.len(),
        )?;
        let evaluate = &self.evaluate;
        let has_work = self.steps > 0 || evaluate.at_start || self.start.is_some();
        need(has_work, "steps", "1 to 1000000", self.steps)?;
        let mut weights = self.start.iter().flat_map(|start| start.manifests());
        need(weights.all(|it| it.check().is_ok()), "start", "the manifests of weights", "others")?;
        need(self.steps <= STEPS_MAX, "steps", "at most 1000000", self.steps)?;
        need(
            self.steps > 0 || !evaluate.at_end,
            "evaluate.at_end",
            "false without any steps, as `at_start` is the same",
            "true",
        )?;
        need((1..=4096).contains(&self.groups_per_step), "groups_per_step", "1 to 4096", self.groups_per_step)?;
        need((2..=256).contains(&self.group_size), "group_size", "2 to 256", self.group_size)?;
        need(self.staleness_max <= STALENESS_MAX, "staleness_max", "0 to 8", self.staleness_max)?;
        let timeout_s = self.straggler_timeout().as_secs();
        need((1..=604_800).contains(&timeout_s), "straggler_timeout_s", "1 to 604800", timeout_s)?;
        let copies = 1..=REPLICATION_MAX;
        need(copies.contains(&usize::from(self.replication)), "replication", "1 to 16", self.replication)?;
        need(
            (1000..=86_400_000).contains(&self.lease_ttl_ms),
            "lease_ttl_s",
            "1 to 86400 seconds",
            self.lease_ttl_ms / 1000,
        )?;
        self.sampling.validate("sampling")?;
        if self.strangers == Strangers::Checked {
            self.validate_checked()?;
        }
        need(
            t.learning_rate > 0.0 && t.learning_rate < 1.0,
            "trainer.learning_rate",
            "above 0, below 1",
            t.learning_rate,
        )?;
        need((0.0..1.0).contains(&t.weight_decay), "trainer.weight_decay", "0 to 1", t.weight_decay)?;
        need((0.0..1.0).contains(&t.betas.0), "trainer.betas[0]", "0 to 1", t.betas.0)?;
        need((0.0..1.0).contains(&t.betas.1), "trainer.betas[1]", "0 to 1", t.betas.1)?;
        need(
            t.max_grad_norm > 0.0 && t.max_grad_norm.is_finite(),
            "trainer.max_grad_norm",
            "a finite number above 0",
            t.max_grad_norm,
        )?;
        need((1..=64).contains(&t.minibatches), "trainer.minibatches", "1 to 64", t.minibatches)?;
        let c = &t.schedule;
        need(
            c.warmup_steps < self.planned_steps().max(1),
            "trainer.schedule.warmup_steps",
            "fewer than `steps`",
            c.warmup_steps,
        )?;
        need((0.0..=1.0).contains(&c.final_fraction), "trainer.schedule.final_fraction", "0 to 1", c.final_fraction)?;
        need(
            t.mismatch_kl_alarm > 0.0 && t.mismatch_kl_alarm.is_finite(),
            "trainer.mismatch_kl_alarm",
            "a finite number above 0",
            t.mismatch_kl_alarm,
        )?;
        if let Some(target) = t.update_kl_target {
            need(target > 0.0 && target.is_finite(), "trainer.update_kl_target", "a finite number above 0", target)?;
        }
        t.algorithm.validate()?;
        if let Some(lora) = &t.lora {
            lora.validate()?;
        }
        self.feedback.as_ref().map_or(Ok(()), |feedback| feedback.validate(self))?;
        self.validate_draw()?;
        self.episode.validate()?;
        self.script.as_deref().map_or(Ok(()), ScriptSettings::validate)?;
        need(self.tasks.len() <= 64, "tasks", "at most 64 task sets", self.tasks.len())?;
        need(
            self.groups_by_task_id() || !self.collection.needs_callers_tasks(),
            "collection",
            "`groups` or `informative_groups`, as the job has tasks of its own; the others need `tasks = \"callers\"`",
            format!("{:?}", self.collection),
        )?;
        for (i, set) in self.tasks.iter().enumerate() {
            let at = |f: &str| format!("tasks[{i}].{f}");
            need(
                !set.name.is_empty() && set.name.len() <= NAME_LEN_BYTES_MAX,
                &at("name"),
                "1 to 128 bytes",
                set.name.len(),
            )?;
            set.weight.validate(&at("weight"), self.planned_steps())?;
            need(
                set.own.scale > 0.0 && set.own.scale.is_finite(),
                &at("scale"),
                "a finite number above 0",
                set.own.scale,
            )?;
            set.own.sampling.map_or(Ok(()), |s| s.validate(&at("sampling")))?;
            if let Some(AdvantageRule::Formula(formula)) = &set.own.advantage {
                formula.validate(&at("advantage"))?;
            }
            need(
                !self.tasks[..i].iter().any(|o| o.name == set.name),
                &at("name"),
                "a name that no other set of the job has",
                &set.name,
            )?;
        }
        let weights: Vec<_> = self.tasks.iter().map(|set| set.weight).collect();
        if let Some(step) = silent_step(&weights, self.planned_steps()).filter(|_| !weights.is_empty()) {
            need(false, "tasks[].weight", "a set with a weight above 0 in every step", format!("none in step {step}"))?;
        }
        role::validate(&self.roles, &self.model)?;
        self.judging.validate(self.groups_by_task_id())?;
        need(self.deployers.len() <= DEPLOYERS_MAX, "deployers", "at most 64 node ids", self.deployers.len())?;
        if self.supervised {
            crate::transcript::validate(self)?;
        }
        self.teacher.as_ref().map_or(Ok(()), |teacher| teacher.validate(self))?;
        let are_names = self.datasets.len() <= 128 && self.datasets.iter().all(|name| name.len() <= 256);
        need(are_names, "datasets", "at most 128 names of 256 bytes", self.datasets.len())?;
        need(evaluate.patience == 0 || evaluate.every > 0, "evaluate.every", "a number of steps, for `patience`", 0)?;
        let evaluates = evaluate.is_some();
        need(
            evaluate.every == 0 || self.steps / evaluate.every <= EVALUATIONS_MAX,
            "evaluate.every",
            "at most 1000 evaluations in the job",
            evaluate.every,
        )?;
        need(evaluate.pass_reward.is_finite(), "evaluate.pass_reward", "a finite number", evaluate.pass_reward)?;
        need(
            !evaluates || !self.has_callers_tasks(),
            "evaluate",
            "no evaluation by the job, as callers bring its tasks",
            "one",
        )?;
        need(
            !evaluates || self.tasks.iter().any(|t| t.heldout.is_some()),
            "tasks[].heldout",
            "a held-out file in a set, since the job evaluates",
            "none",
        )?;
        need(
            !evaluates || (1..=65536).contains(&(evaluate.samples.saturating_add(evaluate.greedy))),
            "evaluate.samples",
            "1 to 65536 episodes with evaluate.greedy",
            evaluate.samples,
        )
    }
}
