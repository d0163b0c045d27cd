//! The changes with which a model or job would fit.

use super::{Capacity, Plan, PlanInput, USEFUL_TOKENS, usual_trainer};
use crate::Parallelism;
use starling_checkpoint::ModelShape;
use starling_compute::memory::{Remedy, Shortage};
use starling_protocol::job::{TrainerSpec, WeightDtype};

/// The sizes are those of one of `processes`, which add up on the CPU.
pub(super) fn of_processes(needed_bytes: u64, free_bytes: u64, gpu: Option<u32>, processes: u64) -> Shortage {
    let [needed_bytes, free_bytes] =
        [needed_bytes, free_bytes].map(|bytes| bytes.saturating_mul(if gpu.is_some() { 1 } else { processes }));
    Shortage { needed_bytes, free_bytes, gpu, ..Shortage::default() }
}

/// Keeps the remedies with which `input` fits, among the usual ones and those that it has.
pub(super) fn with_remedies(mut shortage: Shortage, input: PlanInput<'_>) -> Shortage {
    let serving = Plan::without_remedies(PlanInput { trainer: None, ..input });
    // If not even serving fits, it is enough to achieve that.
    let input = PlanInput { trainer: input.trainer.filter(|_| serving.is_ok()), ..input };
    let lora = input.trainer.map(|trainer| TrainerSpec { lora: usual_trainer().lora, ..trainer.clone() });
    let quantized = &ModelShape { is_int4: true, ..input.shape.clone() };
    let can_quantize = !(input.shape.is_int4 || input.shape.has_experts || input.gpus.len() != 1)
        && input.trainer.is_none_or(|trainer| trainer.lora.is_some());
    let helps = |remedy: &Remedy| {
        let changed = match *remedy {
            Remedy::Lora => PlanInput { trainer: lora.as_ref(), ..input },
            Remedy::Int4 => {
                let bits = input.stored_dtype.map_or(16, |dtype| dtype.bitsize());
                PlanInput {
                    shape: quantized,
                    weights_len_bytes: quantized.quantized_len_bytes(input.weights_len_bytes, bits),
                    ..input
                }
            }
            Remedy::Bf16Engine => PlanInput { dtype: WeightDtype::Bf16, ..input },
            Remedy::CacheMemory(mib) | Remedy::ShorterContext { cache_mib: mib, .. } => {
                PlanInput { cache_bytes: Some(mib << 20), ..input }
            }
            Remedy::HostMemory(host_free_bytes) => PlanInput { host_free_bytes, ..input },
            Remedy::Bf16Training | Remedy::OneMinibatch | Remedy::Format(_) | Remedy::SmallerModel { .. } => {
                return false;
            }
            Remedy::ServeAlone => PlanInput { others_bytes: 0, ..input },
            Remedy::TrainGpus(count) => {
                PlanInput { parallelism: Parallelism { train_gpus: Some(count), ..input.parallelism }, ..input }
            }
        };
        changed.parallelism.check_count(changed.gpus.len()).is_ok()
            && Plan::without_remedies(changed).is_ok_and(|plan| plan.cannot_train.is_none())
    };
    let shorter = |cache_mib: u64| {
        let plan = Plan::without_remedies(PlanInput { cache_bytes: Some(cache_mib << 20), ..input }).ok()?;
        Some(Remedy::ShorterContext { cache_mib, tokens: plan.context_len })
    };
    let cache = match serving.is_err() && input.cache_bytes.is_none() {
        true => (1..=256).rev().find_map(|steps| shorter(16 * steps)),
        false => (8..18).rev().map(|power| Remedy::CacheMemory(1 << power)).find(helps),
    };
    let split = (1..input.gpus.len()).map(Remedy::TrainGpus).find(helps);
    let usual = split.into_iter().chain([Remedy::Lora, Remedy::Bf16Engine, Remedy::ServeAlone]).chain(cache);
    shortage.remedies = usual.chain(shortage.remedies).filter(helps).collect();
    let is_too_large = shortage.remedies.iter().all(|remedy| matches!(remedy, Remedy::ShorterContext { .. }));
    if let ([gpu], true) = (input.gpus, is_too_large) {
        let Capacity { served, lora, full } = Capacity::of(gpu, input.host_free_bytes, input.dtype);
        let parameters = input.trainer.map_or(served, |trainer| if trainer.lora.is_some() { lora } else { full });
        let is_smaller = (1..input.shape.parameters).contains(&parameters);
        shortage.remedies.extend(is_smaller.then_some(Remedy::SmallerModel { parameters, tokens: USEFUL_TOKENS }));
    }
    shortage.remedies.extend(can_quantize.then_some(Remedy::Int4).filter(helps));
    shortage
}
