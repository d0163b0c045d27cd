//! Adapters as a step publishes them.

use std::collections::BTreeMap;

use candle_core::{Device, Tensor};
use safetensors::tensor::{Dtype, SafeTensors};
use serde_json::json;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::LoraSpec;

use super::dtype::masters;
use super::lora::{AdaptedModule, Adapters, LoraLayout};
use super::{Trainer, TrainerConfig};
use crate::config::LlamaConfig;
use crate::error::TrainError;
use crate::tensor_files::{SafetensorsWriter, TensorSpec};
use crate::tensors::{to_host, with_f32};
use crate::weights::to_f32;

/// Metadata entry with the adapters' description and the format of the merged weights, in JSON.
pub(super) const ADAPTERS: &str = "adapters";

/// What the metadata of published adapters says.
pub(super) struct Description {
    pub(super) lora: LoraSpec,
    /// Format of the weights that they make.
    pub(super) merged: WeightDtype,
}

pub(super) fn refused(field: &str, expected: impl Into<String>, got: impl Into<String>) -> TrainError {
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

    /// All factors, which must be those of `layout`, in its order.
    fn into_values(mut self, layout: &LoraLayout) -> Result<Vec<Tensor>, TrainError> {
        let values = layout.tensors().into_iter().map(|(name, shape)| self.take(&name, shape));
        let values = values.collect::<Result<_, _>>()?;
        self.finish().map(|()| values)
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
        let published = Published::read(bytes)?;
        let layout = LoraLayout::new(cfg, &published.description.lora);
        Ok(Self { values: published.into_values(&layout)?, layout })
    }
}

/// The adapters of a model of any architecture, for a trainer that holds their values itself.
#[derive(Clone, Debug)]
pub struct AdapterLayout(LoraLayout);

impl AdapterLayout {
    /// `matrices` has the checkpoint's name of each adapted matrix without `.weight`, and its shape.
    pub fn new(spec: &LoraSpec, matrices: impl IntoIterator<Item = (String, [usize; 2])>) -> Self {
        let module = |(name, [outputs, inputs]): (_, [usize; 2])| AdaptedModule { name, row: 0, outputs, inputs };
        let modules = matrices.into_iter().map(module).collect();
        Self(LoraLayout { spec: spec.clone(), modules, by_param: Vec::new() })
    }

    /// The names and shapes of the factors: `A` and `B` of each matrix. All lists of values have this order.
    #[must_use]
    pub fn tensors(&self) -> Vec<(String, Vec<usize>)> {
        self.0.tensors().into_iter().map(|(name, shape)| (name, shape.to_vec())).collect()
    }

    /// Fresh adapters, which are the built-in trainer's for equal matrices and seeds.
    ///
    /// # Errors
    /// `Tensor`.
    pub fn fresh(&self, seed: u64) -> Result<Vec<Vec<f32>>, TrainError> {
        on_host(&self.0.start(seed, &Device::Cpu)?)
    }

    /// The values in published adapters.
    ///
    /// # Errors
    /// `Adapters` or `Safetensors` if they are broken, or have another layout.
    pub fn read(&self, bytes: &[u8]) -> Result<Vec<Vec<f32>>, TrainError> {
        let published = Published::read(bytes)?;
        check_spec(Some(&self.0.spec), &published.description.lora)?;
        on_host(&published.into_values(&self.0)?)
    }

    /// The adapters as they are published, with more entries of `metadata`. Equal arguments give equal bytes.
    ///
    /// # Errors
    /// `Weights` if `values` do not have the lengths of [`AdapterLayout::tensors`].
    pub fn publish(
        &self,
        config: &TrainerConfig,
        values: &[Vec<f32>],
        metadata: &[(&str, &str)],
    ) -> Result<Vec<u8>, TrainError> {
        let dtype = if config.adapter_dtype == WeightDtype::Bf16 { Dtype::BF16 } else { Dtype::F32 };
        let specs = self.tensors().into_iter().map(|(name, shape)| TensorSpec { name, dtype, shape });
        let description = json!({ "lora": self.0.spec, "merged": config.dtype }).to_string();
        let writer = SafetensorsWriter::new(specs, &[&[(ADAPTERS, description.as_str())], metadata].concat());
        let mut files = BTreeMap::new();
        writer.write(&mut files, ADAPTERS, |i, out| out.write_f32(&values[i]))?;
        Ok(files.remove(ADAPTERS).unwrap_or_default())
    }
}

fn on_host(values: &[Tensor]) -> Result<Vec<Vec<f32>>, TrainError> {
    values.iter().map(|value| Ok(to_host(value, "adapter")?)).collect()
}

fn check_spec(own: Option<&LoraSpec>, published: &LoraSpec) -> Result<(), TrainError> {
    let text = |spec: Option<&LoraSpec>| serde_json::to_string(&spec).unwrap_or_default();
    if own == Some(published) { Ok(()) } else { Err(refused("lora", text(own), text(Some(published)))) }
}

impl Trainer {
    /// The adapters as they are published, for [`crate::Weights::with_adapters`]; `None` without adapters. Equal adapters give equal bytes.
    ///
    /// # Errors
    /// `Tensor` if the values cannot be read from the device.
    pub fn published_adapters(&self) -> Result<Option<Vec<u8>>, TrainError> {
        let Some(adapters) = &self.adapters else { return Ok(None) };
        let values = on_host(&super::values(&self.slots))?;
        AdapterLayout(adapters.layout.clone()).publish(&self.options, &values, &[]).map(Some)
    }

    /// Goes on from published adapters. What rounding took from them comes from the optimizer's state, if that was
    /// loaded before: where it rounds to the published value, its own one counts.
    ///
    /// # Errors
    /// `Adapters` or `Safetensors`; nothing has changed then.
    pub fn load_adapters(&mut self, bytes: &[u8]) -> Result<(), TrainError> {
        let published = Adapters::read(&self.cfg, bytes)?;
        check_spec(self.options.lora.as_ref(), &published.layout.spec)?;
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
