//! Safetensors files that are read and written tensor by tensor, so that no model is held in memory as a whole.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use half::f16;
pub use safetensors::Dtype;
use safetensors::SafeTensors;
use serde_json::{Value, json};
use starling_protocol::files::{FileBytes, FileSink, NamedFiles};

use crate::bf16::bf16_bits;
use crate::config::LlamaConfig;
use crate::error::CheckpointError;
use crate::int4::{self, GROUP, Group};

/// The name of weights that are not sharded.
pub const SINGLE_FILE: &str = "model.safetensors";
/// The file that says which shard has which tensor.
pub const INDEX_FILE: &str = "model.safetensors.index.json";
/// The matrix that turns ids into vectors.
pub const EMBEDDINGS: &str = "model.embed_tokens.weight";
/// The matrix that turns vectors into logits.
pub const OUTPUT: &str = "lm_head.weight";
/// Values that are converted at a time: 4 MiB as f32.
pub const BLOCK_VALUES: usize = 1 << 20;

/// One tensor in a file. A clone keeps the file open. A 4-bit matrix is one tensor with the type of its scales.
#[derive(Clone, Debug)]
pub struct StoredTensor {
    pub name: String,
    /// The name of its file.
    pub file: String,
    pub dtype: Dtype,
    pub shape: Vec<usize>,
    content: Arc<dyn FileBytes>,
    range: Range<usize>,
    /// Those of a 4-bit matrix, whose own bytes are its codes.
    scales: Option<Box<Self>>,
}

impl StoredTensor {
    /// The values as they are stored: little-endian, row by row, and not necessarily aligned.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.content.bytes()[self.range.clone()]
    }

    #[must_use]
    pub fn is_int4(&self) -> bool {
        self.scales.is_some()
    }

    /// The group with this index, if the tensor has 4 bits.
    pub(crate) fn group(&self, index: usize) -> Option<Group> {
        let (codes, mut scale) = (*self.bytes().as_chunks().0.get(index)?, [0.0]);
        self.scales.as_ref()?.read_floats(index, &mut scale);
        Some(Group { scale: scale[0], codes })
    }

    /// [`StoredTensor::read_f32`] for a tensor whose type has been checked.
    pub fn read_floats(&self, mut start: usize, mut out: &mut [f32]) {
        if !self.is_int4() {
            let width = self.dtype.bitsize() / 8;
            return widen(self.dtype, &self.bytes()[start * width..(start + out.len()) * width], out);
        }
        while let Some(group) = self.group(start / GROUP).filter(|_| !out.is_empty()) {
            let (here, later) = out.split_at_mut(out.len().min(GROUP - start % GROUP));
            here.copy_from_slice(&group.weights()[start % GROUP..][..here.len()]);
            (start, out) = (start + here.len(), later);
        }
    }

    /// The number of values.
    #[must_use]
    pub fn count(&self) -> usize {
        self.shape.iter().product()
    }

    /// Fills `out` with the values from index `start` on, widened to f32.
    ///
    /// # Errors
    /// `Dtype` unless the tensor is F32, F16 or BF16.
    ///
    /// # Panics
    /// If the tensor ends before `start + out.len()`.
    pub fn read_f32(&self, start: usize, out: &mut [f32]) -> Result<(), CheckpointError> {
        float_width(&self.name, self.dtype).map(|_| self.read_floats(start, out))
    }

    /// All values, widened to f32.
    ///
    /// # Errors
    /// As [`StoredTensor::read_f32`].
    pub fn to_f32(&self) -> Result<Vec<f32>, CheckpointError> {
        let mut values = vec![0.0; self.count()];
        self.read_f32(0, &mut values)?;
        Ok(values)
    }

    fn has_values_of(&self, other: &Self) -> Result<bool, CheckpointError> {
        if self.shape != other.shape || self.dtype == other.dtype {
            return Ok(self.shape == other.shape && self.bytes() == other.bytes());
        }
        for block in blocks(self.count(), BLOCK_VALUES) {
            let (mut ours, mut theirs) = (vec![0.0; block.len()], vec![0.0; block.len()]);
            self.read_f32(block.start, &mut ours)?;
            other.read_f32(block.start, &mut theirs)?;
            if ours != theirs {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The tensors of a model's files by name. Clones share the files and the parsed headers.
#[derive(Clone, Debug)]
pub struct TensorFiles(Arc<Parsed>);

#[derive(Debug)]
struct Parsed {
    files: NamedFiles,
    tensors: BTreeMap<String, StoredTensor>,
    own_output: OnceLock<bool>,
}

impl TensorFiles {
    /// Parses the headers. If two files have a tensor of the same name, the one in the file that the index names counts.
    ///
    /// # Errors
    /// `SafetensorsFile` naming a file whose header is broken or does not fit its length; `Json` for the index;
    /// `Changed`.
    pub fn open(files: &NamedFiles) -> Result<Self, CheckpointError> {
        let tensors = parse(files);
        check_files(files)?;
        Ok(Self(Arc::new(Parsed { files: files.clone(), tensors: tensors?, own_output: OnceLock::new() })))
    }

    /// [`TensorFiles::open`] for one file in memory, under the name [`SINGLE_FILE`].
    ///
    /// # Errors
    /// As [`TensorFiles::open`].
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, CheckpointError> {
        Self::open(&named_files([(SINGLE_FILE.to_owned(), bytes)]))
    }

    #[must_use]
    pub fn files(&self) -> &NamedFiles {
        &self.0.files
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<&StoredTensor> {
        self.0.tensors.get(name)
    }

    /// Whether any matrix has 4 bits.
    #[must_use]
    pub fn is_int4(&self) -> bool {
        self.iter().any(StoredTensor::is_int4)
    }

    /// All tensors, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = &StoredTensor> {
        self.0.tensors.values()
    }

    /// Checks that no file has changed or shrunk. Call it after reading, and before using what was read.
    ///
    /// # Errors
    /// `Changed`.
    pub fn check(&self) -> Result<(), CheckpointError> {
        check_files(&self.0.files)
    }

    /// Whether there is an output layer that is no copy of the embeddings. Programs that hold the two as separate
    /// matrices train them apart, and `config.json` may still say that they are one.
    pub(crate) fn has_own_output(&self) -> Result<bool, CheckpointError> {
        let (Some(embeddings), Some(output)) = (self.get(EMBEDDINGS), self.get(OUTPUT)) else { return Ok(false) };
        if let Some(known) = self.0.own_output.get() {
            return Ok(*known);
        }
        let differs = !embeddings.has_values_of(output)?;
        self.check()?;
        Ok(*self.0.own_output.get_or_init(|| differs))
    }

    /// The tensors of a model in the order of [`LlamaConfig::tensor_shapes`], each F32, F16 or BF16. Tied embeddings
    /// may be stored under the name `lm_head.weight`.
    ///
    /// # Errors
    /// `Field` for an inconsistent configuration; `MissingTensor`, `UnexpectedTensor`, `Shape` or `Dtype` naming a
    /// tensor that does not fit it.
    pub fn model_tensors(&self, cfg: &LlamaConfig) -> Result<Vec<StoredTensor>, CheckpointError> {
        if cfg.tie_word_embeddings && self.has_own_output()? {
            return Err(CheckpointError::UnexpectedTensor { name: OUTPUT.into() });
        }
        fit(cfg, &self.0.tensors, |tensor| (tensor.dtype, &tensor.shape))
    }
}

/// Picks the tensors of a model from those that were `found`, by name, type and shape. Where the configuration says
/// tied, an output layer is taken to be a copy of the embeddings.
pub(crate) fn fit<T: Clone>(
    cfg: &LlamaConfig,
    found: &BTreeMap<String, T>,
    about: fn(&T) -> (Dtype, &Vec<usize>),
) -> Result<Vec<T>, CheckpointError> {
    cfg.validate()?;
    let mut left: BTreeMap<&str, &T> = found.iter().map(|(name, tensor)| (name.as_str(), tensor)).collect();
    let mut tensors = Vec::new();
    for (name, expected) in cfg.tensor_shapes() {
        // A tied matrix has two names, and some programs save it under the other one.
        let other = if cfg.tie_word_embeddings && name == EMBEDDINGS { left.remove_entry(OUTPUT) } else { None };
        let Some((its_name, tensor)) = left.remove_entry(name.as_str()).or(other) else {
            return Err(CheckpointError::MissingTensor { name, expected });
        };
        let (dtype, shape) = about(tensor);
        if *shape != expected {
            return Err(CheckpointError::Shape { name, expected, got: shape.clone() });
        }
        float_width(its_name, dtype)?;
        tensors.push(tensor.clone());
    }
    // Older exports carry the rotary frequencies.
    match left.into_keys().find(|name| !name.ends_with(".rotary_emb.inv_freq")) {
        Some(name) => Err(CheckpointError::UnexpectedTensor { name: name.to_owned() }),
        None => Ok(tensors),
    }
}

/// Files in memory as [`NamedFiles`], such as those that a `BTreeMap` has collected as a [`FileSink`].
pub fn named_files(files: impl IntoIterator<Item = (String, Vec<u8>)>) -> NamedFiles {
    files.into_iter().map(|(name, bytes)| (name, Arc::new(bytes) as Arc<dyn FileBytes>)).collect()
}

fn check_files(files: &NamedFiles) -> Result<(), CheckpointError> {
    files.values().try_for_each(|file| file.check()).map_err(CheckpointError::Changed)
}

fn parse(files: &NamedFiles) -> Result<BTreeMap<String, StoredTensor>, CheckpointError> {
    let index = files.get(INDEX_FILE).map_or(Ok(Value::Null), |file| serde_json::from_slice(file.bytes()));
    let index = index.map_err(|source| CheckpointError::Json { file: INDEX_FILE, source })?;
    let mut tensors = BTreeMap::new();
    for (file, content) in files.iter().filter(|(name, _)| *name != INDEX_FILE) {
        let (header_len, header) = SafeTensors::read_metadata(content.bytes())
            .map_err(|source| CheckpointError::SafetensorsFile { path: file.into(), source })?;
        let data_start = size_of::<u64>() + header_len;
        for (name, info) in header.tensors() {
            let elsewhere = index["weight_map"][&name].as_str().is_some_and(|place| place != file);
            if elsewhere && tensors.contains_key(&name) {
                continue;
            }
            let tensor = StoredTensor {
                name: name.clone(),
                file: file.clone(),
                dtype: info.dtype,
                shape: info.shape.clone(),
                content: Arc::clone(content),
                range: data_start + info.data_offsets.0..data_start + info.data_offsets.1,
                scales: None,
            };
            tensors.insert(name, tensor);
        }
    }
    int4::join(
        &mut tensors,
        &[GROUP],
        |tensor| (tensor.dtype, &tensor.shape),
        |name, shape, codes, scales| StoredTensor {
            name,
            shape,
            dtype: scales.dtype,
            scales: Some(Box::new(scales.clone())),
            ..codes.clone()
        },
    );
    Ok(tensors)
}

/// `0..count` in ranges of at most `len`.
pub fn blocks(count: usize, len: usize) -> impl Iterator<Item = Range<usize>> {
    (0..count).step_by(len).map(move |start| start..count.min(start + len))
}

/// Whether the built-in engine computes with this type.
pub(crate) fn is_float(dtype: Dtype) -> bool {
    matches!(dtype, Dtype::F32 | Dtype::F16 | Dtype::BF16)
}

/// The bytes of one value, if the built-in engine computes with this type.
pub(crate) fn float_width(name: &str, dtype: Dtype) -> Result<usize, CheckpointError> {
    let refused = || CheckpointError::Dtype { name: name.to_owned(), got: format!("{dtype:?}") };
    is_float(dtype).then(|| dtype.bitsize() / 8).ok_or_else(refused)
}

/// Widens values of a type that `float_width` accepts.
pub fn widen(dtype: Dtype, bytes: &[u8], out: &mut [f32]) {
    let halves = bytes.as_chunks().0.iter().map(|pair| u16::from_le_bytes(*pair));
    match dtype {
        Dtype::BF16 => out.iter_mut().zip(halves).for_each(|(v, bits)| *v = f32::from_bits(u32::from(bits) << 16)),
        Dtype::F16 => out.iter_mut().zip(halves).for_each(|(v, bits)| *v = f16::from_bits(bits).to_f32()),
        _ => out.iter_mut().zip(bytes.as_chunks().0).for_each(|(v, word)| *v = f32::from_le_bytes(*word)),
    }
}

/// A tensor that is to be written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorSpec {
    pub name: String,
    pub dtype: Dtype,
    pub shape: Vec<usize>,
}

impl TensorSpec {
    pub(crate) fn count(&self) -> u64 {
        self.shape.iter().product::<usize>() as u64
    }

    pub(crate) fn len_bytes(&self) -> u64 {
        self.count() * self.dtype.bitsize() as u64 / 8
    }
}

/// The metadata of a model's files: `transformers` refuses files without this entry.
pub const PYTORCH_METADATA: &[(&str, &str)] = &[("format", "pt")];

/// A safetensors file whose header is known and whose values are still to come. Its bytes are those of
/// `safetensors::serialize`.
#[derive(Clone, Debug)]
pub struct SafetensorsWriter {
    header: Vec<u8>,
    /// In the order of the file, each with its index in the caller's list.
    tensors: Vec<(usize, TensorSpec)>,
}

impl SafetensorsWriter {
    /// Lays the file out. The entries of `metadata` keep their order; without any, the header has no `__metadata__`.
    pub fn new(tensors: impl IntoIterator<Item = TensorSpec>, metadata: &[(&str, &str)]) -> Self {
        let mut tensors: Vec<_> = tensors.into_iter().enumerate().collect();
        // The widest types come first, which keeps every tensor aligned.
        tensors.sort_by(|(_, a), (_, b)| b.dtype.cmp(&a.dtype).then(a.name.cmp(&b.name)));
        Self::laid_out(tensors, metadata)
    }

    /// As [`SafetensorsWriter::new`], but tensors keep their order unless their length would misalign the next one.
    pub(crate) fn in_order(tensors: impl IntoIterator<Item = TensorSpec>, metadata: &[(&str, &str)]) -> Self {
        let mut tensors: Vec<_> = tensors.into_iter().enumerate().collect();
        tensors.sort_by_key(|(_, tensor)| (tensor.len_bytes() % 8 != 0).then_some(std::cmp::Reverse(tensor.dtype)));
        Self::laid_out(tensors, metadata)
    }

    fn laid_out(tensors: Vec<(usize, TensorSpec)>, metadata: &[(&str, &str)]) -> Self {
        let mut entries = Vec::new();
        if !metadata.is_empty() {
            let pairs: Vec<_> = metadata.iter().map(|(key, text)| format!("{}:{}", json!(key), json!(text))).collect();
            entries.push(format!(r#""__metadata__":{{{}}}"#, pairs.join(",")));
        }
        let mut end = 0;
        for (_, tensor) in &tensors {
            let (name, dtype, shape, start) = (json!(tensor.name), json!(tensor.dtype), json!(tensor.shape), end);
            end += tensor.len_bytes();
            entries.push(format!(r#"{name}:{{"dtype":{dtype},"shape":{shape},"data_offsets":[{start},{end}]}}"#));
        }
        let mut text = format!("{{{}}}", entries.join(",")).into_bytes();
        text.resize(text.len().next_multiple_of(8), b' ');
        Self { header: [&(text.len() as u64).to_le_bytes(), text.as_slice()].concat(), tensors }
    }

    /// The length of the whole file.
    #[must_use]
    pub fn len_bytes(&self) -> u64 {
        self.header.len() as u64 + self.data_bytes()
    }

    /// The length of the file without its header.
    pub fn data_bytes(&self) -> u64 {
        self.tensors.iter().map(|(_, tensor)| tensor.len_bytes()).sum()
    }

    /// Writes the file as `name`. `data` is called once for each tensor, in the order of the file, with the tensor's
    /// index in the list that [`SafetensorsWriter::new`] got, and writes all its values in any number of pieces.
    ///
    /// # Errors
    /// Those of `data`; `Write` if the sink fails, or if `data` writes more or less than the tensor's length.
    pub fn write<E: From<CheckpointError>>(
        &self,
        sink: &mut dyn FileSink,
        name: &str,
        mut data: impl FnMut(usize, &mut TensorOutput<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let out = sink.create(name, self.len_bytes()).map_err(write_error(name))?;
        out.write_all(&self.header).map_err(write_error(name))?;
        let mut buffer = Vec::new();
        for (index, tensor) in &self.tensors {
            let mut output = TensorOutput { out, file: name, tensor, written_bytes: 0, buffer: &mut buffer };
            data(*index, &mut output)?;
            if output.written_bytes != tensor.len_bytes() {
                return Err(output.wrong_length().into());
            }
        }
        Ok(())
    }
}

pub fn write_error(file: &str) -> impl Fn(io::Error) -> CheckpointError + '_ {
    move |source| CheckpointError::Write { file: file.to_owned(), source }
}

/// Takes the values of one tensor.
pub struct TensorOutput<'a> {
    out: &'a mut dyn Write,
    file: &'a str,
    tensor: &'a TensorSpec,
    written_bytes: u64,
    buffer: &'a mut Vec<u8>,
}

impl std::fmt::Debug for TensorOutput<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TensorOutput").field("tensor", self.tensor).finish_non_exhaustive()
    }
}

impl TensorOutput<'_> {
    #[must_use]
    pub fn dtype(&self) -> Dtype {
        self.tensor.dtype
    }

    /// Appends values that already have the tensor's type.
    ///
    /// # Errors
    /// `Write`.
    pub fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), CheckpointError> {
        self.written_bytes += bytes.len() as u64;
        if self.written_bytes > self.tensor.len_bytes() {
            return Err(self.wrong_length());
        }
        bytes.chunks(4 * BLOCK_VALUES).try_for_each(|part| self.out.write_all(part)).map_err(write_error(self.file))
    }

    /// Appends values, rounded to the tensor's type (to nearest, ties to even).
    ///
    /// # Errors
    /// `Dtype` unless the tensor is F32, F16 or BF16; `Write`.
    pub fn write_f32(&mut self, values: &[f32]) -> Result<(), CheckpointError> {
        let width = float_width(&self.tensor.name, self.tensor.dtype)?;
        let mut buffer = std::mem::take(self.buffer);
        for part in values.chunks(BLOCK_VALUES) {
            buffer.resize(part.len() * width, 0);
            let halves = buffer.as_chunks_mut().0.iter_mut().zip(part);
            match self.tensor.dtype {
                Dtype::BF16 => halves.for_each(|(pair, v)| *pair = bf16_bits(*v).to_le_bytes()),
                Dtype::F16 => halves.for_each(|(pair, v)| *pair = f16::from_f32(*v).to_le_bytes()),
                _ => buffer.as_chunks_mut().0.iter_mut().zip(part).for_each(|(word, v)| *word = v.to_le_bytes()),
            }
            self.write_bytes(&buffer)?;
        }
        *self.buffer = buffer;
        Ok(())
    }

    fn wrong_length(&self) -> CheckpointError {
        let (name, expected, got) = (&self.tensor.name, self.tensor.len_bytes(), self.written_bytes);
        write_error(self.file)(io::Error::other(format!("tensor `{name}`: expected {expected} bytes, got {got}")))
    }
}

#[cfg(test)]
#[path = "tensor_files_tests.rs"]
mod tests;
