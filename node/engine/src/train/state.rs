//! Optimizer state as bytes, so that another node continues with the same moments, and with the same adapters.

use std::collections::BTreeMap;

use candle_core::{Device, Tensor};
use safetensors::tensor::{Dtype, SafeTensors};
use starling_protocol::files::FileSink;
use starling_protocol::job::WeightDtype;

use super::adapter_file::{LORA, spec_of};
use super::dtype::masters;
use super::optim::Slot;
use super::{Trainer, TrainerConfig};
use crate::error::TrainError;
use crate::params::{fused_spans, split};
use crate::tensor_files::{EMBEDDINGS, SafetensorsWriter, TensorOutput, TensorSpec, widen};
use crate::tensors::with_f32;

/// The root of the largest f32: a gradient beyond it has no finite square.
const MEAN_MAX: f32 = 1.844_674_3e19;
/// Name of the file.
const FILE: &str = "optimizer.safetensors";
/// Name of the update counter.
const STEP: &str = "step";

/// What optimizer state has of a trained tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatePart {
    FirstMoment,
    SecondMoment,
    /// The f32 values: of adapters, and of weights that are published in bf16.
    Master,
}

impl StatePart {
    fn prefix(self) -> &'static str {
        match self {
            Self::FirstMoment => "m.",
            Self::SecondMoment => "v.",
            Self::Master => "",
        }
    }
}

/// The file in which optimizer state moves between trainers of any kind: see [`Trainer::write_optimizer_state`].
#[derive(Debug)]
pub struct OptimizerState<'a> {
    file: SafeTensors<'a>,
    /// Number of updates since the moments were empty.
    pub updates: u64,
}

impl<'a> OptimizerState<'a> {
    /// Writes the state of `tensors`, given by name and shape. `data` writes one part of the tensor with this index.
    ///
    /// # Errors
    /// Those of `data`; `Weights` if the sink fails.
    pub fn write(
        config: &TrainerConfig,
        tensors: &[(String, Vec<usize>)],
        updates: u64,
        sink: &mut dyn FileSink,
        mut data: impl FnMut(StatePart, usize, &mut TensorOutput<'_>) -> Result<(), TrainError>,
    ) -> Result<(), TrainError> {
        let has_masters = config.lora.is_some() || config.dtype != WeightDtype::F32;
        let parts = [StatePart::FirstMoment, StatePart::SecondMoment].into_iter();
        let parts = parts.chain(has_masters.then_some(StatePart::Master));
        let entries: Vec<_> = parts.flat_map(|part| (0..tensors.len()).map(move |i| (part, i))).collect();
        let spec = config.lora.as_ref().map(serde_json::to_string).transpose();
        let spec = spec.map_err(|e| refused(LORA, "a description that JSON can hold", e))?;
        let specs = entries.iter().map(|(part, i)| {
            let (name, shape) = &tensors[*i];
            TensorSpec { name: format!("{}{name}", part.prefix()), dtype: Dtype::F32, shape: shape.clone() }
        });
        let specs = specs.chain([TensorSpec { name: STEP.into(), dtype: Dtype::U64, shape: vec![1] }]);
        let metadata = spec.as_deref().map(|spec| (LORA, spec));
        SafetensorsWriter::new(specs, metadata.as_slice()).write(sink, FILE, |entry, out| match entries.get(entry) {
            Some((part, i)) => data(*part, *i, out),
            None => Ok(out.write_bytes(&updates.to_le_bytes())?),
        })
    }

    /// Reads the header of a state for the adapters of `config`, or for none.
    ///
    /// # Errors
    /// `Safetensors` or `OptimizerState`.
    pub fn read(config: &TrainerConfig, bytes: &'a [u8]) -> Result<Self, TrainError> {
        let (file, got) = (SafeTensors::deserialize(bytes)?, spec_of(bytes)?);
        if config.lora != got {
            let text = |spec| serde_json::to_string(spec).unwrap_or_default();
            return Err(refused(LORA, text(&config.lora), text(&got)));
        }
        let step = file.tensor(STEP).ok().and_then(|t| t.data().try_into().ok()).map(u64::from_le_bytes);
        Ok(Self { updates: step.ok_or_else(|| refused(STEP, "one U64", "none"))?, file })
    }

    /// Whether it has the master weights of the tensor `name`.
    #[must_use]
    pub fn has_master(&self, name: &str) -> bool {
        self.file.tensor(name).is_ok()
    }

    /// One part of a tensor, as little-endian f32 values.
    ///
    /// # Errors
    /// `OptimizerState` if it is missing, has another shape, or has values that AdamW cannot have made.
    pub fn tensor(&self, part: StatePart, name: &str, shape: &[usize]) -> Result<&'a [u8], TrainError> {
        let field = format!("{}{name}", part.prefix());
        let view = self.file.tensor(&field).ok();
        let found = view.as_ref().map_or_else(|| "none".into(), |t| format!("{:?} {:?}", t.dtype(), t.shape()));
        let view = view.filter(|t| t.dtype() == Dtype::F32 && t.shape() == shape);
        let bytes = view.ok_or_else(|| refused(&field, format!("F32 {shape:?}"), found))?.data();
        // Bounds of means of finite gradients and of their squares, which AdamW relies on.
        let (field, is_right, expected): (_, fn(f32) -> bool, _) = match part {
            StatePart::FirstMoment => ("m", |v| v.abs() <= MEAN_MAX, "finite values below the root of the largest"),
            StatePart::SecondMoment => ("v", |v| v.is_finite() && v >= 0.0, "finite values, none below 0"),
            StatePart::Master => (LORA, f32::is_finite, "finite values"),
        };
        let wrong = bytes.as_chunks().0.iter().map(|word| f32::from_le_bytes(*word)).find(|v| !is_right(*v));
        wrong.map_or(Ok(bytes), |found| Err(refused(field, expected, found)))
    }
}

fn refused(field: &str, expected: impl Into<String>, got: impl ToString) -> TrainError {
    TrainError::OptimizerState { field: field.into(), expected: expected.into(), got: got.to_string() }
}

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
        let named = |pick: fn(&Slot) -> Tensor| self.named(&slots.iter().map(pick).collect::<Vec<_>>());
        let (m, v, values) = (named(|s| s.m.clone())?, named(|s| s.v.clone())?, named(|s| s.value.clone())?);
        let tensors: Vec<_> = m.iter().map(|(name, tensor)| (name.clone(), tensor.dims().to_vec())).collect();
        OptimizerState::write(&self.options, &tensors, updates, sink, |part, i, out| {
            let (_, tensor) = match part {
                StatePart::FirstMoment => &m[i],
                StatePart::SecondMoment => &v[i],
                StatePart::Master => &values[i],
            };
            Ok(with_f32(&tensor.to_device(&Device::Cpu)?, "state", |values| Ok(out.write_f32(values)))??)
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
        let state = OptimizerState::read(&self.options, bytes)?;
        // Everything is checked first, so that tensors can be replaced one by one.
        let (m, v) = (self.checked(&state, StatePart::FirstMoment)?, self.checked(&state, StatePart::SecondMoment)?);
        let has_masters =
            self.adapters.is_some() || self.options.dtype != WeightDtype::F32 && state.has_master(EMBEDDINGS);
        let values = if has_masters { self.checked(&state, StatePart::Master)? } else { Vec::new() };
        for (i, slot) in self.slots.iter_mut().enumerate() {
            (slot.m, slot.v) = (fused(&m[i], &slot.m)?, fused(&v[i], &slot.v)?);
            if let Some(parts) = values.get(i) {
                let remembered = fused(parts, &slot.value)?;
                slot.value = if self.adapters.is_some() { remembered } else { masters(&slot.value, &remembered)? };
            }
        }
        (self.updates, self.moments_at, self.resident) = (state.updates, state.updates, None);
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
    fn checked<'a>(&self, state: &OptimizerState<'a>, part: StatePart) -> Result<Vec<Vec<&'a [u8]>>, TrainError> {
        let (shapes, spans) = match &self.adapters {
            None => (self.cfg.tensor_shapes(), fused_spans(&self.cfg)),
            Some(a) => {
                let shapes: Vec<_> = a.layout.tensors().into_iter().map(|(n, s)| (n, s.to_vec())).collect();
                let spans = vec![1; shapes.len()];
                (shapes, spans)
            }
        };
        let mut tensors = shapes.iter().map(|(name, shape)| state.tensor(part, name, shape));
        spans.into_iter().map(|span| tensors.by_ref().take(span).collect()).collect()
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
