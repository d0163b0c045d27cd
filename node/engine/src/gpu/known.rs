//! The models that this process has on its GPUs, found by what they are: so a sampler and a trainer with the same
//! weights share one copy. Whoever gets other weights leaves the copy to those who still have it.

use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use starling_checkpoint::{CheckpointError, LlamaConfig};
use starling_compute::GpuError;
use starling_protocol::Hash;

use super::model::GpuModel;
use super::vulkan::{Vulkan, VulkanMemory};
use crate::cpu::model::Holding;
use crate::weights::Weights;

type Model = GpuModel<VulkanMemory>;

static MODELS: Mutex<Vec<ResidentModel>> = Mutex::new(Vec::new());

struct ResidentModel {
    /// [`Vulkan::shared`]: sampler and trainer are two users of one GPU.
    gpu: Weak<Mutex<Option<GpuError>>>,
    /// Of the configuration, all values and their rounding.
    hash: Hash,
    model: Weak<Model>,
}

/// Locks the list, without the models that are gone.
fn models() -> MutexGuard<'static, Vec<ResidentModel>> {
    let mut models = MODELS.lock();
    models.retain(|known| known.model.strong_count() > 0);
    models
}

/// What the base of `weights` is known by when it is held this way. Runs in the caller's pool.
pub(crate) fn hash(cfg: &LlamaConfig, weights: &Weights, holding: Holding) -> Result<Hash, CheckpointError> {
    // Both compute with the same values.
    let holding = if holding == Holding::F32 { Holding::Exact } else { holding };
    Ok(Hash::of(&[format!("{cfg:?} {holding:?}").as_bytes(), weights.base_hash(cfg)?.as_bytes()].concat()))
}

/// Whether a GPU has any model that others may share.
pub(crate) fn has_any(gpu: &Vulkan) -> bool {
    let gpu = gpu.shared();
    models().iter().any(|known| known.gpu.ptr_eq(&gpu))
}

/// The model on this GPU that is known by `hash`.
pub(crate) fn find(gpu: &Vulkan, hash: &Hash) -> Option<Arc<Model>> {
    let (models, gpu) = (models(), gpu.shared());
    let mut there = models.iter().filter(|known| known.gpu.ptr_eq(&gpu) && known.hash == *hash);
    there.find_map(|known| known.model.upgrade())
}

/// Lets others share a model. [`claim`] it before it changes.
pub(crate) fn offer(gpu: &Vulkan, hash: Hash, model: &Arc<Model>) {
    let mut models = models();
    models.retain(|known| !is(known, model));
    models.push(ResidentModel { gpu: gpu.shared(), hash, model: Arc::downgrade(model) });
}

/// Sees to it that nobody begins to share a model, if nobody does: then `Arc::get_mut` gives it to its owner.
pub(crate) fn claim(model: &Arc<Model>) {
    let mut models = models();
    if Arc::strong_count(model) == 1 {
        models.retain(|known| !is(known, model));
    }
}

fn is(known: &ResidentModel, model: &Arc<Model>) -> bool {
    std::ptr::eq(known.model.as_ptr(), Arc::as_ptr(model))
}
