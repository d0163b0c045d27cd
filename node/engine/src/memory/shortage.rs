//! A model or job that does not fit: both numbers, and the settings that would help.

use std::fmt;

use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};

use super::{MemoryPlan, MemoryUse};
use crate::infer::{InferenceOptions, WeightFormat};
use crate::train::TrainerConfig;

/// More memory is needed than is free. It shows as the rest of a sentence that begins with what was tried: "serving m
/// takes 15.4 GiB (weights …), and 12.0 GiB are free; …".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    pub needed: MemoryUse,
    pub free_bytes: u64,
    /// Each setting that saves a notable part, with the bytes that are needed with it alone; the best one first.
    pub remedies: Vec<(Remedy, u64)>,
}

/// A setting that saves memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Adapters in place of all weights.
    Lora,
    /// Weights that are published in bf16.
    Bf16Training,
    /// One update a step.
    OneMinibatch,
    /// Another format of the served weights.
    Format(WeightFormat),
    /// A KV cache of so many MiB.
    CacheMemory(u64),
}

impl Shortage {
    /// Compares the least that serving, or training by `trainer`, takes with `free_bytes`.
    pub(super) fn check(plan: &MemoryPlan<'_>, trainer: Option<&TrainerConfig>, free_bytes: u64) -> Result<(), Self> {
        let least = |inference: &InferenceOptions, trainer: Option<&TrainerConfig>| {
            let plan = MemoryPlan { inference, ..*plan };
            trainer.map_or_else(|| plan.least_serving(), |trainer| plan.least_training(trainer))
        };
        let needed = least(plan.inference, trainer);
        if needed.total() <= free_bytes {
            return Ok(());
        }
        let formats = [WeightFormat::F32, WeightFormat::Bf16, WeightFormat::Q8_0].map(Remedy::Format);
        let cache = Remedy::CacheMemory((plan.inference.cache_bytes >> 22).max(1));
        let all = [Remedy::Lora, Remedy::Bf16Training, Remedy::OneMinibatch, cache].into_iter().chain(formats);
        let tried = all.map(|remedy| {
            let (mut inference, mut trainer) = (plan.inference.clone(), trainer.cloned());
            remedy.apply(&mut inference, trainer.as_mut());
            (remedy, least(&inference, trainer.as_ref()).total())
        });
        let notable = free_bytes.max(needed.total() - needed.total() / 20);
        let mut remedies: Vec<_> = tried.filter(|(_, bytes)| *bytes <= notable).collect();
        remedies.sort_by_key(|(_, bytes)| *bytes);
        Err(Self { needed, free_bytes, remedies })
    }

    /// Both numbers, without the remedies.
    #[must_use]
    pub fn numbers(&self) -> String {
        format!("takes {}, and {} are free", self.needed, Bytes(self.free_bytes))
    }

    /// The remedies with what is needed then; `None` if no setting helps.
    #[must_use]
    pub fn help(&self) -> Option<String> {
        let each = self.remedies.iter().map(|(remedy, bytes)| format!("{} with {remedy}", Bytes(*bytes)));
        each.reduce(|all, next| format!("{all}, or {next}")).map(|all| format!("would take {all}"))
    }
}

impl Remedy {
    fn apply(self, inference: &mut InferenceOptions, trainer: Option<&mut TrainerConfig>) {
        match (self, trainer) {
            (Self::Format(format), _) => inference.weight_format = format,
            (Self::CacheMemory(mib), _) => inference.cache_bytes = mib << 20,
            (Self::Lora, Some(trainer)) => {
                trainer.lora.get_or_insert_with(|| LoraSpec { rank: 16, alpha: 32.0, targets: LoraTarget::ALL.into() });
            }
            (Self::Bf16Training, Some(trainer)) => trainer.dtype = WeightDtype::Bf16,
            (Self::OneMinibatch, Some(trainer)) => trainer.minibatches = 1,
            (_, None) => {}
        }
    }
}

impl std::error::Error for Shortage {}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.help() {
            Some(help) => write!(f, "{}; it {help}", self.numbers()),
            None => write!(f, "{}; only more memory or a smaller model helps", self.numbers()),
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lora => f.write_str("`trainer.lora.rank = 16`"),
            Self::Bf16Training => f.write_str("`trainer.dtype = \"bf16\"`"),
            Self::OneMinibatch => f.write_str("`trainer.minibatches = 1`"),
            Self::Format(format) => write!(f, "--weight-format {format}"),
            Self::CacheMemory(mib) => write!(f, "--cache-memory {mib}MiB"),
        }
    }
}

/// The total, then the parts that are not empty.
impl fmt::Display for MemoryUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts().into_iter().filter(|(_, bytes)| *bytes > 0);
        let parts: Vec<String> = parts.map(|(name, bytes)| format!("{name} {}", Bytes(bytes))).collect();
        write!(f, "{} ({})", Bytes(self.total()), parts.join(", "))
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
