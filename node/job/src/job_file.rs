//! `job.toml`: the file that a person writes, read into the submission that a node sends.
//!
//! Two stages: [`JobFile`] is the typed text, with unknown keys refused; [`JobFile::read_tasks`] reads the
//! task files it names.

mod algorithm;
mod episode;
mod feedback;
mod json;
mod learning_rate;
mod reading;
mod resuming;
mod transcripts;

use crate::model_source::ModelChoice;
use crate::task_source::TaskSource;
use crate::text_or_table::text_or_table_or_false;
use anyhow::{Context, anyhow, bail, ensure};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{DeserializeOwned, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};
use starling_protocol::advantage::AdvantageRule;
use starling_protocol::ids::NAME_LEN_BYTES_MAX;
use starling_protocol::job::{CollectionRule, EvaluateSpec, Sampling, ScheduleShape, TrainerSpec, WeightDtype};
use starling_protocol::judge::{JudgeModel, JudgeSpec, JudgedBy};
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::mix::TaskWeight;
use starling_protocol::role::RoleSpec;
use starling_protocol::script::{Clients, ScriptSettings};
use starling_protocol::text_file::lookalike;
use starling_protocol::timeline::HistoryRule;
use starling_protocol::{ModelName, NodeId};
use std::collections::BTreeMap;

pub use algorithm::AlgorithmChoice;
pub use episode::EpisodeTable;
pub use learning_rate::default_learning_rate;
pub use reading::{ReadJob, read_job};
pub use resuming::{changes_of, differences, evaluation_spec, resumed_spec};
pub use transcripts::TranscriptsChoice;

/// The keys of `job.toml`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobFile {
    /// A name for people; left out, the model's.
    #[serde(default)]
    pub name: String,
    pub model: ModelChoice,
    /// Seed of task order and sampling.
    #[serde(default)]
    pub seed: u64,
    #[serde(default)]
    pub steps: u64,
    /// Groups in a step.
    #[serde(default = "default_groups")]
    pub groups_per_step: u32,
    /// Episodes in a group.
    #[serde(default = "default_group_size")]
    pub group_size: u32,
    /// When a step's batch is complete; `None`: the algorithm's default.
    #[serde(default)]
    pub collection: Option<CollectionRule>,
    /// Number of versions by which a rollout may lag; `None`: the default for this algorithm and pool.
    #[serde(default)]
    pub staleness_max: Option<u32>,
    /// Number of holders of a rollout.
    #[serde(default = "default_replication")]
    pub replication: u8,
    /// Seconds without a sign of life after which an episode is leased to another client.
    #[serde(default = "default_lease")]
    pub lease_ttl_s: u64,
    /// Seconds for which a slow group may keep the trainer idle.
    #[serde(default)]
    pub straggler_timeout_s: Option<u32>,
    /// Whether tasks whose groups had equal rewards come up less often.
    #[serde(default)]
    pub draw_by_difficulty: bool,
    /// Optimizer state is kept with every n-th step. Default: as often as a tenth of the job's time allows.
    pub optimizer_state_every: Option<u64>,
    /// Defaults of requests.
    #[serde(default)]
    pub sampling: SamplingTable,
    /// The limits of an episode.
    #[serde(default)]
    pub episode: EpisodeTable,
    /// When a call of an episode continues an earlier one.
    #[serde(default)]
    pub timelines: HistoryRule,
    #[serde(default)]
    pub trainer: TrainerTable,
    /// Advantages and loss.
    #[serde(default)]
    pub algorithm: AlgorithmChoice,
    /// At least one set, `"callers"` or `"feedback"`. A job without them trains on `transcripts` alone.
    pub tasks: Option<TasksChoice>,
    /// The model whose rated calls the job trains on.
    serve: Option<feedback::ServeChoice>,
    feedback: Option<feedback::FeedbackTable>,
    /// Conversations for supervised training, which runs before that on `tasks`.
    pub transcripts: Option<TranscriptsChoice>,
    /// The model that is distilled into this one.
    #[serde(default, deserialize_with = "teacher")]
    pub teacher: Option<TeacherChoice>,
    #[serde(default)]
    pub evaluate: EvaluateTable,
    /// Nodes that may deploy agents; if left out, the submitting node.
    #[serde(default)]
    pub deployers: Vec<NodeId>,
    /// Whether work of nodes without an invitation trains.
    #[serde(default)]
    pub strangers: StrangersChoice,
    /// Whether such nodes may get weights that are gated or private on the Hub.
    #[serde(default)]
    pub share_gated_weights: bool,
    /// Models that take part in the job's episodes, by the names under which agents call them.
    #[serde(default)]
    pub roles: BTreeMap<String, RoleTable>,
    /// Weight of the agent's own reward beside the judges' scores.
    #[serde(default = "one")]
    pub reward_weight: f32,
    /// Judges that score episodes besides the agent.
    #[serde(default)]
    pub judges: Vec<JudgeTable>,
    /// How a Python script runs the episodes.
    pub script: Option<ScriptSettings>,
    /// Which clients run the episodes of a script's job.
    pub clients: Option<Clients>,
    /// Steps between two versions that are kept with their optimizer state.
    pub keep_every: Option<u64>,
    /// Whether the job takes over the state and the settings of its model's last job.
    #[serde(default)]
    pub resume: bool,
    /// With `resume`, the settings that the file names, and that so replace the stored ones.
    #[serde(skip)]
    named: resuming::Keys,
}

/// `teacher = "…"`, or `[teacher]`.
#[derive(Debug, Clone)]
pub struct TeacherChoice(TeacherTable);

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct TeacherTable {
    model: ModelChoice,
    #[serde(default = "one")]
    weight: f32,
    #[serde(default)]
    alone: bool,
}

/// `teacher = false` removes the teacher of a job that is resumed.
fn teacher<'de, D: Deserializer<'de>>(d: D) -> Result<Option<TeacherChoice>, D::Error> {
    let from_text = |name: &str| Ok(TeacherTable { model: ModelChoice::of_text(name)?, weight: one(), alone: false });
    let table = text_or_table_or_false(d, "a model's name, a table with `model`, or false", from_text)?;
    Ok(table.map(TeacherChoice))
}

/// `strangers`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StrangersChoice {
    #[default]
    Off,
    Checked,
    Trusted,
}

/// One of `[[judges]]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JudgeTable {
    name: String,
    #[serde(default = "one")]
    weight: f32,
    program: Option<String>,
    rubric: Option<String>,
    compare: Option<String>,
    /// The model's name in the mesh, or at the service.
    model: Option<String>,
    service: Option<String>,
}

impl JudgeTable {
    fn spec(self, i: usize) -> anyhow::Result<JudgeSpec> {
        let at = |field: &str| format!("judges[{i}].{field}");
        let model = |model: Option<String>, service| {
            let model = model.with_context(|| format!("{}: expected a judge, got nothing", at("model")))?;
            Ok::<_, anyhow::Error>(match service {
                Some(service) => JudgeModel::Service { service, model },
                None => JudgeModel::Mesh(ModelName::new(&model).with_context(|| at("model"))?),
            })
        };
        let by = match (self.program, self.rubric, self.compare) {
            (Some(program), None, None) => {
                if self.model.is_some() || self.service.is_some() {
                    bail!("{}: expected no model and no service, as a program judges", at("program"));
                }
                JudgedBy::Program(program)
            }
            (None, Some(text), None) => JudgedBy::Rubric(model(self.model, self.service)?, text),
            (None, None, Some(text)) => JudgedBy::Compare(model(self.model, self.service)?, text),
            _ => bail!("judges[{i}]: expected one of `program`, `rubric`, `compare`"),
        };
        Ok(JudgeSpec { name: self.name, weight: self.weight, by })
    }
}

/// One of `[roles]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoleTable {
    /// The model's name in the mesh, or at the service.
    model: String,
    /// A frozen model answers and is not trained.
    #[serde(default)]
    frozen: bool,
    /// A service outside the mesh, by the name that clients gave it.
    service: Option<String>,
}

impl RoleTable {
    fn spec(self, role: &str, own: &ModelName) -> anyhow::Result<RoleSpec> {
        if let Some(name) = self.service {
            return Ok(RoleSpec::Service { name, model: self.model });
        }
        let model = ModelName::new(&self.model).with_context(|| format!("roles.{role}.model"))?;
        Ok(match self.frozen {
            true => RoleSpec::Frozen(model),
            false if model == *own => RoleSpec::Own,
            false => RoleSpec::Learns(model),
        })
    }
}

/// `[sampling]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SamplingTable {
    temperature: f32,
    top_p: f32,
    top_k: u32,
    max_tokens: u32,
}

impl Default for SamplingTable {
    fn default() -> Self {
        let s = Sampling::default();
        Self { temperature: s.temperature, top_p: s.top_p, top_k: s.top_k, max_tokens: s.max_tokens }
    }
}

/// `[trainer]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TrainerTable {
    /// `None`: [`default_learning_rate`] chooses it.
    learning_rate: Option<f64>,
    weight_decay: f64,
    betas: [f64; 2],
    max_grad_norm: f64,
    minibatches: u32,
    schedule: ScheduleTable,
    mismatch_kl_alarm: f64,
    update_kl_target: Option<f64>,
    gradient_checkpointing: bool,
    dtype: WeightDtype,
    lora: Option<LoraTable>,
}

/// `[trainer.schedule]`.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ScheduleTable {
    /// `None`: the default for this kind of job.
    shape: Option<ScheduleShape>,
    warmup_steps: u64,
    final_fraction: f64,
}

/// `[trainer.lora]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct LoraTable {
    rank: u32,
    alpha: Option<f64>,
    #[serde(default, deserialize_with = "targets")]
    targets: Option<Vec<LoraTarget>>,
}

/// A list of layers, or one name, as in `targets = "all-linear"`.
fn targets<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<LoraTarget>>, D::Error> {
    let list = match toml::Value::deserialize(deserializer)? {
        name @ toml::Value::String(_) => toml::Value::Array(vec![name]),
        other => other,
    };
    list.try_into().map(Some).map_err(|e: toml::de::Error| serde::de::Error::custom(e.message()))
}

impl LoraTable {
    /// The spec with its defaults: a scale of 1 unless that needs less than `alpha_min`, and Llama's seven linear layers,
    /// which the node replaces for a hybrid model.
    fn spec(&self, alpha_min: u32) -> LoraSpec {
        LoraSpec {
            rank: self.rank,
            alpha: self.alpha.unwrap_or(f64::from(self.rank.max(alpha_min))),
            targets: self.targets.clone().unwrap_or_else(|| LoraTarget::ALL.to_vec()),
        }
    }
}

impl Default for TrainerTable {
    fn default() -> Self {
        let t = TrainerSpec::default();
        Self {
            learning_rate: None,
            weight_decay: t.weight_decay,
            betas: [t.betas.0, t.betas.1],
            max_grad_norm: t.max_grad_norm,
            minibatches: t.minibatches,
            schedule: ScheduleTable::default(),
            mismatch_kl_alarm: t.mismatch_kl_alarm,
            update_kl_target: t.update_kl_target,
            gradient_checkpointing: t.gradient_checkpointing,
            dtype: t.dtype,
            lora: None,
        }
    }
}

/// `[[tasks]]`, or a word for a job without task sets.
#[derive(Debug, Clone)]
pub enum TasksChoice {
    /// The job's own task sets.
    Sets(Vec<TaskTable>),
    /// Callers bring the tasks.
    Callers,
    /// The job trains on the rated calls of applications.
    Feedback,
}

impl<'de> Deserialize<'de> for TasksChoice {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        // Deserialized by hand, as an untagged enum would forget the mistake's place in the file.
        struct CallersOrSets;
        impl<'de> Visitor<'de> for CallersOrSets {
            type Value = TasksChoice;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("at least one task set, \"callers\" or \"feedback\"")
            }
            fn visit_str<E: serde::de::Error>(self, word: &str) -> Result<Self::Value, E> {
                match word {
                    "callers" => Ok(TasksChoice::Callers),
                    "feedback" => Ok(TasksChoice::Feedback),
                    _ => Err(E::invalid_value(Unexpected::Str(word), &self)),
                }
            }
            fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
                let sets = Vec::<TaskTable>::deserialize(SeqAccessDeserializer::new(list))?;
                if sets.is_empty() {
                    Err(serde::de::Error::invalid_length(0, &self))
                } else {
                    Ok(TasksChoice::Sets(sets))
                }
            }
        }
        d.deserialize_any(CallersOrSets)
    }
}

impl TasksChoice {
    /// The job's own sets.
    pub fn sets_mut(&mut self) -> &mut [TaskTable] {
        match self {
            Self::Sets(sets) => sets,
            Self::Callers | Self::Feedback => &mut [],
        }
    }
}

/// `[[tasks]]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskTable {
    name: String,
    #[serde(default)]
    weight: WeightChoice,
    train: TaskSource,
    heldout: Option<TaskSource>,
    advantage: Option<AdvantageRule>,
    #[serde(default = "one")]
    scale: f32,
    #[serde(default)]
    sampling: SetSampling,
}

/// `sampling` of a task set. Keys that are left out are as in the job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct SetSampling {
    temperature: Option<f32>,
    top_p: Option<f32>,
    top_k: Option<u32>,
    max_tokens: Option<u32>,
}

impl SetSampling {
    fn over(self, job: &Sampling) -> Option<Sampling> {
        (self != Self::default()).then(|| Sampling {
            temperature: self.temperature.unwrap_or(job.temperature),
            top_p: self.top_p.unwrap_or(job.top_p),
            top_k: self.top_k.unwrap_or(job.top_k),
            max_tokens: self.max_tokens.unwrap_or(job.max_tokens),
        })
    }
}

/// A task weight: a number, or a table with its change over the steps.
#[derive(Debug, Clone, Copy, PartialEq)]
struct WeightChoice(TaskWeight);

impl Default for WeightChoice {
    fn default() -> Self {
        Self(1.0.into())
    }
}

impl<'de> Deserialize<'de> for WeightChoice {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        // Deserialized by hand, as an untagged enum would forget the mistake's place in the file.
        struct NumberOrTable;
        impl<'de> Visitor<'de> for NumberOrTable {
            type Value = WeightChoice;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a number, or a table with one of `linear`, `cosine`, `by_success`")
            }
            fn visit_f64<E: serde::de::Error>(self, weight: f64) -> Result<Self::Value, E> {
                Ok(WeightChoice(weight.into()))
            }
            fn visit_i64<E: serde::de::Error>(self, weight: i64) -> Result<Self::Value, E> {
                self.visit_f64(weight as f64)
            }
            fn visit_u64<E: serde::de::Error>(self, weight: u64) -> Result<Self::Value, E> {
                self.visit_f64(weight as f64)
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
                TaskWeight::deserialize(MapAccessDeserializer::new(map)).map(WeightChoice)
            }
        }
        d.deserialize_any(NumberOrTable)
    }
}

/// `[evaluate]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EvaluateTable {
    at_start: bool,
    at_end: bool,
    every: u64,
    /// Sampled episodes; without this key and greedy ones it is [`EVALUATED`].
    samples: Option<u32>,
    greedy: Option<u32>,
    pass_reward: f32,
    patience: u32,
    /// The held-out tasks of a job on rated calls.
    heldout: Option<TaskSource>,
}

/// Default number of sampled episodes in a set's evaluation: their mean is within 0.06 of the model's.
pub const EVALUATED: u32 = 256;

impl Default for EvaluateTable {
    fn default() -> Self {
        Self {
            at_start: false,
            at_end: false,
            every: 0,
            samples: None,
            greedy: None,
            pass_reward: 1.0,
            patience: 0,
            heldout: None,
        }
    }
}

impl EvaluateTable {
    fn spec(&self) -> EvaluateSpec {
        let Self { at_start, at_end, every, samples, greedy, pass_reward, patience, heldout: _ } = *self;
        let spec =
            EvaluateSpec { at_start, at_end, every, samples: 0, greedy: greedy.unwrap_or(0), pass_reward, patience };
        let samples = samples.unwrap_or(if spec.is_some() && spec.greedy == 0 { EVALUATED } else { 0 });
        EvaluateSpec { samples, ..spec }
    }
}

impl TaskTable {
    /// Removes the leading `prefix` from the paths of its files: for a job whose files were moved along.
    pub fn rebase(&mut self, prefix: &str) {
        std::iter::once(&mut self.train).chain(&mut self.heldout).for_each(|source| source.rebase(prefix));
    }
}

fn one() -> f32 {
    1.0
}
fn default_groups() -> u32 {
    16
}
fn default_group_size() -> u32 {
    8
}
fn default_replication() -> u8 {
    2
}
fn default_lease() -> u64 {
    60
}

/// Reads TOML that a person wrote.
///
/// # Errors
/// toml's message, with line, column and what was expected.
pub fn from_toml<T: DeserializeOwned>(text: &str) -> anyhow::Result<T> {
    toml::from_str(text).map_err(|e| {
        let hint = e.span().map(|at| lookalike(text, at.start)).unwrap_or_default();
        anyhow!("{}{hint}", e.to_string().trim_end())
    })
}

impl JobFile {
    /// Parses the text of a `job.toml`, or the same keys in JSON.
    ///
    /// # Errors
    /// What was expected, with the line and column in TOML, and with the path of the key in JSON.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let (file, keys): (Self, _) = match json::is_json(text) {
            true => (json::parse(text)?, serde_json::from_str(text)?),
            false => (from_toml(text)?, from_toml(text)?),
        };
        file.with_keys(keys)
    }

    /// The file with what follows from which `keys` it has written out.
    fn with_keys(mut self, mut keys: serde_json::Value) -> anyhow::Result<Self> {
        json::remove_nulls(&mut keys);
        self.algorithm.fill_parts(self.base_algorithm(), &keys["algorithm"]).context("algorithm")?;
        if self.trains_on_feedback() {
            self.fill_feedback_defaults(&keys);
        } else {
            ensure!(self.resume || !keys["steps"].is_null(), "missing field `steps`");
        }
        if keys["name"].is_null() {
            self.name = self.model.name().to_string();
        }
        self.named = resuming::named_in(keys);
        Ok(self)
    }

    /// A job that scores `model` on `tasks`, or else on the held-out tasks of the job that trained it. `keys` has `name`,
    /// `model` and the settings that differ from that job's.
    ///
    /// # Errors
    /// For a key that a job file could not have.
    pub fn evaluation(mut keys: serde_json::Value, tasks: Option<TaskSource>) -> anyhow::Result<Self> {
        keys["steps"] = 0.into();
        let mut file = json::from_value(keys.clone())?.with_keys(keys)?;
        if let Some(tasks) = tasks {
            let name = format!("evaluation on {tasks}");
            name[..name.floor_char_boundary(NAME_LEN_BYTES_MAX)].clone_into(&mut file.name);
            let set = TaskTable {
                name: "tasks".into(),
                weight: WeightChoice::default(),
                train: tasks.clone(),
                heldout: Some(tasks),
                advantage: None,
                scale: one(),
                sampling: SetSampling::default(),
            };
            file.tasks = Some(TasksChoice::Sets(vec![set]));
            file.named.extend([("tasks".into(), serde_json::json!([{}])), ("name".into(), file.name.clone().into())]);
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests;
