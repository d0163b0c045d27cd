//! Optimizer state as bytes, so that another node continues with the same moments, and with the same adapters.

use std::collections::BTreeMap;

use candle_core::{Device, Tensor};
use safetensors::tensor::{Dtype, SafeTensors};
use starling_protocol::files::FileSink;
use starling_protocol::job::WeightDtype;

use super::Trainer;
use super::adapter_file::{LORA, spec_of};
use super::dtype::masters;
use super::optim::Slot;
use crate::error::TrainError;
use crate::params::{fused_spans, split};
use crate::tensor_files::{EMBEDDINGS, SafetensorsWriter, TensorSpec, widen};
use crate::tensors::with_f32;

/// The root of the largest f32: a gradient beyond it has no finite square.
const MEAN_MAX: f32 = 1.844_674_3e19;
/// Name of the file.
const FILE: &str = "optimizer.safetensors";
/// Name of the update counter.
const STEP: &str = "step";

impl Trainer {
    /// Writes AdamW's moments and update count as `optimizer.safetensors`: `m.<tensor>`, `v.<tensor>` (F32) and `step` (U64). With
    /// adapters these are the moments of their tensors, by PEFT's names; the tensors themselves are there too, and the
    /// metadata entry `lora` describes them. Where published weights are rounded, the trained ones are there as
    /// `<tensor>`.
    ///
    /// Together with [`Trainer::weights`], or with the weights under the adapters, this resumes training bit for bit.
    /// Equal states give equal bytes.
    ///
    /// # Errors
    /// `Tensor` if the values cannot be read from the device, `Weights` if the sink fails.
    pub fn write_optimizer_state(&self, sink: &mut dyn FileSink) -> Result<(), TrainError> {
        let (slots, updates) = self.pool.install(|| self.state());
        let mut kinds = vec![("m.", (|s: &Slot| s.m.clone()) as fn(&Slot) -> Tensor), ("v.", |s| s.v.clone())];
        if self.adapters.is_some() || self.options.dtype != WeightDtype::F32 {
            kinds.push(("", |s| s.value.clone()));
        }
        let mut tensors = Vec::new();
        for (prefix, pick) in kinds {
            let named = self.named(&slots.iter().map(pick).collect::<Vec<_>>())?;
            tensors.extend(named.into_iter().map(|(name, tensor)| (format!("{prefix}{name}"), tensor)));
        }
        let spec = self.adapters.as_ref().map(|a| serde_json::to_string(&a.layout.spec)).transpose();
        let spec = spec.map_err(|e| TrainError::OptimizerState {
            field: LORA.into(),
            expected: "a description that JSON can hold".into(),
            got: e.to_string(),
        })?;
        let specs = tensors
            .iter()
            .map(|(name, t)| TensorSpec { name: name.clone(), dtype: Dtype::F32, shape: t.dims().to_vec() })
            .chain([TensorSpec { name: STEP.into(), dtype: Dtype::U64, shape: vec![1] }]);
        let metadata = spec.as_deref().map(|spec| (LORA, spec));
        SafetensorsWriter::new(specs, metadata.as_slice()).write(sink, FILE, |i, out| match tensors.get(i) {
            Some((_, t)) => Ok(with_f32(&t.to_device(&Device::Cpu)?, "state", |values| Ok(out.write_f32(values)))??),
            None => Ok(out.write_bytes(&updates.to_le_bytes())?),
        })
    }

    /// The bytes of [`Trainer::write_optimizer_state`] in memory.
    ///
    /// # Errors
    /// `Tensor` if the values cannot be read from the device.
    pub fn optimizer_state(&self) -> Result<Vec<u8>, TrainError> {
        let mut files = BTreeMap::new();
        self.write_optimizer_state(&mut files)?;
        Ok(files.remove(FILE).unwrap_or_default())
    }

    /// Continues from the state that [`Trainer::write_optimizer_state`] wrote for a model of this shape, with the same
    /// adapters or none.
    ///
    /// # Errors
    /// `Safetensors` or `OptimizerState`; nothing has changed then.
    pub fn load_optimizer_state(&mut self, bytes: &[u8]) -> Result<(), TrainError> {
        let file = SafeTensors::deserialize(bytes)?;
        let (expected, got) = (self.adapters.as_ref().map(|a| &a.layout.spec), spec_of(bytes)?);
        if expected != got.as_ref() {
            let text = |spec| serde_json::to_string(&spec).unwrap_or_default();
            let (expected, got) = (text(expected.cloned()), text(got));
            return Err(TrainError::OptimizerState { field: LORA.into(), expected, got });
        }
        let step = file.tensor(STEP).ok().and_then(|t| t.data().try_into().ok()).map(u64::from_le_bytes);
        let Some(updates) = step else {
            return Err(TrainError::OptimizerState {
                field: STEP.into(),
                expected: "one U64".into(),
                got: "none".into(),
            });
        };
        // Everything is checked first, so that tensors can be replaced one by one.
        let (m, v) = (self.checked(&file, "m.")?, self.checked(&file, "v.")?);
        let has_masters = self.options.dtype != WeightDtype::F32 && file.tensor(EMBEDDINGS).is_ok();
        let values = if self.adapters.is_some() || has_masters { self.checked(&file, "")? } else { Vec::new() };
        for (i, slot) in self.slots.iter_mut().enumerate() {
            (slot.m, slot.v) = (fused(&m[i], &slot.m)?, fused(&v[i], &slot.v)?);
            if let Some(parts) = values.get(i) {
                let remembered = fused(parts, &slot.value)?;
                slot.value = if self.adapters.is_some() { remembered } else { masters(&slot.value, &remembered)? };
            }
        }
        (self.updates, self.moments_at, self.resident) = (updates, updates, None);
        Ok(())
    }

    /// The tensors by the names that files have for them.
    fn named(&self, tensors: &[Tensor]) -> Result<Vec<(String, Tensor)>, TrainError> {
        match &self.adapters {
            None => Ok(split(&self.cfg, tensors)?),
            Some(a) => Ok(a.layout.tensors().into_iter().map(|(name, _)| name).zip(tensors.iter().cloned()).collect()),
        }
    }

    /// For each slot, the bytes of its tensors of one kind.
    fn checked<'a>(&self, file: &SafeTensors<'a>, prefix: &str) -> Result<Vec<Vec<&'a [u8]>>, TrainError> {
        let (mut shapes, spans) = match &self.adapters {
            None => (self.cfg.tensor_shapes(), fused_spans(&self.cfg)),
            Some(a) => {
                let shapes: Vec<_> = a.layout.tensors().into_iter().map(|(n, s)| (n, s.to_vec())).collect();
                let spans = vec![1; shapes.len()];
                (shapes, spans)
            }
        };
        // Bounds of means of finite gradients and of their squares, which AdamW relies on.
        let (is_right, expected): (fn(f32) -> bool, _) = match prefix {
            "m." => (|v| v.abs() <= MEAN_MAX, "finite values below the root of the largest"),
            "v." => (|v| v.is_finite() && v >= 0.0, "finite values, none below 0"),
            _ => (f32::is_finite, "finite values"),
        };
        let mut shapes = shapes.drain(..);
        let mut out = Vec::new();
        for span in spans {
            let mut parts = Vec::with_capacity(span);
            for (name, shape) in shapes.by_ref().take(span) {
                let field = format!("{prefix}{name}");
                let expected = format!("F32 {shape:?}");
                let view = file.tensor(&field).ok();
                let found = view.as_ref().map_or_else(|| "none".into(), |t| format!("{:?} {:?}", t.dtype(), t.shape()));
                match view.filter(|t| t.dtype() == Dtype::F32 && t.shape() == shape.as_slice()) {
                    Some(t) => parts.push(t.data()),
                    None => return Err(TrainError::OptimizerState { field, expected, got: found }),
                }
            }
            let mut values = parts.iter().flat_map(|part| part.as_chunks().0).map(|word| f32::from_le_bytes(*word));
            if let Some(found) = values.find(|v| !is_right(*v)) {
                let field = if prefix.is_empty() { LORA } else { prefix.trim_end_matches('.') };
                let (expected, got) = (expected.to_owned(), found.to_string());
                return Err(TrainError::OptimizerState { field: field.into(), expected, got });
            }
            out.push(parts);
        }
        Ok(out)
    }
}

/// The f32 values in `parts` as one tensor, with the shape and the device of `like`.
fn fused(parts: &[&[u8]], like: &Tensor) -> candle_core::Result<Tensor> {
    let (mut values, mut at) = (vec![0f32; like.elem_count()], 0);
    for part in parts {
        widen(Dtype::F32, part, &mut values[at..]);
        at += part.len() / 4;
    }
    Tensor::from_vec(values, like.dims(), like.device())
}
