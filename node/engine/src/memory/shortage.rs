//! The settings with which a model or job would fit.

use candle_core::DeviceLocation;
use starling_compute::memory::{Remedy, Shortage, usual_lora};
use starling_compute::{TrainerConfig, WeightFormat};
use starling_protocol::job::WeightDtype;

use super::MemoryPlan;
use crate::infer::InferenceOptions;

/// Compares the least that serving, or training by `trainer`, takes with `free_bytes`.
pub(super) fn check(plan: &MemoryPlan<'_>, trainer: Option<&TrainerConfig>, free_bytes: u64) -> Result<(), Shortage> {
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
        apply(remedy, &mut inference, trainer.as_mut());
        (remedy, least(&inference, trainer.as_ref()).total())
    });
    let notable = free_bytes.max(needed.total() - needed.total() / 20);
    let mut savings: Vec<_> = tried.filter(|(_, bytes)| *bytes <= notable).collect();
    savings.sort_by_key(|(_, bytes)| *bytes);
    let remedies = savings.extract_if(.., |(_, bytes)| *bytes <= free_bytes).map(|(remedy, _)| remedy).collect();
    let gpu = match plan.device.tensors().location() {
        DeviceLocation::Cuda { gpu_id } | DeviceLocation::Metal { gpu_id } => u32::try_from(gpu_id).ok(),
        DeviceLocation::Cpu => None,
    };
    Err(Shortage { needed_bytes: needed.total(), parts: needed.parts().into(), free_bytes, gpu, remedies, savings })
}

fn apply(remedy: Remedy, inference: &mut InferenceOptions, trainer: Option<&mut TrainerConfig>) {
    match (remedy, trainer) {
        (Remedy::Format(format), _) => inference.weight_format = format,
        (Remedy::CacheMemory(mib), _) => inference.cache_bytes = mib << 20,
        (Remedy::Lora, Some(trainer)) => {
            trainer.lora.get_or_insert_with(usual_lora);
        }
        (Remedy::Bf16Training, Some(trainer)) => trainer.dtype = WeightDtype::Bf16,
        (Remedy::OneMinibatch, Some(trainer)) => trainer.minibatches = 1,
        _ => {}
    }
}
