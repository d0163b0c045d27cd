//! What the memory plans of all engines share: what a job keeps, and how a shortage is reported. Each engine has its own
//! formulas for activations.

use std::fmt;

use starling_protocol::algorithm::AlgorithmSpec;
use starling_protocol::lora::{LoraSpec, LoraTarget};

use crate::WeightFormat;

/// Tokens of the sequence that a device must be able to serve, and of the sample that it must be able to train on.
pub const LEAST_TOKENS: usize = 512;

/// The adapters of [`Remedy::Lora`], for which an engine also leaves room before a job is known.
#[must_use]
pub fn usual_lora() -> LoraSpec {
    LoraSpec { rank: 16, alpha: 32.0, targets: vec![LoraTarget::AllLinear] }
}

/// What a trainer keeps between steps, in parameters. An engine decides where, and in which precision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrainerTensors {
    /// All weights, or the adapters.
    pub trained: u64,
    /// The reference policy of a KL penalty. With LoRA that is the base, which needs no copy.
    pub reference: u64,
    /// Former versions that volunteers' tokens are checked against, and one more copy while one of them computes.
    pub former: u64,
}

impl TrainerTensors {
    /// For a model of so many `parameters`; `adapters` are those of a LoRA job.
    #[must_use]
    pub fn new(parameters: u64, adapters: Option<u64>, algorithm: &AlgorithmSpec, former_versions: u64) -> Self {
        let trained = adapters.unwrap_or(parameters);
        Self {
            trained,
            reference: if adapters.is_none() && algorithm.needs_reference() { parameters } else { 0 },
            former: trained.saturating_mul(former_versions + former_versions.min(1)),
        }
    }

    /// Master weights, gradients and AdamW's two moments, all in f32.
    #[must_use]
    pub fn optimizer_bytes(&self) -> u64 {
        self.trained.saturating_mul(16)
    }
}

/// More memory is needed than is free. It shows as the rest of a sentence that begins with what was tried: "serving m
/// takes 17.9 GiB of GPU 0, and 11.6 GiB are free; …".
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shortage {
    pub needed_bytes: u64,
    /// What `needed_bytes` consist of, if the engine knows.
    pub parts: Vec<(&'static str, u64)>,
    pub free_bytes: u64,
    /// Whose memory that is; `None` for main memory.
    pub gpu: Option<u32>,
    /// Each of these makes it fit.
    pub remedies: Vec<Remedy>,
    /// Each of these saves a notable part, but leaves so many bytes that it does not suffice alone.
    pub savings: Vec<(Remedy, u64)>,
}

/// A change that saves memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// [`usual_lora`] in place of all weights.
    Lora,
    /// Weights that are published in bf16.
    Bf16Training,
    /// External engines that compute in bf16.
    Bf16Engine,
    /// A 4-bit base.
    Int4,
    /// One update a step.
    OneMinibatch,
    /// Another format of the served weights.
    Format(WeightFormat),
    /// A KV cache of so many MiB.
    CacheMemory(u64),
    /// A KV cache that holds contexts of only so many tokens.
    ShorterContext { cache_mib: u64, tokens: usize },
    /// So many bytes of free main memory, with which the engines take turns.
    HostMemory(u64),
    /// No other model on the device.
    ServeAlone,
    /// So many of the GPUs for training.
    TrainGpus(usize),
    /// A model of at most so many parameters, with sequences of so many tokens.
    SmallerModel { parameters: u64, tokens: usize },
}

impl Shortage {
    /// Both numbers, without the remedies.
    #[must_use]
    pub fn numbers(&self) -> String {
        let memory = self.gpu.map_or("main memory".into(), |index| format!("GPU {index}"));
        let (needed, free) = (Bytes(self.needed_bytes), Bytes(self.free_bytes));
        format!("takes {needed} of {memory}{}, and {free} are free", breakdown(&self.parts))
    }

    /// What helps, as a clause.
    #[must_use]
    pub fn help(&self) -> String {
        let fits: Vec<_> = self.remedies.iter().map(|remedy| format!("with {remedy}")).collect();
        let saves: Vec<_> =
            self.savings.iter().map(|(remedy, bytes)| format!("{} with {remedy}", Bytes(*bytes))).collect();
        match (fits.is_empty(), saves.is_empty()) {
            (false, _) => format!("it fits {}", fits.join(", or ")),
            (true, false) => format!("it would take {}", saves.join(", or ")),
            (true, true) => "it needs more free memory or a smaller model".into(),
        }
    }
}

/// The parts that are not empty, in parentheses after a space; nothing if there are none.
#[must_use]
pub fn breakdown(parts: &[(&str, u64)]) -> String {
    let parts = parts.iter().filter(|(_, bytes)| *bytes > 0);
    let parts: Vec<String> = parts.map(|(name, bytes)| format!("{name} {}", Bytes(*bytes))).collect();
    if parts.is_empty() { String::new() } else { format!(" ({})", parts.join(", ")) }
}

impl std::error::Error for Shortage {}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.numbers(), self.help())
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lora => f.write_str("`trainer.lora.rank = 16`"),
            Self::Bf16Training => f.write_str("`trainer.dtype = \"bf16\"`"),
            Self::Bf16Engine => f.write_str("--engine-dtype bf16"),
            Self::HostMemory(bytes) => write!(f, "{} of free main memory, in turns with inference", Bytes(*bytes)),
            Self::ServeAlone => f.write_str("no other model on this server"),
            Self::TrainGpus(count) => write!(f, "--train-gpus {count}"),
            Self::SmallerModel { parameters, tokens } => {
                write!(
                    f,
                    "a model of up to about {:.1}B parameters and {tokens} tokens of context",
                    *parameters as f64 / 1e9
                )
            }
            Self::Int4 => f.write_str("`model.quantize = \"int4\"`"),
            Self::OneMinibatch => f.write_str("`trainer.minibatches = 1`"),
            Self::Format(format) => write!(f, "--weight-format {format}"),
            Self::ShorterContext { cache_mib, tokens } => {
                write!(f, "--cache-memory {cache_mib}MiB, for contexts of up to {tokens} tokens")
            }
            Self::CacheMemory(mib) => write!(f, "--cache-memory {mib}MiB"),
        }
    }
}

/// A size for people, with one decimal.
#[derive(Clone, Copy, Debug)]
pub struct Bytes(pub u64);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (shift, unit) = if self.0 >> 30 > 0 { (30, "GiB") } else { (20, "MiB") };
        let tenths = (u128::from(self.0) * 10) >> shift;
        write!(f, "{}.{} {unit}", tenths / 10, tenths % 10)
    }
}
