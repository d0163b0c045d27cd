//! The import of a model as a 4-bit base, block by block.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::Value;
use starling_protocol::files::FileSink;

use super::source::SourceTensor;
use crate::error::CheckpointError;
use crate::int4::{self, GROUP, Group};
use crate::tensor_files::{Dtype, PYTORCH_METADATA, SINGLE_FILE, SafetensorsWriter, TensorOutput, TensorSpec};

/// What rounding to 4 bits has cost.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct QuantizationError {
    /// Matrices that came in 4 bits, and those that were rounded.
    pub kept: usize,
    pub rounded: usize,
    /// The sums of the squared errors and of the squared weights of the latter.
    squares: [f64; 2],
    worst: (f64, String),
}

fn relative([errors, weights]: [f64; 2]) -> f64 {
    (errors / weights.max(f64::MIN_POSITIVE)).sqrt()
}

impl QuantizationError {
    /// The root mean square of the errors over that of the weights.
    #[must_use]
    pub fn relative(&self) -> f64 {
        relative(self.squares)
    }
}

impl fmt::Display for QuantizationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kept, rounded, worst: (most, name), .. } = self;
        let (mean, most) = (100.0 * self.relative(), 100.0 * most);
        let kept = (*kept > 0).then(|| format!("{kept} matrices came in 4 bits and are unchanged"));
        let rounded = (*rounded > 0).then(|| {
            format!(
                "{rounded} matrices were quantized to 4 bits with a relative RMS error of {mean:.1} %, at most {most:.1} % \
                 in {name}; `starling bench quantization` measures the KL divergence"
            )
        });
        f.write_str(&kept.into_iter().chain(rounded).collect::<Vec<_>>().join(", and "))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Unquantized,
    Codes,
    Scales,
    Shape,
}

/// The tensors of the new file, each with its source.
pub(super) struct Quantizing<'a>(Vec<(TensorSpec, Part, &'a SourceTensor)>);

impl<'a> Quantizing<'a> {
    /// A checkpoint of compressed-tensors has chosen its quantized layers itself.
    pub(super) fn new(tensors: &[(String, &'a SourceTensor)]) -> Self {
        let is_calibrated = tensors.iter().any(|(_, tensor)| tensor.scales.is_some());
        let mut parts = Vec::new();
        for &(ref name, tensor) in tensors {
            let mut add = |ending: &str, part, dtype, shape| {
                parts.push((TensorSpec { name: format!("{name}{ending}"), dtype, shape }, part, tensor));
            };
            let shape = &tensor.spec.shape;
            if int4::suits(name, shape) && (tensor.scales.is_some() || !is_calibrated) {
                add("_packed", Part::Codes, Dtype::I32, vec![shape[0], shape[1] / 8]);
                add(
                    "_scale",
                    Part::Scales,
                    tensor.scale_dtype().unwrap_or(Dtype::BF16),
                    vec![shape[0], shape[1] / GROUP],
                );
                add("_shape", Part::Shape, Dtype::I64, vec![2]);
            } else {
                add("", Part::Unquantized, tensor.quantized.map_or(tensor.spec.dtype, |_| Dtype::BF16), shape.clone());
            }
        }
        Self(parts)
    }

    pub(super) fn unquantized(&self) -> impl Iterator<Item = &TensorSpec> {
        self.0.iter().filter(|(_, part, _)| *part == Part::Unquantized).map(|(spec, ..)| spec)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unquantized().count() == self.0.len()
    }

    pub(super) fn section(&self) -> Value {
        int4::section(self.unquantized().map(|spec| (spec.name.as_str(), spec.shape.as_slice())))
    }

    /// A matrix's scales follow its codes, so that only those of one matrix wait in memory.
    pub(super) fn writer(&self) -> SafetensorsWriter {
        SafetensorsWriter::in_order(self.0.iter().map(|(spec, ..)| spec.clone()), PYTORCH_METADATA)
    }

    pub(super) fn write(
        &self,
        sink: &mut dyn FileSink,
        written: &AtomicU64,
    ) -> Result<QuantizationError, CheckpointError> {
        let (writer, mut error, mut scales) = (self.writer(), QuantizationError::default(), BTreeMap::new());
        written.fetch_add(writer.len_bytes() - writer.data_bytes(), Ordering::Relaxed);
        writer.write(sink, SINGLE_FILE, |index, out| {
            let (spec, part, tensor) = &self.0[index];
            match part {
                Part::Codes => drop(scales.insert(index + 1, write_codes(tensor, out, &mut error)?)),
                Part::Scales => out.write_f32(&scales.remove(&index).unwrap_or_default())?,
                Part::Shape => {
                    tensor.spec.shape.iter().try_for_each(|n| out.write_bytes(&(*n as u64).to_le_bytes()))?
                }
                // Some architectures keep the bounds of a clamp as scalars, which may be infinite.
                Part::Unquantized if spec.shape.is_empty() || !crate::tensor_files::is_float(spec.dtype) => {
                    tensor.stored_blocks().try_for_each(|block| out.write_bytes(&block?.1))?;
                }
                Part::Unquantized => tensor.value_blocks().try_for_each(|block| out.write_f32(&block?))?,
            }
            written.fetch_add(spec.len_bytes(), Ordering::Relaxed);
            Ok::<_, CheckpointError>(())
        })?;
        Ok(error)
    }
}

/// Returns the scales.
fn write_codes(
    tensor: &SourceTensor,
    out: &mut TensorOutput<'_>,
    error: &mut QuantizationError,
) -> Result<Vec<f32>, CheckpointError> {
    let mut scales = Vec::new();
    let mut write = |groups: &[Group]| {
        tensor.refuse_unless(groups.iter().all(|group| group.scale.is_finite()))?;
        scales.extend(groups.iter().map(|group| group.scale));
        out.write_bytes(groups.iter().map(|group| group.codes).collect::<Vec<_>>().as_flattened())
    };
    if tensor.scale_dtype().is_some() {
        tensor.stored_blocks().enumerate().try_for_each(|(index, block)| write(&tensor.groups(index, &block?.1)?))?;
        error.kept += 1;
        return Ok(scales);
    }
    let mut squares = [0.0; 2];
    for block in tensor.value_blocks() {
        let quantize = |weights: &[f32; GROUP]| {
            let group = Group::quantize(weights);
            squares[0] += f64::from(weights.iter().zip(group.weights()).map(|(a, b)| (a - b).powi(2)).sum::<f32>());
            squares[1] += f64::from(weights.iter().map(|weight| weight.powi(2)).sum::<f32>());
            group
        };
        write(&block?.as_chunks().0.iter().map(quantize).collect::<Vec<_>>())?;
    }
    (error.rounded, error.squares) = (error.rounded + 1, [0, 1].map(|i| error.squares[i] + squares[i]));
    if relative(squares) >= error.worst.0 {
        error.worst = (relative(squares), tensor.spec.name.clone());
    }
    Ok(scales)
}
