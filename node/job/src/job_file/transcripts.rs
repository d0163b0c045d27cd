//! `transcripts` of a job file: a supervised job, or the warm start of one with tasks.

use crate::task_source::TaskSource;
use crate::text_or_table::text_or_table;
use serde::{Deserialize, Deserializer};
use starling_gateway::supervised::Row;
use starling_protocol::algorithm::Preset;
use starling_protocol::ids::NAME_LEN_BYTES_MAX;
use starling_protocol::job::{CollectionRule, EvaluateSpec, JobSpec, TaskSetSpec, TrainerSpec};
use starling_protocol::judge::Judging;
use starling_protocol::role::Roles;
use starling_protocol::roster::Strangers;

/// The name of a supervised job's set, in its metrics.
pub(super) const SET: &str = "transcripts";
/// What a warm start's name has behind its job's.
const WARM_START: &str = " (warm start)";

/// `transcripts = "…"`, or `[transcripts]`.
#[derive(Debug, Clone)]
pub struct TranscriptsChoice(pub(super) TranscriptsTable);

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TranscriptsTable {
    pub(super) train: TaskSource,
    pub(super) heldout: Option<TaskSource>,
    /// Transcripts in a step.
    pub(super) batch_size: Option<u32>,
    /// Of a warm start. Default: one pass over the transcripts.
    pub(super) steps: Option<u64>,
    pub(super) learning_rate: Option<f64>,
}

impl<'de> Deserialize<'de> for TranscriptsChoice {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let from_text = |path: &str| {
            let train = TaskSource::Path { path: path.into(), subset: None, split: None };
            Ok(TranscriptsTable { train, heldout: None, batch_size: None, steps: None, learning_rate: None })
        };
        text_or_table(d, "a path, or a table with `train`", from_text).map(Self)
    }
}

impl TranscriptsTable {
    /// `job` with the transcripts `set` in place of tasks. If it evaluates nothing, held-out ones are evaluated before and
    /// after it.
    pub(super) fn supervised(&self, job: JobSpec, set: TaskSetSpec) -> JobSpec {
        let around = EvaluateSpec { at_start: true, at_end: job.steps > 0, samples: super::EVALUATED, ..job.evaluate };
        JobSpec {
            supervised: true,
            groups_per_step: self.batch_size.unwrap_or(job.groups_per_step),
            collection: CollectionRule::Groups,
            evaluate: if set.heldout.is_some() && !job.evaluate.is_some() { around } else { job.evaluate },
            tasks: vec![set],
            trainer: TrainerSpec {
                learning_rate: self.learning_rate.unwrap_or(job.trainer.learning_rate),
                algorithm: Preset::Supervised.spec(job.sampling.max_tokens),
                ..job.trainer
            },
            ..job
        }
    }

    /// The supervised job that runs before `job`, on a `set` of so many transcripts. Of `job`'s trainer it has what
    /// decides about memory and precision.
    pub(super) fn warm_start(&self, job: &JobSpec, set: TaskSetSpec, transcripts: usize) -> JobSpec {
        let batch_size = self.batch_size.unwrap_or_else(super::default_groups);
        let name = &job.name[..job.name.floor_char_boundary(NAME_LEN_BYTES_MAX - WARM_START.len())];
        let TrainerSpec { lora, gradient_checkpointing, dtype, .. } = job.trainer.clone();
        let stage = JobSpec {
            name: [name, WARM_START].concat(),
            steps: self.steps.unwrap_or((transcripts as u64).div_ceil(batch_size.max(1).into())),
            groups_per_step: batch_size,
            trainer: TrainerSpec { lora, gradient_checkpointing, dtype, ..TrainerSpec::default() },
            evaluate: EvaluateSpec::default(),
            roles: Roles::new(),
            judging: Judging::default(),
            draw_by_difficulty: false,
            episode: Default::default(),
            teacher: None,
            keep_every: None,
            strangers: Strangers::Off,
            datasets: Vec::new(),
            ..job.clone()
        };
        self.supervised(stage, set)
    }
}

/// The id of a line that has something to train on. The node checks the rest, once it has the model's chat template.
pub(super) fn id_of(line: &str) -> Result<String, String> {
    let id = crate::task_file::task_id(line)?;
    Row::read(line).map_err(|error| format!("transcript {id}: {error}"))?;
    Ok(id)
}
