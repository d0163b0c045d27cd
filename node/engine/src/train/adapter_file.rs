//! Adapters in optimizer state, and as the two files that PEFT loads.

use std::collections::HashMap;
use std::path::Path;

use candle_core::Device;
use safetensors::tensor::{Dtype, SafeTensors, TensorView};
use serde_json::json;
use starling_protocol::lora::LoraSpec;

use super::published_adapters::description;
use crate::checkpoint::write;
use crate::error::{CheckpointError, TrainError};
use crate::tensors::to_host;
use crate::weights::to_f32;

/// Metadata entry with the adapters' description in JSON.
pub(super) const LORA: &str = "lora";

/// The files that PEFT's `PeftModel.from_pretrained` reads from a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeftAdapter {
    /// `adapter_config.json`.
    pub config: String,
    /// `adapter_model.safetensors`: F32, `base_model.model.model.layers.N.self_attn.q_proj.lora_A.weight` and so on.
    pub weights: Vec<u8>,
}

impl PeftAdapter {
    /// Writes both files into `dir`. The configuration, by which PEFT knows such a folder, comes last.
    ///
    /// # Errors
    /// `Io` with the path.
    pub fn save(&self, dir: &Path) -> Result<(), CheckpointError> {
        write(&dir.join("adapter_model.safetensors"), &self.weights)?;
        write(&dir.join("adapter_config.json"), self.config.as_bytes())
    }
}

/// The description of the adapters in optimizer state; `None` without adapters.
pub(super) fn spec_of(state: &[u8]) -> Result<Option<LoraSpec>, TrainError> {
    let (_, header) = SafeTensors::read_metadata(state)?;
    let Some(text) = header.metadata().as_ref().and_then(|m| m.get(LORA)) else { return Ok(None) };
    let wrong = |got: String| TrainError::OptimizerState {
        field: LORA.into(),
        expected: "a description of adapters".into(),
        got,
    };
    let spec: LoraSpec = serde_json::from_str(text).map_err(|e| wrong(format!("{text:?}: {e}")))?;
    spec.validate().map_err(|e| wrong(e.to_string()))?;
    Ok(Some(spec))
}

/// Whether optimizer state has adapters. `false` for bytes that are no such state.
#[must_use]
pub fn has_adapters(state: &[u8]) -> bool {
    SafeTensors::read_metadata(state)
        .is_ok_and(|(_, header)| header.metadata().as_ref().is_some_and(|m| m.contains_key(LORA)))
}

/// Published adapters, or those in optimizer state, as PEFT's files; `None` if `bytes` hold none. `base_model` becomes
/// `base_model_name_or_path`: the adapters belong on the weights that their job started from.
///
/// # Errors
/// `Safetensors` for broken bytes, `OptimizerState` for a description that cannot be.
pub fn peft_adapter(bytes: &[u8], base_model: &str) -> Result<Option<PeftAdapter>, TrainError> {
    let published = description(bytes)?.map(|d| d.lora);
    let Some(spec) = published.map_or_else(|| spec_of(bytes), |spec| Ok(Some(spec)))? else { return Ok(None) };
    let file = SafeTensors::deserialize(bytes)?;
    let mut names: Vec<&str> = file.names().into_iter().filter(|n| n.starts_with("base_model.")).collect();
    names.sort_unstable();
    let targets = target_modules(&spec, &names);
    let mut tensors = Vec::with_capacity(names.len());
    for name in names {
        let values = to_host(&to_f32(name, &file.tensor(name)?, &Device::Cpu)?, "adapter")?;
        tensors.push((
            name,
            file.tensor(name)?.shape().to_vec(),
            values.iter().flat_map(|v| v.to_le_bytes()).collect(),
        ));
    }
    let views = tensors.iter().map(|(name, shape, bytes): &(_, _, Vec<u8>)| {
        Ok::<_, TrainError>((*name, TensorView::new(Dtype::F32, shape.clone(), bytes)?))
    });
    let views = views.collect::<Result<Vec<_>, _>>()?;
    // `transformers` and PEFT refuse files without this entry.
    let weights = safetensors::serialize(views, Some(HashMap::from([("format".to_owned(), "pt".to_owned())])))?;
    let config = json!({
        "base_model_name_or_path": base_model,
        "bias": "none",
        "fan_in_fan_out": false,
        "inference_mode": true,
        "init_lora_weights": true,
        "lora_alpha": spec.alpha,
        "lora_dropout": 0.0,
        "modules_to_save": null,
        "peft_type": "LORA",
        "r": spec.rank,
        "target_modules": targets,
        "task_type": "CAUSAL_LM",
        "use_dora": false,
        "use_rslora": false,
    });
    Ok(Some(PeftAdapter { config: format!("{config:#}\n"), weights }))
}

/// The `target_modules` by which PEFT adapts exactly the modules that have `factors`. A short name would also match in
/// the vision tower of a wrapper, and PEFT's own `all-linear` includes that tower and routers.
fn target_modules<'a>(spec: &LoraSpec, factors: &[&'a str]) -> Vec<&'a str> {
    let module = |name: &&'a str| name.strip_prefix("base_model.model.")?.strip_suffix(".lora_A.weight");
    let modules: Vec<&str> = factors.iter().filter_map(module).collect();
    if spec.is_all_linear() || !modules.iter().all(|module| module.starts_with("model.layers.")) {
        return modules;
    }
    let is_adapted = |target: &&str| modules.iter().any(|module| module.rsplit('.').next() == Some(*target));
    spec.targets.iter().map(|target| target.name()).filter(is_adapted).collect()
}
