//! Tensors in a user's files, read block by block.
//!
//! The files are read and not mapped, as they may lie on any file system and change at any time.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use candle_core::Device;
use candle_core::quantized::GgmlDType;
use candle_core::quantized::ggml_file::qtensor_from_ggml;

use crate::error::CheckpointError;
use crate::int4::{GROUP, Group};
use crate::tensor_files::{BLOCK_VALUES, Dtype, TensorSpec, blocks, float_width, widen};

/// An open file, with the length and the time of modification that it had when it was opened.
#[derive(Debug)]
pub(crate) struct SourceFile {
    pub(crate) path: PathBuf,
    pub(crate) file: File,
    pub(crate) len_bytes: u64,
    modified: Option<SystemTime>,
}

impl SourceFile {
    pub(crate) fn open(path: &Path) -> Result<Arc<Self>, CheckpointError> {
        let opened = File::open(path).and_then(|file| Ok((file.metadata()?, file)));
        let (about, file) = opened.map_err(|source| CheckpointError::Io { path: path.to_owned(), source })?;
        Ok(Arc::new(Self { path: path.to_owned(), file, len_bytes: about.len(), modified: about.modified().ok() }))
    }

    pub(crate) fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, CheckpointError> {
        let mut bytes = vec![0; len];
        let read = starling_machine::files::read_exact_at(&self.file, &mut bytes, offset);
        self.check()?;
        read.map(|()| bytes).map_err(|source| self.failed(source))
    }

    /// Refuses a file that was written to since it was opened.
    fn check(&self) -> Result<(), CheckpointError> {
        let now = self.file.metadata().map_err(|source| self.failed(source))?;
        let what = match now.len() {
            got if got != self.len_bytes => format!("expected {} bytes, got {got}", self.len_bytes),
            _ if now.modified().ok() != self.modified => "it was written to".to_owned(),
            _ => return Ok(()),
        };
        Err(CheckpointError::Changed(io::Error::other(format!("{}: {what}", self.path.display()))))
    }

    fn failed(&self, source: io::Error) -> CheckpointError {
        CheckpointError::Io { path: self.path.clone(), source }
    }
}

/// A tensor in a safetensors file or a GGUF.
#[derive(Clone, Debug)]
pub(crate) struct SourceTensor {
    /// Its name in the file, and the type that holds its values exactly.
    pub(crate) spec: TensorSpec,
    pub(crate) file: Arc<SourceFile>,
    /// Where its bytes begin in the file.
    pub(crate) offset: u64,
    /// The format of its blocks, if it is quantized.
    pub(crate) quantized: Option<GgmlDType>,
    /// The rows of a head, if they are in llama.cpp's order. See [`half_split`].
    pub(crate) paired_rows: Option<usize>,
    /// Those of a matrix of compressed-tensors, whose own bytes are its codes.
    pub(crate) scales: Option<Box<Self>>,
}

impl SourceTensor {
    /// The bytes that `values` take in the file.
    fn stored_bytes(&self, values: usize) -> usize {
        match self.quantized {
            Some(format) => values / format.block_size() * format.type_size(),
            None if self.scales.is_some() => values / 2,
            None => values * self.spec.dtype.bitsize() / 8,
        }
    }

    /// The bytes as they are stored, in blocks of whole values, and of whole heads if their rows are paired.
    pub(crate) fn stored_blocks(&self) -> impl Iterator<Item = Result<(usize, Vec<u8>), CheckpointError>> + '_ {
        let len = self.paired_rows.map_or(BLOCK_VALUES, |rows| rows * self.spec.shape[1]);
        blocks(self.spec.shape.iter().product(), len).map(|block| {
            let offset = self.offset + self.stored_bytes(block.start) as u64;
            Ok((block.len(), self.file.read(offset, self.stored_bytes(block.len()))?))
        })
    }

    /// The values in Hugging Face's order, block by block. A block with NaN or infinity is an error.
    pub(crate) fn value_blocks(&self) -> impl Iterator<Item = Result<Vec<f32>, CheckpointError>> + '_ {
        self.stored_blocks().enumerate().map(|(index, block)| {
            let (count, bytes) = block?;
            if self.scales.is_some() {
                return Ok(self.groups(index, &bytes)?.iter().flat_map(Group::weights).collect());
            }
            let values = if let Some(format) = self.quantized {
                let blocks = qtensor_from_ggml(format, &bytes, vec![count], &Device::Cpu)?;
                blocks.dequantize(&Device::Cpu)?.to_vec1()?
            } else {
                float_width(&self.spec.name, self.spec.dtype)?;
                let mut values = vec![0.0; count];
                widen(self.spec.dtype, &bytes, &mut values);
                values
            };
            self.refuse_unless(values.iter().fold(true, |finite, v| finite & v.is_finite()))?;
            Ok(match self.paired_rows {
                Some(rows) => half_split(&values, rows),
                None => values,
            })
        })
    }

    /// The type of its scales, if it already consists of symmetric 4-bit groups.
    pub(crate) fn scale_dtype(&self) -> Option<Dtype> {
        let of_gguf = (self.quantized == Some(GgmlDType::Q4_0)).then_some(Dtype::F16);
        self.scales.as_ref().map(|scales| scales.spec.dtype).or(of_gguf)
    }

    /// The groups of such a tensor's stored block with this index. Larger groups repeat their scale.
    pub(crate) fn groups(&self, block: usize, bytes: &[u8]) -> Result<Vec<Group>, CheckpointError> {
        let Some(scales) = &self.scales else {
            let groups: Vec<_> = bytes.as_chunks().0.iter().map(Group::from_q4_0).collect();
            return Ok(self.paired_rows.map(|rows| half_split(&groups, rows)).unwrap_or(groups));
        };
        let size = self.spec.shape[1] / scales.spec.shape[1];
        let mut values = vec![0.0; 2 * bytes.len() / size];
        let offset = scales.offset + scales.stored_bytes(block * BLOCK_VALUES / size) as u64;
        widen(scales.spec.dtype, &scales.file.read(offset, scales.stored_bytes(values.len()))?, &mut values);
        let codes = bytes.as_chunks().0.iter().enumerate();
        Ok(codes.map(|(index, codes)| Group { scale: values[index * GROUP / size], codes: *codes }).collect())
    }

    /// All values, as [`SourceTensor::value_blocks`] gives them.
    pub(crate) fn values(&self) -> Result<Vec<f32>, CheckpointError> {
        let mut values = Vec::with_capacity(self.spec.shape.iter().product());
        for block in self.value_blocks() {
            values.extend(block?);
        }
        Ok(values)
    }

    /// Refuses a stored block of F32, F16 or BF16 with NaN or infinity, whose exponents have all their bits set.
    pub(crate) fn check_finite(&self, bytes: &[u8]) -> Result<(), CheckpointError> {
        let halves = |exponent: u16| {
            bytes.as_chunks().0.iter().fold(true, |finite, v| finite & (u16::from_le_bytes(*v) & exponent != exponent))
        };
        self.refuse_unless(match self.spec.dtype {
            Dtype::BF16 => halves(0x7f80),
            Dtype::F16 => halves(0x7c00),
            Dtype::F32 => {
                bytes.as_chunks().0.iter().fold(true, |finite, v| finite & f32::from_le_bytes(*v).is_finite())
            }
            _ => true,
        })
    }

    pub(crate) fn refuse_unless(&self, finite: bool) -> Result<(), CheckpointError> {
        if finite { Ok(()) } else { Err(CheckpointError::NonFinite { name: self.spec.name.clone() }) }
    }

    pub(crate) fn is_copy_of(&self, other: &Self) -> Result<bool, CheckpointError> {
        fn same<T: PartialEq>(
            pairs: impl Iterator<Item = (Result<T, CheckpointError>, Result<T, CheckpointError>)>,
        ) -> Result<bool, CheckpointError> {
            for (ours, theirs) in pairs {
                if ours? != theirs? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        if self.spec.shape != other.spec.shape {
            Ok(false)
        } else if self.spec.dtype == other.spec.dtype {
            same(self.stored_blocks().zip(other.stored_blocks()))
        } else {
            same(self.value_blocks().zip(other.value_blocks()))
        }
    }
}

/// Reorders the rows of one head of a q or k matrix. llama.cpp's converter pairs neighbours for Llama, and Hugging Face
/// pairs halves: row `2i + s` becomes row `i + s · rows / 2`.
fn half_split<T: Copy>(head: &[T], rows: usize) -> Vec<T> {
    let every_other = |first| head.chunks_exact(head.len() / rows).skip(first).step_by(2);
    every_other(0).chain(every_other(1)).flatten().copied().collect()
}
