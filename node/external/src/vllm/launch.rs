//! The command line of `vllm serve`, and the files that it needs beside the model.

use super::adapters::{Shapes, layers_beside_experts};
use super::flags::TEXT_ONLY;
use super::{SamplerError, SamplerMemory, SamplerOptions};
use crate::{ModelDir, Process};
use starling_protocol::image::{PIXELS_MAX, PROMPT_IMAGES_MAX};
use starling_protocol::job::WeightDtype;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tempfile::TempDir;

/// The name under which vLLM serves the model without adapters.
pub(super) const BASE_MODEL: &str = "base";
/// The values that `--max-lora-rank` takes.
const LORA_RANKS: [u32; 9] = [1, 8, 16, 32, 64, 128, 256, 320, 512];
/// A socket's path has at most 103 bytes on macOS and 107 on Linux. Ours adds 16 for a directory, and vLLM 37 for a
/// UUID.
const SOCKET_PARENT_LEN_BYTES_MAX: usize = 50;

/// The images of one prompt, decoded: 128 screenshots of 2560 × 1600 pixels.
const DECODED_BYTES_MAX: u64 = 2 << 30;

const MODULES: [(&str, &str); 5] = [
    ("starling_draw.py", include_str!("starling_draw.py")),
    ("starling_grammar.py", include_str!("starling_grammar.py")),
    ("starling_kernels.py", include_str!("../torch/worker/starling_kernels.py")),
    ("starling_noise.py", include_str!("../torch/worker/starling_noise.py")),
    ("starling_sampling.py", include_str!("starling_sampling.py")),
];

/// The least rank that vLLM accepts and that holds `rank`; 0 for no adapters.
pub(crate) fn lora_rank(rank: u32) -> u32 {
    LORA_RANKS.into_iter().find(|accepted| rank > 0 && *accepted >= rank).unwrap_or(rank)
}

/// A sampler's private directories, which are deleted when this value is dropped.
#[derive(Debug)]
pub(super) struct Directories {
    files: TempDir,
    /// Whoever can reach the socket can run any method of vLLM's worker.
    sockets: TempDir,
}

impl Directories {
    pub(super) fn create(scratch: &Path) -> io::Result<Self> {
        let permissions = starling_machine::files::permissions(0o700).ok_or(io::ErrorKind::Unsupported)?;
        let private = |parent: &Path| {
            tempfile::Builder::new().prefix("starling-").permissions(permissions.clone()).tempdir_in(parent)
        };
        let is_short = |path: &PathBuf| path.is_absolute() && path.as_os_str().len() <= SOCKET_PARENT_LEN_BYTES_MAX;
        let parent = [scratch.to_owned(), std::env::temp_dir()].into_iter().find(is_short);
        let directories =
            Self { files: private(scratch)?, sockets: private(&parent.unwrap_or_else(|| "/tmp".into()))? };
        std::fs::create_dir(directories.modules())?;
        MODULES.iter().try_for_each(|(name, text)| std::fs::write(directories.modules().join(name), text))?;
        Ok(directories)
    }

    pub(super) fn files(&self) -> &Path {
        self.files.path()
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.sockets.path().join("http")
    }

    /// Python imports from here, so it never has a peer's files.
    fn modules(&self) -> PathBuf {
        self.files().join("modules")
    }
}

pub(super) fn spawn(
    options: &SamplerOptions,
    model: &ModelDir,
    shapes: &Shapes,
    directories: &Directories,
) -> Result<Process, SamplerError> {
    let mut command = options.python.command(&options.placement);
    command.stdin(Stdio::null()).args(["-m", "vllm.entrypoints.cli.main", "serve"]).arg(model.path());
    command.arg("--uds").arg(directories.socket()).args(flags(options, model, shapes));
    command.env("PYTHONPATH", directories.modules()).env("VLLM_RPC_BASE_PATH", directories.sockets.path());
    for switch in ["VLLM_SERVER_DEV_MODE", "VLLM_ALLOW_RUNTIME_LORA_UPDATING", "VLLM_ALLOW_LONG_MAX_MODEL_LEN"] {
        command.env(switch, "1");
    }
    // The decoder may read another size from a file than the node has.
    command.env("VLLM_MAX_IMAGE_PIXELS", PIXELS_MAX.to_string());
    for limit in ["VLLM_MAX_MEDIA_REQUEST_DECODE_BYTES", "VLLM_MAX_MEDIA_PREPROCESSING_BYTES"] {
        command.env(limit, DECODED_BYTES_MAX.to_string());
    }
    // vLLM draws nothing itself, and FlashInfer would compile its sampler with a CUDA toolkit at the first start.
    command.env("VLLM_USE_FLASHINFER_SAMPLER", "0");
    if !options.placement.devices.is_cpu() {
        // vLLM then takes one thread, where more would only spin.
        command.env_remove("OMP_NUM_THREADS");
    }
    // Its processes listen for each other without authentication.
    command.env("GLOO_SOCKET_IFNAME", "lo").env("NCCL_SOCKET_IFNAME", "=lo");
    let program = options.python.program().display().to_string();
    // When the engine dies, the last lines are the API server's, which only refer to the engine's exception.
    let is_cause = |line: &str| {
        (line.starts_with("(EngineCore") || line.starts_with("(Worker"))
            && line.contains(" ERROR ")
            && line.contains("Error: ")
    };
    Process::spawn_keeping("vllm", command, is_cause).map_err(|source| SamplerError::Spawn { program, source })
}

fn flags(options: &SamplerOptions, model: &ModelDir, shapes: &Shapes) -> Vec<String> {
    let dtype = match options.placement.dtype {
        WeightDtype::F32 => "float32",
        WeightDtype::Bf16 => "bfloat16",
    };
    let mut flags = vec![
        format!("--served-model-name={BASE_MODEL}"),
        format!("--dtype={dtype}"),
        format!("--tensor-parallel-size={}", options.placement.devices.processes()),
        match options.measures_context(model.shape()) {
            true => "--max-model-len=auto".into(),
            // To score a whole context vLLM must have room for one more token, which it never computes.
            false => format!("--max-model-len={}", options.context_len + 1),
        },
        // The probe has a place of its own, and goes first.
        format!("--max-num-seqs={}", options.batch.sequences + 1),
        "--scheduling-policy=priority".into(),
        format!("--max-num-batched-tokens={}", options.batch.pass_tokens.max(options.batch.sequences + 1)),
        "--load-format=safetensors".into(),
        "--generation-config=vllm".into(),
        "--logits-processors=starling_sampling:Sampling".into(),
        "--logprobs-mode=processed_logprobs".into(),
        // The longest report of a draw. vLLM reserves memory for so many at each token of a pass.
        format!("--max-logprobs={}", model.shape().vocab_size.min(super::draw::report_len(u8::MAX))),
        "--enable-prompt-tokens-details".into(),
        "--disable-uvicorn-access-log".into(),
    ];
    match options.memory {
        // With a fixed KV cache the share only says how much memory must be free at the start, and a trainer may have most.
        SamplerMemory::KvCache(bytes) => {
            flags.extend([format!("--kv-cache-memory-bytes={bytes}"), "--gpu-memory-utilization=0.05".into()]);
        }
        SamplerMemory::Share(share) => flags.push(format!("--gpu-memory-utilization={share:.4}")),
    }
    if options.max_lora_rank > 0 {
        let slots = options.adapter_slots;
        flags.extend([
            "--enable-lora".into(),
            format!("--max-loras={slots}"),
            format!("--max-cpu-loras={}", slots + 1),
        ]);
        flags.push(format!("--max-lora-rank={}", options.max_lora_rank));
        if model.shape().has_experts {
            // vLLM would reserve adapters for every expert, which are gigabytes, and experts are not trained.
            flags.push("--lora-target-modules".into());
            flags.extend(layers_beside_experts(shapes).into_iter().map(String::from));
        }
    }
    if options.image_token(model).is_some() {
        // The processor needs the tokenizer, which `--tokens-only` leaves out.
        flags.extend(["--enable-scale-out", "--mm-processor-cache-gb=1"].map(String::from));
        flags.push(format!(r#"--limit-mm-per-prompt={{"image":{PROMPT_IMAGES_MAX},"video":0,"audio":0}}"#));
        // A pass over the largest image only serves to size the KV cache.
        flags.extend(matches!(options.memory, SamplerMemory::KvCache(_)).then(|| "--skip-mm-profiling".into()));
    } else {
        flags.push("--tokens-only".into());
        flags.extend(model.shape().is_wrapped.then(|| TEXT_ONLY.into()));
    }
    if options.placement.devices.is_cpu() {
        flags.extend(["--enforce-eager", r#"--compilation-config={"custom_ops":["none"]}"#].map(String::from));
    } else {
        // One process serializes all tokens, and an event for each of them would make it the bottleneck.
        flags.push("--stream-interval=16".into());
        flags.extend(options.sleeps.then(|| "--enable-sleep-mode".into()));
    }
    // The last flag of a name holds.
    flags.extend_from_slice(&options.flags.0);
    flags
}
