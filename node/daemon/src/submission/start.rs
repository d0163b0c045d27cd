//! The weights from which a job starts, and the model on which it runs.

use super::job_models::{JobModel, is_known};
use super::{Remarks, with_leader};
use crate::admin::jobs;
use crate::admin::versions::Version;
use crate::error::AdminError;
use crate::node::Node;
use starling_api::EMBEDDED_MODEL;
use starling_api::types::jobs::{ModelOrigin, ModelSource, Submission};
use starling_core::NodeCore;
use starling_protocol::ModelName;
use starling_protocol::job::JobSpec;
use starling_protocol::promotion::PromotionError;
use starling_protocol::resume::ModelSeed;
use starling_protocol::run::{Start, Weights};
use starling_protocol::status::JobStatus;
use std::sync::Arc;

/// What the `model` of a submission means.
pub(super) enum ModelChoice {
    /// A path, a name on the Hub or the embedded model: those weights, every time.
    Source,
    /// A model of the mesh: what it serves when the job begins.
    Served,
    /// A version of a run.
    Version(Box<Version>),
}

impl ModelChoice {
    /// Also gives `s` the name of the model that is meant.
    pub(super) async fn of(node: &Node, s: &mut Submission) -> Result<Self, AdminError> {
        let core = &node.core;
        if let Some(version) = s.teacher.as_ref().and_then(|teacher| teacher.version.as_ref()) {
            return Err(AdminError::bad(format!(
                "teacher.model: expected a model without a version, got @{version}; `starling model copy` makes one of it"
            )));
        }
        if let Some((teacher, spec)) = s.teacher.as_mut().zip(s.spec.teacher.as_mut())
            && JobModel::names_source(teacher, &s.teacher_parts)
        {
            avoid_dropped_name(core, teacher)?;
            spec.model = teacher.name.clone();
        }
        if JobModel::trained(s).hides_embedded(node).await? {
            s.model.from = Some(ModelOrigin::Mesh);
        }
        if JobModel::names_source(&s.model, &s.model_parts) {
            avoid_dropped_name(core, &mut s.model)?;
            rename(s, s.model.name.clone());
            return Ok(Self::Source);
        }
        let (name, version) = (s.model.name.clone(), s.model.version.clone());
        let (model, job) = match JobModel::trained(s).exists(node).await {
            Ok(_) if version.is_none() => return Ok(Self::Served),
            Ok(_) => (name, None),
            Err(no_model) => jobs::run_named(core, name.as_str()).await.map_err(|_no_job| no_model)?,
        };
        // A job that is named after its `model` must not take the name of the job from which it starts.
        if s.spec.name == s.model.name.as_str() {
            s.spec.name = model.to_string();
        }
        rename(s, model.clone());
        Ok(Self::Version(Box::new(Version::of(core, model, job, version.as_deref(), false).await?)))
    }

    /// The settings that trained the version that is meant now.
    pub(super) async fn trained_by(
        &self,
        core: &Arc<NodeCore>,
        model: &ModelName,
    ) -> Result<Option<JobSpec>, AdminError> {
        Ok(match self {
            Self::Source => None,
            Self::Served => Version::of(core, model.clone(), None, None, false).await?.found.spec,
            Self::Version(version) => version.found.spec.clone(),
        })
    }

    /// Imports the model if the mesh lacks it, and has the job name its first weights. Returns whether the model is new.
    pub(super) async fn fill_in(
        &self,
        node: &Node,
        s: &mut Submission,
        remarks: &mut Remarks,
    ) -> Result<bool, AdminError> {
        let (created, start, origin) = match self {
            Self::Served => return Ok(false),
            Self::Source => {
                let (created, start) = JobModel::trained(s).import(node, s.spec.trainer.dtype, remarks).await?;
                (created, start, None)
            }
            Self::Version(version) => {
                (false, Start::Weights(version.to_keep().await?), version.found.named.step.clone())
            }
        };
        let first = first_spec(s);
        (first.start, first.origin) = (Some(Box::new(start)), origin);
        Ok(created)
    }
}

/// The job that begins first, which is the warm start if there is one.
pub(super) fn first_spec(s: &mut Submission) -> &mut JobSpec {
    s.warm_start.as_mut().map_or(&mut s.spec, |stage| &mut stage.spec)
}

fn rename(s: &mut Submission, model: ModelName) {
    s.warm_start.iter_mut().for_each(|stage| stage.spec.model = model.clone());
    (s.model.name, s.spec.model) = (model.clone(), model);
}

fn avoid_dropped_name(core: &NodeCore, source: &mut ModelSource) -> Result<(), AdminError> {
    let name = undropped(core, &source.name)?;
    // Only its name may have said that the embedded model is meant.
    if name != source.name && source.name.as_str() == EMBEDDED_MODEL && source.path.is_none() {
        source.from = Some(ModelOrigin::Embedded);
    }
    source.name = name;
    Ok(())
}

/// The name of a dropped model stays taken, so its source gets the first of `NAME-2`, `NAME-3` and so on that is not.
fn undropped(core: &NodeCore, name: &ModelName) -> Result<ModelName, AdminError> {
    let numbered = (2..).map(|number| derived(name, &format!("-{number}")));
    let mut names = std::iter::once(Ok(name.clone())).chain(numbered);
    names
        .find(|name| !name.as_ref().is_ok_and(|name| core.models().is_dropped(name)))
        .unwrap_or_else(|| Ok(name.clone()))
}

fn derived(name: &ModelName, suffix: &str) -> Result<ModelName, AdminError> {
    ModelName::new(format!("{name}{suffix}"))
        .map_err(|error| AdminError::bad(format!("the name of a copy of {name}: {error}")))
}

async fn open_jobs(core: &NodeCore, model: &ModelName) -> Result<Vec<JobStatus>, AdminError> {
    let mut jobs = with_leader(|| async { core.latest_jobs(model).await.map_err(|error| error.to_string()) }).await?;
    jobs.retain(|job| job.end.is_none());
    Ok(jobs)
}

/// Stops the jobs on the model and its copies whose scripts have ended. An evaluation stops no run.
pub(super) async fn stop_abandoned(core: &NodeCore, s: &Submission, remarks: &mut Remarks) -> Result<(), AdminError> {
    let is_running = |model: &ModelName| {
        *model == s.spec.model || core.models().get(model).is_some_and(|it| it.running_job.is_some())
    };
    for model in jobs::family(core, &s.spec.model).into_iter().filter(|it| !s.abandoned.is_empty() && is_running(it)) {
        for job in open_jobs(core, &model).await? {
            if s.abandoned.contains(&job.current) && (s.spec.steps > 0 || job.of == 0) {
                super::stop_submission(core, &model, job.current).await?;
                let (name, id, steps) = (&job.name, job.job.short(), job.steps);
                let note = format!(
                    "job {name} ({id}), whose script has ended, is stopped at step {steps}; `resume` with its id goes on with it"
                );
                remarks.notes.extend((job.of > 0).then_some(note));
            }
        }
    }
    Ok(())
}

/// Moves the job to a copy of its model where it must not wait, or must not change what the model serves.
pub(super) async fn choose_model(node: &Node, s: &mut Submission, remarks: &mut Remarks) -> Result<(), AdminError> {
    let (core, model, evaluates) = (&node.core, s.spec.model.clone(), s.spec.steps == 0);
    let start = first_spec(s).start.as_deref().and_then(weights_of);
    let running = match s.beside || evaluates && start.is_some() {
        true => open_jobs(core, &model)
            .await?
            .into_iter()
            .next()
            .map(|job| format!("{model} is busy with job {:?}", job.name)),
        false => None,
    };
    let taught = match (evaluates, s.beside) {
        (true, _) => None,
        (false, true) => jobs::taught_by(core, &model).await.map(|job| format!("{model} is the teacher of job {job}")),
        (false, false) => check_not_teaching(core, &model).await.map(|()| None)?,
    };
    let served = Version::of(core, model.clone(), None, None, false).await?;
    let is_served = start.as_ref().is_none_or(|start| start.weights == served.weights);
    let promoted = served.status.promotions.current().map(|_| format!("{model} is served to applications"));
    let Some(why) = running.or(taught).or(promoted).or((evaluates && !is_served).then(String::new)) else {
        let former = served.found.ancestors.last().filter(|_| !is_served && !evaluates);
        remarks.notes.extend(former.map(|(job, _)| {
            let (name, id) = (&job.name, job.job.short());
            format!("{model} starts again from the weights that this job names; the earlier job {name} ({id}) is kept, and `starling model use {id}` serves it again")
        }));
        return Ok(());
    };
    let weights = match start {
        Some(weights) => weights,
        None => {
            let (weights, first) = (served.to_keep().await?, first_spec(s));
            (first.start, first.origin) =
                (Some(Box::new(Start::Weights(weights.clone()))), served.found.named.step.clone());
            weights
        }
    };
    let copy = idle_copy(core, &model.original(), evaluates).await?;
    create_copy(&served, &copy, weights).await?;
    remarks.notes.extend((!evaluates).then(|| format!("{why}, so this job trains its copy {copy}")));
    rename(s, copy);
    Ok(())
}

/// Refuses to change a model from which a job learns.
pub(super) async fn check_not_teaching(core: &NodeCore, model: &ModelName) -> Result<(), AdminError> {
    jobs::taught_by(core, model).await.map_or(Ok(()), |job| {
        let remedy = "stop that job first, or use a copy from `starling model copy`";
        Err(AdminError::conflict(format!(
            "model: {model} is the teacher of job {job}, so it must not change; {remedy}"
        )))
    })
}

pub(crate) fn weights_of(start: &Start) -> Option<Weights> {
    match start {
        Start::Source(source) => Some(source.clone().into()),
        Start::Weights(weights) => Some(weights.clone()),
        Start::LastStep | Start::Step(_) => None,
    }
}

/// The first copy that runs no job, or does not exist yet. Evaluations all wait for one.
async fn idle_copy(core: &NodeCore, model: &ModelName, evaluates: bool) -> Result<ModelName, AdminError> {
    let mut number = 1;
    loop {
        let suffix = match (evaluates, number) {
            (true, 1) => "/evaluation".into(),
            (true, _) => format!("/copy-{number}/evaluation"),
            (false, _) => format!("/copy-{number}"),
        };
        let copy = derived(model, &suffix)?;
        if !core.models().is_dropped(&copy)
            && (evaluates || !is_known(core, &copy) || open_jobs(core, &copy).await?.is_empty())
        {
            return Ok(copy);
        }
        number += 1;
    }
}

/// Creates `name` with the files of the model of `original`, unless the mesh has it. Its job brings the adapters.
async fn create_copy(original: &Version, name: &ModelName, weights: Weights) -> Result<(), AdminError> {
    if is_known(&original.core, name) {
        return Ok(());
    }
    let weights = weights.adapters.map_or(weights.weights, |adapters| adapters.base);
    let (files, copy_of) = (original.status.files.clone(), Some(original.model.clone()));
    let seed = ModelSeed { model: name.clone(), weights, files, copy_of, fork: None };
    original.core.create_from(seed).await.map_err(AdminError::failed)
}

/// Imports the teacher if the mesh lacks it. One that is named by its source gets a copy if its model has been trained.
pub(super) async fn choose_teacher(node: &Node, s: &mut Submission, remarks: &mut Remarks) -> Result<(), AdminError> {
    let Some(teacher) = JobModel::teacher(s).filter(|teacher| teacher.is_source()) else { return Ok(()) };
    let (core, model) = (&node.core, teacher.name().clone());
    let (_, start) = teacher.import(node, s.spec.trainer.dtype, remarks).await?;
    let served = Version::of(core, model.clone(), None, None, false).await?;
    let is_untrained = served.status.jobs.iter().all(|job| job.of == 0);
    let Some(weights) = weights_of(&start).filter(|it| it.weights != served.weights || !is_untrained) else {
        return Ok(());
    };
    let base = undropped(core, &derived(&model, "/base")?)?;
    create_copy(&served, &base, weights.clone()).await?;
    if Version::of(core, base.clone(), None, None, false).await?.weights != weights.weights {
        return Err(AdminError::conflict(format!(
            "teacher.model: the mesh's {base} has other weights; give the teacher another name"
        )));
    }
    remarks.notes.push(format!("{model} has been trained, so its copy {base} is the teacher"));
    s.spec.teacher.iter_mut().for_each(|teacher| teacher.model = base.clone());
    Ok(())
}

/// `model use`: has `model` serve `version`, through a job without steps.
pub(crate) async fn serve(model: &ModelName, version: &Version) -> Result<(), AdminError> {
    let core = &version.core;
    if let Some(job) = open_jobs(core, model).await?.first() {
        return Err(AdminError::conflict(format!("{model} is busy with job {}; stop it first", job.name)));
    }
    check_not_teaching(core, model).await?;
    let served = Version::of(core, model.clone(), None, None, false).await?;
    if served.status.promotions.current().is_some() {
        return Err(AdminError::conflict(format!("{model}: {}", PromotionError::TakesNoJobs)));
    }
    let Some(settings) = version.found.spec.clone().or(served.found.spec) else {
        let untrained = format!("expected a version that a job of {model} has trained, got {}", version.describe());
        return if version.weights == served.weights { Ok(()) } else { Err(AdminError::bad(untrained)) };
    };
    let start = Some(Box::new(Start::Weights(version.to_keep().await?)));
    let origin = version.found.named.step.clone();
    let job = super::log(core, JobSpec { model: model.clone(), start, origin, ..settings.without_steps() }).await?;
    loop {
        let status = jobs::latest_run(core, model, job).await?.status;
        match (status.end, status.failure) {
            (_, Some(cause)) => {
                return Err(AdminError::failed(format!("{model} cannot serve the version, because {cause}")));
            }
            (Some(_), None) => return Ok(()),
            (None, None) => tokio::time::sleep(super::LEADER_PAUSE / 5).await,
        }
    }
}
