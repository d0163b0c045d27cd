//! What would fit on GPUs that are only described, such as `--gpus 8x80GB`, by a model's `config.json` alone.

use super::job::JobTrainer;
use super::models::{self, Model};
use super::together;
use anyhow::{Context, ensure};
use serde::Serialize;
use starling_checkpoint::gguf_export::GgufFamily;
use starling_daemon::config::args::RunArgs;
use starling_daemon::config::settings::RunSettings;
use starling_external::{Devices, Gpu, GpuChoice, Plan, PlanInput, check_config, usual_trainer};
use starling_protocol::ModelName;
use starling_protocol::job::TrainerSpec;
use std::fmt;
use std::path::Path;

/// The plans for one model.
#[derive(Debug, Serialize)]
pub struct ModelPlans {
    model: ModelName,
    parameters: u64,
    /// Serving, and then each kind of training unless serving does not fit. For a 4-bit base, llama.cpp follows. With
    /// several models, their common plan comes last.
    plans: Vec<Verdict>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Work {
    Serving,
    LlamaCpp,
    Lora,
    Full,
    Job,
    /// Serving beside the other models, and the job if it is this model's.
    Together,
}

#[derive(Debug, Serialize)]
struct Verdict {
    work: Work,
    fits: bool,
    /// The GPUs of each replica of vLLM, or those of the trainer.
    gpus: Vec<Vec<u32>>,
    /// What the engine takes of each, without a trainer's activations.
    bytes: u64,
    /// The longest context or sample.
    tokens: usize,
    /// The plan, or what is lacking and what helps.
    text: String,
}

/// The GPUs that `--gpus` describes by their sizes, if it does.
#[must_use]
pub fn described_gpus(args: &RunArgs) -> Option<Vec<Gpu>> {
    match args.engine.gpus.gpus.as_deref()?.parse() {
        Ok(GpuChoice::Described(gpus)) => Some(gpus),
        Ok(GpuChoice::Numbered(_)) | Err(_) => None,
    }
}

/// The plans of a server with these options and `gpus` for each model of `--model` and of the job. Its main memory is
/// taken to suffice. Blocks.
///
/// # Errors
/// For options that a server would refuse, and a model that cannot be read.
pub fn plans(
    mut args: RunArgs,
    data: &Path,
    gpus: &[Gpu],
    job: Option<&JobTrainer>,
) -> anyhow::Result<Vec<ModelPlans>> {
    args.engine.gpus.gpus = None;
    let settings = RunSettings::new(&args, data)?;
    let (gpus, parallelism) = (&settings.gpus.take(gpus)?, settings.gpus.parallelism);
    let sources: Vec<_> = models::sources(&settings, job).collect();
    ensure!(!sources.is_empty(), "--model: expected a model's directory or its config.json to plan for, got none");
    let inspect = |(name, path, quantize): (&ModelName, &Path, _)| {
        let model = models::inspect(name.clone(), path, quantize);
        let unread =
            || format!("--model {name}: expected a language model's config.json, got none at {}", path.display());
        model.with_context(unread)
    };
    let all = sources.into_iter().map(inspect).collect::<anyhow::Result<Vec<_>>>()?;
    let shared = together::plans(&settings, &all, job, (gpus, u64::MAX));
    let of_model = |model: &Model| {
        let name = &model.name;
        let shape = &check_config(&model.config_json)?;
        parallelism.check_model(shape)?;
        let input = model.plan_input(shape, &settings, gpus);
        let trainers = match job.filter(|job| job.model == *name) {
            Some(job) => vec![(Work::Job, job.trainer.clone())],
            None if shape.is_int4 => vec![(Work::Lora, usual_trainer())],
            None => vec![(Work::Lora, usual_trainer()), (Work::Full, TrainerSpec::default())],
        };
        let mut plans = vec![Verdict::new(Work::Serving, input)];
        if plans[0].fits {
            plans.extend(
                trainers.iter().map(|(work, spec)| Verdict::new(*work, PlanInput { trainer: Some(spec), ..input })),
            );
        }
        plans.extend(
            (shape.is_int4 && GgufFamily::of(&model.config_json).is_ok()).then(|| Verdict::of_llama_cpp(input)),
        );
        plans.extend(shared.as_deref().map(|shared| Verdict::beside_others(name, shared)));
        let parameters =
            if shape.is_int4 { shape.parameters } else { model.len_bytes * 8 / model.dtype.bitsize() as u64 };
        Ok(ModelPlans { model: name.clone(), parameters, plans })
    };
    all.iter().map(of_model).collect()
}

impl Verdict {
    fn beside_others(model: &ModelName, shared: &[(ModelName, Plan)]) -> Self {
        let plan = shared.iter().find(|(name, _)| name == model).map(|(_, plan)| plan);
        Self {
            work: Work::Together,
            fits: plan.is_some(),
            gpus: plan.iter().flat_map(|plan| &plan.samplers).map(|devices| devices.gpus().to_vec()).collect(),
            bytes: plan.map_or(0, |plan| plan.sampler_bytes),
            tokens: plan.map_or(0, |plan| plan.context_len),
            text: plan.map_or(together::DO_NOT_FIT.into(), Plan::to_string),
        }
    }

    fn of_llama_cpp(PlanInput { shape, weights_len_bytes, dtype, gpus, cache_bytes, .. }: PlanInput<'_>) -> Self {
        let (free_bytes, index) = gpus.iter().map(|gpu| (gpu.free_bytes, gpu.index)).max().unwrap_or_default();
        let lora_rank = starling_compute::memory::usual_lora().rank;
        let input = starling_llama::PlanInput {
            shape,
            weights_len_bytes,
            dtype,
            is_on_gpu: true,
            shares_memory: false,
            aborts: 0,
            free_bytes,
            cache_bytes,
            lora_rank,
        };
        let (fits, gpus, bytes, tokens, text) = match starling_llama::Plan::new(input) {
            Ok(plan) => (true, vec![vec![index]], plan.bytes, plan.context_len, plan.to_string()),
            Err(short) => (false, Vec::new(), short.needed_bytes, 0, format!("does not fit: it {short}")),
        };
        Self { work: Work::LlamaCpp, fits, gpus, bytes, tokens, text }
    }

    fn new(work: Work, input: PlanInput<'_>) -> Self {
        let numbers = |devices: &[Devices]| devices.iter().map(|devices| devices.gpus().to_vec()).collect();
        let (fits, gpus, bytes, tokens, text) = match Plan::new(input) {
            Err(short) | Ok(Plan { cannot_train: Some(short), .. }) => {
                (false, Vec::new(), short.needed_bytes, 0, format!("does not fit: it {short}"))
            }
            Ok(plan) => match plan.training() {
                Some(text) => (true, numbers(plan.trainer.as_slice()), plan.trainer_bytes, plan.longest_sample, text),
                None => (true, numbers(&plan.samplers), plan.sampler_bytes, plan.context_len, plan.serving()),
            },
        };
        Self { work, fits, gpus, bytes, tokens, text }
    }
}

impl ModelPlans {
    /// Whether the model can be served, and trained in at least one of the ways.
    #[must_use]
    pub fn trains(&self) -> bool {
        self.plans.iter().any(|plan| plan.fits && matches!(plan.work, Work::Lora | Work::Full | Work::Job))
    }
}

impl fmt::Display for ModelPlans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {:.2}B parameters:", self.model, self.parameters as f64 / 1e9)?;
        self.plans.iter().try_for_each(|Verdict { work, text, .. }| {
            let work = match work {
                Work::Serving if self.plans.iter().any(|plan| plan.work == Work::LlamaCpp) => "Serving with vLLM",
                Work::Serving => "Serving",
                Work::LlamaCpp => "Serving with llama.cpp",
                Work::Lora => "LoRA of rank 16",
                Work::Full => "Full fine-tuning",
                Work::Job => "The job",
                Work::Together => "Beside the other models",
            };
            write!(f, "\n  {work}: {text}.")
        })
    }
}

#[cfg(test)]
mod tests;
