//! What several models need of one device at the same time.

use crate::{Compute, ModelSize};
use starling_protocol::job::TrainerSpec;
use starling_protocol::{Hash, ModelName};
use std::sync::Arc;

/// A model that a device is to serve, and perhaps to train.
#[derive(Clone, Debug, PartialEq)]
pub struct ModelNeed {
    pub outlook: Outlook,
    /// Its `config.json`.
    pub config: Arc<Vec<u8>>,
    /// As [`ModelSize::weights_len_bytes`].
    pub weights_len_bytes: u64,
    /// The [`crate::Engine::weights_bytes`] of its last engine, or an estimate.
    pub served_bytes: u64,
    /// It is equal for models that differ only in their adapters, and `None` if a job is going to replace the base.
    pub base: Option<Hash>,
    /// Set if its job trains on this device.
    pub trainer: Option<TrainerSpec>,
    /// Whether nothing asks for the model now, so that it must not take memory from the others.
    pub is_idle: bool,
}

/// What an engine that divides its device's memory at its start must leave room for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The model, if it is among those of [`Compute::reserve`]. Otherwise the engine has the device to itself.
    pub model: Option<ModelName>,
    /// Whether this server may come to train the model. A volunteer does not.
    pub may_train: bool,
    /// The rank of the adapters that the model has, or that its job trains.
    pub lora_rank: Option<u32>,
}

impl ModelNeed {
    /// Its size alone on the device.
    #[must_use]
    pub fn size(&self) -> ModelSize<'_> {
        ModelSize { config: &self.config, weights_len_bytes: self.weights_len_bytes, others_bytes: 0 }
    }

    #[must_use]
    pub fn shares_base_with(&self, other: &Self) -> bool {
        self.base.is_some() && self.base == other.base
    }

    /// What the other models among `all` and their trainers take. Weights that several share count once.
    pub fn others_bytes(&self, compute: &(impl Compute + ?Sized), all: &[Self]) -> u64 {
        let mut counted = vec![self];
        let mut bytes = 0_u64;
        for other in all.iter().filter(|other| other.outlook.model != self.outlook.model) {
            if !counted.iter().any(|need| need.shares_base_with(other)) {
                counted.push(other);
                bytes = bytes.saturating_add(other.served_bytes);
            }
            let memory = other.trainer.as_ref().and_then(|spec| compute.training_memory(other.size(), spec).ok());
            let with_weights = memory.map_or(0, |memory| memory.needed_bytes);
            bytes = bytes.saturating_add(with_weights.saturating_sub(other.served_bytes));
        }
        bytes
    }

    /// Whether each of `all` fits into what the others leave of the device.
    pub fn fit_side_by_side(compute: &(impl Compute + ?Sized), all: &[Self]) -> bool {
        all.iter().all(|need| {
            let size = ModelSize { others_bytes: need.others_bytes(compute, all), ..need.size() };
            let memory = need.trainer.as_ref().and_then(|spec| compute.training_memory(size, spec).ok());
            memory.is_none_or(|memory| memory.fits()) && compute.check_fit(size, None).is_ok()
        })
    }
}
