//! Optimizer state as bytes, so that another node continues with the same moments, and with the same adapters.

use std::collections::BTreeMap;

use candle_core::{Device, Tensor};
use safetensors::tensor::Dtype;
use starling_checkpoint::optimizer_state::{FILE, OptimizerState, StatePart};
use starling_checkpoint::tensor_files::{EMBEDDINGS, widen};
use starling_compute::TrainError;
use starling_protocol::files::FileSink;
use starling_protocol::job::WeightDtype;

use super::Trainer;
use super::dtype::masters;
use super::optim::Slot;
use crate::params::{fused_spans, split};
use crate::tensors::with_f32;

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
        OptimizerState::write(
            self.options.lora.as_ref(),
            self.options.dtype,
            &tensors,
            updates,
            sink,
            |part, i, out| {
                let (_, tensor) = match part {
                    StatePart::FirstMoment => &m[i],
                    StatePart::SecondMoment => &v[i],
                    StatePart::Master => &values[i],
                };
                Ok(with_f32(&tensor.to_device(&Device::Cpu)?, "state", |values| Ok(out.write_f32(values)))??)
            },
        )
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
        let state = OptimizerState::read(self.options.lora.as_ref(), bytes)?;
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
                let shapes = a.layout.tensors();
                let spans = vec![1; shapes.len()];
                (shapes, spans)
            }
        };
        let mut tensors = shapes.iter().map(|(name, shape)| Ok(state.tensor(part, name, shape)?));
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
