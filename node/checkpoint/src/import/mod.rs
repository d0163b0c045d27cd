//! The import of a Hugging Face folder or a GGUF file, in two phases: [`Import::inspect`] says what it will take, and
//! [`Import::write`] streams the weights with a few MiB of memory.

mod quantizing;
mod shards;
pub(crate) mod source;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use candle_core::{Device, Tensor};
use starling_protocol::files::FileSink;

use crate::config::{LlamaConfig, UnknownArchitecture};
use crate::convert::{main_dtype, with_dtype};
use crate::error::CheckpointError;
use crate::shape::ModelShape;
use crate::tensor_files::{
    Dtype, EMBEDDINGS, OUTPUT, PYTORCH_METADATA, SINGLE_FILE, SafetensorsWriter, TensorSpec, fit,
};
use crate::{companions, folder, gguf, int4};
pub use quantizing::QuantizationError;
use quantizing::Quantizing;
use shards::Shards;
use source::SourceTensor;

/// A model of an architecture that the built-in engine knows.
#[derive(Debug)]
pub(crate) struct KnownModel {
    pub(crate) config: LlamaConfig,
    /// In the order of [`LlamaConfig::tensor_shapes`].
    pub(crate) tensors: Vec<SourceTensor>,
}

/// A model on disk whose headers fit its configuration.
#[derive(Debug)]
pub struct Import {
    model: Result<KnownModel, UnknownArchitecture>,
    /// A GGUF has none.
    shards: Option<Shards>,
    config_json: Vec<u8>,
    companions: BTreeMap<String, Vec<u8>>,
    is_int4: bool,
}

impl Import {
    /// Reads the configuration, the small files and the headers of the weights. Of the weights themselves it only
    /// compares the output layer with the embeddings, if a tied model has both.
    ///
    /// # Errors
    /// `Io` and `Text` with the path; `Folder` where that is no model, or two; `SafetensorsFile`, `Gguf` or
    /// `GgufFormat`; `Field` or `Metadata` naming a key, and `MissingTensor`, `UnexpectedTensor`, `Shape`, `Dtype` or
    /// `Quantization` naming a tensor, that is wrong.
    pub fn inspect(path: &Path) -> Result<Self, CheckpointError> {
        Self::inspect_for(path, false)
    }

    /// [`Import::inspect`]. With `has_other_engine`, a configuration that asks for a feature which the built-in engine
    /// lacks, such as sliding windows, counts as an unknown architecture.
    ///
    /// # Errors
    /// As [`Import::inspect`].
    pub fn inspect_for(path: &Path, has_other_engine: bool) -> Result<Self, CheckpointError> {
        if path.is_file() {
            let (model, companions) = gguf::inspect(path)?;
            let dtype = main_dtype(model.tensors.iter().map(|tensor| &tensor.spec));
            let config_json = with_dtype(model.config.to_json().as_bytes(), dtype, false)?;
            return Ok(Self { model: Ok(model), shards: None, config_json, companions, is_int4: false });
        }
        if !path.join("config.json").is_file() {
            return Err(folder::without(path, "config.json"));
        }
        let config_json = folder::read_json(&path.join("config.json"))?;
        let parsed: serde_json::Value = serde_json::from_slice(&config_json).unwrap_or_default();
        let is_int4 = int4::is_declared(&parsed[int4::KEY])?;
        let config = match LlamaConfig::from_json(&config_json) {
            Err(CheckpointError::Architecture(unknown)) => Err(unknown),
            Err(CheckpointError::Field { .. }) if has_other_engine => {
                Err(UnknownArchitecture { model_type: ModelShape::from_json(&config_json)?.model_type })
            }
            other => Ok(other?),
        };
        let mut shards = Shards::open(path)?;
        if is_int4 {
            int4::join(
                &mut shards.tensors,
                &[32, 64, 128],
                |it| (it.spec.dtype, &it.spec.shape),
                |name, shape, codes, scales| {
                    let spec = TensorSpec { name, dtype: scales.spec.dtype, shape };
                    SourceTensor { spec, scales: Some(Box::new(scales.clone())), ..codes.clone() }
                },
            );
        }
        let model = match config {
            Ok(config) => Ok(known_model(config, &shards.tensors)?),
            Err(unknown) => Err(unknown),
        };
        let import = Self { model, shards: Some(shards), config_json, companions: companions::read(path)?, is_int4 };
        if is_int4 { import.into_int4() } else { Ok(import) }
    }

    /// The import as a 4-bit base.
    ///
    /// # Errors
    /// `Field` for a mixture of experts, or a model without any layer that would be quantized.
    pub fn into_int4(self) -> Result<Self, CheckpointError> {
        let (shape, quantizing) = (ModelShape::from_json(&self.config_json)?, self.quantizing());
        shape.check_quantizable()?;
        if quantizing.is_empty() {
            let expected = "linear layers such as `q_proj` whose inputs are a multiple of 32".into();
            let got = format!("a {:?} model without any; use it unquantized", shape.model_type);
            return Err(CheckpointError::Field { field: "model_type", expected, got });
        }
        let config = with_dtype(&self.config_json, main_dtype(quantizing.unquantized()), false)?;
        Ok(Self { config_json: int4::declare(&config, quantizing.section()), is_int4: true, ..self })
    }

    #[must_use]
    pub fn is_int4(&self) -> bool {
        self.is_int4
    }

    fn quantizing(&self) -> Quantizing<'_> {
        let named: Vec<_> = match &self.model {
            Ok(model) => model.config.tensor_shapes().into_iter().map(|(name, _)| name).zip(&model.tensors).collect(),
            Err(_) => self.shards.iter().flat_map(|it| &it.tensors).map(|(name, it)| (name.clone(), it)).collect(),
        };
        Quantizing::new(&named)
    }

    /// [`Import::small_files`] of a model whose weights need not be there yet.
    ///
    /// # Errors
    /// As [`Import::inspect`].
    pub fn read_small_files(path: &Path) -> Result<BTreeMap<String, Vec<u8>>, CheckpointError> {
        if path.is_file() {
            return Ok(Self::inspect(path)?.small_files());
        }
        let mut files = companions::read(path)?;
        files.insert("config.json".to_owned(), folder::read_json(&path.join("config.json"))?);
        Ok(files)
    }

    /// The configuration with which the built-in engine computes the model.
    ///
    /// # Errors
    /// If it does not know the architecture. The model can be stored all the same.
    pub fn config(&self) -> Result<&LlamaConfig, UnknownArchitecture> {
        self.known().map(|model| &model.config)
    }

    fn known(&self) -> Result<&KnownModel, UnknownArchitecture> {
        self.model.as_ref().map_err(Clone::clone)
    }

    fn specs(&self) -> Vec<&TensorSpec> {
        match &self.model {
            Ok(model) => model.tensors.iter().map(|tensor| &tensor.spec).collect(),
            Err(_) => {
                self.shards.iter().flat_map(|shards| shards.tensors.values()).map(|tensor| &tensor.spec).collect()
            }
        }
    }

    /// Tied embeddings count once, if the architecture is known.
    #[must_use]
    pub fn parameter_count(&self) -> u64 {
        self.specs().into_iter().map(TensorSpec::count).sum()
    }

    /// The type that most values are stored in: F32, F16 or BF16.
    #[must_use]
    pub fn dtype(&self) -> Dtype {
        if self.is_int4 { main_dtype(self.quantizing().unquantized()) } else { main_dtype(self.specs()) }
    }

    /// `config.json`, the tokenizer and the other files that [`Import::write`] does not write.
    #[must_use]
    pub fn small_files(&self) -> BTreeMap<String, Vec<u8>> {
        self.companions.clone().into_iter().chain([("config.json".to_owned(), self.config_json.clone())]).collect()
    }

    /// The bytes that [`Import::write`] writes.
    ///
    /// # Errors
    /// For a GGUF of an unknown architecture.
    pub fn len_bytes(&self) -> Result<u64, UnknownArchitecture> {
        match &self.shards {
            _ if self.is_int4 => Ok(self.quantizing().writer().len_bytes()),
            Some(shards) => Ok(shards.len_bytes()),
            None => Ok(self.known()?.writer().len_bytes()),
        }
    }

    /// Writes the safetensors files and their index, and adds to `written` the bytes that are done. A folder's shards
    /// stay as they came. A GGUF becomes one file, in which quantized tensors are F32. A 4-bit base becomes one file, and
    /// returns what its rounding has cost.
    ///
    /// # Errors
    /// `NonFinite` naming a tensor; `Changed` if a file was written to since [`Import::inspect`]; `Io`; `Write`;
    /// `Architecture` as [`Import::len_bytes`]. What the sink got by then must be discarded.
    pub fn write(
        &self,
        sink: &mut dyn FileSink,
        written: &AtomicU64,
    ) -> Result<Option<QuantizationError>, CheckpointError> {
        if self.is_int4 {
            return self.quantizing().write(sink, written).map(Some);
        }
        if let Some(shards) = &self.shards {
            return shards.copy(sink, written).map(|()| None);
        }
        let model = self.known()?;
        let writer = model.writer();
        written.fetch_add(writer.len_bytes() - writer.data_bytes(), Ordering::Relaxed);
        writer.write(sink, SINGLE_FILE, |index, out| {
            for block in model.tensors[index].value_blocks() {
                let values = block?;
                out.write_f32(&values)?;
                written.fetch_add((values.len() * out.dtype().bitsize() / 8) as u64, Ordering::Relaxed);
            }
            Ok::<_, CheckpointError>(())
        })?;
        Ok(None)
    }

    /// The whole model in memory, as f32 and in the order of [`LlamaConfig::tensor_shapes`].
    ///
    /// # Errors
    /// As [`Import::write`].
    pub fn tensors(&self, device: &Device) -> Result<Vec<(String, Tensor)>, CheckpointError> {
        let KnownModel { config, tensors } = self.known()?;
        let named = config.tensor_shapes().into_iter().zip(tensors);
        named.map(|((name, shape), tensor)| Ok((name, Tensor::from_vec(tensor.values()?, shape, device)?))).collect()
    }

    /// The tokenizer, the chat template, the licence and the like.
    #[must_use]
    pub fn into_companions(self) -> BTreeMap<String, Vec<u8>> {
        self.companions
    }
}

impl KnownModel {
    /// One file with the tensors under their Hugging Face names.
    fn writer(&self) -> SafetensorsWriter {
        let specs = self
            .config
            .tensor_shapes()
            .into_iter()
            .zip(&self.tensors)
            .map(|((name, shape), tensor)| TensorSpec { name, dtype: tensor.spec.dtype, shape });
        SafetensorsWriter::new(specs, PYTORCH_METADATA)
    }
}

fn known_model(mut config: LlamaConfig, found: &BTreeMap<String, SourceTensor>) -> Result<KnownModel, CheckpointError> {
    if let (true, Some(embeddings), Some(output)) =
        (config.tie_word_embeddings, found.get(EMBEDDINGS), found.get(OUTPUT))
        && !output.is_copy_of(embeddings)?
    {
        tracing::info!(file = %output.file.path.display(), "lm_head.weight is no copy of the embeddings: it is kept, untied");
        config.tie_word_embeddings = false;
    }
    let tensors = fit(&config, found, |tensor| (tensor.spec.dtype, &tensor.spec.shape))?;
    Ok(KnownModel { config, tensors })
}

#[cfg(test)]
mod tests;
