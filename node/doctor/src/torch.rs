//! PyTorch without vLLM: whether it would run, on which device, and whether its models fit.

use super::engine::{is_vllm, short};
use super::memory::NEVER_TRAINS;
use super::models::Model;
use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_compute::ComputeError;
use starling_daemon::config::torch::{ADVICE, find, is_required};
use starling_external::{EngineChoice, TorchEngine};

/// Whether the built-in engine leaves a model to PyTorch, if the node has that.
pub(super) fn is_wanted(target: &Target, model: &Model) -> bool {
    target.settings.engine == EngineChoice::Torch
        || target.settings.engine == EngineChoice::Auto && model.config.is_none()
}

/// Nothing if no model needs it and there is no Python for it. Blocks.
pub(super) fn look(target: &Target) -> Vec<Outcome> {
    if let Some(node) = &target.node {
        return node.torch.iter().flat_map(|torch| of_device(torch)).collect();
    }
    if is_vllm(target) {
        return Vec::new();
    }
    let models: Vec<_> = target.models().iter().filter(|model| is_wanted(target, model)).collect();
    // PyTorch's start empties its directory, which a node may be using.
    let Ok(directory) = tempfile::tempdir() else {
        return vec![Outcome::NotMeasured("there is no temporary directory".into())];
    };
    let fails = |why: String| {
        let effect =
            if is_required(&target.settings) { "the node will not start" } else { "the job waits for another server" };
        vec![Outcome::Fault(
            Finding::new(Fault::EngineFails, "PyTorch cannot run", effect, "Follow that advice.").saying(why),
        )]
    };
    let torch = match find(&target.settings, &target.data.engine()) {
        Ok(Some(mut options)) => {
            options.directory = directory.path().to_owned();
            TorchEngine::new(options)
        }
        Err(error) if is_required(&target.settings) || !models.is_empty() => return fails(error.to_string()),
        Ok(None) if !models.is_empty() => {
            return vec![Outcome::Advice(format!("The built-in engine cannot train {}: {ADVICE}.", models[0].name))];
        }
        Ok(None) | Err(_) => return Vec::new(),
    };
    if (torch.options.takes_all || !models.is_empty())
        && let Err(error) = torch.choose()
    {
        return fails(error.to_string());
    }
    of_device(&torch).into_iter().chain(models.iter().map(|model| of_model(target, &torch, model))).collect()
}

fn of_device(torch: &TorchEngine) -> Vec<Outcome> {
    let which =
        if torch.options.takes_all { "all models" } else { "the families that the built-in engine does not know" };
    let Some(device) = torch.device() else { return vec![Outcome::Fine(format!("PyTorch takes {which}"))] };
    let warning = device.warning.as_ref().map(|warning| Outcome::Advice(format!("{warning}.")));
    std::iter::once(Outcome::Fine(format!("{device} takes {which}"))).chain(warning).collect()
}

fn of_model(target: &Target, torch: &TorchEngine, model: &Model) -> Outcome {
    let (name, trainer) = (&model.name, target.trainer(model).cloned().unwrap_or_default());
    let how = if target.trainer(model).is_some() { "as the job does" } else { "in full" };
    match torch.plan(model.size(), Some(&trainer)) {
        Ok(Some(plan)) => match &plan.shared.cannot_train {
            Some(shortage) => Outcome::Fault(short(&format!("training {name} {how}"), shortage, NEVER_TRAINS)),
            None => Outcome::Fine(format!("serving {name}, and training it {how}: {plan}")),
        },
        Ok(None) => Outcome::NotMeasured("PyTorch has not chosen its device".into()),
        Err(ComputeError::Memory(shortage)) => {
            Outcome::Fault(short(&format!("serving {name}"), &shortage, "this node cannot serve it"))
        }
        Err(error) => {
            let (what, remedy) = (
                format!("PyTorch will not get {name}"),
                "Use a model that transformers loads without code of its own.",
            );
            Outcome::Fault(
                Finding::new(Fault::ModelRefused, what, "this node cannot serve it", remedy).saying(error.to_string()),
            )
        }
    }
}
