//! The longest sample that a trainer has found room for on a GPU, kept for `starling doctor`.

use crate::{Gpu, Plan};
use starling_protocol::Hash;
use starling_protocol::job::TrainerSpec;
use std::path::{Path, PathBuf};

/// The record for one model, with one kind of training on the same GPUs.
#[derive(Debug)]
pub struct SampleLimit(PathBuf);

impl SampleLimit {
    /// `None` unless the plan trains on GPUs. `config` is the model's `config.json`.
    #[must_use]
    pub fn of(engine_directory: &Path, config: &[u8], spec: &TrainerSpec, plan: &Plan, gpus: &[Gpu]) -> Option<Self> {
        let own = plan.trainer.as_ref().filter(|devices| !devices.is_cpu())?.gpus();
        let cards: Vec<_> = gpus.iter().filter(|gpu| own.contains(&gpu.index)).map(|gpu| gpu.total_bytes).collect();
        let memory = (cards, plan.sharing, plan.trainer_bytes, plan.trainer_limit_bytes.map(|bytes| bytes >> 30));
        let key = (Hash::of(config).0, spec.lora.as_ref().map(|lora| lora.rank), memory, env!("CARGO_PKG_VERSION"));
        let name = Hash::of(format!("{key:?}").as_bytes()).short();
        Some(Self(crate::python::caches(engine_directory).join("sample-limits").join(name)))
    }

    /// The tokens, if a trainer has started.
    #[must_use]
    pub fn read(&self) -> Option<usize> {
        std::fs::read_to_string(&self.0).ok()?.parse().ok()
    }

    pub(crate) fn write(&self, tokens: usize) {
        let directory = self.0.parent().map_or(Ok(()), std::fs::create_dir_all);
        if let Err(error) = directory.and_then(|()| std::fs::write(&self.0, tokens.to_string())) {
            tracing::warn!(%error, "`starling doctor` will not know the trainer's limit");
        }
    }
}
