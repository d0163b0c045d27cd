//! The safetensors files of a Hugging Face folder, known by their headers and copied as they are.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use safetensors::SafeTensorError;
use safetensors::tensor::Metadata;
use starling_protocol::files::FileSink;

use super::source::{SourceFile, SourceTensor};
use crate::error::CheckpointError;
use crate::folder::{self, WeightFiles};
use crate::tensor_files::{INDEX_FILE, TensorSpec, write_error};

/// The limit of the `safetensors` crate.
const HEADER_MAX_BYTES: usize = 100_000_000;

#[derive(Debug)]
struct Shard {
    name: String,
    file: Arc<SourceFile>,
    /// The bytes before the first tensor.
    header: Vec<u8>,
    /// In the order of the file, which they fill without gaps.
    tensors: Vec<SourceTensor>,
}

#[derive(Debug)]
pub(super) struct Shards {
    shards: Vec<Shard>,
    index: Option<Vec<u8>>,
    /// The tensors that count, by name: the index decides between two of one name.
    pub(super) tensors: BTreeMap<String, SourceTensor>,
}

impl Shards {
    pub(super) fn open(dir: &Path) -> Result<Self, CheckpointError> {
        let WeightFiles { names, places } = folder::weights(dir)?;
        folder::refuse_adapter(dir)?;
        let shards = names.into_iter().map(|name| Shard::open(dir, name)).collect::<Result<Vec<_>, _>>()?;
        let mut tensors = BTreeMap::new();
        for shard in &shards {
            for tensor in &shard.tensors {
                let name = &tensor.spec.name;
                let elsewhere = places.get(name).is_some_and(|place| *place != shard.name);
                if !(elsewhere && tensors.contains_key(name)) {
                    tensors.insert(name.clone(), tensor.clone());
                }
            }
        }
        let index = (!places.is_empty()).then(|| folder::read_json(&dir.join(INDEX_FILE))).transpose()?;
        Ok(Self { shards, index, tensors })
    }

    pub(super) fn len_bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.file.len_bytes).sum::<u64>()
            + self.index.as_ref().map_or(0, Vec::len) as u64
    }

    pub(super) fn copy(&self, sink: &mut dyn FileSink, written: &AtomicU64) -> Result<(), CheckpointError> {
        for shard in &self.shards {
            let out = sink.create(&shard.name, shard.file.len_bytes).map_err(write_error(&shard.name))?;
            let mut write = |bytes: &[u8]| {
                written.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                out.write_all(bytes).map_err(write_error(&shard.name))
            };
            write(&shard.header)?;
            for tensor in &shard.tensors {
                // Some architectures keep the bounds of a clamp as scalars, which may be infinite.
                let is_checked =
                    Arc::ptr_eq(&self.tensors[&tensor.spec.name].file, &shard.file) && !tensor.spec.shape.is_empty();
                for block in tensor.stored_blocks() {
                    let (_, bytes) = block?;
                    if is_checked {
                        tensor.check_finite(&bytes)?;
                    }
                    write(&bytes)?;
                }
            }
        }
        if let Some(index) = &self.index {
            let out = sink.create(INDEX_FILE, index.len() as u64);
            out.and_then(|out| out.write_all(index)).map_err(write_error(INDEX_FILE))?;
            written.fetch_add(index.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl Shard {
    /// Reads the header, which must fit the file's length.
    fn open(dir: &Path, name: String) -> Result<Self, CheckpointError> {
        let file = SourceFile::open(&dir.join(&name))?;
        let broken = |source| CheckpointError::SafetensorsFile { path: file.path.clone(), source };
        let len = usize::try_from(file.len_bytes).unwrap_or(usize::MAX);
        let start = file.read(0, len.min(64))?;
        folder::refuse_pointer(&file.path, &start)?;
        let prefix = start.first_chunk().ok_or_else(|| broken(SafeTensorError::HeaderTooSmall))?;
        let text_len = usize::try_from(u64::from_le_bytes(*prefix)).ok().filter(|len| *len <= HEADER_MAX_BYTES);
        let header_len = prefix.len() + text_len.ok_or_else(|| broken(SafeTensorError::HeaderTooLarge))?;
        let data_len = len.checked_sub(header_len).ok_or_else(|| broken(SafeTensorError::InvalidHeaderLength))?;
        let header = file.read(0, header_len)?;
        let parsed: Metadata = serde_json::from_slice(&header[prefix.len()..])
            .map_err(|e| broken(SafeTensorError::InvalidHeaderDeserialization(e)))?;
        if parsed.data_len() != data_len {
            return Err(broken(SafeTensorError::MetadataIncompleteBuffer));
        }
        let tensors = parsed.tensors().into_iter().map(|(name, info)| SourceTensor {
            spec: TensorSpec { name, dtype: info.dtype, shape: info.shape.clone() },
            file: Arc::clone(&file),
            offset: (header_len + info.data_offsets.0) as u64,
            quantized: None,
            paired_rows: None,
            scales: None,
        });
        let mut tensors: Vec<_> = tensors.collect();
        tensors.sort_by_key(|tensor| tensor.offset);
        Ok(Self { name, file, header, tensors })
    }
}
