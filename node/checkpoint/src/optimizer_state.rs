//! Optimizer state as a file, so that any trainer continues with the same moments, and with the same adapters.

use safetensors::tensor::{Dtype, SafeTensors};
use starling_protocol::files::FileSink;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::LoraSpec;

use crate::error::CheckpointError;
use crate::tensor_files::{SafetensorsWriter, TensorOutput, TensorSpec};

/// Metadata entry with the adapters' description in JSON.
const LORA: &str = "lora";
/// The root of the largest f32: a gradient beyond it has no finite square.
const MEAN_MAX: f32 = 1.844_674_3e19;
/// Name of the file.
pub const FILE: &str = "optimizer.safetensors";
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

/// The file in which optimizer state moves between trainers of any kind.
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
    /// Those of `data`; `Write` if the sink fails.
    pub fn write<E: From<CheckpointError>>(
        lora: Option<&LoraSpec>,
        dtype: WeightDtype,
        tensors: &[(String, Vec<usize>)],
        updates: u64,
        sink: &mut dyn FileSink,
        mut data: impl FnMut(StatePart, usize, &mut TensorOutput<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let has_masters = lora.is_some() || dtype != WeightDtype::F32;
        let parts = [StatePart::FirstMoment, StatePart::SecondMoment].into_iter();
        let parts = parts.chain(has_masters.then_some(StatePart::Master));
        let entries: Vec<_> = parts.flat_map(|part| (0..tensors.len()).map(move |i| (part, i))).collect();
        let spec = lora.map(serde_json::to_string).transpose();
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

    /// Reads the header of a state for the adapters of `lora`, or for none.
    ///
    /// # Errors
    /// `Safetensors` or `OptimizerState`.
    pub fn read(lora: Option<&LoraSpec>, bytes: &'a [u8]) -> Result<Self, CheckpointError> {
        let (file, got) = (SafeTensors::deserialize(bytes)?, spec_of(bytes)?);
        if lora != got.as_ref() {
            let text = |spec| serde_json::to_string(&spec).unwrap_or_default();
            return Err(refused(LORA, text(lora), text(got.as_ref())));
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
    pub fn tensor(&self, part: StatePart, name: &str, shape: &[usize]) -> Result<&'a [u8], CheckpointError> {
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

fn refused(field: &str, expected: impl Into<String>, got: impl ToString) -> CheckpointError {
    CheckpointError::OptimizerState { field: field.into(), expected: expected.into(), got: got.to_string() }
}

/// The description of the adapters in optimizer state; `None` without adapters.
pub(crate) fn spec_of(state: &[u8]) -> Result<Option<LoraSpec>, CheckpointError> {
    let (_, header) = SafeTensors::read_metadata(state)?;
    let Some(text) = header.metadata().as_ref().and_then(|m| m.get(LORA)) else { return Ok(None) };
    let wrong = |got: String| CheckpointError::OptimizerState {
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
