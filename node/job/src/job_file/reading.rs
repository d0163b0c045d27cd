//! From the keys of a job file to a submission, with the task sets that they name.

use super::resuming::evaluate_held_out;
use super::transcripts::{self, TranscriptsChoice};
use super::{JobFile, SamplingTable, ScheduleTable, StrangersChoice, TasksChoice};
use crate::error::SourceError;
use crate::model_source::HubParts;
use crate::task_counts::TaskCount;
use crate::task_file::{LineCheck, Sink, TaskFile, task_id};
use crate::task_source::TaskSource;
use crate::task_source::dataset::{HELDOUT, TRAIN};
use anyhow::{Context, bail, ensure};
use starling_api::types::jobs::{ResumeRequest, Submission, WarmStart};
use starling_protocol::Hash;
use starling_protocol::algorithm::AlgorithmSpec;
use starling_protocol::feedback::HELDOUT_SET;
use starling_protocol::job::{
    CollectionRule, JobSpec, Sampling, Schedule, ScheduleShape, SetSettings, TaskSetSpec, TrainerSpec,
};
use starling_protocol::judge::Judging;
use starling_protocol::manifest::Manifest;
use starling_protocol::roster::Strangers;
use starling_protocol::teacher::TeacherSpec;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// With one alpha, updates have the same size at all low ranks. Raising the rate instead also speeds up the matrix `A`, and
/// was unsteady on sums.
const ALPHA: u32 = 32;

/// A job whose tasks were read.
#[derive(Debug)]
pub struct ReadJob {
    pub submission: Submission,
    /// The sizes of its sets, in the job's order, and then that of its transcripts.
    pub task_sets: Vec<TaskCount>,
    /// The line of the first set's first task.
    pub first_task: Option<String>,
    /// What must be downloaded of its model, unless the mesh has that.
    pub model_on_hub: HubParts,
    /// The same for its teacher.
    pub teacher_on_hub: HubParts,
}

/// Reads a job file and the task sets that it names, as [`JobFile::read_tasks`] does.
///
/// # Errors
/// Names the field or the file at fault.
pub async fn read_job(file: &Path, upload: &mut Sink<'_>) -> anyhow::Result<ReadJob> {
    let text = starling_protocol::text_file::read(std::fs::read(file)?)?;
    let base = file.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    JobFile::parse(&text)?.read_tasks(base, Some(upload)).await
}

/// Reads a job's sets one after another.
struct SetReader<'a, 'b> {
    base: &'a Path,
    upload: Option<&'a mut Sink<'b>>,
    has_steps: bool,
    /// The sets that travel with the job.
    files: Vec<String>,
    /// The indexes of the other sets, by the sets' hashes.
    indexes: BTreeMap<Hash, Manifest>,
    counts: Vec<TaskCount>,
}

impl SetReader<'_, '_> {
    /// Reads one file. If its chunks are uploaded, so is its index, which spares the node a pass over all of them.
    async fn read_file(&mut self, source: &TaskSource, splits: &[&str], id_of: LineCheck) -> anyhow::Result<TaskFile> {
        let mut file = TaskFile::read(source, (self.base, splits, id_of), self.upload.as_deref_mut()).await?;
        if let Some((index, upload)) = file.index.take().map(|index| index.to_bytes()).zip(self.upload.as_mut()) {
            Manifest::chunks_of(&index).try_for_each(upload)?;
            self.indexes.insert(file.manifest.hash, Manifest::of(&index));
        }
        Ok(file)
    }

    /// The set with the job's settings, and its first line. `table` is the path of the set's table in the job.
    async fn read(
        &mut self,
        table: &str,
        name: &str,
        (train, heldout): (&TaskSource, Option<&TaskSource>),
        id_of: LineCheck,
    ) -> anyhow::Result<(TaskSetSpec, String)> {
        // A job without steps has no other use for its tasks.
        let heldout = heldout.or((!self.has_steps).then_some(train));
        let is_one_source = heldout == Some(train);
        let in_field = |key: &str, error| SourceError { field: format!("{table}.{key}"), error };
        let heldout = match heldout {
            Some(source) => {
                Some(self.read_file(source, HELDOUT, id_of).await.map_err(|error| in_field("heldout", error))?)
            }
            None => None,
        };
        let train = match &heldout {
            // A job without steps does not train, so its dataset may lack a split for training.
            Some(heldout) if !self.has_steps && is_one_source => TaskFile { text: None, ..heldout.clone() },
            _ => self.read_file(train, TRAIN, id_of).await.map_err(|error| in_field("train", error))?,
        };
        let datasets: BTreeSet<_> = heldout.iter().chain([&train]).filter_map(|file| file.dataset.clone()).collect();
        self.counts.push(TaskCount {
            name: name.into(),
            train: train.tasks,
            heldout: heldout.as_ref().map(|file| file.tasks),
            datasets: datasets.into_iter().collect(),
        });
        let (heldout, heldout_text) = heldout.map(|file| (file.manifest, file.text)).unzip();
        self.files.extend(heldout_text.flatten().into_iter().chain(train.text));
        Ok((TaskSetSpec { heldout, ..TaskSetSpec::new(name.into(), 1.0.into(), train.manifest) }, train.first))
    }
}

impl JobFile {
    /// The submission with all of its task sets in it, for small ones.
    ///
    /// # Errors
    /// As [`Self::read_tasks`].
    pub async fn into_submission(self, base: &Path) -> anyhow::Result<Submission> {
        Ok(Box::pin(self.read_tasks(base, None)).await?.submission)
    }

    /// Reads the task files, relative to `base`, checks everything and makes the submission. A set of more than one
    /// chunk is not in it if there is an `upload`, which gets its chunks while they are read.
    ///
    /// # Errors
    /// Names the file and line, or the field.
    pub async fn read_tasks(self, base: &Path, upload: Option<&mut Sink<'_>>) -> anyhow::Result<ReadJob> {
        let mut spec = self.without_tasks()?;
        let pool_staleness_max = self.pool_staleness_max();
        let (files, indexes, counts) = Default::default();
        let mut reader = SetReader { base, upload, has_steps: self.steps > 0 || self.resume, files, indexes, counts };
        let mut first_task = None;
        for t in match (&self.tasks, &self.transcripts) {
            (Some(TasksChoice::Sets(sets)), _) => sets.as_slice(),
            (None, None) if !self.resume && self.steps > 0 => {
                bail!("missing field `tasks`: expected `tasks`, `transcripts` or both")
            }
            _ => &[],
        } {
            let table = format!("tasks[{}]", spec.tasks.len());
            let (set, first) = reader.read(&table, &t.name, (&t.train, t.heldout.as_ref()), task_id).await?;
            let own = SetSettings {
                advantage: t.advantage.clone(),
                scale: t.scale,
                sampling: t.sampling.over(&spec.sampling),
            };
            spec.tasks.push(TaskSetSpec { weight: t.weight.0, own, ..set });
            first_task.get_or_insert(first);
        }
        if let Some(heldout) = &self.evaluate.heldout {
            // The set is read as in a job without steps, which has no other use for its tasks either.
            reader.has_steps = false;
            let (set, first) = reader.read("evaluate", HELDOUT_SET, (heldout, None), task_id).await?;
            spec.tasks.push(set);
            first_task = Some(first);
            reader.counts.iter_mut().for_each(|counts| counts.train = 0);
        }
        let datasets: BTreeSet<_> = reader.counts.iter().flat_map(|set| set.datasets.clone()).collect();
        spec.datasets = datasets.into_iter().collect();
        let (mut warm_start, mut has_rate) = (None, self.trainer.learning_rate.is_some());
        if let Some(TranscriptsChoice(t)) = &self.transcripts {
            ensure!(
                !self.trains_on_feedback(),
                "transcripts: expected none with `tasks = \"feedback\"`; train on them first"
            );
            let batch_size = t.batch_size.unwrap_or(1);
            ensure!((1..=4096).contains(&batch_size), "transcripts.batch_size: expected 1 to 4096, got {batch_size}");
            let (set, _) = reader
                .read("transcripts", transcripts::SET, (&t.train, t.heldout.as_ref()), transcripts::id_of)
                .await?;
            let (count, datasets) = reader.counts.last().map(|it| (it.train, it.datasets.clone())).unwrap_or_default();
            if self.tasks.is_some() {
                let mut spec = JobSpec { datasets, ..t.warm_start(&spec, set, count) };
                // The job's alpha goes with the rate for rewards, and the warm start has a rate of its own.
                spec.trainer.lora.iter_mut().for_each(|lora| lora.alpha = lora.rank.into());
                spec.validate().context("transcripts")?;
                warm_start = Some(WarmStart { spec, chooses_learning_rate: t.learning_rate.is_none() });
            } else {
                ensure!(
                    t.steps.is_none(),
                    "transcripts.steps: expected none in a job without `tasks`, whose `steps` count"
                );
                ensure!(!self.algorithm.changes_grpo(), "algorithm: expected none in a job without `tasks`");
                spec = JobSpec { datasets, ..t.supervised(spec, set) };
                has_rate |= t.learning_rate.is_some();
            }
        }
        evaluate_held_out(&mut spec, &self.named);
        // Only the node knows the settings of the job that is resumed, or whose version is evaluated.
        let evaluates = !self.resume && self.steps == 0;
        if !self.resume && !evaluates {
            spec.validate()?;
        }
        let (model, model_on_hub) = self.model.locate(base, "model")?;
        let teacher = self.teacher.map(|teacher| teacher.0.model.locate(base, "teacher.model"));
        let (teacher, teacher_on_hub) = teacher.transpose()?.unzip();
        let submission = Submission {
            chooses_learning_rate: !has_rate && spec.steps > 0,
            chooses_lora_targets: self.trainer.lora.as_ref().is_some_and(|lora| lora.targets.is_none()),
            pool_staleness_max,
            model_parts: model_on_hub.named(&model),
            teacher_parts: teacher_on_hub.iter().zip(&teacher).flat_map(|(hub, source)| hub.named(source)).collect(),
            check_prompts: false,
            evaluation: evaluates.then(|| self.named.clone()),
            resume: self.resume.then(|| {
                let mut set = self.named;
                let steps = set.shift_remove("steps").map(|_| self.steps);
                ResumeRequest { steps, set, ..ResumeRequest::default() }
            }),
            beside: false,
            abandoned: Vec::new(),
            model,
            spec,
            files: reader.files,
            indexes: reader.indexes,
            warm_start,
            teacher,
            share_gated_weights: self.share_gated_weights,
        };
        let (task_sets, teacher_on_hub) = (reader.counts, teacher_on_hub.unwrap_or_default());
        Ok(ReadJob { submission, task_sets, first_task, model_on_hub, teacher_on_hub })
    }

    /// The default of `staleness_max` in a pool, if it is higher there: several servers need more episodes at once, and get
    /// new weights late. Former adapters cost the trainer little memory, and the leader uses the room only while servers
    /// are idle, which it cannot do with callers' tasks.
    fn pool_staleness_max(&self) -> Option<u32> {
        let has_own_tasks = matches!(self.tasks, Some(TasksChoice::Sets(_)));
        let is_corrected = !self.algorithm().ignores_sampler();
        (self.staleness_max.is_none() && has_own_tasks && is_corrected && self.trainer.lora.is_some()).then_some(4)
    }

    /// Only the node knows whether a job without volunteers has a pool.
    fn default_staleness(&self) -> u32 {
        if self.algorithm().ignores_sampler() {
            // Its gradient is right only for episodes of the policy that it trains.
            return 0;
        }
        if self.trains_on_feedback() {
            // It counts from the lease, so it only says how long a sealed call may take to reach the leader.
            return 8;
        }
        self.pool_staleness_max().filter(|_| matches!(self.strangers, StrangersChoice::Checked)).unwrap_or(1)
    }

    /// Whether adapters learn from rewards alone. Only such jobs were measured with the mask and the decay as defaults.
    fn trains_adapters_by_rewards(&self) -> bool {
        self.trainer.lora.is_some() && self.teacher.is_none() && self.tasks.is_some()
    }

    pub(super) fn base_algorithm(&self) -> AlgorithmSpec {
        // Rated calls may be many steps old, which clipping would not train on.
        let is_masked = self.trains_adapters_by_rewards() || self.trains_on_feedback();
        let default = if is_masked { AlgorithmSpec::for_adapters() } else { Default::default() };
        self.algorithm.base(default, self.sampling.max_tokens)
    }

    fn algorithm(&self) -> AlgorithmSpec {
        self.algorithm.over(self.base_algorithm())
    }

    fn schedule(&self) -> Schedule {
        let ScheduleTable { shape, warmup_steps, final_fraction } = self.trainer.schedule;
        let decays = self.trains_adapters_by_rewards() && !self.trains_on_feedback();
        let default = if decays { ScheduleShape::Linear } else { ScheduleShape::Constant };
        Schedule { shape: shape.unwrap_or(default), warmup_steps, final_fraction }
    }

    pub(super) fn without_tasks(&self) -> anyhow::Result<JobSpec> {
        let SamplingTable { temperature, top_p, top_k, max_tokens } = self.sampling;
        let (own, t) = (self.model.name(), &self.trainer);
        let roles = self.roles.iter().map(|(name, role)| Ok((name.clone(), role.clone().spec(name, own)?)));
        let judges = self.judges.iter().enumerate().map(|(i, judge)| judge.clone().spec(i));
        let collection =
            if self.trains_on_feedback() { CollectionRule::Episodes } else { self.algorithm().preset.collection() };
        Ok(JobSpec {
            name: self.name.clone(),
            model: own.clone(),
            seed: self.seed,
            steps: self.steps,
            groups_per_step: self.groups_per_step,
            group_size: self.group_size,
            collection: self.collection.unwrap_or(collection),
            staleness_max: self.staleness_max.unwrap_or_else(|| self.default_staleness()),
            straggler_timeout_s: self.straggler_timeout_s,
            draw_by_difficulty: self.draw_by_difficulty,
            episode: self.episode.spec()?,
            script: self.script.clone().map(Box::new),
            replication: self.replication,
            lease_ttl_ms: self.lease_ttl_s.saturating_mul(1000),
            optimizer_state_every: self.optimizer_state_every.unwrap_or(1),
            optimizer_state_paced: self.optimizer_state_every.is_none(),
            sampling: Sampling { temperature, top_p, top_k, max_tokens },
            timelines: self.timelines,
            trainer: TrainerSpec {
                learning_rate: t.learning_rate.unwrap_or(TrainerSpec::default().learning_rate),
                weight_decay: t.weight_decay,
                betas: (t.betas[0], t.betas[1]),
                max_grad_norm: t.max_grad_norm,
                minibatches: t.minibatches,
                schedule: self.schedule(),
                mismatch_kl_alarm: t.mismatch_kl_alarm,
                algorithm: self.algorithm(),
                lora: t.lora.as_ref().map(|lora| lora.spec(if self.trains_adapters_by_rewards() { ALPHA } else { 0 })),
                gradient_checkpointing: t.gradient_checkpointing,
                dtype: t.dtype,
                update_kl_target: t.update_kl_target,
                former_versions: 0,
                sample_tokens_max: None,
            },
            tasks: Vec::new(),
            evaluate: self.evaluate.spec(),
            deployers: self.deployers.clone(),
            roles: roles.collect::<anyhow::Result<_>>()?,
            judging: Judging { reward_weight: self.reward_weight, judges: judges.collect::<anyhow::Result<_>>()? },
            strangers: match self.strangers {
                StrangersChoice::Off => Strangers::Off,
                StrangersChoice::Checked => Strangers::Checked,
                StrangersChoice::Trusted => Strangers::Trusted,
            },
            supervised: false,
            teacher: self.teacher.as_ref().map(|it| TeacherSpec {
                model: it.0.model.name().clone(),
                weight: it.0.weight,
                alone: it.0.alone,
                student_ends: Vec::new(),
                teacher_ends: Vec::new(),
            }),
            datasets: Vec::new(),
            warm_start: None,
            resumes: None,
            keep_every: self.keep_every,
            submitted_by: None,
            start: None,
            origin: None,
            clients: Some(self.clients.unwrap_or_default()),
            feedback: self.feedback_spec()?,
        })
    }
}
