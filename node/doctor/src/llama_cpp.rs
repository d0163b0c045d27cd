//! llama.cpp: whether it would run, and which models it would serve.

use super::models::Model;
use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_compute::ComputeError;
use starling_daemon::config::llama_cpp::{find, is_required};
use starling_external::EngineChoice;
use starling_llama::{BUILD, Gpu, LlamaOptions, Plan};

fn plan(target: &Target, (options, gpu): &(LlamaOptions, Option<Gpu>), model: &Model) -> Result<Plan, ComputeError> {
    let free_bytes = gpu.as_ref().map_or_else(|| starling_machine::memory().free_bytes, |gpu| gpu.free_bytes);
    let rank = target.trainer(model).and_then(|trainer| Some(trainer.lora.as_ref()?.rank));
    options.plan(model.size(), gpu.as_ref(), free_bytes, rank)
}

/// Whether it would serve a model for which the node's other engine may lack the memory or the family. Blocks.
pub(super) fn serves(target: &Target, model: &Model) -> bool {
    let found = || find(&target.settings, &target.data.engine()).ok().flatten();
    let is_candidate = model.is_int4() || model.config.is_none() || super::engine::is_vllm(target);
    target.settings.engine == EngineChoice::LlamaCpp
        || is_candidate && found().is_some_and(|it| plan(target, &it, model).is_ok())
}

/// Nothing if it is neither installed nor asked for. Blocks.
pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let found = match find(&target.settings, &target.data.engine()) {
        Ok(Some(found)) => found,
        Ok(None) => return Vec::new(),
        Err(error) => {
            let effect = if is_required(&target.settings) { "the node will not start" } else { "it stays unused" };
            let finding = Finding::new(Fault::EngineFails, "llama.cpp cannot run", effect, "Follow that advice.");
            return vec![Outcome::Fault(finding.saying(error.to_string()))];
        }
    };
    let device = found.1.as_ref().map_or("the CPU".into(), ToString::to_string);
    let of_model = |model: &Model| match plan(target, &found, model) {
        Ok(plan) => Outcome::Fine(format!("serving {}: {plan}", model.name)),
        Err(error) if target.settings.engine == EngineChoice::LlamaCpp => {
            let fault = if matches!(error, ComputeError::Memory(_)) { Fault::MemoryShort } else { Fault::ModelRefused };
            let what = format!("llama.cpp cannot serve {}", model.name);
            Outcome::Fault(
                Finding::new(fault, what, "this node cannot serve it", "Follow that advice.").saying(error.to_string()),
            )
        }
        Err(error) => Outcome::Fine(format!("llama.cpp leaves {} to another engine: {error}", model.name)),
    };
    // A node that runs has its own plans.
    let models = target.models().iter().filter(|_| target.node.is_none());
    [Outcome::Fine(format!("llama.cpp b{BUILD} computes on {device}"))]
        .into_iter()
        .chain(models.map(of_model))
        .collect()
}
