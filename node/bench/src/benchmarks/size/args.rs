//! The options of `starling bench size`.

use super::random_model::Shape;
use clap::{Args, ValueEnum};
use starling_api::units::{parse_bytes, parse_time};
use starling_external::EngineChoice;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Args)]
pub struct SizeArgs {
    /// For `size`: the Qwen3 model whose shapes the random weights have.
    #[arg(long, value_enum, default_value = "0.6b", conflicts_with = "model")]
    pub shape: Shape,
    /// For `size`: the cases to run, separated by commas. Default: all.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub case: Vec<Case>,
    /// For `size`: the number of tokens in a training step.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(16..))]
    pub tokens: u32,
    /// For `size`: how many of an episode's tokens are sampled. A step has two episodes.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..))]
    pub sampled_tokens: u32,
    /// For `size`: the number of steps in each training job.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..))]
    pub steps: u64,
    /// For `size`: how long the node may collect garbage after full fine-tuning, before its store is measured.
    #[arg(long, default_value = "60s", value_parser = parse_time, value_name = "TIME")]
    pub settle: Duration,
    /// For `size`: the memory limit of each node, such as 12GiB, which a cgroup enforces. Default: none.
    #[arg(long, value_parser = parse_bytes, value_name = "SIZE")]
    pub memory_limit: Option<u64>,
    /// For `size`: the cgroup in which those of --memory-limit are created. Default: that of this process.
    #[arg(long, value_name = "DIR", requires = "memory_limit")]
    pub cgroup: Option<PathBuf>,
    /// For `size`, `step`, `gpu` and `quantization`: the engine of the servers, as in `starling node run`. vllm needs --engine-python.
    #[arg(long, default_value = "auto", value_name = "auto|builtin|torch|vllm|llama.cpp")]
    pub engine: EngineChoice,
    /// With --engine llama.cpp: the directory of libllama. Default: the installed one.
    #[arg(long, value_name = "DIR")]
    pub llama_cpp_lib: Option<PathBuf>,
    /// For `size`, `step` and `gpu`: a Python with PyTorch and perhaps vLLM, such as ~/.starling/engine/env/bin/python.
    #[arg(long, value_name = "PATH", required_if_eq("engine", "vllm"))]
    pub engine_python: Option<PathBuf>,
    /// For `size`, `step` and `gpu`: the precision in which vLLM and PyTorch compute, as in `starling node run`.
    #[arg(long, value_parser = ["bf16", "f32"])]
    pub engine_dtype: Option<String>,
    /// For `step`, `gpu` and the case `lora` of `size`: a Python with TRL and PEFT, whose GRPO steps ours are compared with.
    /// On a GPU, `size` and `gpu` need vLLM in it too.
    #[arg(long, env = "STARLING_PEER_TRL", value_name = "PYTHON")]
    pub trl: Option<PathBuf>,
}

impl SizeArgs {
    /// The precision of the programs that ours is compared with.
    pub(in crate::benchmarks) fn peer_dtype(&self) -> String {
        self.engine_dtype.as_deref().unwrap_or("bf16").to_owned()
    }
}

/// What `size` measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Case {
    /// The import and the first token, which every other case includes.
    Serve,
    /// A restart until the first token, compared with llama.cpp.
    Restart,
    /// LoRA steps of rank 16.
    Lora,
    /// An export in bf16.
    Export,
    /// A second server, until it serves the model.
    Replicate,
    /// Steps of full fine-tuning that are published in bf16.
    Full,
}

impl SizeArgs {
    /// The tokens of an episode that are not sampled.
    pub(super) fn prompt_tokens(&self) -> u32 {
        (self.tokens / 2).saturating_sub(self.sampled_tokens)
    }

    pub(super) fn has(&self, case: Case) -> bool {
        self.case.is_empty() || self.case.contains(&case)
    }
}
