//! A model that a node would import, as far as its configuration and headers tell.

use super::job::JobTrainer;
use starling_api::types::jobs::Quantization;
use starling_checkpoint::tensor_files::Dtype;
use starling_checkpoint::{Import, LlamaConfig, ModelShape, declared_dtype, int4};
use starling_compute::ModelSize;
use starling_daemon::config::settings::RunSettings;
use starling_external::{Gpu, PlanInput};
use starling_protocol::ModelName;
use std::path::Path;

/// A model that has not been imported yet.
#[derive(Debug)]
pub struct Model {
    pub(crate) name: ModelName,
    /// `None` for an architecture that the built-in engine does not know.
    pub(crate) config: Option<LlamaConfig>,
    /// Bytes of its weights in the store.
    pub(crate) len_bytes: u64,
    /// The precision of most of them.
    pub(crate) dtype: Dtype,
    pub(crate) config_json: Vec<u8>,
}

impl Model {
    pub(crate) fn is_int4(&self) -> bool {
        ModelShape::from_json(&self.config_json).is_ok_and(|shape| shape.is_int4)
    }

    /// The model alone on `gpus`, without a trainer and with enough main memory.
    pub(crate) fn plan_input<'a>(
        &self,
        shape: &'a ModelShape,
        settings: &RunSettings,
        gpus: &'a [Gpu],
    ) -> PlanInput<'a> {
        PlanInput {
            shape,
            weights_len_bytes: self.len_bytes,
            stored_dtype: Some(self.dtype),
            dtype: settings.engine_dtype,
            trainer: None,
            may_train: true,
            gpus,
            parallelism: settings.gpus.parallelism,
            host_free_bytes: u64::MAX,
            others_bytes: 0,
            cache_bytes: settings.cache_bytes,
        }
    }

    pub(crate) fn size(&self) -> ModelSize<'_> {
        ModelSize { config: &self.config_json, weights_len_bytes: self.len_bytes, others_bytes: 0 }
    }
}

/// The models of `--model`, and the one that the job brings.
pub(crate) fn sources<'a>(
    settings: &'a RunSettings,
    job: Option<&'a JobTrainer>,
) -> impl Iterator<Item = (&'a ModelName, &'a Path, Option<Quantization>)> {
    let other = job.filter(|job| settings.bring.iter().all(|(name, _)| *name != job.model));
    let other = other.and_then(|job| Some((&job.model, job.path.as_deref()?, job.quantize)));
    settings.bring.iter().map(|(name, path)| (name, path.as_path(), settings.quantize)).chain(other)
}

/// Reads no weights but those that tell whether the embeddings are tied.
pub(crate) fn inspect(name: ModelName, path: &Path, quantize: Option<Quantization>) -> Option<Model> {
    if let Ok(import) = Import::inspect(path).and_then(|it| if quantize.is_some() { it.into_int4() } else { Ok(it) }) {
        let len_bytes = import.len_bytes().ok()?;
        let config_json = import.small_files().remove("config.json")?;
        return Some(Model {
            name,
            config: import.config().ok().cloned(),
            len_bytes,
            dtype: import.dtype(),
            config_json,
        });
    }
    // `config.json` alone tells whether the weights are worth downloading.
    let config_json = std::fs::read(path.join("config.json")).ok()?;
    let config = LlamaConfig::from_json(&config_json).ok();
    let estimate = || ModelShape::from_json(&config_json).ok().map(|shape| shape.parameters);
    let parameters = config.as_ref().map(LlamaConfig::parameter_count).or_else(estimate)?;
    let dtype = declared_dtype(&config_json).unwrap_or(Dtype::F32);
    let len_bytes = parameters.checked_mul(dtype.bitsize() as u64)? / 8;
    let is_int4 = quantize.is_some() || ModelShape::from_json(&config_json).is_ok_and(|shape| shape.is_int4);
    let (config_json, len_bytes) = if is_int4 {
        int4::estimate(&int4::undeclare(&config_json), len_bytes).ok()?
    } else {
        (config_json, len_bytes)
    };
    Some(Model { name, len_bytes, dtype, config, config_json })
}
