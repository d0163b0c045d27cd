//! Stored weights in another precision or with adapters merged, for an export or the next job. The files are streamed
//! in blocks of rows and keep their shards.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use starling_protocol::files::{FileSink, NamedFiles};

use crate::bf16::bf16_bits;
use crate::error::CheckpointError;
use crate::lora::merging::{MergePrecision, Merging};
use crate::tensor_files::{
    BLOCK_VALUES, Dtype, INDEX_FILE, PYTORCH_METADATA, SINGLE_FILE, SafetensorsWriter, StoredTensor, TensorFiles,
    TensorOutput, TensorSpec, blocks, is_float, write_error,
};

/// The type in which weights are written. Tensors that are not F32, F16 or BF16 always keep theirs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    F32,
    /// Rounded to nearest even.
    Bf16,
    /// The type that each tensor has, with adapters the one of their [`MergePrecision`]. Only so, and only without
    /// adapters, do 4-bit matrices stay packed.
    Own,
}

/// Files that are laid out and checked, and still to be written.
#[derive(Debug)]
pub struct Conversion {
    base: TensorFiles,
    merging: Option<Merging>,
    /// The type of most values that are written.
    dtype: Dtype,
    outputs: BTreeMap<String, Output>,
}

#[derive(Debug)]
enum Output {
    /// The stored file of this name.
    Copy,
    Index(Vec<u8>),
    Converted(SafetensorsWriter, Vec<StoredTensor>),
}

impl Conversion {
    /// Reads the headers. Where nothing is to change, the files stay byte for byte as they are.
    ///
    /// # Errors
    /// `Weights` for broken files; `Adapters` or `Safetensors` for adapters that are broken or belong to other weights.
    pub fn new(
        base: &NamedFiles,
        adapters: Option<(&[u8], MergePrecision)>,
        precision: Precision,
    ) -> Result<Self, CheckpointError> {
        let base = TensorFiles::open(base)?;
        let merging = adapters.map(|(adapters, precision)| Merging::new(&base, adapters, precision)).transpose()?;
        let spec = |tensor: &StoredTensor| {
            let dtype = match precision {
                _ if !is_float(tensor.dtype) => tensor.dtype,
                Precision::F32 => Dtype::F32,
                Precision::Bf16 => Dtype::BF16,
                Precision::Own => merging.as_ref().and_then(|merging| merging.dtype).unwrap_or(tensor.dtype),
            };
            TensorSpec { name: tensor.name.clone(), dtype, shape: tensor.shape.clone() }
        };
        let specs: Vec<_> = base.iter().map(spec).collect();
        let mut outputs = BTreeMap::new();
        let expands = base.is_int4() && precision != Precision::Own;
        if merging.is_none() && !expands && base.iter().zip(&specs).all(|(tensor, spec)| tensor.dtype == spec.dtype) {
            outputs.extend(base.files().keys().map(|name| (name.clone(), Output::Copy)));
        } else {
            for name in base.files().keys().filter(|name| *name != INDEX_FILE) {
                let tensors: Vec<_> = base.iter().filter(|tensor| tensor.file == *name).cloned().collect();
                let writer = SafetensorsWriter::new(tensors.iter().map(spec), PYTORCH_METADATA);
                outputs.insert(name.clone(), Output::Converted(writer, tensors));
            }
        }
        // `transformers` finds shards only by an index.
        if base.files().keys().any(|name| name != SINGLE_FILE) {
            outputs.entry(INDEX_FILE.to_owned()).or_insert_with(|| Output::Index(index(&base, &specs)));
        }
        Ok(Self { dtype: main_dtype(&specs), base, merging, outputs })
    }

    /// The names and lengths of the files that [`Conversion::write`] writes, in its order.
    pub fn files(&self) -> impl Iterator<Item = (&str, u64)> {
        self.outputs.iter().map(|(name, output)| {
            let len_bytes = match output {
                Output::Copy => self.base.files()[name].bytes().len() as u64,
                Output::Index(bytes) => bytes.len() as u64,
                Output::Converted(writer, _) => writer.len_bytes(),
            };
            (name.as_str(), len_bytes)
        })
    }

    /// The model's `config.json` as it belongs beside these files: with their type, and untied if they have an output
    /// layer of their own. If it says so already, it stays byte for byte as it is.
    ///
    /// # Errors
    /// `Json`, `Changed`.
    pub fn config_json(&self, stored: &[u8]) -> Result<Vec<u8>, CheckpointError> {
        let config = with_dtype(stored, self.dtype, self.base.has_own_output()?)?;
        let expands = self.base.is_int4() && self.outputs.values().any(|it| matches!(it, Output::Converted(..)));
        Ok(if expands { crate::int4::undeclare(&config) } else { config })
    }

    /// Writes the safetensors files and their index.
    ///
    /// # Errors
    /// `Write`; `Changed` if a stored file changed meanwhile. What the sink got by then must be discarded.
    pub fn write(&self, sink: &mut dyn FileSink) -> Result<(), CheckpointError> {
        for (name, output) in &self.outputs {
            match output {
                Output::Copy => copy(sink, name, self.base.files()[name].bytes())?,
                Output::Index(bytes) => copy(sink, name, bytes)?,
                Output::Converted(writer, tensors) => {
                    writer.write(sink, name, |i, out| self.convert(&tensors[i], out))?
                }
            }
            self.base.check()?;
        }
        Ok(())
    }

    fn convert(&self, tensor: &StoredTensor, out: &mut TensorOutput<'_>) -> Result<(), CheckpointError> {
        let factors = self.merging.as_ref().and_then(|merging| merging.factors(&tensor.name));
        let rounds = is_float(tensor.dtype) && self.merging.as_ref().is_some_and(|m| m.dtype == Some(Dtype::BF16));
        if factors.is_none() && !rounds && !tensor.is_int4() && tensor.dtype == out.dtype() {
            return out.write_bytes(tensor.bytes());
        }
        let columns = tensor.shape.last().map_or(1, |columns| (*columns).max(1));
        let block_len = if factors.is_some() { (BLOCK_VALUES / columns).max(1) * columns } else { BLOCK_VALUES };
        let mut values = Vec::new();
        for block in blocks(tensor.count(), block_len) {
            values.resize(block.len(), 0.0);
            tensor.read_f32(block.start, &mut values)?;
            if let Some(factors) = factors {
                factors.add_to(&mut values, block.start / columns);
            }
            if rounds {
                values.iter_mut().for_each(|v| *v = f32::from_bits(u32::from(bf16_bits(*v)) << 16));
            }
            out.write_f32(&values)?;
        }
        Ok(())
    }
}

/// Writes the weights that published adapters make on `base`, in the shards of `base`.
///
/// # Errors
/// As [`Conversion::new`] and [`Conversion::write`].
pub fn merge_files(
    base: &NamedFiles,
    adapters: &[u8],
    precision: MergePrecision,
    sink: &mut dyn FileSink,
) -> Result<(), CheckpointError> {
    Conversion::new(base, Some((adapters, precision)), Precision::Own)?.write(sink)
}

/// Writes the index of the shards of `base` when they hold `specs`.
///
/// # Errors
/// `Write`.
pub fn write_index(base: &TensorFiles, specs: &[TensorSpec], sink: &mut dyn FileSink) -> Result<(), CheckpointError> {
    copy(sink, INDEX_FILE, &index(base, specs))
}

fn copy(sink: &mut dyn FileSink, name: &str, bytes: &[u8]) -> Result<(), CheckpointError> {
    let out = sink.create(name, bytes.len() as u64).map_err(write_error(name))?;
    bytes.chunks(4 * BLOCK_VALUES).try_for_each(|part| out.write_all(part)).map_err(write_error(name))
}

/// The index of the shards of `base` when they hold `specs`.
fn index(base: &TensorFiles, specs: &[TensorSpec]) -> Vec<u8> {
    let places: Map<_, _> = base.iter().map(|tensor| (tensor.name.clone(), json!(tensor.file))).collect();
    let total_size: u64 = specs.iter().map(TensorSpec::len_bytes).sum();
    format!("{:#}\n", json!({ "metadata": { "total_size": total_size }, "weight_map": places })).into_bytes()
}

/// The one of F32, F16 and BF16 that most values have.
pub(crate) fn main_dtype<'a>(specs: impl IntoIterator<Item = &'a TensorSpec>) -> Dtype {
    let mut counts = BTreeMap::<Dtype, u64>::new();
    for spec in specs.into_iter().filter(|spec| is_float(spec.dtype)) {
        *counts.entry(spec.dtype).or_default() += spec.count();
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map_or(Dtype::F32, |(dtype, _)| dtype)
}

/// The keys of `config.json` for the type of the weights; version 4.56 of `transformers` renamed it.
const DTYPE_KEYS: [&str; 2] = ["torch_dtype", "dtype"];
/// The values of these keys.
const DTYPE_LABELS: [(Dtype, &str); 3] = [(Dtype::F32, "float32"), (Dtype::BF16, "bfloat16"), (Dtype::F16, "float16")];

/// The type that a `config.json` names for its weights.
#[must_use]
pub fn declared_dtype(config: &[u8]) -> Option<Dtype> {
    let config: Value = serde_json::from_slice(config).ok()?;
    let is_named = |label: &str| DTYPE_KEYS.iter().any(|key| config[key] == label);
    DTYPE_LABELS.into_iter().find(|(_, label)| is_named(label)).map(|(dtype, _)| dtype)
}

/// A `config.json` that names `dtype` as the type of its weights, and is not tied if `untied`.
pub(crate) fn with_dtype(config: &[u8], dtype: Dtype, untied: bool) -> Result<Vec<u8>, CheckpointError> {
    let label = json!(DTYPE_LABELS.into_iter().find(|(known, _)| *known == dtype).unwrap_or(DTYPE_LABELS[0]).1);
    let relabel = |object: &mut Map<String, Value>| {
        object
            .iter_mut()
            .filter(|(key, _)| DTYPE_KEYS.contains(&key.as_str()))
            .for_each(|(_, old)| *old = label.clone());
    };
    let before: Map<String, Value> =
        serde_json::from_slice(config).map_err(|source| CheckpointError::Json { file: "config.json", source })?;
    let mut after = before.clone();
    if !DTYPE_KEYS.iter().any(|key| after.contains_key(*key)) {
        after.insert(DTYPE_KEYS[0].to_owned(), Value::Null);
    }
    relabel(&mut after);
    // Wrappers have the configuration of each part in an object of its own.
    let parts = after.iter_mut().filter(|(key, _)| key.ends_with("_config") && *key != "quantization_config");
    parts.filter_map(|(_, part)| part.as_object_mut()).for_each(relabel);
    if let Some(tied) = after.get_mut("tie_word_embeddings").filter(|_| untied) {
        *tied = json!(false);
    }
    Ok(if after == before { config.to_vec() } else { format!("{:#}\n", Value::Object(after)).into_bytes() })
}

#[cfg(test)]
#[path = "convert_tests.rs"]
mod tests;
