//! The GPU that is tested, and the engine that a server would use on it.

use crate::benchmarks::BenchArgs;
use anyhow::{Context, ensure};
use serde::Serialize;
use starling_api::data_dir::DataDir;
use starling_daemon::config::args::RunArgs;
use starling_daemon::config::settings::RunSettings;
use starling_daemon::config::torch;
use starling_engine::DeviceChoice;
use starling_external::{Capacity, Driver, EngineChoice, Survey, TorchEngine, TorchOptions, is_installed, pinned_gpus};
use starling_llama::{BUILD, LlamaError, Runtime};
use starling_protocol::job::WeightDtype;
use std::fmt;
use std::path::PathBuf;

#[derive(Debug, Serialize)]
pub(super) struct Card {
    /// The node's `--device`.
    pub(super) device: String,
    /// Empty for an external engine on a CPU.
    gpus: Vec<String>,
    engine: String,
    notes: Vec<String>,
    /// Set if the engine is PyTorch without vLLM.
    #[serde(skip)]
    pub(super) torch_python: Option<PathBuf>,
}

impl Card {
    /// With the Python of vLLM, if that is the engine. Blocks.
    pub(super) fn find(args: &BenchArgs, data: &DataDir) -> anyhow::Result<(Self, Option<PathBuf>)> {
        let (python, directory, driver) = (args.size.engine_python.as_deref(), data.engine(), Driver::find());
        // The default of `--device` suits the other benchmarks.
        let device = if args.device == "cpu" { "auto" } else { &args.device }.to_owned();
        let choice: DeviceChoice = device.parse().context("--device")?;
        if args.size.engine == EngineChoice::LlamaCpp {
            let library = args.size.llama_cpp_lib.clone().ok_or(LlamaError::NotInstalled)?;
            let own = if let DeviceChoice::Vulkan(index) = choice {
                starling_llama::DeviceChoice::Vulkan(index)
            } else {
                starling_llama::DeviceChoice::Auto
            };
            let gpus =
                Runtime { device: own, ..Runtime::new(library) }.gpu()?.iter().map(ToString::to_string).collect();
            let notes = vec!["the built-in engine trains on the CPU".into()];
            return Ok((Self { device, gpus, engine: format!("llama.cpp b{BUILD}"), notes, torch_python: None }, None));
        }
        if args.size.engine == EngineChoice::Torch || python.is_some() && !args.size.engine.requires_vllm(python) {
            return Ok((Self::of_torch(args, data, device)?, None));
        }
        let is_builtin = args.size.engine == EngineChoice::Builtin || matches!(choice, DeviceChoice::Vulkan(_));
        if !is_builtin && (python.is_some() || is_installed(&directory) && pinned_gpus(&driver).is_ok()) {
            let Survey { environment, gpus, warnings } = Survey::new(python, &directory, &driver)?;
            let host_bytes = starling_machine::memory().free_bytes;
            let gpus = gpus.iter().map(|gpu| format!("{gpu} {}", Capacity::of(gpu, host_bytes, WeightDtype::Bf16)));
            let cuda = driver.as_ref().map(|driver| format!("; the driver supports {}", driver.cuda));
            let engine = format!("{}{}", environment.versions, cuda.unwrap_or_default());
            let notes = warnings.iter().map(|warning| super::anonymous(warning)).collect();
            return Ok((
                Self { device, gpus: gpus.collect(), engine, notes, torch_python: None },
                Some(environment.program),
            ));
        }
        let opened = choice.open().context("--device")?;
        ensure!(!opened.is_cpu(), "expected a GPU, got none that either engine can use; `starling doctor` tells why");
        let gpus = vec![starling_engine::device::probe(&opened)?.record.name];
        let notes =
            pinned_gpus(&driver).map(|_| "`starling engine install` would let vLLM and PyTorch use this GPU".into());
        Ok((
            Self { device, gpus, engine: "built-in".into(), notes: notes.into_iter().collect(), torch_python: None },
            None,
        ))
    }

    /// Tests PyTorch's device against the CPU, as a node does at its start.
    fn of_torch(args: &BenchArgs, data: &DataDir, device: String) -> anyhow::Result<Self> {
        let mut words = RunArgs::parse(&["--engine", "torch", "--device", &device])?;
        words.engine.engine_python.clone_from(&args.size.engine_python);
        words.engine.engine_dtype.clone_from(&args.size.engine_dtype);
        let found =
            torch::find(&RunSettings::new(&words, data.path())?, &data.engine())?.context("expected a server")?;
        // PyTorch's start empties its directory, which a node may be using.
        let directory = tempfile::tempdir()?;
        let engine = TorchEngine::new(TorchOptions { directory: directory.path().to_owned(), ..found });
        let (python, chosen) = engine.choose()?;
        Ok(Self {
            device,
            gpus: chosen.gpu.iter().map(|gpu| gpu.name.clone()).collect(),
            engine: super::anonymous(&chosen.to_string()),
            notes: chosen.warning.iter().map(|warning| super::anonymous(warning)).collect(),
            torch_python: Some(python.program().to_owned()),
        })
    }

    pub(super) fn has_gpu(&self) -> bool {
        !self.gpus.is_empty()
    }
}

impl fmt::Display for Card {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.gpus.iter().chain(&self.notes).try_for_each(|line| writeln!(f, "{line}"))?;
        write!(f, "engine: {}", self.engine)
    }
}
