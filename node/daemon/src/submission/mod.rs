//! Submission of jobs: the node finds or creates the job's models, fills in the settings that the file left to it, and
//! puts the job into the model's log. It also stops jobs.

mod architecture;
pub(crate) mod capacity;
mod int4;
mod job_models;
mod longest_prompt;
mod paths;
mod requests;
mod resume;
mod rows;
mod start;
pub(crate) mod task_sets;
mod teacher;
mod tokenizer;

pub(crate) use job_models::{DEFINING_FILES, is_known};
pub(crate) use rows::preview;
pub(crate) use start::{serve, weights_of};

use crate::admin::promotion;
use crate::error::AdminError;
use crate::node::Node;
use crate::proposal;
use crate::serving::model_files;
use architecture::Architecture;
use futures::future::OptionFuture;
use job_models::JobModel;
use resume::Resume;
use starling_api::types::jobs::{
    JobChecked, JobStopped, ModelSource, ResumeRequest, Submission, SubmitReport, WarmStartReport,
};
use starling_core::NodeCore;
use starling_job::job_file::{default_learning_rate, evaluation_spec};
use starling_protocol::algorithm::AlgorithmSpec;
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::formula::LossFormula;
use starling_protocol::job::{JobSpec, ScheduleShape};
use starling_protocol::judge::{JudgedBy, Judging};
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::record::Role;
use starling_protocol::roster::Strangers;
use starling_protocol::run::Start;
use starling_protocol::{JobId, ModelName};
use start::ModelChoice;
use std::time::Duration;
use task_sets::Indexes;

/// Number of attempts at a request that needs the leader, with a pause in between: a new group elects its leader first,
/// which takes an election timeout or two. The first pauses are shorter, because a lone server elects itself at once.
const LEADER_TRIES: u32 = 27;
const FIRST_LEADER_PAUSE: Duration = Duration::from_millis(5);
const LEADER_PAUSE: Duration = Duration::from_millis(500);
/// How long a job waits for its model's `config.json` only to have the architecture checked.
const CONFIG_WITHIN: Duration = Duration::from_secs(2);
/// A step's log entry has 32 bytes for each rollout that it consumed, and must fit in one message of 4 MiB.
const EPISODES_PER_STEP_MAX: u64 = 130_000;

/// What a submission tells its user.
#[derive(Default)]
struct Remarks {
    notes: Vec<String>,
    warnings: Vec<String>,
}

/// Where a submission goes on from. Making it changes nothing in the mesh.
enum Plan {
    New(ModelChoice),
    Resume(Box<Resume>),
}

impl Plan {
    /// Also gives `s` the settings that it inherits. `job` is the one that it resumes, unless a job file says which.
    async fn new(node: &Node, s: &mut Submission, job: Option<JobId>) -> Result<Self, AdminError> {
        (s.spec.start, s.spec.origin, s.spec.resumes) = (None, None, None);
        if let Some(request) = s.resume.take() {
            return Ok(Self::Resume(Box::new(Box::pin(Resume::plan(node, s, request, job)).await?)));
        }
        let choice = Box::pin(ModelChoice::of(node, s)).await?;
        if let Some(named) = &s.evaluation {
            let trained = Box::pin(choice.trained_by(&node.core, &s.spec.model)).await?;
            let spec = evaluation_spec(trained.as_ref(), named, &s.spec);
            s.spec =
                JobSpec { model: s.spec.model.clone(), ..spec.map_err(|error| AdminError::bad(format!("{error:#}")))? };
        }
        Ok(Self::New(choice))
    }
}

/// `POST /jobs/check`: all that can be said of a job without its models' weights and its tasks.
pub(crate) async fn check_job(node: &Node, s: &mut Submission) -> Result<JobChecked, AdminError> {
    Plan::new(node, s, None).await?;
    let mut warnings = refuse_early(node, s).await?;
    warnings.extend(rows::check_template(node, s).await?);
    let mut imports_again = false;
    for model in std::iter::once(JobModel::trained(s)).chain(JobModel::teacher(s)) {
        imports_again |= model.imports_again(node).await?;
    }
    let (fit, torch) = capacity::fit(node, s).await?;
    Ok(JobChecked { model: s.spec.model.clone(), warnings, fit, torch, imports_again })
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
    promotion::check_only_job(&node.core, &s.spec, &s.spec.model)?;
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

/// `POST /jobs`.
pub(crate) async fn submit_job(node: &Node, s: Submission) -> Result<SubmitReport, AdminError> {
    Box::pin(submit(node, s, None)).await
}

/// `POST /jobs/{job}/resume`.
pub(crate) async fn resume(node: Node, id: JobId, request: ResumeRequest) -> Result<SubmitReport, AdminError> {
    let job = crate::admin::jobs::find(&node.core, &id.to_string()).await?;
    if job.dropped {
        let (name, model) = (job.name, job.model);
        return Err(AdminError::missing(format!("job {name} cannot be resumed, as its model {model} was dropped")));
    }
    let stored = crate::admin::jobs::latest_run(&node.core, &job.model, id).await?.spec;
    let submission = Submission { resume: Some(request), ..Submission::new(ModelSource::named(job.model), stored) };
    Box::pin(submit(&node, submission, Some(id))).await
}

/// Puts a job into its model's log, behind its warm start, and creates the models that the mesh lacks. All that can be
/// refused is refused before a job is stopped.
async fn submit(node: &Node, mut s: Submission, job: Option<JobId>) -> Result<SubmitReport, AdminError> {
    let (core, plan) = (&node.core, Plan::new(node, &mut s, job).await?);
    let mut remarks = Remarks { warnings: refuse_early(node, &mut s).await?, notes: Vec::new() };
    let brings_sets = |named: &serde_json::Map<_, _>| named.contains_key("tasks") || named.contains_key("transcripts");
    let inherits_sets = match &plan {
        Plan::Resume(resume) => resume.fetch_tasks(core, &s.spec).await?,
        Plan::New(_) if s.evaluation.as_ref().is_none_or(brings_sets) => false,
        Plan::New(_) => task_sets::fetch(core, &s.spec.model, &s.spec).await.map(|()| true)?,
    };
    let mut read = Indexes::new();
    if !inherits_sets {
        let rows::Tokenized { submission, warnings, notes, indexes } = rows::prepare(node, s).await?;
        (s, read) = (submission, indexes);
        remarks.warnings.splice(..0, warnings);
        remarks.notes.extend(notes);
    }
    let mut created = match &plan {
        Plan::New(choice) => Box::pin(choice.fill_in(node, &mut s, &mut remarks)).await?,
        Plan::Resume(_) => false,
    };
    Box::pin(fill_in_settings(node, &mut s, read, &mut remarks)).await?;
    Box::pin(start::choose_teacher(node, &mut s, &mut remarks)).await?;

    // Two scripts must not both find a model idle.
    let _turn = OptionFuture::from(s.beside.then(|| node.submissions.lock())).await;
    let mut id = None;
    match plan {
        Plan::New(_) => {
            start::stop_abandoned(core, &s, &mut remarks).await?;
            Box::pin(start::choose_model(node, &mut s, &mut remarks)).await?;
        }
        Plan::Resume(resume) => {
            id = resume.id();
            created = Box::pin(resume.carry_out(node, &mut s, &mut remarks)).await?;
            start::stop_abandoned(core, &s, &mut remarks).await?;
        }
    }
    remarks.notes.extend(Box::pin(promotion::prepare(core, &s.spec)).await?);
    let report = Box::pin(log_submission(core, s, remarks)).await?;
    Ok(SubmitReport { job: id.unwrap_or(report.job), created, ..report })
}

/// Fills in what the job has left to the node. Its model exists, and its sets are in this node's store as they will train.
async fn fill_in_settings(
    node: &Node,
    s: &mut Submission,
    mut read: Indexes,
    remarks: &mut Remarks,
) -> Result<(), AdminError> {
    let core = &node.core;
    let (model, start) = (s.spec.model.clone(), start::first_spec(s).start.clone());
    if let Some(stage) = &mut s.warm_start {
        let chosen = (stage.chooses_learning_rate, s.chooses_lora_targets);
        prepare(node, &mut stage.spec, start.as_deref(), chosen, &mut read, remarks).await?;
    }
    let chosen = (s.chooses_learning_rate, s.chooses_lora_targets);
    prepare(node, &mut s.spec, start.as_deref(), chosen, &mut read, remarks).await?;
    let Remarks { notes, warnings } = remarks;
    if !s.spec.evaluate.is_some() && s.spec.tasks.iter().any(|set| set.heldout.is_some()) {
        warnings.push("heldout: these tasks are not used, as `evaluate` asks for no evaluation".into());
    }
    warnings.extend(capacity::results_warning(core, &s.spec).await);
    notes.extend(notes_on_defaults(s));
    if let Some(staleness_max) = s.pool_staleness_max.filter(|it| *it > s.spec.staleness_max)
        && has_pool(core, &model)
    {
        s.spec.staleness_max = staleness_max;
        s.spec.validate().map_err(AdminError::bad)?;
        notes.push(format!("`staleness_max` defaults to {staleness_max}, because the model has several servers"));
    }
    Ok(())
}

async fn log_submission(core: &NodeCore, s: Submission, remarks: Remarks) -> Result<SubmitReport, AdminError> {
    let Remarks { notes, mut warnings } = remarks;
    let (model, resumes, created) = (s.spec.model.clone(), s.spec.resumes.clone(), false);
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
    Ok(SubmitReport {
        job,
        submission: job,
        model,
        created,
        learning_rate,
        warnings,
        capacity_warning,
        notes,
        warm_start,
        resumes,
    })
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
    node: &Node,
    spec: &mut JobSpec,
    start: Option<&Start>,
    (chooses_learning_rate, chooses_lora_targets): (bool, bool),
    read: &mut Indexes,
    Remarks { notes, warnings }: &mut Remarks,
) -> Result<(), AdminError> {
    let (core, model) = (&node.core, spec.model.clone());
    warnings.extend(spec.trainer.algorithm.loss_formula().and_then(LossFormula::warning));
    warnings.extend(spec.advantage_formulas().filter_map(|(_, formula)| formula.warning()));
    let manifests = task_sets::take(core, spec, read).await?;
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
        int4::check_job(core, spec, start).await?;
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
    notes.extend(architecture.advice_on_precision(node, spec).filter(|advice| !notes.contains(advice)));
    for warning in architecture.warnings(node, spec) {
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
    for tries in 1..=LEADER_TRIES {
        match work().await {
            Ok(done) => return Ok(done),
            Err(e) => message = e,
        }
        tokio::time::sleep(LEADER_PAUSE.min(FIRST_LEADER_PAUSE * tries.pow(2))).await;
    }
    Err(AdminError::failed(message))
}

async fn propose(core: &NodeCore, model: &ModelName, entry: &ControlEntry) -> Result<(), String> {
    core.models().propose(model, entry.clone()).await.map_err(|e| e.to_string())
}

/// `POST /jobs/{job}/stop`.
pub(crate) async fn stop(node: Node, job: JobId) -> Result<JobStopped, AdminError> {
    let core = &node.core;
    let open = crate::admin::jobs::find(core, &job.to_string()).await.ok().filter(|it| it.end.is_none());
    let open = open.and_then(|it| Some((it.model, *it.submissions.last()?)));
    // The model's servers may not tell their jobs while they elect a leader.
    let announced = || {
        core.models()
            .list()
            .into_iter()
            .find(|it| it.running_run == Some(job))
            .and_then(|it| Some((it.model, it.running_job?)))
    };
    let (model, current) = open.or_else(announced).ok_or_else(|| {
        AdminError::missing(format!("job {job} neither runs nor waits on this mesh, as far as this node knows"))
    })?;
    stop_submission(core, &model, current).await?;
    Ok(JobStopped { job, end: JobEnd::Stopped })
}

async fn stop_submission(core: &NodeCore, model: &ModelName, job: JobId) -> Result<(), AdminError> {
    let entry = ControlEntry::JobEnded { job, end: JobEnd::Stopped, by: Some(core.node()) };
    proposal::commit(core, model, entry).await.map_err(AdminError::failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_job::job_file::JobFile;

    fn name(name: &str) -> ModelName {
        ModelName::new(name).unwrap()
    }

    #[test]
    fn a_submission_says_what_the_node_made_and_chose() {
        let text = "name = 'a'\nsteps = 1\nmodel = { name = 'toy', from = 'embedded' }\ntasks = 'callers'";
        let submitted = JobFile::parse(text).unwrap().into_submission(std::path::Path::new("."));
        let submitted = futures::executor::block_on(submitted).unwrap();
        assert!(submitted.chooses_learning_rate);
        let report = |created, learning_rate| SubmitReport {
            job: JobId([7; 16]),
            submission: JobId([7; 16]),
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
        assert!(made.contains("a copy of the embedded 0.9 M model"), "{made}");
        assert!(made.contains("\nlearning rate 2e-4, by the model's size"), "{made}");
    }
}
