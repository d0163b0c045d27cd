//! A model or its adapters as a GGUF file, for llama.cpp as a sampler and for exports.

mod family;
mod file;
mod hyperparameters;
mod vocabulary;

use std::collections::BTreeMap;

use serde_json::json;
use starling_protocol::files::NamedFiles;

use crate::error::CheckpointError;
use crate::gguf::ROPE_FACTORS;
use crate::lora::layout::factor_name;
use crate::lora::merging::{MergePrecision, Merging};
use crate::lora::published_spec;
use crate::tensor_files::{Dtype, TensorFiles};
pub use family::GgufFamily;
pub use file::GgufFile;
use file::{Content, Encoding, Metadata, Tensor};

/// How a GGUF file holds the matrices. Vectors are always in f32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GgufPrecision {
    F32,
    Bf16,
    /// As they are stored, with 4 bits as Q4_0. Narrow matrices into which adapters are merged become f16.
    Own,
    /// As `Own`, with f16 in place of f32.
    Compact,
}

/// llama.cpp's number for the type of most matrices. Ollama quantizes only files that state it.
fn file_type(tensors: &[Tensor]) -> u32 {
    let matrices =
        |encoding: Encoding| tensors.iter().filter(|it| it.encoding == encoding && it.shape().len() == 2).count();
    let types = [(Encoding::F32, 0), (Encoding::F16, 1), (Encoding::Q4_0, 2), (Encoding::Bf16, 32)];
    types.into_iter().max_by_key(|(encoding, _)| matrices(*encoding)).map_or(0, |(_, number)| number)
}

impl GgufFile {
    /// The model with `adapters` merged. Without [a tokenizer](Self::with_tokenizer), llama.cpp takes only token ids.
    ///
    /// # Errors
    /// For weights or adapters that are broken, or do not fit the family.
    pub fn of_model(
        family: &GgufFamily,
        base: &NamedFiles,
        adapters: Option<&[u8]>,
        precision: GgufPrecision,
    ) -> Result<Self, CheckpointError> {
        let files = TensorFiles::open(base)?;
        let merging = adapters.map(|adapters| Merging::new(&files, adapters, MergePrecision::Base)).transpose()?;
        let mut tensors = Vec::new();
        for (name, source) in family.tensors(&files)? {
            let stored = &source.stored;
            let is_merged = merging.as_ref().is_some_and(|merging| merging.factors(&stored.name).is_some());
            let encoding = match (precision, stored.dtype) {
                _ if stored.shape.len() != 2 => Encoding::F32,
                (GgufPrecision::F32, _) => Encoding::F32,
                (GgufPrecision::Bf16, _) => Encoding::Bf16,
                _ if stored.is_int4() && !is_merged => Encoding::Q4_0,
                (GgufPrecision::Own, Dtype::F32) => Encoding::F32,
                (_, Dtype::BF16) if !is_merged => Encoding::Bf16,
                _ => Encoding::F16,
            };
            tensors.push(Tensor { name, encoding, content: Content::Stored(Box::new(source)) });
        }
        let (mut metadata, rope_factors) = hyperparameters::of(family, &tensors)?;
        metadata.insert("general.file_type".into(), json!(file_type(&tensors)));
        metadata.insert("tokenizer.ggml.model".into(), json!("none"));
        let factors =
            |values| Tensor { name: ROPE_FACTORS.into(), encoding: Encoding::F32, content: Content::Vector(values) };
        tensors.extend(rope_factors.map(factors));
        Ok(Self { metadata, tensors, files, merging })
    }

    /// Published adapters on `base`, as llama.cpp's `--lora` takes them.
    ///
    /// # Errors
    /// As [`GgufFile::of_model`], and for an adapter that llama.cpp would ignore.
    pub fn of_adapters(family: &GgufFamily, base: &NamedFiles, adapters: &[u8]) -> Result<Self, CheckpointError> {
        let (base, files) = (TensorFiles::open(base)?, TensorFiles::from_bytes(adapters.to_vec())?);
        // This checks the shapes and the values of all factors.
        Merging::new(&base, adapters, MergePrecision::Base)?;
        let mut left: BTreeMap<_, _> = files.iter().map(|factor| (factor.name.clone(), factor.clone())).collect();
        let mut tensors = Vec::new();
        for (name, matrix) in family.tensors(&base)?.into_iter().filter(|(name, _)| name.starts_with("blk.")) {
            let module = matrix.stored.name.trim_end_matches(".weight");
            for (factor, rows, columns) in [("A", None, matrix.columns), ("B", matrix.rows, None)] {
                if let Some(stored) = left.remove(&factor_name(module, factor)) {
                    let content = Content::Stored(Box::new(file::Source { stored, rows, columns, map: None }));
                    let name = format!("{name}.lora_{}", factor.to_lowercase());
                    tensors.push(Tensor { name, encoding: Encoding::F32, content });
                }
            }
        }
        if let Some((field, _)) = left.pop_first() {
            let expected = "an adapter within a decoder layer".into();
            let got = "one that llama.cpp would ignore; train with the default `trainer.lora.targets`".into();
            return Err(CheckpointError::Adapters { field, expected, got });
        }
        let metadata = file::metadata([
            ("general.architecture", json!(family.name())),
            ("general.type", json!("adapter")),
            ("adapter.type", json!("lora")),
            ("adapter.lora.alpha", json!(published_spec(adapters)?.alpha)),
        ]);
        Ok(Self { metadata, tensors, files, merging: None })
    }

    /// Adds the tokenizer and the chat templates among a model's `small_files`. Completions end at `stop_ids`.
    ///
    /// # Errors
    /// `Metadata` for a tokenizer that llama.cpp cannot reproduce.
    pub fn with_tokenizer(
        mut self,
        family: &GgufFamily,
        small_files: &BTreeMap<String, Vec<u8>>,
        stop_ids: &[u32],
    ) -> Result<Self, CheckpointError> {
        let vocabulary: Metadata = vocabulary::of(family, small_files, stop_ids)?;
        self.metadata.extend(vocabulary);
        Ok(self)
    }
}
