//! Adapters as the two files that PEFT loads.

use std::collections::HashMap;
use std::path::Path;

use safetensors::tensor::{Dtype, SafeTensors, TensorView};
use serde_json::json;
use starling_protocol::lora::LoraSpec;

use super::published::{description, values_of};
use crate::error::CheckpointError;
use crate::folder::write;
use crate::optimizer_state::spec_of;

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

/// Published adapters, or those in optimizer state, as PEFT's files; `None` if `bytes` hold none. `base_model` becomes
/// `base_model_name_or_path`: the adapters belong on the weights that their job started from.
///
/// # Errors
/// `Safetensors` for broken bytes, `OptimizerState` for a description that cannot be.
pub fn peft_adapter(bytes: &[u8], base_model: &str) -> Result<Option<PeftAdapter>, CheckpointError> {
    let published = description(bytes)?.map(|d| d.lora);
    let Some(spec) = published.map_or_else(|| spec_of(bytes), |spec| Ok(Some(spec)))? else { return Ok(None) };
    let file = SafeTensors::deserialize(bytes)?;
    let mut names: Vec<&str> = file.names().into_iter().filter(|n| n.starts_with("base_model.")).collect();
    names.sort_unstable();
    let targets = target_modules(&spec, &names);
    let mut tensors = Vec::with_capacity(names.len());
    for name in names {
        let values = values_of(name, &file.tensor(name)?)?;
        tensors.push((
            name,
            file.tensor(name)?.shape().to_vec(),
            values.iter().flat_map(|v| v.to_le_bytes()).collect(),
        ));
    }
    let views = tensors.iter().map(|(name, shape, bytes): &(_, _, Vec<u8>)| {
        Ok::<_, CheckpointError>((*name, TensorView::new(Dtype::F32, shape.clone(), bytes)?))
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
    // A fused layer, such as `qkv_proj`, has a name that is no target's.
    let is_named = |module: &&str| spec.targets.iter().any(|target| module.rsplit('.').next() == Some(target.name()));
    if spec.is_all_linear() || !modules.iter().all(|module| module.starts_with("model.layers.") && is_named(module)) {
        return modules;
    }
    let is_adapted = |target: &&str| modules.iter().any(|module| module.rsplit('.').next() == Some(*target));
    spec.targets.iter().map(|target| target.name()).filter(is_adapted).collect()
}
