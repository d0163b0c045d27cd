//! The Python environment of the engines, and what its processes may know.

use crate::cuda::WSL_LIBRARIES;
use crate::{Devices, Gpu};
use starling_machine::Os;
use starling_machine::programs::{BASIC_VARIABLES, TEMPORARY_VARIABLES, UTF8_ENVIRONMENT};
use starling_protocol::job::WeightDtype;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Variables that an engine inherits beside the basic ones: those by which an operator finds and tunes drivers and
/// compilers. All others stay with the node, as any of them may be a token.
const INHERITED: [&str; 3] = ["LD_LIBRARY_PATH", "CC", "CXX"];
const INHERITED_PREFIXES: [&str; 13] = [
    "CUDA_", "NVIDIA_", "NCCL_", "ROCM_", "HIP_", "HSA_", "VLLM_", "TORCH", "PYTORCH_", "TRITON_", "ONEAPI_", "SYCL_",
    "ZE_",
];
const SECRET_WORDS: [&str; 4] = ["KEY", "TOKEN", "SECRET", "PASSWORD"];

/// Variables that keep the libraries off the network, and from running code that a model names.
const OFFLINE: [(&str, &str); 8] = [
    ("HF_HUB_OFFLINE", "1"),
    ("HF_HUB_DISABLE_TELEMETRY", "1"),
    ("USE_HUB_KERNELS", "0"),
    ("DO_NOT_TRACK", "1"),
    ("VLLM_NO_USAGE_STATS", "1"),
    ("VLLM_HOST_IP", "127.0.0.1"),
    ("PYTHONNOUSERSITE", "1"),
    ("PYTHONUNBUFFERED", "1"),
];

/// A Python with PyTorch, transformers and PEFT, and perhaps with vLLM.
#[derive(Clone, Debug)]
pub struct Python {
    program: PathBuf,
    directory: PathBuf,
    uuids: BTreeMap<u32, String>,
}

/// Where and how an engine computes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub devices: Devices,
    /// The precision of its weights and activations.
    pub dtype: WeightDtype,
    /// The threads on the CPU of each of its processes.
    pub threads: usize,
}

impl Python {
    /// `directory` gets the engines' caches and temporary files. Those that a killed node has left there are deleted.
    ///
    /// # Errors
    /// When the directory cannot be made.
    pub fn new(program: PathBuf, directory: &Path) -> io::Result<Self> {
        let python = Self {
            program: std::path::absolute(program)?,
            directory: std::path::absolute(directory)?,
            uuids: BTreeMap::new(),
        };
        drop(std::fs::remove_dir_all(python.scratch()));
        for private in [python.scratch(), python.home()] {
            starling_machine::files::create_private_directory(&private)?;
        }
        Ok(python)
    }

    /// Engines get these GPUs by their UUIDs. vLLM would take a number for NVML's, which orders mixed cards otherwise.
    #[must_use]
    pub fn knowing(self, gpus: &[Gpu]) -> Self {
        Self { uuids: gpus.iter().filter_map(|gpu| Some((gpu.index, gpu.uuid.clone()?))).collect(), ..self }
    }

    #[must_use]
    pub fn program(&self) -> &Path {
        &self.program
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// A directory for temporary files that only this user can enter. It is on the store's disk.
    #[must_use]
    pub fn scratch(&self) -> PathBuf {
        self.directory.join("scratch")
    }

    /// Compiled kernels are cached here. The user's own home has the token of the Hugging Face Hub.
    pub(crate) fn home(&self) -> PathBuf {
        caches(&self.directory)
    }

    /// The interpreter, offline, without the node's secrets, and with the GPUs of `placement` as its only ones.
    #[must_use]
    pub fn command(&self, placement: &Placement) -> Command {
        let mut command = Command::new(&self.program);
        // Its default is in /tmp, which a reboot empties.
        command.env_clear().env("TORCHINDUCTOR_CACHE_DIR", self.home().join(".cache/inductor"));
        // Otherwise vLLM moves it when it compiles, and the next start, which loads the result, finds no kernels.
        command.env("TRITON_CACHE_DIR", self.home().join(".triton/cache"));
        command.envs(inherited(std::env::vars_os())).envs(OFFLINE).envs(UTF8_ENVIRONMENT.iter().copied());
        if Os::CURRENT == Os::Windows {
            command.env("USERPROFILE", self.home()).envs(TEMPORARY_VARIABLES.iter().map(|name| (name, self.scratch())));
        }
        let visible = std::env::var("CUDA_VISIBLE_DEVICES").ok();
        let name = |gpu: &u32| device(*gpu, self.uuids.get(gpu), visible.as_deref());
        let gpus: Vec<_> = placement.devices.gpus().iter().map(name).collect();
        if let Devices::Named(_) = placement.devices {
            // On a Mac, threads that convert weights while they load them crash (huggingface/transformers#48029).
            command.env("HF_DEACTIVATE_ASYNC_LOAD", "1");
        } else {
            command.env("CUDA_VISIBLE_DEVICES", gpus.join(","));
        }
        command.env("OMP_NUM_THREADS", placement.threads.to_string()).env("HOME", self.home());
        // A sampler and a trainer share the cores, so their idle threads must soon stop spinning.
        command.env("GOMP_SPINCOUNT", "10000").env("KMP_BLOCKTIME", "1");
        // vLLM compiles kernels with programs of its environment, such as ninja.
        let paths = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
        let own = self.program.parent().map(Path::to_owned);
        command
            .env("PATH", std::env::join_paths(own.into_iter().chain(std::env::split_paths(&paths))).unwrap_or(paths));
        if Path::new(WSL_LIBRARIES).is_dir() {
            let given = std::env::var("LD_LIBRARY_PATH").ok().filter(|paths| !paths.is_empty());
            command
                .env("LD_LIBRARY_PATH", given.map_or(WSL_LIBRARIES.into(), |paths| format!("{paths}:{WSL_LIBRARIES}")));
        }
        // `python -m` imports from the working directory, which therefore must never have a peer's files.
        command.current_dir(self.home());
        command
    }
}

/// The directory of what engines have compiled and measured.
#[must_use]
pub fn caches(engine_directory: &Path) -> PathBuf {
    engine_directory.join("home")
}

/// The driver's name for the node's GPU number `gpu`, where the node itself sees only those in `visible`.
fn device(gpu: u32, uuid: Option<&String>, visible: Option<&str>) -> String {
    // A name that the operator has given may be that of a MIG instance.
    let given = visible.and_then(|all| all.split(',').nth(gpu as usize));
    let name = given.filter(|name| name.parse::<u32>().is_err()).or(uuid.map(String::as_str)).or(given);
    name.map_or_else(|| gpu.to_string(), str::to_owned)
}

fn inherited(all: impl Iterator<Item = (OsString, OsString)>) -> impl Iterator<Item = (OsString, OsString)> {
    all.filter(|(name, _)| {
        let name = name.to_string_lossy();
        // Windows ignores the case of names.
        let is_named = BASIC_VARIABLES.iter().chain(&INHERITED).any(|own| own.eq_ignore_ascii_case(&name));
        let is_wanted = is_named || INHERITED_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        is_wanted && !name.split('_').any(|word| SECRET_WORDS.contains(&word))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_inherits_the_drivers_settings_and_no_secret() {
        let kept = ["PATH", "CUDA_HOME", "VLLM_ATTENTION_BACKEND"];
        let dropped =
            ["HF_TOKEN", "STARLING_HTTP_TOKEN", "OPENAI_API_KEY", "VLLM_API_KEY", "PYTHONPATH", "HTTPS_PROXY"];
        let all = kept.into_iter().chain(dropped).map(|name| (name.into(), "x".into()));
        assert_eq!(inherited(all).map(|(name, _)| name).collect::<Vec<_>>(), kept);
    }

    #[test]
    fn a_gpu_is_named_by_its_uuid_or_else_numbered_among_those_that_the_node_sees() {
        assert_eq!([device(1, None, None), device(1, None, Some("3,5"))], ["1", "5"]);
        let named = |visible| device(1, Some(&"GPU-af".into()), visible);
        assert_eq!([named(None), named(Some("3,5")), named(Some("3,MIG-0c"))], ["GPU-af", "GPU-af", "MIG-0c"]);
    }
}
