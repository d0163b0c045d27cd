//! `starling engine`: the installation of vLLM, PyTorch and llama.cpp, and a rank of another machine's trainer.

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::{Value, json};
use starling_api::data_dir::DataDir;
use starling_api::terminal::{Passing, Terminal};
use starling_api::units::harmless;
use starling_api::{BadInput, print};
use starling_daemon::config::torch;
use starling_external::{
    Capacity, Devices, Driver, EngineChoice, Environment, Gpu, Installer, Placement, Progress, Python, Survey,
    Versions, check_private, is_installed, pinned_gpus, run_remote_rank,
};
use starling_llama::{BUILD, Runtime, Source};
use starling_protocol::job::WeightDtype;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

/// The options of `engine install` that only vLLM has.
#[derive(Clone, Copy, Debug)]
pub struct VllmOptions<'a> {
    pub python: Option<&'a Path>,
    pub require_gpu: bool,
}

/// `engine install`. Blocks.
///
/// # Errors
/// When the installation or its self-test fails. By default a missing GPU or an old driver is only reported.
pub fn install(
    data: &DataDir,
    engine: EngineChoice,
    from: Option<Source>,
    options: VllmOptions<'_>,
    json: bool,
) -> anyhow::Result<()> {
    match (engine, from, options.python) {
        (EngineChoice::LlamaCpp, ..) if options.require_gpu => {
            Err(BadInput::wrap(anyhow!("--require-gpu: not with llama.cpp, which also runs on the CPU")))
        }
        (EngineChoice::LlamaCpp, _, None) => {
            eprintln!("Installing llama.cpp b{BUILD} into {}", data.engine().display());
            let sources = from.map_or(vec![Source::Github, Source::CondaForge], |source| vec![source]);
            show_llama_cpp(&starling_llama::install(&data.engine(), &sources)?, json)
        }
        (EngineChoice::LlamaCpp, ..) => {
            Err(BadInput::wrap(anyhow!("--python: not with llama.cpp, which needs no Python")))
        }
        (EngineChoice::Torch, ..) => Err(BadInput::wrap(anyhow!("PyTorch has no installer: {}", torch::ADVICE))),
        (_, Some(_), _) => Err(BadInput::wrap(anyhow!("--from: only with llama.cpp, as vLLM comes from PyPI"))),
        (_, None, _) => install_vllm(data, options, json),
    }
}

fn show_llama_cpp(library: &Path, json: bool) -> anyhow::Result<()> {
    let gpu = Runtime::new(library.to_owned()).gpu()?;
    let facts = json!({ "llama_cpp": { "build": BUILD, "library": library.to_string_lossy(), "gpu": gpu } });
    let device = gpu.map_or("the CPU, as it finds no GPU".into(), |gpu| gpu.to_string());
    print(json, &facts, || format!("{}: llama.cpp b{BUILD} computes on {device}", library.display()))
}

fn install_vllm(data: &DataDir, options: VllmOptions<'_>, json: bool) -> anyhow::Result<()> {
    let VllmOptions { python, require_gpu } = options;
    starling_machine::Capability::Vllm.check()?;
    let (engine_directory, driver) = (&data.engine(), &Driver::find());
    // The directory may be a link to another disk.
    std::fs::create_dir_all(engine_directory).with_context(|| format!("cannot make {}", engine_directory.display()))?;
    let disk_free_bytes =
        starling_machine::files::available_space(engine_directory).context("cannot read the free space")?;
    let installer = Installer { engine_directory, python, disk_free_bytes, driver };
    match pinned_gpus(driver) {
        Ok(_) => {}
        Err(why) if require_gpu => bail!("nothing is installed, because vLLM cannot run on this machine: {why}"),
        Err(why) => eprintln!("Installing although vLLM cannot run on this machine: {why}"),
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
    let has_vllm = python.is_some() || is_installed(&data.engine());
    if let Some(library) = starling_llama::installed(&data.engine()).filter(|_| !has_vllm) {
        return show_llama_cpp(&library, json);
    }
    // A node may be using the GPUs.
    show(&Survey::new(python, &data.engine(), &Driver::list())?, json)
}

/// `engine rank`. Blocks until it is killed.
///
/// # Errors
/// Why the rank cannot run, or that it was refused.
pub fn rank(data: &DataDir, address: &str, python: Option<&Path>) -> anyhow::Result<()> {
    let address = private_address(address).map_err(BadInput::wrap)?;
    let local_rank = variable("LOCAL_RANK").map_err(BadInput::wrap)?.unwrap_or(0);
    let Survey { environment, gpus, warnings } = Survey::new(python, &data.engine(), &Driver::list())?;
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let devices = match gpus.get(local_rank) {
        Some(gpu) => Devices::Gpus(vec![gpu.index]),
        None if gpus.is_empty() => Devices::Cpu(1),
        None => {
            let (count, remedy) = (gpus.len(), "start one rank for each with `--nproc-per-node gpu`");
            let wrong = anyhow!(
                "LOCAL_RANK: expected a number below {count}, the GPUs of this machine, got {local_rank}; {remedy}"
            );
            return Err(BadInput::wrap(wrong));
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let threads = variable("OMP_NUM_THREADS").ok().flatten().unwrap_or(cores).max(1);
    // The machines of a cluster often share their home directory.
    let own = format!("{}-{local_rank}", sysinfo::System::host_name().unwrap_or_default());
    let directory = data.engine().join("ranks").join(own);
    let python =
        Python::new(environment.program, &directory).with_context(|| format!("cannot make {}", directory.display()))?;
    // Rank 0 chooses the precision.
    let placement = Placement { devices, dtype: WeightDtype::default(), threads };
    let status = run_remote_rank(&python, &placement, address).context("cannot start the rank")?;
    bail!("the rank ended with {status}, for the reason above")
}

fn private_address(text: &str) -> anyhow::Result<SocketAddr> {
    let found: Vec<_> = text.to_socket_addrs().with_context(|| format!("expected HOST:PORT, got {text:?}"))?.collect();
    ensure!(!found.is_empty(), "expected a host with an address, got {text:?}");
    // A name may have both kinds, and servers mostly listen on IPv4.
    let private =
        found.iter().filter(|address| check_private(**address).is_ok()).min_by_key(|address| address.is_ipv6());
    Ok(check_private(*private.unwrap_or(&found[0]))?)
}

fn variable(name: &str) -> anyhow::Result<Option<usize>> {
    let parse = |text: String| text.parse().with_context(|| format!("{name}: expected a whole number, got {text:?}"));
    std::env::var(name).ok().map(parse).transpose()
}

fn show(survey: &Survey, json: bool) -> anyhow::Result<()> {
    let Survey { environment: Environment { program, versions, .. }, gpus, warnings } = survey;
    let host_bytes = starling_machine::memory().total_bytes;
    let capacity = |gpu: &Gpu| Capacity::of(&gpu.clone().idle(), host_bytes, WeightDtype::Bf16);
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
