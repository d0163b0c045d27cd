//! The operator's work at the start: models are created, jobs submitted.

use super::compute::config_of;
use super::compute::{WEIGHTS_FILE, hash_of_weights};
use super::recorder::Recorder;
use crate::scenario::{Job, StrangersWork};
use starling_core::NodeCore;
use starling_core::runtime::NodeScope;
use starling_protocol::ModelName;
use starling_protocol::control::ControlEntry;
use starling_protocol::feedback::{FeedbackSpec, HELDOUT_SET};
use starling_protocol::job::{
    CollectionRule, EVALUATIONS_MAX, EvaluateSpec, JobSpec, Sampling, TaskSetSpec, TrainerSpec,
};
use starling_protocol::manifest::Manifest;
use starling_protocol::promotion::{Promotion, PromotionKind, ServedVersion};
use starling_protocol::role::{RoleSpec, Roles};
use starling_protocol::roster::Strangers;
use starling_protocol::run::{Start, Weights};
use starling_protocol::timeline::HistoryRule;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Tasks of a job.
pub(crate) const TASKS: u32 = 64;
/// The model that may have a twin.
pub(crate) const FIRST_MODEL: &str = "model-1";
/// The end of the name of a model's served model.
pub(crate) const SERVED_SUFFIX: &str = "-served";
/// Pause before the operator tries again.
const RETRY: Duration = Duration::from_millis(500);

/// Names of a scenario's models.
pub(crate) fn model_names(job: &Job) -> Vec<ModelName> {
    (1..=job.models).filter_map(|i| ModelName::new(format!("model-{i}")).ok()).collect()
}

/// The name by which the checkers know the twin of `model`. The nodes know both by one name.
pub(crate) fn twin_name(model: &ModelName) -> ModelName {
    ModelName::new(format!("{model}-twin")).unwrap_or_else(|_too_long| model.clone())
}

pub(crate) fn served_name(model: &str) -> Result<ModelName, Box<dyn std::error::Error + Send + Sync>> {
    Ok(ModelName::new(format!("{model}{SERVED_SUFFIX}"))?)
}

/// The task set of every job.
pub(crate) fn task_file() -> Vec<u8> {
    (0..TASKS).flat_map(|i| format!("{{\"id\":\"task-{i}\",\"question\":{i}}}\n").into_bytes()).collect()
}

/// Creates `model` and submits its jobs through `core`, with repeated attempts until all succeed: the operator's
/// machine does not give up.
pub(crate) async fn submit(
    (core, of_node): (Arc<NodeCore>, NodeScope),
    (model, is_twin): (ModelName, bool),
    job: Arc<Job>,
    seed: u64,
    recorder: Recorder,
) {
    let mut weights = vec![0; job.weights_kib as usize * 1024];
    let mut h = blake3::Hasher::new();
    let recorded_as = if is_twin { twin_name(&model) } else { model.clone() };
    h.update(recorded_as.as_str().as_bytes());
    h.finalize_xof().fill(&mut weights);
    recorder.first_weights(recorded_as.clone(), hash_of_weights(&weights));
    let files = BTreeMap::from([("config.json".to_owned(), config_of(&recorded_as))]);
    while core.models().get(&model).is_none_or(|a| a.leader.is_none()) {
        // The tasks that the node starts for the model must end when the node crashes.
        if let Err(why) = of_node.run(create(&core, &model, &weights, files.clone())).await {
            tracing::debug!(%model, why = why.to_string(), "the model is not created yet");
        }
        sleep(RETRY).await;
    }
    if is_twin {
        recorder.set_twin_model(core.models().id_of(&model));
    }
    let train = loop {
        let Ok(manifest) = core.blobs().put(task_file()).await else {
            sleep(RETRY).await;
            continue;
        };
        match core.place_on_second(&model, manifest.hash, vec![manifest.clone()]).await {
            Ok(_) => break manifest,
            Err(why) => tracing::debug!(why = why.to_string(), "tasks are not placed yet"),
        }
        sleep(RETRY).await;
    };
    let mut last = spec(&model, &job, seed, train);
    while job.ratings
        && model.as_str() == FIRST_MODEL
        && let Err(why) = of_node.run(serve(&core, &mut last, &weights, &recorder)).await
    {
        tracing::debug!(%model, why = why.to_string(), "the model is not served yet");
        sleep(RETRY).await;
    }
    while !job.earlier_runs.is_empty() && last.start.is_none() {
        let source = core.groups().state(&model).and_then(|states| states.get().source().cloned());
        last.start = source.map(|source| Box::new(Start::Source(source)));
        sleep(RETRY).await;
    }
    let earlier = job.earlier_runs.iter().enumerate();
    let earlier = earlier.map(|(nth, steps)| JobSpec { name: format!("run {nth}"), steps: *steps, ..last.clone() });
    let mut specs: Vec<JobSpec> = earlier.collect();
    specs.push(last);
    for spec in specs {
        let at = (core.clock())();
        let entry = ControlEntry::JobSubmitted { job: spec.id(at.0), spec: Box::new(spec), at };
        while let Err(why) = core.models().propose(&model, entry.clone()).await {
            tracing::debug!(%model, %why, "the job is not accepted yet");
            sleep(RETRY).await;
        }
    }
    if !is_twin {
        recorder.job_begins(model);
    }
}

/// Creates the served model of `spec`, which becomes a job on its rated calls with a gate.
async fn serve(
    core: &Arc<NodeCore>,
    spec: &mut JobSpec,
    weights: &[u8],
    recorder: &Recorder,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let served = served_name(spec.model.as_str())?;
    recorder.first_weights(served.clone(), hash_of_weights(weights));
    if core.models().get(&served).is_none() {
        create(core, &served, weights, BTreeMap::from([("config.json".to_owned(), config_of(&served))])).await?;
    }
    let status = core.status_at_leader(&served).await?;
    let (version, at, dtype) = (Default::default(), (core.clock())(), spec.trainer.dtype);
    let first = ServedVersion { version, at, kind: PromotionKind::First, source: None, score: None, dtype };
    let weights = Weights { weights: status.weights.clone().ok_or("no weights")?, adapters: None };
    let entry = ControlEntry::VersionPromoted(Box::new(Promotion::new(&status, first, weights)));
    core.models().propose(&served, entry).await?;

    // The rewards of simulated episodes are noise, so every version is to pass.
    spec.feedback = Some(Box::new(FeedbackSpec { margin: 1.0, settle_ms: 1000, ..FeedbackSpec::new(served) }));
    spec.evaluate = EvaluateSpec { at_start: true, every: 4, samples: 4, ..EvaluateSpec::default() };
    (spec.collection, spec.steps) = (CollectionRule::Episodes, spec.steps.min(4 * EVALUATIONS_MAX));
    for set in &mut spec.tasks {
        (set.name, set.heldout) = (HELDOUT_SET.into(), Some(set.train.clone()));
    }
    Ok(())
}

async fn create(
    core: &Arc<NodeCore>,
    model: &ModelName,
    weights: &[u8],
    files: BTreeMap<String, Vec<u8>>,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let mut writer = core.blobs().writer();
    writer.begin(WEIGHTS_FILE, weights.len() as u64)?;
    writer.append(weights)?;
    let weights = core.blobs().finish(writer).await?;
    Ok(core.create_model(model, weights, files).await?)
}

/// The job of `model`, whose tasks are `train`.
pub(crate) fn spec(model: &ModelName, job: &Job, seed: u64, train: Manifest) -> JobSpec {
    // If models learn together, the first one has the tasks, and the others take part in its episodes.
    let others = |first: &ModelName| {
        let others = model_names(job).into_iter().filter(|m| job.together && m != first);
        others.map(|m| (m.to_string(), RoleSpec::Learns(m))).collect()
    };
    let nth = model_names(job).iter().position(|m| *m == *model).unwrap_or(0);
    let is_first = nth == 0;
    let (roles, has_tasks) = if is_first { (others(model), true) } else { (Roles::new(), !job.together) };
    let set = TaskSetSpec::new("tasks".into(), 1.0.into(), train);
    JobSpec {
        name: format!("job of {model}"),
        model: model.clone(),
        seed,
        steps: job.steps_of(nth),
        groups_per_step: job.groups_per_step,
        group_size: job.group_size,
        collection: CollectionRule::Groups,
        staleness_max: job.staleness_max,
        replication: job.replication,
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "1 s to a day")]
        lease_ttl_ms: (job.lease_ttl_s * 1000.0) as u64,
        optimizer_state_every: job.optimizer_state_every,
        optimizer_state_paced: false,
        straggler_timeout_s: job.straggler_timeout_s.or((job.agent_hang > 0.0).then_some(1)),
        draw_by_difficulty: false,
        episode: Default::default(),
        script: None,
        resumes: None,
        keep_every: None,
        submitted_by: None,
        start: None,
        origin: None,
        clients: None,
        feedback: None,
        supervised: false,
        teacher: None,
        datasets: Vec::new(),
        warm_start: None,
        sampling: Sampling {
            max_tokens: job.lengths.map_or(job.tokens.1, |lengths| lengths.max),
            ..Sampling::default()
        },
        timelines: HistoryRule::default(),
        trainer: TrainerSpec::default(),
        tasks: if has_tasks { vec![set] } else { Vec::new() },
        evaluate: EvaluateSpec::default(),
        deployers: Vec::new(),
        strangers: match job.strangers {
            StrangersWork::Off => Strangers::Off,
            StrangersWork::Checked => Strangers::Checked,
            StrangersWork::Trusted => Strangers::Trusted,
        },
        roles,
        judging: Default::default(),
    }
}
