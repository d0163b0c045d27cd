//! Adapters as a step publishes them.

use std::collections::{BTreeMap, HashMap};

use candle_core::{Device, Tensor};
use safetensors::tensor::{Dtype, SafeTensors, TensorView};
use serde_json::json;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::LoraSpec;

use super::Trainer;
use super::dtype::masters;
use super::lora::{Adapters, LoraLayout};
use crate::config::LlamaConfig;
use crate::error::TrainError;
use crate::tensors::{to_host, with_f32};
use crate::weights::{bf16_bits, to_f32};

/// Metadata entry with the adapters' description and the format of the merged weights, in JSON.
const ADAPTERS: &str = "adapters";

/// What the metadata of published adapters says.
pub(super) struct Description {
    pub(super) lora: LoraSpec,
    /// Format of the weights that they make.
    pub(super) merged: WeightDtype,
}

fn refused(field: &str, expected: impl Into<String>, got: impl Into<String>) -> TrainError {
    TrainError::Adapters { field: field.into(), expected: expected.into(), got: got.into() }
}

/// The description in published adapters; `None` if `bytes` are a safetensors file of something else.
pub(super) fn description(bytes: &[u8]) -> Result<Option<Description>, TrainError> {
    let (_, header) = SafeTensors::read_metadata(bytes)?;
    let Some(text) = header.metadata().as_ref().and_then(|m| m.get(ADAPTERS)) else { return Ok(None) };
    let wrong = |e: String| refused(ADAPTERS, "a description of adapters", format!("{text:?}: {e}"));
    let mut message: serde_json::Value = serde_json::from_str(text).map_err(|e| wrong(e.to_string()))?;
    let lora: LoraSpec = serde_json::from_value(message["lora"].take()).map_err(|e| wrong(e.to_string()))?;
    lora.validate().map_err(|e| wrong(e.to_string()))?;
    let merged = serde_json::from_value(message["merged"].take()).map_err(|e| wrong(e.to_string()))?;
    Ok(Some(Description { lora, merged }))
}

/// Published adapters, read and checked by themselves.
pub(super) struct Published {
    pub(super) description: Description,
    /// Factors by name, on the CPU.
    factors: BTreeMap<String, Tensor>,
}

impl Published {
    pub(super) fn read(bytes: &[u8]) -> Result<Self, TrainError> {
        let found = description(bytes)?;
        let description = found.ok_or_else(|| refused(ADAPTERS, "a description of adapters", "none"))?;
        let factors = SafeTensors::deserialize(bytes)?.tensors().into_iter().map(|(name, view)| {
            let factor = to_f32(&name, &view, &Device::Cpu)?;
            if !with_f32(&factor, "adapter", |v| Ok(v.iter().all(|v| v.is_finite())))? {
                return Err(refused(&name, "finite values", "NaN or infinity"));
            }
            Ok((name, factor))
        });
        Ok(Self { description, factors: factors.collect::<Result<_, TrainError>>()? })
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.factors.contains_key(name)
    }

    /// Refuses factors that were not taken.
    pub(super) fn finish(self) -> Result<(), TrainError> {
        let left = self.factors.into_keys().next();
        left.map_or(Ok(()), |name| Err(refused(&name, "a matrix of the weights that it belongs to", "none")))
    }

    /// Takes the factor `name`, which must have this shape.
    pub(super) fn take(&mut self, name: &str, shape: [usize; 2]) -> Result<Tensor, TrainError> {
        let found = self.factors.remove(name);
        let got = found.as_ref().map_or_else(|| "none".to_owned(), |t| format!("{:?}", t.dims()));
        found.filter(|t| t.dims() == shape).ok_or_else(|| refused(name, format!("a matrix {shape:?}"), got))
    }
}

impl Adapters {
    /// Reads published adapters of a model.
    pub(crate) fn read(cfg: &LlamaConfig, bytes: &[u8]) -> Result<Self, TrainError> {
        let mut published = Published::read(bytes)?;
        let layout = LoraLayout::new(cfg, &published.description.lora);
        let values = layout.tensors().into_iter().map(|(name, shape)| published.take(&name, shape));
        let values = values.collect::<Result<_, _>>()?;
        published.finish().map(|()| Self { layout, values })
    }
}

impl Trainer {
    /// The adapters as they are published, for [`crate::Weights::with_adapters`]; `None` without adapters. Equal adapters give equal bytes.
    ///
    /// # Errors
    /// `Tensor` if the values cannot be read from the device.
    pub fn published_adapters(&self) -> Result<Option<Vec<u8>>, TrainError> {
        let Some(adapters) = &self.adapters else { return Ok(None) };
        let dtype = self.options.adapter_dtype;
        let kind = if dtype == WeightDtype::Bf16 { Dtype::BF16 } else { Dtype::F32 };
        let mut parts = Vec::new();
        for ((name, shape), value) in adapters.layout.tensors().into_iter().zip(super::values(&self.slots)) {
            let values = to_host(&value, "adapter")?;
            let bytes: Vec<u8> = match dtype {
                WeightDtype::F32 => values.iter().flat_map(|v| v.to_le_bytes()).collect(),
                WeightDtype::Bf16 => values.iter().flat_map(|v| bf16_bits(*v).to_le_bytes()).collect(),
            };
            parts.push((name, shape.to_vec(), bytes));
        }
        let views = parts
            .iter()
            .map(|(name, shape, bytes)| Ok((name.as_str(), TensorView::new(kind, shape.clone(), bytes)?)))
            .collect::<Result<Vec<_>, safetensors::SafeTensorError>>()?;
        // With a single entry the map's order cannot vary.
        let message = json!({ "lora": adapters.layout.spec, "merged": self.options.dtype }).to_string();
        Ok(Some(safetensors::serialize(views, Some(HashMap::from([(ADAPTERS.to_owned(), message)])))?))
    }

    /// Goes on from published adapters. What rounding took from them comes from the optimizer's state, if that was
    /// loaded before: where it rounds to the published value, its own one counts.
    ///
    /// # Errors
    /// `Adapters` or `Safetensors`; nothing has changed then.
    pub fn load_adapters(&mut self, bytes: &[u8]) -> Result<(), TrainError> {
        let published = Adapters::read(&self.cfg, bytes)?;
        let own = self.adapters.as_ref().map(|a| &a.layout);
        if own.map(|l| &l.spec) != Some(&published.layout.spec) {
            let text = |spec: Option<&LoraSpec>| serde_json::to_string(&spec).unwrap_or_default();
            return Err(refused("lora", text(own.map(|l| &l.spec)), text(Some(&published.layout.spec))));
        }
        let mut values = Vec::new();
        for (value, slot) in published.values.iter().zip(&self.slots) {
            let value = value.to_device(&self.device)?;
            let rounds = self.options.adapter_dtype == WeightDtype::Bf16;
            values.push(if rounds { masters(&value, &slot.value)? } else { value });
        }
        self.slots.iter_mut().zip(values).for_each(|(slot, value)| slot.value = value);
        Ok(())
    }
}
