//! Whether a present server has the memory to train a job, and which changes would make it fit.

use super::CONFIG_WITHIN;
use super::job_models::{JobModel, is_known};
use crate::error::AdminError;
use crate::node::Node;
use crate::serving::model_files;
use serde_json::{Map, Value, json};
use starling_api::types::fit::{Fit, Fix, MemoryShortage, TorchChoice};
use starling_api::types::jobs::{Job, Submission};
use starling_api::units::show_bytes;
use starling_compute::ComputeError;
use starling_compute::memory::{Remedy, usual_lora};
use starling_core::runtime::blocking;
use starling_core::{NodeCore, Recency};
use starling_protocol::ModelName;
use starling_protocol::checkpoint::PERIODIC_MAX;
use starling_protocol::job::{JobSpec, TrainerSpec};
use starling_protocol::record::{Fitness, NodeRecord, Role};
use starling_protocol::wire::{Ask, LeaderReply};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Servers judge a job once it is in their log, and their records arrive within this time.
const JUDGED_WITHIN: Duration = Duration::from_secs(4);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Whether this node can train a job whose weights it may not have yet, and how PyTorch would.
pub(super) async fn fit(node: &Node, s: &Submission) -> Result<(Fit, Option<TorchChoice>), AdminError> {
    let (core, model) = (&node.core, &s.spec.model);
    let stage = if s.spec.steps > 0 { Some(&s.spec) } else { s.warm_start.as_ref().map(|stage| &stage.spec) };
    let Some(stage) = stage.filter(|_| core.has(Role::Server)) else { return Ok((Fit::Unknown, None)) };
    let size = match is_known(core, model) {
        true => stored_size(core, model).await,
        false => JobModel::trained(s).future_size(node).await,
    };
    let Some(size) = size else { return Ok((Fit::Unknown, None)) };
    let torch = choose_torch(node, &size.0).await?;
    let fit = match judge(core, &size, &stage.trainer_spec()) {
        None => Fit::Unknown,
        Some(Ok(())) => Fit::Fits,
        Some(Err(shortage)) => Fit::TooLarge { shortage, other_servers: other_servers(core, model).len() },
    };
    Ok((fit, torch))
}

/// Has PyTorch choose its device if it takes this model, since its plans depend on that.
pub(super) async fn choose_torch(node: &Node, config: &[u8]) -> Result<Option<TorchChoice>, AdminError> {
    let Some(torch) = node.torch.clone().filter(|torch| torch.takes(config)) else { return Ok(None) };
    let choose = move || {
        let (_, device) = torch.choose()?;
        let text = format!("the model samples and trains with {device}, as {}", torch.reason());
        Ok::<_, ComputeError>(TorchChoice { text, warning: device.warning.clone() })
    };
    blocking(choose).await.map_err(AdminError::failed)?.map(Some).map_err(AdminError::failed)
}

/// Whether a model is refused if this node cannot serve it. Another server may have an engine for other families.
pub(crate) fn must_serve(core: &NodeCore, model: &ModelName, is_builtin: bool) -> bool {
    let is_only = || core.hosting().capabilities().takes_other_architectures && other_servers(core, model).is_empty();
    core.has(Role::Server) && (is_builtin || is_only())
}

/// What keeps every present server from starting an open job. Other servers only judge the running job.
pub(crate) async fn shortage_of_job(core: &NodeCore, job: &Job) -> Option<MemoryShortage> {
    let model = &job.model;
    if job.end.is_some() || job.steps > 0 || job.of == 0 {
        return None;
    }
    let others = other_servers(core, model);
    let of_others = others.iter().map(|record| shortage_of(record, model)).collect::<Option<Vec<_>>>()?;
    if !core.has(Role::Server) {
        let text = of_others.into_iter().next()?;
        return Some(MemoryShortage { problem: text.clone(), text, fixes: Vec::new() });
    }
    let state = core.groups().state(model)?.get();
    own_shortage(core, model, &state.run(job.job)?.current_job().spec.trainer_spec()).await?.err()
}

/// The warning if no server can. The job waits for a larger one all the same.
pub(super) async fn warning(core: &NodeCore, model: &ModelName, trainer: &TrainerSpec) -> Option<String> {
    let own = match core.has(Role::Server) {
        true => Some(own_shortage(core, model, trainer).await?.err()?.text),
        false => None,
    };
    let of_all = async {
        loop {
            let others = other_servers(core, model);
            if !others.is_empty() {
                sleep(LOOK_EVERY).await;
                if matches!(core.ask_leader(model, Ask::Status).await, Ok(LeaderReply::Status(it)) if it.ledger.is_some())
                {
                    return None;
                }
            }
            if let Some(shortages) = others.iter().map(|record| shortage_of(record, model)).collect::<Option<Vec<_>>>()
            {
                return own.clone().or(shortages.into_iter().next());
            }
        }
    };
    match timeout(JUDGED_WITHIN, of_all).await {
        Ok(why) => why.map(|why| format!("no present server can train this job, so it waits for a larger one: {why}")),
        Err(_elapsed) => own.map(|why| format!("this server cannot train the job, and no other has begun to: {why}")),
    }
}

fn other_servers(core: &NodeCore, model: &ModelName) -> Vec<NodeRecord> {
    let mut others = core.membership().live_records();
    others.retain(|it| {
        it.node != core.node() && it.roles.contains(&Role::Server) && core.invited().has_for(model, it.node)
    });
    others
}

/// A model's `config.json`, and the length of its weights.
type Size = (Vec<u8>, u64);
/// `None` if the size is not known, or the engine does not know the model.
type Verdict = Option<Result<(), MemoryShortage>>;

async fn stored_size(core: &NodeCore, model: &ModelName) -> Option<Size> {
    let config = timeout(CONFIG_WITHIN, model_files::fetch_one(core, model, "config.json")).await.ok()?.ok()?;
    let state = core.groups().state(model)?.get();
    let base = state.made_by_adapters().map(|made| &made.base).or(state.weights.as_ref())?;
    Some((config, base.len_bytes))
}

async fn own_shortage(core: &NodeCore, model: &ModelName, trainer: &TrainerSpec) -> Verdict {
    judge(core, &stored_size(core, model).await?, trainer)
}

fn judge(core: &NodeCore, (config, len_bytes): &Size, trainer: &TrainerSpec) -> Verdict {
    let check = |trainer: &TrainerSpec| core.hosting().check_training(config, *len_bytes, trainer);
    let shortage = match check(trainer) {
        Ok(()) => return Some(Ok(())),
        Err(ComputeError::Memory(shortage)) => shortage,
        Err(_) => return None,
    };
    let mut fixes: Vec<Fix> = shortage.remedies.iter().map(|remedy| fix(&[*remedy])).collect();
    let mut text = format!("training {shortage}");
    // A model may need LoRA and one more change, such as a 4-bit base.
    if trainer.lora.is_none()
        && let Err(ComputeError::Memory(rest)) = check(&TrainerSpec { lora: Some(usual_lora()), ..trainer.clone() })
        && !rest.remedies.is_empty()
    {
        let with_lora = rest.remedies.iter().rev().map(|remedy| fix(&[Remedy::Lora, *remedy]));
        fixes = with_lora.chain(fixes).collect();
        let all: Vec<&str> = fixes.iter().map(|fix| fix.text.as_str()).collect();
        text = format!("training {}; it fits with {}", shortage.numbers(), all.join(", or with "));
    }
    Some(Err(MemoryShortage { problem: format!("training {}", shortage.numbers()), text, fixes }))
}

/// The `remedies` together.
fn fix(remedies: &[Remedy]) -> Fix {
    let text = remedies.iter().map(Remedy::to_string).collect::<Vec<_>>().join(" and ");
    let (mut keys, mut node_options) = (Map::new(), Vec::new());
    let mut set = |table: &str, key: &str, value: Value| keys.entry(table).or_insert(json!({}))[key] = value;
    for remedy in remedies {
        match *remedy {
            Remedy::Lora => set("trainer", "lora", json!({ "rank": usual_lora().rank })),
            Remedy::Bf16Training => set("trainer", "dtype", "bf16".into()),
            Remedy::OneMinibatch => set("trainer", "minibatches", 1.into()),
            Remedy::Int4 => set("model", "quantize", "int4".into()),
            Remedy::Bf16Engine => node_options.push("--engine-dtype=bf16".into()),
            Remedy::Format(format) => node_options.push(format!("--weight-format={format}")),
            Remedy::TrainGpus(count) => node_options.push(format!("--train-gpus={count}")),
            Remedy::CacheMemory(mib) | Remedy::ShorterContext { cache_mib: mib, .. } => {
                node_options.push(format!("--cache-memory={mib}MiB"));
            }
            Remedy::HostMemory(_) | Remedy::ServeAlone | Remedy::SmallerModel { .. } => {
                return Fix { text, ..Fix::default() };
            }
        }
    }
    Fix { text, keys, node_options }
}

fn shortage_of(record: &NodeRecord, model: &ModelName) -> Option<String> {
    let hosted = record.models.iter().find(|hosted| hosted.model == *model && hosted.fitness == Fitness::TooSmall)?;
    Some(format!("on {}, {}", record.node.short(), hosted.cannot_train.as_ref()?))
}

/// A warning if this server's disk has no room for the whole versions that the job is going to keep.
pub(super) async fn results_warning(core: &NodeCore, spec: &JobSpec) -> Option<String> {
    let keeps_whole_versions = spec.steps > 0 && spec.trainer.lora.is_none();
    let version_bytes = core.model_status(&spec.model).weights.filter(|_| keeps_whole_versions)?.len_bytes;
    let periodic = spec.keep_every.and_then(|every| spec.steps.checked_div(every)).unwrap_or(0);
    let versions = 1 + u64::from(spec.evaluate.is_some()) + periodic.min(PERIODIC_MAX as u64);
    let needed_bytes = version_bytes.saturating_mul(versions);
    core.blobs().check_room(needed_bytes).await.err()?;
    let mut jobs = Vec::new();
    for model in core.groups().models() {
        jobs.extend(core.jobs_of(&model, Recency::Any).await.unwrap_or_default());
    }
    jobs.sort_by_key(|job| std::cmp::Reverse(job.size_bytes));
    let largest = jobs.iter().filter(|job| job.size_bytes > 0).take(3);
    let largest: Vec<_> = largest.map(|job| format!("{} ({})", job.job.short(), show_bytes(job.size_bytes))).collect();
    let remedy = match largest.is_empty() {
        true => String::new(),
        false => format!("; the largest jobs, which `starling job delete` removes, are {}", largest.join(", ")),
    };
    Some(format!(
        "the job is going to keep {}, for which this server's disk has no room{remedy}",
        show_bytes(needed_bytes)
    ))
}
