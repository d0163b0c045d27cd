//! The options of `starling bench`.

use super::size::SizeArgs;
use super::step::StepArgs;
use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// `bench`.
#[derive(Clone, Debug, Args)]
pub struct BenchArgs {
    /// The benchmark to run. `all` runs every benchmark except `train`, `generate`, `operators`, `publish`, `size`,
    /// `step`, `gpu` and `quantization`.
    #[arg(value_enum)]
    pub name: BenchName,
    /// The number of runs per measurement. The median is reported.
    #[arg(long, default_value_t = 5)]
    pub runs: usize,
    /// The iroh-blobs program that `weights` compares with. Default: the one that `make bench` built, if any.
    #[arg(long, env = "STARLING_PEER_IROH_BLOBS", value_name = "FILE")]
    pub iroh_blobs: Option<PathBuf>,
    /// For `generate`, `train` and `size`: a Hugging Face model directory or a .gguf file. `train` defaults to
    /// SmolLM2-135M, and `size` to random weights. `step` needs a directory. `gpu` takes a directory or a name on the
    /// Hugging Face Hub, and defaults to SmolLM2-360M-Instruct. `quantization` takes the original in the same ways.
    #[arg(long, value_name = "PATH")]
    pub model: Option<PathBuf>,
    /// For `generate`, `size` and `step`: the number of inference threads. Default: the number of CPU cores.
    #[arg(long)]
    pub threads: Option<usize>,
    /// For `generate`, `train`, `size` and `gpu`: the device, as in `starling node run --device`.
    #[arg(long, default_value = "cpu", value_name = "DEVICE")]
    pub device: String,
    /// For `generate` and `size`: the weight format for inference, which is f32, bf16 or q8_0.
    #[arg(long, default_value = "f32", value_name = "FORMAT")]
    pub weight_format: String,
    /// For `generate` and `size`: the command that runs llama.cpp on the same weights, "python3
    /// tests/peers/llama-cpp/serve.py MODEL.gguf THREADS". `size` puts its random weights in the place of {gguf}.
    /// Default: no comparison.
    #[arg(long, env = "STARLING_PEER_LLAMA_CPP", value_name = "COMMAND")]
    pub llama_cpp: Option<String>,
    /// The `litellm` program that `gateway` compares with; see tests/peers/litellm.
    #[arg(long, env = "STARLING_PEER_LITELLM", value_name = "FILE")]
    pub litellm: Option<PathBuf>,
    /// A Python interpreter with PyTorch, which `train` compares with.
    #[arg(long, env = "STARLING_PEER_TORCH", value_name = "PYTHON")]
    pub torch: Option<PathBuf>,
    /// For `step` and `gpu`: quantize the node's model, but not the peers'.
    #[arg(long, value_parser = ["int4"])]
    pub quantize: Option<String>,
    /// For `quantization`: a checkpoint of compressed-tensors or a GGUF file that was made from --model. Default:
    /// --model as Starling quantizes it.
    #[arg(long, value_name = "PATH")]
    pub quantized: Option<PathBuf>,
    /// For `gpu`: the file of the report.
    #[arg(long, default_value = "starling-gpu.json", value_name = "FILE")]
    pub report: PathBuf,
    #[command(flatten)]
    pub size: SizeArgs,
    #[command(flatten)]
    pub step: StepArgs,
}

/// Benchmarks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BenchName {
    /// Episode throughput (begin, one chat completion, durable end) with a null engine.
    Episodes,
    /// Agents that take 200 ms, as processes and as workers, with and without a sandbox, compared with the program
    /// alone.
    Agents,
    /// The gateway's added latency and its throughput, compared with LiteLLM's proxy.
    Gateway,
    /// The servers that `gateway` calls, until standard input ends.
    #[value(hide = true)]
    NullServers,
    /// The cost of a call between two nodes, over TCP and over QUIC.
    Calls,
    /// Durable replication of rollouts to two nodes.
    Replicate,
    /// Generated tokens per second.
    Generation,
    /// Inference with the model given by `--model`, compared with llama.cpp.
    Generate,
    /// The speed of each GPU operator on each Vulkan device, and its numerical difference from the CPU.
    Operators,
    /// Trained tokens per second.
    Training,
    /// Conversion of an episode's calls to training samples, compared with pairwise merging, and the training step on
    /// both.
    Timelines,
    /// Download of weights from one, two and four replicas.
    Weights,
    /// Time from killing a leader to the next leader and its first step, compared with etcd.
    Failover,
    /// Duration of one optimizer step on a real model: with full fine-tuning, with LoRA, and with a shared prompt.
    Train,
    /// The data that a step on SmolLM2-135M must send before it can commit, and how long that takes at 20 Mbit/s.
    Publish,
    /// The time, memory and disk that a model of real size takes, from its import to its export.
    Size,
    /// Whole training steps of a real node on three workloads, compared with TRL.
    Step,
    /// A test of this machine's GPU with training steps on a real model, compared with plain vLLM and with TRL. It
    /// writes a report without personal data.
    Gpu,
    /// The KL divergence of a 4-bit base from its original, on the original's completions.
    Quantization,
    /// The second part of `publish`, in a network of its own.
    #[value(hide = true)]
    Commits,
    /// All benchmarks except `train`, `generate`, `operators`, `publish`, `size`, `step`, `gpu` and `quantization`.
    All,
}
