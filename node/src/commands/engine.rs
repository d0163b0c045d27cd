//! `starling engine`: the installation of vLLM and PyTorch.

use anyhow::Context;
use serde_json::{Value, json};
use starling_api::data_dir::DataDir;
use starling_api::print;
use starling_api::terminal::{Passing, Terminal};
use starling_api::units::harmless;
use starling_external::{Capacity, Driver, Environment, Gpu, Installer, Progress, Survey, Versions, pinned_gpus};
use starling_protocol::job::WeightDtype;
use std::path::Path;

/// `engine install`. Blocks.
///
/// # Errors
/// When the installation or its self-test fails. A missing GPU is only reported.
pub fn install(data: &DataDir, python: Option<&Path>, json: bool) -> anyhow::Result<()> {
    let (engine_directory, driver) = (&data.engine(), &Driver::find());
    // The directory may be a link to another disk.
    std::fs::create_dir_all(engine_directory).with_context(|| format!("cannot make {}", engine_directory.display()))?;
    let disk_free_bytes = starling_storage::disk_free_bytes(engine_directory).context("cannot read the free space")?;
    let installer = Installer { engine_directory, python, disk_free_bytes, driver };
    if let Err(why) = pinned_gpus(driver) {
        eprintln!("Installing although vLLM cannot run on this machine: {why}");
    }
    let (terminal, mut passing) = (Terminal::of_stderr(), Passing::default());
    let installed = installer.install(|progress| match progress {
        Progress::Step(step) => {
            passing.clear();
            eprintln!("{step}");
        }
        Progress::Output(line) if terminal.rewrites => passing.show(terminal, line),
        Progress::Output(line) => eprintln!("  {}", harmless(line)),
    });
    passing.clear();
    let environment = installed?;
    let survey = Survey::new(None, engine_directory, driver).unwrap_or_else(|why| {
        let warning = format!("servers on this machine will use the built-in engine: {why}");
        Survey { environment, gpus: Vec::new(), warnings: vec![warning] }
    });
    show(&survey, json)
}

/// `engine status`. Blocks.
///
/// # Errors
/// Why vLLM cannot run.
pub fn status(data: &DataDir, python: Option<&Path>, json: bool) -> anyhow::Result<()> {
    // A node may be using the GPUs.
    show(&Survey::new(python, &data.engine(), &Driver::list())?, json)
}

fn show(survey: &Survey, json: bool) -> anyhow::Result<()> {
    let Survey { environment: Environment { program, versions, .. }, gpus, warnings } = survey;
    let host_bytes = starling_machine::memory().total_bytes;
    let capacity =
        |gpu: &Gpu| Capacity::of(&Gpu { free_bytes: gpu.total_bytes, ..gpu.clone() }, host_bytes, WeightDtype::Bf16);
    let described = |gpu: &Gpu| {
        let Capacity { served, lora, full } = capacity(gpu);
        json!({
            "index": gpu.index,
            "name": gpu.name,
            "compute_capability": gpu.compute_capability,
            "memory_bytes": gpu.total_bytes,
            "served_parameters_max": served,
            "lora_parameters_max": lora,
            "full_parameters_max": full,
        })
    };
    let Versions { python, vllm, torch, transformers, peft } = versions;
    let facts = json!({
        "program": program.to_string_lossy(),
        "versions": { "python": python, "vllm": vllm, "torch": torch, "transformers": transformers, "peft": peft },
        "gpus": gpus.iter().map(described).collect::<Value>(),
        "warnings": warnings,
    });
    print(json, &facts, || {
        let mut lines = vec![format!("{}: {versions}", program.display())];
        lines.extend(gpus.iter().map(|gpu| format!("{gpu} {}", capacity(gpu))));
        lines.extend(warnings.iter().map(|warning| format!("warning: {warning}")));
        lines.join("\n")
    })
}
