//! The bytes of a GGUF file, written row by row. candle's writer needs all tensors in memory.

use std::io::{BufWriter, Write};

use half::f16;
use serde_json::{Map, Value};

use crate::bf16::bf16_bits;
use crate::error::CheckpointError;
use crate::int4::{GROUP, GROUP_BYTES, Group};
use crate::lora::merging::Merging;
use crate::tensor_files::{StoredTensor, TensorFiles, write_error};

const VERSION: u32 = 3;
const ALIGNMENT: usize = 32;

/// Whole numbers are written as u32, or in lists as i32, and all others as f32.
pub(super) type Metadata = Map<String, Value>;

pub(super) fn metadata<'a>(entries: impl IntoIterator<Item = (&'a str, Value)>) -> Metadata {
    entries.into_iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| (key.to_owned(), value)).collect()
}

/// With ggml's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    F32 = 0,
    F16 = 1,
    Q4_0 = 2,
    Bf16 = 30,
}

/// A stored tensor with what llama.cpp has otherwise.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) stored: StoredTensor,
    /// The stored index of each row, and of each column. Columns move in whole groups.
    pub(super) rows: Option<Vec<usize>>,
    pub(super) columns: Option<Vec<usize>>,
    pub(super) map: Option<fn(f32) -> f32>,
}

#[derive(Debug)]
pub(super) enum Content {
    Stored(Box<Source>),
    Vector(Vec<f32>),
}

#[derive(Debug)]
pub(super) struct Tensor {
    pub(super) name: String,
    pub(super) encoding: Encoding,
    pub(super) content: Content,
}

impl Tensor {
    /// The rows, and unless it is a vector the values of each.
    pub(super) fn shape(&self) -> Vec<usize> {
        match &self.content {
            Content::Vector(values) => vec![values.len()],
            Content::Stored(source) => match &source.stored.shape[..] {
                [] | [_] => vec![source.stored.count()],
                [rows, rest @ ..] => vec![*rows, rest.iter().product()],
            },
        }
    }

    fn len_bytes(&self) -> usize {
        let count: usize = self.shape().iter().product();
        match self.encoding {
            Encoding::F32 => 4 * count,
            Encoding::F16 | Encoding::Bf16 => 2 * count,
            Encoding::Q4_0 => count / GROUP * GROUP_BYTES,
        }
    }
}

/// A file that is laid out and checked, and still to be written.
#[derive(Debug)]
pub struct GgufFile {
    pub(super) metadata: Metadata,
    pub(super) tensors: Vec<Tensor>,
    pub(super) files: TensorFiles,
    pub(super) merging: Option<Merging>,
}

impl GgufFile {
    #[must_use]
    pub fn len_bytes(&self) -> u64 {
        (self.header().len() + self.tensors.iter().map(|it| it.len_bytes().next_multiple_of(ALIGNMENT)).sum::<usize>())
            as u64
    }

    /// # Errors
    /// `Write`; `Dtype`; `Changed` if a stored file changed meanwhile. What was written must then be discarded.
    pub fn write(&self, out: &mut dyn Write) -> Result<(), CheckpointError> {
        let (mut out, failed) = (BufWriter::with_capacity(1 << 20, out), write_error("the GGUF file"));
        out.write_all(&self.header()).map_err(&failed)?;
        for tensor in &self.tensors {
            let (shape, len_bytes) = (tensor.shape(), tensor.len_bytes());
            for row in 0..shape[0] {
                out.write_all(&self.row(tensor, row, shape.get(1).copied().unwrap_or(1))?).map_err(&failed)?;
            }
            out.write_all(&[0; ALIGNMENT][..len_bytes.next_multiple_of(ALIGNMENT) - len_bytes]).map_err(&failed)?;
            // This also gives the pages back that have been read.
            self.files.check()?;
        }
        out.flush().map_err(failed)
    }

    fn row(&self, tensor: &Tensor, row: usize, width: usize) -> Result<Vec<u8>, CheckpointError> {
        let Source { stored, rows, columns, map } = match &tensor.content {
            Content::Vector(values) => return Ok(values[row].to_le_bytes().into()),
            Content::Stored(source) => &**source,
        };
        let row = rows.as_ref().map_or(row, |rows| rows[row]);
        let columns = (0..width).map(|column| columns.as_ref().map_or(column, |columns| columns[column]));
        if tensor.encoding == Encoding::Q4_0 {
            let groups = columns.step_by(GROUP).filter_map(|column| stored.group((row * width + column) / GROUP));
            return Ok(groups.map(Group::to_q4_0).collect::<Vec<_>>().into_flattened());
        }
        let mut values = vec![0.0; width];
        stored.read_f32(row * width, &mut values)?;
        if let Some(factors) = self.merging.as_ref().and_then(|merging| merging.factors(&stored.name)) {
            factors.add_to(&mut values, row);
        }
        let values = columns.map(|column| map.map_or(values[column], |map| map(values[column])));
        Ok(match tensor.encoding {
            Encoding::F16 => values.flat_map(|value| f16::from_f32(value).to_le_bytes()).collect(),
            Encoding::Bf16 => values.flat_map(|value| bf16_bits(value).to_le_bytes()).collect(),
            Encoding::F32 | Encoding::Q4_0 => values.flat_map(f32::to_le_bytes).collect(),
        })
    }

    fn header(&self) -> Vec<u8> {
        let mut out =
            [&b"GGUF"[..], &VERSION.to_le_bytes(), &size(self.tensors.len()), &size(self.metadata.len())].concat();
        for (key, value) in &self.metadata {
            let (kind, bytes) = encoded(value);
            out.extend([&text(key)[..], &kind.to_le_bytes(), &bytes].concat());
        }
        let mut offset = 0;
        for tensor in &self.tensors {
            let shape = tensor.shape();
            out.extend([&text(&tensor.name)[..], &size(shape.len())[..4]].concat());
            out.extend(shape.into_iter().rev().flat_map(size));
            out.extend([&(tensor.encoding as u32).to_le_bytes()[..], &size(offset)].concat());
            offset += tensor.len_bytes().next_multiple_of(ALIGNMENT);
        }
        out.resize(out.len().next_multiple_of(ALIGNMENT), 0);
        out
    }
}

fn size(number: usize) -> [u8; 8] {
    (number as u64).to_le_bytes()
}

fn text(text: &str) -> Vec<u8> {
    [&size(text.len()), text.as_bytes()].concat()
}

/// The number of a value's type, and its bytes. The items of a list have one type.
#[expect(clippy::cast_possible_truncation, reason = "llama.cpp reads 32 bits, and checks sizes against the tensors")]
fn encoded(value: &Value) -> (u32, Vec<u8>) {
    let [unsigned, signed, float, boolean, string, array] = [4, 5, 6, 7, 8, 9];
    match (value, value.as_u64()) {
        (_, Some(number)) => (unsigned, (number as u32).to_le_bytes().into()),
        (Value::Bool(is_true), _) => (boolean, vec![u8::from(*is_true)]),
        (Value::String(content), _) => (string, text(content)),
        (Value::Array(items), _) => {
            let kind = items.first().map_or(string, |first| if first.is_u64() { signed } else { encoded(first).0 });
            let start = kind.to_le_bytes().into_iter().chain(size(items.len()));
            (array, start.chain(items.iter().flat_map(|item| encoded(item).1)).collect())
        }
        _ => (float, (value.as_f64().unwrap_or_default() as f32).to_le_bytes().into()),
    }
}
