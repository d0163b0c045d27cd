//! The worker's tensors as the files that both trainers read and write: adapters, weights and optimizer state.

use super::calls::{Call, CheckpointTensor, Part};
use super::{Probe, TorchTrainer};
use starling_checkpoint::CheckpointError;
use starling_checkpoint::bf16::master_weight;
use starling_checkpoint::convert::write_index;
use starling_checkpoint::lora::{AdapterLayout, MergePrecision, has_adapters, merge_files};
use starling_checkpoint::optimizer_state::{OptimizerState, StatePart};
use starling_checkpoint::tensor_files::{
    Dtype, INDEX_FILE, PYTORCH_METADATA, SafetensorsWriter, StoredTensor, TensorFiles, TensorOutput, TensorSpec,
};
use starling_compute::TrainError;
use starling_protocol::files::{FileBytes, FileSink};
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::LoraSpec;
use std::collections::BTreeMap;

/// Values of a tensor that are held at a time.
const BLOCK_VALUES: usize = 1 << 20;

/// The layout of the adapters and the trained tensors, from what the worker has `listed`.
pub(super) fn trained(
    lora: Option<&LoraSpec>,
    listed: Vec<CheckpointTensor>,
) -> (Option<AdapterLayout>, Vec<CheckpointTensor>) {
    let Some(spec) = lora else { return (None, listed) };
    let matrix = |m: &CheckpointTensor| (m.name().trim_end_matches(".weight").to_owned(), [m.shape[0], m.shape[1]]);
    let layout = AdapterLayout::new(spec, listed.iter().map(matrix));
    let factors = layout.tensors().into_iter().map(|(name, shape)| CheckpointTensor { names: vec![name], shape });
    (Some(layout), factors.collect())
}

/// Adapters that 0.3.0 has begun on a family with fused layers lack those, and go on without them.
pub(super) fn has_fused_layers(adapters: &[u8]) -> bool {
    let names = safetensors::SafeTensors::read_metadata(adapters).map(|(_, header)| header.offset_keys());
    names.unwrap_or_default().iter().any(|name| name.contains(".qkv_proj.") || name.contains(".gate_up_proj."))
}

impl CheckpointTensor {
    fn name(&self) -> &str {
        &self.names[0]
    }

    fn count(&self) -> usize {
        self.shape.iter().product()
    }
}

impl TorchTrainer {
    /// The adapters as they are published, with a [`Probe`]; `None` without adapters.
    ///
    /// # Errors
    /// `Lost`, `Stopped`.
    pub fn published_adapters(&mut self) -> Result<Option<Vec<u8>>, TrainError> {
        let Some(layout) = self.adapters.clone() else { return Ok(None) };
        let (probe, values) = (self.probe_json()?, self.read_all(Part::Master)?);
        Ok(Some(layout.publish(self.config.adapter_dtype, self.config.dtype, &values, &[(Probe::KEY, &probe)])?))
    }

    /// Writes the current weights under the names and in the shards of the base: trained tensors in the configured
    /// `dtype`, the others as they came, and a [`Probe`] in the first file. With adapters it writes their merge, which
    /// has no probe.
    ///
    /// # Errors
    /// `Weights` if the sink fails, `Lost`, `Stopped`. What the sink got by then must be discarded.
    pub fn write_weights(&mut self, sink: &mut dyn FileSink) -> Result<(), TrainError> {
        if let Some(adapters) = self.published_adapters()? {
            return Ok(merge_files(self.base.weights(), &adapters, MergePrecision::Described, sink)?);
        }
        let (probe, base, dtype) = (self.probe_json()?, TensorFiles::open(self.base.weights())?, self.config.dtype);
        let names =
            self.tensors.iter().enumerate().flat_map(|(i, t)| t.names.iter().map(move |name| (name.clone(), i)));
        let trained: BTreeMap<String, usize> = names.collect();
        let published = if dtype == WeightDtype::Bf16 { Dtype::BF16 } else { Dtype::F32 };
        let spec = |tensor: &StoredTensor| TensorSpec {
            name: tensor.name.clone(),
            dtype: if trained.contains_key(&tensor.name) { published } else { tensor.dtype },
            shape: tensor.shape.clone(),
        };
        let mut probe = Some((Probe::KEY, probe.as_str()));
        for file in base.files().keys().filter(|name| *name != INDEX_FILE) {
            let tensors: Vec<_> = base.iter().filter(|tensor| tensor.file == *file).collect();
            let metadata = [PYTORCH_METADATA, probe.take().as_slice()].concat();
            SafetensorsWriter::new(tensors.iter().copied().map(spec), &metadata).write(sink, file, |i, out| {
                match trained.get(&tensors[i].name) {
                    Some(tensor) => self.read(*tensor, Part::Master, dtype, out),
                    None => Ok(out.write_bytes(tensors[i].bytes())?),
                }
            })?;
        }
        if base.files().contains_key(INDEX_FILE) {
            write_index(&base, &base.iter().map(spec).collect::<Vec<_>>(), sink)?;
        }
        Ok(base.check()?)
    }

    /// Writes `optimizer.safetensors`, as the built-in engine's `Trainer::write_optimizer_state` does.
    ///
    /// # Errors
    /// As [`TorchTrainer::write_weights`].
    pub fn write_optimizer_state(&mut self, sink: &mut dyn FileSink) -> Result<(), TrainError> {
        self.link.check()?;
        let tensors: Vec<_> = self.tensors.iter().map(|t| (t.name().to_owned(), t.shape.clone())).collect();
        OptimizerState::write(
            self.config.lora.clone().as_ref(),
            self.config.dtype,
            &tensors,
            self.updates,
            sink,
            |part, tensor, out| self.read(tensor, part.into(), WeightDtype::F32, out),
        )
    }

    /// One part of every trained tensor.
    pub(super) fn read_all(&mut self, part: Part) -> Result<Vec<Vec<f32>>, TrainError> {
        let patience = self.patience();
        let values = self.tensors.iter().enumerate().map(|(tensor, trained)| {
            let read = Call::Read { tensor, part, dtype: WeightDtype::F32 };
            self.link.numbers(&read, trained.count(), patience).map_err(|e| self.link.give_up(e))
        });
        values.collect()
    }

    /// Whether [`Self::write_weights`] has to compute on the device.
    pub(crate) fn needs_probe(&self) -> bool {
        self.probe.is_none()
    }

    fn probe_json(&mut self) -> Result<String, TrainError> {
        serde_json::to_string(&self.probe()?).map_err(|e| self.link.lose(format_args!("the probe has no JSON: {e}")))
    }

    fn read(
        &mut self,
        tensor: usize,
        part: Part,
        dtype: WeightDtype,
        out: &mut TensorOutput<'_>,
    ) -> Result<(), TrainError> {
        let (len_bytes, patience) = (self.tensors[tensor].count() * out.dtype().bitsize() / 8, self.patience());
        let read = Call::Read { tensor, part, dtype };
        let outcome = self.link.stream(&read, len_bytes, patience, |block| Ok(out.write_bytes(block)?));
        outcome.map_err(|e| self.link.give_up(e))
    }

    /// Gives a worker that has just loaded the base its moments and master weights.
    pub(super) fn restore(
        &mut self,
        file: Option<&dyn FileBytes>,
        former_adapters: Option<&[u8]>,
        adapters: Option<&[u8]>,
    ) -> Result<(), TrainError> {
        let is_former = self.adapters.is_none() && file.is_some_and(|file| has_adapters(file.bytes()));
        if is_former {
            tracing::info!("optimizer starts without moments: those at hand belong to a former job's adapters");
        }
        let file = file.filter(|_| !is_former);
        let state = file.map(|file| OptimizerState::read(self.config.lora.as_ref(), file.bytes())).transpose()?;
        if let Some(state) = &state {
            self.updates = state.updates;
            // Each check also gives the pages back that have been read, of which there may be hundreds of gigabytes.
            for tensor in 0..self.tensors.len() {
                for part in [StatePart::FirstMoment, StatePart::SecondMoment] {
                    let values = state.tensor(part, self.tensors[tensor].name(), &self.tensors[tensor].shape)?;
                    self.call::<()>(&Call::Write { tensor, part: part.into() }, values)?;
                }
                file.map_or(Ok(()), FileBytes::check).map_err(CheckpointError::Changed)?;
            }
        }
        match (self.adapters.clone(), adapters) {
            (Some(layout), _) => self.restore_adapters(&layout, state.as_ref(), former_adapters, adapters)?,
            (None, None) => self.restore_masters(state.as_ref(), file)?,
            (None, Some(_)) => {
                let (field, expected) = ("weights", "a base without adapters");
                return Err(TrainError::InvalidOption { field, expected, got: "adapters".into() });
            }
        }
        Ok(file.map_or(Ok(()), FileBytes::check).map_err(CheckpointError::Changed)?)
    }

    /// The published adapters count. What rounding took from them comes from the state.
    fn restore_adapters(
        &mut self,
        layout: &AdapterLayout,
        state: Option<&OptimizerState<'_>>,
        former: Option<&[u8]>,
        published: Option<&[u8]>,
    ) -> Result<(), TrainError> {
        let published = published.map(|bytes| layout.read(bytes)).transpose()?;
        let seed = self.config.seed;
        let first = former.map_or_else(|| Ok(layout.fresh(seed)), |former| layout.continuing(former, seed))?;
        for (tensor, mut values) in first.into_iter().enumerate() {
            if former.is_some() && self.config.algorithm.needs_reference() {
                self.call::<()>(&Call::Write { tensor, part: Part::Reference }, bytemuck::cast_slice(&values))?;
            }
            if let Some(state) = state {
                let factor = &self.tensors[tensor];
                values = floats(state.tensor(StatePart::Master, factor.name(), &factor.shape)?).collect();
            }
            let is_rounded = self.config.adapter_dtype == WeightDtype::Bf16;
            for (value, published) in values.iter_mut().zip(published.iter().flat_map(|all| &all[tensor])) {
                *value = if is_rounded { master_weight(*published, *value) } else { *published };
            }
            self.call::<()>(&Call::Write { tensor, part: Part::Master }, bytemuck::cast_slice(&values))?;
        }
        Ok(())
    }

    /// Sends the master weights that are more exact than what the worker has loaded: those of the state, and those of
    /// a checkpoint that it has rounded.
    fn restore_masters(
        &mut self,
        state: Option<&OptimizerState<'_>>,
        file: Option<&dyn FileBytes>,
    ) -> Result<(), TrainError> {
        let (base, patience) = (TensorFiles::open(self.base.weights())?, self.patience());
        for (tensor, trained) in self.tensors.iter().enumerate() {
            let (name, shape, count) = (trained.name(), &trained.shape, trained.count());
            let stored = trained.names.iter().filter_map(|name| base.get(name)).find(|stored| stored.shape == *shape);
            let stored =
                stored.ok_or_else(|| CheckpointError::MissingTensor { name: name.into(), expected: shape.clone() })?;
            let state = state.filter(|state| self.config.dtype == WeightDtype::Bf16 && state.has_master(name));
            let remembered = state.map(|state| state.tensor(StatePart::Master, name, shape)).transpose()?;
            if remembered.is_none() && (self.placement.dtype == WeightDtype::F32 || stored.dtype == Dtype::BF16) {
                continue;
            }
            self.link.begin(&Call::Write { tensor, part: Part::Master }, count * size_of::<f32>(), patience)?;
            let mut remembered = floats(remembered.unwrap_or_default());
            for start in (0..count).step_by(BLOCK_VALUES) {
                let mut values = vec![0.0; BLOCK_VALUES.min(count - start)];
                stored.read_f32(start, &mut values)?;
                values.iter_mut().zip(&mut remembered).for_each(|(value, own)| *value = master_weight(*value, own));
                self.link.send(bytemuck::cast_slice(&values))?;
            }
            self.link.reply::<()>(0).map_err(|e| self.link.give_up(e))?;
            file.map_or(Ok(()), FileBytes::check).map_err(CheckpointError::Changed)?;
            base.check()?;
        }
        Ok(())
    }
}

fn floats(bytes: &[u8]) -> impl Iterator<Item = f32> {
    bytes.as_chunks().0.iter().map(|word| f32::from_le_bytes(*word))
}
