//! The options of `starling bench`.

use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// `bench`.
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Which; `all` runs every one but `train`, `generate`, `operators` and `publish`.
    #[arg(value_enum)]
    pub name: BenchName,
    /// Runs of each measurement; the median counts.
    #[arg(long, default_value_t = 5)]
    pub runs: usize,
    /// The program that `weights` measures beside us. Default: where `make bench` builds it, if it did.
    #[arg(long, env = "STARLING_PEER_IROH_BLOBS", value_name = "FILE")]
    pub iroh_blobs: Option<PathBuf>,
    /// Of `generate` and `train`: a Hugging Face folder or a .gguf file. `train` takes SmolLM2-135M without it.
    #[arg(long, value_name = "PATH")]
    pub model: Option<PathBuf>,
    /// Of `generate`: threads of the engine. Default: the number of cores.
    #[arg(long)]
    pub threads: Option<usize>,
    /// Of `generate` and `train`: what computes, as `starling node run --device`.
    #[arg(long, default_value = "cpu", value_name = "DEVICE")]
    pub device: String,
    /// Of `generate`: how the engine holds weights, f32, bf16 or q8_0.
    #[arg(long, default_value = "f32", value_name = "FORMAT")]
    pub weight_format: String,
    /// Of `generate`: the command that runs llama.cpp on the same weights, "python3 tests/peers/llama-cpp/serve.py
    /// MODEL.gguf THREADS". Default: ours stands alone.
    #[arg(long, env = "STARLING_PEER_LLAMA_CPP", value_name = "COMMAND")]
    pub llama_cpp: Option<String>,
    /// LiteLLM's `litellm`, which `gateway` measures beside us: tests/peers/litellm.
    #[arg(long, env = "STARLING_PEER_LITELLM", value_name = "FILE")]
    pub litellm: Option<PathBuf>,
    /// A Python with torch, which `train` measures beside us.
    #[arg(long, env = "STARLING_PEER_TORCH", value_name = "PYTHON")]
    pub torch: Option<PathBuf>,
}

/// Benchmarks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BenchName {
    /// Episodes through begin, one chat, durable end, with a null engine.
    Episodes,
    /// Agents of 200 ms, as processes and as workers, with and without a sandbox, beside the program alone.
    Agents,
    /// What the gateway adds to a model call, and how many it carries, beside LiteLLM's proxy.
    Gateway,
    /// The servers that `gateway` calls, until standard input ends.
    #[value(hide = true)]
    NullServers,
    /// What a call between two nodes costs, over TCP and over QUIC.
    Calls,
    /// Rollouts replicated durably to two holders.
    Replicate,
    /// Generated tokens per second.
    Generation,
    /// Generation with the model of `--model`, beside llama.cpp.
    Generate,
    /// Each operator of the GPU engine on each Vulkan device: its difference from the processor, and its rate.
    Operators,
    /// Trained tokens per second.
    Training,
    /// From an episode's calls to its samples, beside merging them in pairs; and the training step on both.
    Timelines,
    /// Weights from one, two and four holders.
    Weights,
    /// From the kill of a leader to the next one and its first step, beside etcd.
    Failover,
    /// Seconds of one optimizer step on a real model, in full, by adapters, and on a shared prompt.
    Train,
    /// What a step on SmolLM2-135M sends before it may commit, and how long that takes at 20 Mbit/s.
    Publish,
    /// The second part of `publish`, in a network of its own.
    #[value(hide = true)]
    Commits,
    /// All of them but `train`, `generate`, `operators` and `publish`.
    All,
}
