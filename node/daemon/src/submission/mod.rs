//! Submission of jobs: the node finds or creates the job's models, fills in the settings that the file left to it, and
//! puts the job into the model's log. It also stops jobs.

mod architecture;
pub(crate) mod capacity;
mod int4;
mod job_models;
mod paths;
mod requests;
mod resume;
mod rows;
pub(crate) mod task_sets;
mod teacher;
mod tokenizer;

pub(crate) use resume::resume;
pub(crate) use rows::preview;

use crate::error::AdminError;
use crate::node::Node;
use crate::proposal;
use crate::serving::model_files;
use architecture::Architecture;
use job_models::JobModel;
use resume::Remarks;
use starling_api::types::jobs::{JobChecked, JobStopped, Submission, SubmitReport, WarmStartReport};
use starling_core::NodeCore;
use starling_job::job_file::default_learning_rate;
use starling_protocol::algorithm::AlgorithmSpec;
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::formula::LossFormula;
use starling_protocol::job::{JobSpec, ScheduleShape};
use starling_protocol::judge::{JudgedBy, Judging};
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::record::Role;
use starling_protocol::roster::Strangers;
use starling_protocol::{JobId, ModelName};
use std::time::Duration;

/// Number of attempts at a request that needs the leader, with a pause in between: a new group elects its leader first,
/// which takes an election timeout or two.
const LEADER_TRIES: usize = 20;
const LEADER_PAUSE: Duration = Duration::from_millis(500);
/// How long a job waits for its model's `config.json` only to have the architecture checked.
const CONFIG_WITHIN: Duration = Duration::from_secs(2);
/// A step's log entry has 32 bytes for each rollout that it consumed, and must fit in one message of 4 MiB.
const EPISODES_PER_STEP_MAX: u64 = 130_000;

/// `POST /jobs/check`: all that can be said of a job without its models' weights and its tasks.
pub(crate) async fn check_job(node: &Node, s: &mut Submission) -> Result<JobChecked, AdminError> {
    Box::pin(resume::resolve(node, s)).await?;
    let mut warnings = refuse_early(node, s).await?;
    warnings.extend(rows::check_template(node, s).await?);
    Ok(JobChecked { model: s.spec.model.clone(), warnings, fit: capacity::fit(node, s).await })
}

/// Refuses what can be refused without the models' weights and the job's tasks. Returns warnings about the teacher.
async fn refuse_early(node: &Node, s: &mut Submission) -> Result<Vec<String>, AdminError> {
    for spec in std::iter::once(&mut s.spec).chain(s.warm_start.as_mut().map(|stage| &mut stage.spec)) {
        if spec.deployers.is_empty() {
            spec.deployers = vec![node.core.node()];
        }
        // A program that posts the job itself may leave it out.
        if spec.strangers == Strangers::Unsaid {
            spec.strangers = Strangers::Off;
        }
        check_spec(spec)?;
    }
    let is_warm_start = |spec: &JobSpec| spec.supervised && spec.model == s.spec.model && !spec.strangers.may_serve();
    if s.warm_start.as_ref().is_some_and(|stage| !is_warm_start(&stage.spec)) {
        return Err(AdminError::bad(
            "warm_start: expected a supervised job of the same model without strangers, got another",
        ));
    }
    int4::check_import(s).await?;
    requests::check(&s.spec)?;
    job_models::check(node, s).await
}

fn check_spec(spec: &JobSpec) -> Result<(), AdminError> {
    spec.validate().map_err(AdminError::bad)?;
    let episodes = spec.episodes_per_step();
    if episodes > EPISODES_PER_STEP_MAX {
        return Err(AdminError::bad(format!(
            "`groups_per_step` times `group_size`: expected at most {EPISODES_PER_STEP_MAX} episodes, got {episodes}"
        )));
    }
    let Judging { reward_weight, judges } = &spec.judging;
    let only_compares = *reward_weight == 0.0 && judges.iter().all(|it| matches!(it.by, JudgedBy::Compare(..)));
    if only_compares && spec.evaluate.is_some() && !spec.teacher.as_ref().is_some_and(|it| it.alone) {
        return Err(AdminError::bad(
            "evaluate: expected a reward that scores a single episode, got only judges with `compare`, which would give \
             every version 0: add a judge with a `rubric` or a `program`, set `reward_weight`, or do not evaluate",
        ));
    }
    Ok(())
}

/// Puts a job into its model's log, behind its warm start; creates the models that the mesh lacks.
pub(crate) async fn submit_job(node: &Node, mut s: Submission) -> Result<SubmitReport, AdminError> {
    let of_resume = Box::pin(resume::resolve(node, &mut s)).await?;
    let of_models = refuse_early(node, &mut s).await?;
    let rows::Tokenized { submission: s, mut warnings, mut notes } = rows::prepare(node, s).await?;
    warnings.extend(of_models.into_iter().chain(of_resume.warnings));
    notes.extend(of_resume.notes);
    let created = JobModel::trained(&s).create(node, s.spec.trainer.dtype, &mut warnings, &mut notes).await?;
    Box::pin(submit_prepared(node, s, created, Remarks { notes, warnings })).await
}

/// Submits a job whose model exists, and whose sets are in this node's store as they will train.
async fn submit_prepared(
    node: &Node,
    mut s: Submission,
    created: bool,
    remarks: Remarks,
) -> Result<SubmitReport, AdminError> {
    let Remarks { mut notes, mut warnings } = remarks;
    let (core, model, resumes) = (&node.core, s.spec.model.clone(), s.spec.resumes.clone());
    if let Some(stage) = &mut s.warm_start {
        prepare(core, &mut stage.spec, stage.chooses_learning_rate, s.chooses_lora_targets, &mut warnings).await?;
    }
    prepare(core, &mut s.spec, s.chooses_learning_rate, s.chooses_lora_targets, &mut warnings).await?;
    notes.extend(notes_on_defaults(&s));
    if let Some(staleness_max) = s.pool_staleness_max.filter(|it| *it > s.spec.staleness_max)
        && has_pool(core, &model)
    {
        s.spec.staleness_max = staleness_max;
        s.spec.validate().map_err(AdminError::bad)?;
        notes.push(format!("`staleness_max` defaults to {staleness_max}, because the model has several servers"));
    }
    if let Some(teacher) = JobModel::teacher(&s) {
        teacher.create(node, s.spec.trainer.dtype, &mut warnings, &mut notes).await?;
    }
    let mut warm_start = None;
    if let Some(stage) = s.warm_start {
        let (steps, learning_rate) = (stage.spec.steps, stage.spec.trainer.learning_rate);
        warm_start = Some(WarmStartReport { job: log(core, stage.spec).await?, steps, learning_rate });
    }
    let learning_rate = s.chooses_learning_rate.then_some(s.spec.trainer.learning_rate);
    let trainer = (s.spec.steps > 0).then(|| s.spec.trainer_spec());
    let job = log(core, JobSpec { warm_start: warm_start.as_ref().map(|stage| stage.job), ..s.spec }).await;
    if let (Err(_), Some(stage)) = (&job, &warm_start) {
        // Submitting the file again would otherwise train on the transcripts twice.
        let stop = ControlEntry::JobEnded { job: stage.job, end: JobEnd::Stopped, by: None };
        drop(with_leader(|| propose(core, &model, &stop)).await);
    }
    let job = job?;
    let capacity_warning = match trainer {
        Some(trainer) => capacity::warning(core, &model, &trainer).await,
        None => None,
    };
    warnings.extend(capacity_warning.clone());
    Ok(SubmitReport { job, model, created, learning_rate, warnings, capacity_warning, notes, warm_start, resumes })
}

/// Says which of the defaults for adapters a new job has got.
fn notes_on_defaults(submission: &Submission) -> impl Iterator<Item = String> {
    let JobSpec { trainer, resumes, steps, supervised, .. } = &submission.spec;
    let rate = trainer.lora.as_ref().filter(|_| submission.chooses_learning_rate && !supervised).map(|lora| {
        let course = match trainer.schedule.shape {
            ScheduleShape::Constant => "stays constant",
            ScheduleShape::Linear => "decays linearly",
            ScheduleShape::Cosine => "decays along a cosine",
        };
        format!(
            "the learning rate defaults to {:e} and {course}; LoRA's alpha is {}",
            trainer.learning_rate, lora.alpha
        )
    });
    let algorithm = (resumes.is_none() && *steps > 0 && trainer.algorithm == AlgorithmSpec::for_adapters())
        .then(|| "the job uses GRPO's advantages with DPPO's mask; `algorithm = \"grpo\"` clips instead".to_owned());
    rate.into_iter().chain(algorithm)
}

/// Whether the model has several invited servers.
fn has_pool(core: &NodeCore, model: &ModelName) -> bool {
    let mut servers =
        core.membership().of_holders(|record| record.roles.contains(&Role::Server).then_some(record.node));
    servers.retain(|server| core.invited().has_for(model, *server));
    servers.len() > 1
}

/// Makes the job's sets durable on two nodes, and fills in the settings that depend on its model.
async fn prepare(
    core: &NodeCore,
    spec: &mut JobSpec,
    chooses_learning_rate: bool,
    chooses_lora_targets: bool,
    warnings: &mut Vec<String>,
) -> Result<(), AdminError> {
    let model = spec.model.clone();
    warnings.extend(spec.trainer.algorithm.loss_formula().and_then(LossFormula::warning));
    warnings.extend(spec.advantage_formulas().filter_map(|(_, formula)| formula.warning()));
    let manifests = task_sets::take(core, spec).await?;
    if let Some(first) = manifests.first() {
        core.place_on_second(&model, first.hash, manifests.clone()).await.map_err(AdminError::failed)?;
    }
    let config = || model_files::fetch_one(core, &model, "config.json");
    let is_all_linear = spec.trainer.lora.as_ref().is_some_and(LoraSpec::is_all_linear);
    let config = match chooses_learning_rate || chooses_lora_targets || is_all_linear {
        true => Some(with_leader(config).await?),
        false => tokio::time::timeout(CONFIG_WITHIN, config()).await.ok().and_then(Result::ok),
    };
    if config.as_deref().is_some_and(int4::is_declared) {
        int4::check_job(core, spec).await?;
    }
    let Some(architecture) = config.map(|config| Architecture::of(&model, &config)).transpose()? else { return Ok(()) };
    if chooses_learning_rate {
        spec.trainer.learning_rate = default_learning_rate(spec, architecture.parameters());
    }
    if let Some(lora) = spec.trainer.lora.as_mut().filter(|_| chooses_lora_targets && architecture.is_hybrid()) {
        lora.targets = vec![LoraTarget::AllLinear];
    }
    // The built-in engine knows these layers by their names only.
    if let (Some(lora), true, Architecture::Builtin(_)) = (&mut spec.trainer.lora, is_all_linear, &architecture) {
        lora.targets = LoraTarget::ALL.to_vec();
    }
    for warning in architecture.warnings(core, spec) {
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }
    Ok(())
}

async fn log(core: &NodeCore, mut spec: JobSpec) -> Result<JobId, AdminError> {
    let (model, at) = (spec.model.clone(), (core.clock())());
    spec.submitted_by = Some(core.node());
    let job = spec.id(at.0);
    let entry = ControlEntry::JobSubmitted { job, spec: Box::new(spec), at };
    let accepted = with_leader(|| propose(core, &model, &entry)).await;
    accepted.map(|()| job).map_err(|e| AdminError::failed(format!("the job was not accepted: {e}")))
}

/// Repeats `work`, which fails until the model has a leader.
pub(crate) async fn with_leader<T, F: Future<Output = Result<T, String>>>(
    work: impl Fn() -> F,
) -> Result<T, AdminError> {
    let mut message = String::new();
    for _ in 0..LEADER_TRIES {
        match work().await {
            Ok(done) => return Ok(done),
            Err(e) => message = e,
        }
        tokio::time::sleep(LEADER_PAUSE).await;
    }
    Err(AdminError::failed(message))
}

async fn propose(core: &NodeCore, model: &ModelName, entry: &ControlEntry) -> Result<(), String> {
    core.models().propose(model, entry.clone()).await.map_err(|e| e.to_string())
}

/// `POST /jobs/{job}/stop`.
pub(crate) async fn stop(node: Node, job: JobId) -> Result<JobStopped, AdminError> {
    let core = &node.core;
    let model = match core.models().list().into_iter().find(|announced| announced.running_job == Some(job)) {
        Some(announced) => Some(announced.model),
        None => crate::admin::jobs::find(&node, job).await.ok().filter(|it| it.end.is_none()).map(|it| it.model),
    };
    let model = model.ok_or_else(|| {
        AdminError::missing(format!("job {job} neither runs nor waits on this mesh, as far as this node knows"))
    })?;
    let end = JobEnd::Stopped;
    proposal::commit(core, &model, ControlEntry::JobEnded { job, end: end.clone(), by: Some(core.node()) })
        .await
        .map_err(AdminError::failed)?;
    Ok(JobStopped { job, end })
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_api::types::jobs::{ModelOrigin, ModelSource};
    use starling_job::job_file::JobFile;

    fn name(name: &str) -> ModelName {
        ModelName::new(name).unwrap()
    }

    #[test]
    fn a_submission_says_what_the_node_made_and_chose() {
        let text = "name = 'a'\nsteps = 1\nmodel = { name = 'toy' }\ntasks = 'callers'";
        let submitted = JobFile::parse(text).unwrap().into_submission(std::path::Path::new("."));
        let mut submitted = futures::executor::block_on(submitted).unwrap();
        assert!(submitted.chooses_learning_rate && !submitted.only_existing);
        let report = |created, learning_rate| SubmitReport {
            job: JobId([7; 16]),
            model: name("toy"),
            created,
            learning_rate,
            warnings: Vec::new(),
            capacity_warning: None,
            notes: Vec::new(),
            warm_start: None,
            resumes: None,
        };
        let there = report(false, None).text(&submitted);
        assert!(there.ends_with("trains toy (already on the mesh)"), "{there}");
        let made = report(true, Some(2e-4)).text(&submitted);
        assert!(made.contains("a copy of the embedded 0.9 M model, as no model had that name"), "{made}");
        assert!(made.contains("\nlearning rate 2e-4, by the model's size"), "{made}");
        submitted.model = ModelSource { from: Some(ModelOrigin::Embedded), ..submitted.model };
        assert!(report(true, None).text(&submitted).ends_with("a copy of the embedded 0.9 M model)"));
    }
}
