//! A model or job that does not fit: both numbers, and what would help.

use super::{Plan, PlanInput, usual_trainer};
use crate::Parallelism;
use starling_engine::memory::Bytes;
use starling_protocol::job::{TrainerSpec, WeightDtype};
use std::fmt;

/// More memory is needed than is free. It shows as the rest of a sentence that begins with what was tried: "serving m
/// takes 17.9 GiB of GPU 0, and 11.6 GiB are free; …".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanShortage {
    pub needed_bytes: u64,
    pub free_bytes: u64,
    /// Whose memory that is; `None` for main memory.
    pub gpu: Option<u32>,
    /// Each of these makes it fit.
    pub remedies: Vec<PlanRemedy>,
}

/// A change with which a model or job fits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlanRemedy {
    /// Adapters of rank 16.
    Lora,
    Bf16,
    /// A KV cache of so many MiB.
    CacheMemory(u64),
    /// So many bytes of free main memory, with which the engines take turns.
    HostMemory(u64),
    /// No other model on the device.
    ServeAlone,
    /// So many of the GPUs for training.
    TrainGpus(usize),
}

impl PlanShortage {
    /// The sizes are those of one of `processes`, which add up on the CPU.
    pub(super) fn new(needed_bytes: u64, free_bytes: u64, gpu: Option<u32>, processes: u64) -> Self {
        let [needed_bytes, free_bytes] =
            [needed_bytes, free_bytes].map(|bytes| bytes.saturating_mul(if gpu.is_some() { 1 } else { processes }));
        Self { needed_bytes, free_bytes, gpu, remedies: Vec::new() }
    }

    /// Keeps the remedies with which `input` fits, among the usual ones and those that it has.
    pub(super) fn with_remedies(mut self, input: PlanInput<'_>) -> Self {
        let serving = Plan::without_remedies(PlanInput { trainer: None, ..input });
        // If not even serving fits, it is enough to achieve that.
        let input = PlanInput { trainer: input.trainer.filter(|_| serving.is_ok()), ..input };
        let lora = input.trainer.map(|trainer| TrainerSpec { lora: usual_trainer().lora, ..trainer.clone() });
        let helps = |remedy: &PlanRemedy| {
            let changed = match *remedy {
                PlanRemedy::Lora => PlanInput { trainer: lora.as_ref(), ..input },
                PlanRemedy::Bf16 => PlanInput { dtype: WeightDtype::Bf16, ..input },
                PlanRemedy::CacheMemory(mib) => PlanInput { cache_bytes: Some(mib << 20), ..input },
                PlanRemedy::HostMemory(host_free_bytes) => PlanInput { host_free_bytes, ..input },
                PlanRemedy::ServeAlone => PlanInput { others_bytes: 0, ..input },
                PlanRemedy::TrainGpus(count) => {
                    PlanInput { parallelism: Parallelism { train_gpus: Some(count), ..input.parallelism }, ..input }
                }
            };
            changed.parallelism.check_count(changed.gpus.len()).is_ok()
                && Plan::without_remedies(changed).is_ok_and(|plan| plan.cannot_train.is_none())
        };
        let cache = (8..18).rev().map(|power| PlanRemedy::CacheMemory(1 << power)).find(helps);
        let split = (1..input.gpus.len()).map(PlanRemedy::TrainGpus).find(helps);
        let usual = split.into_iter().chain([PlanRemedy::Lora, PlanRemedy::Bf16, PlanRemedy::ServeAlone]).chain(cache);
        self.remedies = usual.chain(self.remedies).filter(helps).collect();
        self
    }

    /// Both numbers, without the remedies.
    #[must_use]
    pub fn numbers(&self) -> String {
        let memory = self.gpu.map_or("main memory".into(), |index| format!("GPU {index}"));
        format!("takes {} of {memory}, and {} are free", Bytes(self.needed_bytes), Bytes(self.free_bytes))
    }

    /// What helps, as a clause.
    #[must_use]
    pub fn help(&self) -> String {
        let each: Vec<_> = self.remedies.iter().map(|remedy| format!("with {remedy}")).collect();
        match each.is_empty() {
            true => "it needs more free memory or a smaller model".into(),
            false => format!("it fits {}", each.join(", or ")),
        }
    }
}

impl std::error::Error for PlanShortage {}

impl fmt::Display for PlanShortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.numbers(), self.help())
    }
}

impl fmt::Display for PlanRemedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lora => f.write_str("`trainer.lora.rank = 16`"),
            Self::Bf16 => f.write_str("--engine-dtype bf16"),
            Self::CacheMemory(mib) => write!(f, "--cache-memory {mib}MiB"),
            Self::HostMemory(bytes) => write!(f, "{} of free main memory, in turns with inference", Bytes(*bytes)),
            Self::ServeAlone => f.write_str("no other model on this server"),
            Self::TrainGpus(count) => write!(f, "--train-gpus {count}"),
        }
    }
}
