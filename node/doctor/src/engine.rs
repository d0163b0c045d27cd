//! vLLM and PyTorch: whether they would run, and which models fit.

use super::memory::NEVER_TRAINS;
use super::models::Model;
use super::target::Target;
use super::together;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_compute::memory::Shortage;
use starling_daemon::config::llama_cpp;
use starling_external::{
    Capacity, CudaError, Driver, EngineChoice, Gpu, ParallelismError, Plan, PlanInput, SampleLimit, SetupError, Survey,
    check_architecture, check_config, check_gpus, is_installed, pinned_gpus,
};
use starling_protocol::job::{TrainerSpec, WeightDtype};
use starling_protocol::record::Role;

fn choice(target: &Target) -> EngineChoice {
    if target.settings.roles.contains(&Role::Server) { target.settings.engine_choice() } else { EngineChoice::Builtin }
}

fn is_required(target: &Target) -> bool {
    *target.requires_vllm.get_or_init(|| choice(target).requires_vllm(target.settings.engine_python.as_deref()))
}

/// `None` if vLLM is neither installed nor asked for. Blocks.
fn survey(target: &Target) -> Option<&Result<Survey, SetupError>> {
    let surveyed = target.surveyed.get_or_init(|| {
        let directory = target.data.engine();
        let may_be_installed = choice(target) == EngineChoice::Auto && target.settings.engine_python.is_none();
        (is_required(target) || may_be_installed && is_installed(&directory)).then(|| {
            // A node that runs has planned for all of the GPU's memory, so none is taken to measure it.
            let driver = if target.node.is_some() { Driver::list() } else { Driver::find() };
            Survey::new(target.settings.engine_python.as_deref(), &directory, &driver)
        })
    });
    surveyed.as_ref()
}

/// Whether the checks of the built-in engine do not apply. Blocks.
pub(super) fn is_vllm(target: &Target) -> bool {
    is_required(target) || survey(target).is_some_and(Result::is_ok)
}

/// Blocks.
pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let memory = starling_machine::memory();
    let host_bytes = if target.node.is_some() { memory.total_bytes } else { memory.free_bytes };
    let of_llama_cpp = super::llama_cpp::look(target);
    let own = match survey(target) {
        None if !of_llama_cpp.is_empty() => Vec::new(),
        None if choice(target) == EngineChoice::Torch => vec![Outcome::Fine("PyTorch is selected".into())],
        None if choice(target) == EngineChoice::Builtin => {
            vec![Outcome::Fine("the built-in engine is selected".into())]
        }
        None => without_installation(target, &Driver::list(), host_bytes),
        Some(surveyed) => judge(target, surveyed, host_bytes),
    };
    own.into_iter().chain(of_llama_cpp).collect()
}

fn capacity(target: &Target, gpu: &Gpu, host_bytes: u64) -> String {
    format!("with vLLM, {gpu} {}", Capacity::of(gpu, host_bytes, target.settings.engine_dtype))
}

fn without_installation(target: &Target, driver: &Result<Driver, CudaError>, host_bytes: u64) -> Vec<Outcome> {
    if let Err(absent) = starling_machine::Capability::Vllm.check() {
        return vec![Outcome::Advice(format!("The built-in engine is used, as {absent}."))];
    }
    match pinned_gpus(driver) {
        Ok(gpus) if llama_cpp::is_advised(&gpus) => vec![Outcome::Advice(format!("{}.", llama_cpp::advice(&gpus)))],
        Err(error)
            if matches!(error, SetupError::OldGpu(_))
                || error.leaves_only_the_cpu() && super::device::has_render_node() =>
        {
            vec![Outcome::Advice(format!("{}.", llama_cpp::advice(&[])))]
        }
        Ok(gpus) => {
            let each: Vec<_> = gpus.iter().map(|gpu| capacity(target, gpu, host_bytes)).collect();
            vec![Outcome::Advice(format!("Run `starling engine install`: {}.", each.join("; ")))]
        }
        Err(error) if error.leaves_only_the_cpu() => {
            vec![Outcome::Fine("the built-in engine is used, as there is no NVIDIA GPU".into())]
        }
        Err(error) => vec![Outcome::Advice(format!("Before you run `starling engine install`: {error}."))],
    }
}

fn judge(target: &Target, surveyed: &Result<Survey, SetupError>, host_bytes: u64) -> Vec<Outcome> {
    let Survey { environment, gpus, warnings } = match surveyed {
        Ok(survey) => survey,
        Err(error) if !is_required(target) && error.leaves_only_the_cpu() => {
            return vec![Outcome::Advice(format!("vLLM is installed, but the built-in engine is used: {error}."))];
        }
        Err(error) => {
            let effect = if is_required(target) { "the node will not start" } else { "the built-in engine is used" };
            let remedy = "Follow that advice, or start with --engine builtin.";
            // The error may have paths.
            let finding = Finding::new(Fault::EngineFails, "vLLM cannot run", effect, remedy).saying(error.to_string());
            return vec![Outcome::Fault(finding)];
        }
    };
    let gpus = &match target.settings.gpus.take(gpus) {
        Ok(gpus) => gpus,
        Err(error) => return vec![Outcome::Fault(refused_option(&error, "the node will not start"))],
    };
    let mut outcomes = vec![Outcome::Fine(environment.versions.to_string())];
    outcomes.extend(warnings.iter().map(|warning| Outcome::Advice(format!("{warning}."))));
    outcomes.extend(gpus.iter().map(|gpu| Outcome::Fine(capacity(target, gpu, host_bytes))));
    let freest = gpus.iter().max_by_key(|gpu| gpu.free_bytes);
    outcomes.extend(freest.and_then(|gpu| super::device::busy(gpu.free_bytes, gpu.total_bytes)));
    // A node that runs has its own plans, and the check of memory reports what does not fit.
    if target.node.is_none() {
        outcomes.extend(target.models().iter().map(|model| of_model(target, model, gpus, host_bytes)));
        if let Some(plans) =
            together::plans(&target.settings, target.models(), target.job.as_deref(), (gpus, host_bytes))
        {
            outcomes.extend(
                plans.is_empty().then(|| Outcome::Advice(format!("On this machine {}.", together::DO_NOT_FIT))),
            );
            outcomes
                .extend(plans.iter().map(|(name, plan)| Outcome::Fine(format!("{name} beside the others: {plan}"))));
        }
    }
    outcomes
}

/// The plan for the job's trainer, or else for full fine-tuning.
fn plan(target: &Target, model: &Model, gpus: &[Gpu], host_free_bytes: u64) -> Result<Plan, Finding> {
    let architectures =
        survey(target).and_then(|it| it.as_ref().ok()).map_or(&[][..], |it| &it.environment.architectures);
    let shape = check_architecture(&model.config_json, architectures).and_then(|()| check_config(&model.config_json));
    let shape = shape.map_err(|error| {
        let what = format!("vLLM and PyTorch will not get {}", model.name);
        let remedy = "Use a model that transformers and vLLM load without code of its own.";
        Finding::new(Fault::ModelRefused, what, "this node cannot serve it", remedy).saying(error.to_string())
    })?;
    check_gpus(&model.config_json, gpus, target.settings.engine_dtype).map_err(|error| {
        let what = format!("vLLM cannot run {} on this GPU", model.name);
        Finding::new(Fault::ModelRefused, what, "this node cannot serve it", "Follow that advice.")
            .saying(error.to_string())
    })?;
    let parallelism = target.settings.gpus.parallelism;
    parallelism
        .check_model(&shape)
        .map_err(|error| refused_option(&error, &format!("it cannot serve {}", model.name)))?;
    Plan::new(PlanInput {
        trainer: Some(target.trainer(model).unwrap_or(&TrainerSpec::default())),
        host_free_bytes,
        ..model.plan_input(&shape, &target.settings, gpus)
    })
    .map_err(|shortage| short(&format!("serving {}", model.name), &shortage, "this node cannot serve it"))
}

fn refused_option(error: &ParallelismError, effect: &str) -> Finding {
    Finding::new(Fault::Option, error.to_string(), effect, "Correct it: `starling node run --help`.")
}

pub(super) fn short(doing: &str, shortage: &Shortage, effect: &str) -> Finding {
    let remedy = format!("Stop other programs. Otherwise {}.", shortage.help());
    Finding::new(Fault::MemoryShort, format!("{doing} {}", shortage.numbers()), effect, remedy)
}

fn of_model(target: &Target, model: &Model, gpus: &[Gpu], host_free_bytes: u64) -> Outcome {
    let name = &model.name;
    let how = if target.trainer(model).is_some() { "as the job does" } else { "in full" };
    let with_limit = |mut plan: Plan| {
        let spec = target.trainer(model).cloned().unwrap_or_default();
        match SampleLimit::of(&target.data.engine(), &model.config_json, &spec, &plan, gpus).map(|it| it.read()) {
            Some(Some(tokens)) => {
                plan.longest_sample = tokens;
                format!("{plan}, as the trainer has measured here")
            }
            Some(None) => format!("{plan}; that is an estimate, until a job or `starling bench gpu` has measured it"),
            None => plan.to_string(),
        }
    };
    let has_adapters = target.trainer(model).is_some_and(|trainer| trainer.lora.is_some());
    if has_adapters && !gpus.is_empty() && target.settings.engine_dtype == WeightDtype::F32 {
        let what = "vLLM has no LoRA adapters in f32 on a GPU";
        return Outcome::Fault(Finding::new(
            Fault::Option,
            what,
            "this node cannot serve the job",
            "Leave out --engine-dtype f32.",
        ));
    }
    match plan(target, model, gpus, host_free_bytes) {
        Ok(Plan { cannot_train: Some(shortage), .. }) => {
            Outcome::Fault(short(&format!("training {name} {how}"), &shortage, NEVER_TRAINS))
        }
        // Whoever divides GPUs wants to see the result.
        Ok(plan) if target.settings.gpus.is_given() => {
            Outcome::Advice(format!("To train {name} {how}: {}.", with_limit(plan)))
        }
        Ok(plan) => Outcome::Fine(format!("serving {name}, and training it {how}: {}", with_limit(plan))),
        Err(_) if super::llama_cpp::serves(target, model) => Outcome::Fine(format!("vLLM leaves {name} to llama.cpp")),
        Err(finding) => Outcome::Fault(finding),
    }
}

/// The parameters of a model that PyTorch would fully fine-tune here, or 0. Blocks.
pub(super) fn trained_parameters(target: &Target, model: &Model) -> u64 {
    let Some(Ok(survey)) = survey(target) else { return 0 };
    let Ok(gpus) = target.settings.gpus.take(&survey.gpus) else { return 0 };
    let plan = plan(target, model, &gpus, starling_machine::memory().free_bytes);
    let is_full = target.trainer(model).is_none_or(|trainer| trainer.lora.is_none());
    let fits = plan.is_ok_and(|plan| plan.cannot_train.is_none());
    if is_full && fits { model.len_bytes * 8 / model.dtype.bitsize() as u64 } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::super::target::tests::target;
    use super::super::tests::ids;
    use super::*;
    use crate::job::JobTrainer;
    use starling_external::{CudaVersion, Environment, Versions};
    use starling_protocol::lora::{LoraSpec, LoraTarget};
    use std::sync::Arc;

    const HOST_BYTES: u64 = 60 << 30;
    const QWEN3_4B: &str = r#"{"model_type": "qwen3", "vocab_size": 151936, "hidden_size": 2560, "intermediate_size": 9728,
        "num_hidden_layers": 36, "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128,
        "max_position_embeddings": 40960, "rms_norm_eps": 1e-6, "rope_theta": 1e6, "tie_word_embeddings": true,
        "torch_dtype": "bfloat16"}"#;

    fn gpu(gib: u64) -> Gpu {
        Gpu {
            index: 0,
            name: "Test".into(),
            uuid: None,
            compute_capability: (8, 9),
            total_bytes: gib << 30,
            free_bytes: gib << 30,
        }
    }

    fn survey(gpu: Gpu) -> Result<Survey, SetupError> {
        let [python, vllm, torch, transformers, peft] = ["3", "0.35", "2", "5", "0"].map(String::from);
        let versions = Versions { python, vllm, torch, transformers, peft };
        let environment = Environment {
            program: "python".into(),
            versions,
            cuda: None,
            can_compile: true,
            architectures: Vec::new(),
        };
        Ok(Survey { environment, gpus: vec![gpu], warnings: Vec::new() })
    }

    #[test]
    fn a_gpu_without_an_installation_gets_advice_with_its_largest_models() {
        let (_folder, target, _) = target(&[]);
        let driver = |major| Ok(Driver { cuda: CudaVersion { major, minor: 0 }, gpus: vec![gpu(24)] });
        for (driver, parts) in [
            (driver(13), ["Advice(\"Run `starling engine install`", "B parameters with LoRA"]),
            (driver(12), ["Advice", "version 580"]),
            (Err(CudaError::NoLibrary), ["Fine", "no NVIDIA GPU"]),
        ] {
            let found = format!("{:?}", without_installation(&target, &driver, HOST_BYTES));
            assert!(parts.iter().all(|part| found.contains(part)), "{found}");
        }
        assert!(!is_vllm(&target));
    }

    #[test]
    fn an_engine_that_cannot_run_is_a_fault_unless_there_is_just_no_gpu() {
        for (options, advice) in [
            (["--engine", "vllm"], "run `starling engine install`"),
            (["--engine-python", "/no/such/python"], "expected a Python interpreter"),
        ] {
            let (_folder, target, _) = target(&options);
            let found: Vec<_> = look(&target).into_iter().chain(crate::torch::look(&target)).collect();
            assert_eq!(ids(&found), ["engine-fails"]);
            assert!([advice, "will not start"].iter().all(|part| format!("{found:?}").contains(part)), "{found:?}");
        }
        let (_folder, auto, _) = target(&[]);
        assert_eq!(ids(&judge(&auto, &Err(CudaError::NoGpu.into()), HOST_BYTES)), [""; 0]);
        assert_eq!(ids(&judge(&auto, &Err(SetupError::OldGpu(gpu(8))), HOST_BYTES)), ["engine-fails"]);
        assert_eq!(ids(&judge(&auto, &survey(Gpu { free_bytes: 0, ..gpu(8) }), HOST_BYTES)), ["gpu-busy"]);
    }

    #[test]
    fn two_models_are_planned_together() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("config.json"), QWEN3_4B).unwrap();
        let [a, b] = ["a", "b"].map(|name| format!("--model={name}={}", directory.path().display()));
        let (_folder, target, _) = target(&["--engine", "vllm", &a, &b]);
        for (gib, expected) in [(16, "do not fit together"), (24, "b beside the others: vLLM takes")] {
            let found = format!("{:?}", judge(&target, &survey(gpu(gib)), HOST_BYTES));
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn a_model_gets_the_plan_of_vllm_in_place_of_the_built_in_engine_s() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("config.json"), QWEN3_4B).unwrap();
        let (_folder, target, _) =
            target(&["--engine", "vllm", "--model", &format!("m={}", directory.path().display())]);
        let found = |target: &Target, gib| {
            let outcomes = judge(target, &survey(gpu(gib)), HOST_BYTES);
            (ids(&outcomes), format!("{outcomes:?}"))
        };
        let (faults, text) = found(&target, 8);
        assert!(faults == ["memory-short"] && text.contains("of GPU 0, and 8.0 GiB are free"), "{text}");
        let (faults, text) = found(&target, 48);
        assert!(faults == ["memory-short"] && text.contains("fits with `trainer.lora.rank = 16`"), "{text}");
        assert!(!format!("{:?}", crate::memory::look(&target)).contains("serving m"));
        let model = &target.models()[0];
        let config_json = QWEN3_4B.replacen('{', r#"{"auto_map": {"AutoModelForCausalLM": "code.Model"},"#, 1);
        let config_json = config_json.replace("qwen3", "own").into_bytes();
        let remote = Model { name: model.name.clone(), config: None, config_json, ..*model };
        assert_eq!(ids(&[of_model(&target, &remote, &[gpu(48)], HOST_BYTES)]), ["model-refused"]);
        let lora = LoraSpec { rank: 16, alpha: 32.0, targets: LoraTarget::ALL.into() };
        let trainer = TrainerSpec { lora: Some(lora), ..TrainerSpec::default() };
        let job = JobTrainer { model: "m".parse().unwrap(), path: None, quantize: None, trainer, teacher: None };
        let (faults, text) = found(&Target { job: Some(Arc::new(job)), ..target }, 48);
        assert!(faults.is_empty() && text.contains("PyTorch trains side by side"), "{text}");
    }
}
