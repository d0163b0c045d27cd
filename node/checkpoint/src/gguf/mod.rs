//! GGUF files, llama.cpp's format: configuration, the places of the tensors, and the tokenizer as the files of a Hugging Face
//! folder.
//!
//! Format: <https://github.com/ggml-org/ggml/blob/master/docs/gguf.md>. Header and blocks are read by candle.

mod formats;
mod metadata;
mod specials;
pub(crate) mod tokenizer;

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;

use candle_core::quantized::GgmlDType;
use candle_core::quantized::gguf_file::{Content, TensorInfo};

use crate::config::{Architecture, Llama3Scaling, LlamaConfig};
use crate::error::CheckpointError;
use crate::folder;
use crate::import::KnownModel;
use crate::import::source::{SourceFile, SourceTensor};
use crate::tensor_files::{Dtype, TensorSpec};
use metadata::Metadata;

/// Llama 3's frequency factors, the only tensor that is not a parameter.
pub(crate) const ROPE_FACTORS: &str = "rope_freqs.weight";

/// Reads the header: the model without its values, and the tokenizer's files.
///
/// # Errors
/// `Io`, `Gguf`, `GgufFormat` and `Folder` with the path; `Metadata` with a key that is missing or asks for a feature
/// that this engine does not have; `MissingTensor`, `UnexpectedTensor`, `Shape` and `Quantization` with a tensor's
/// name in the file.
pub(crate) fn inspect(path: &Path) -> Result<(KnownModel, Files), CheckpointError> {
    let mut source = open(path)?;
    let config = source.config()?;
    let files = tokenizer::files(&Metadata::new(&source.content.metadata), &config)?;
    Ok((KnownModel { tensors: source.tensors(&config)?, config }, files))
}

fn open(path: &Path) -> Result<Source, CheckpointError> {
    let file = SourceFile::open(path)?;
    let mut reader = BufReader::new(&file.file);
    let start = reader.fill_buf().map_err(|source| CheckpointError::Io { path: path.to_owned(), source })?;
    folder::refuse_pointer(path, start)?;
    let broken = |reason: String| CheckpointError::Gguf { path: path.to_owned(), reason };
    // candle divides by the file's `general.alignment` unchecked, so that a 0 there panics.
    let content = std::panic::catch_unwind(AssertUnwindSafe(|| Content::read(&mut reader)))
        .map_err(|_panic| broken("its header makes no sense".into()))?
        .map_err(|e| {
            let reason = message(&e);
            match formats::unread(&reason) {
                Some(got) => CheckpointError::GgufFormat { path: path.to_owned(), got },
                None if reason.contains("unknown magic") => {
                    broken("it does not begin with \"GGUF\"; a model in safetensors is given by its directory".into())
                }
                None => broken(reason),
            }
        })?;
    Ok(Source { file, content })
}

/// candle's message in one line: with `RUST_BACKTRACE` a backtrace follows it.
fn message(e: &candle_core::Error) -> String {
    e.to_string().lines().next().unwrap_or_default().to_owned()
}

struct Source {
    file: Arc<SourceFile>,
    content: Content,
}

impl Source {
    fn config(&mut self) -> Result<LlamaConfig, CheckpointError> {
        let meta = Metadata::new(&self.content.metadata);
        refuse_parts(&meta)?;
        let architecture = meta.architecture()?;
        let key = |name: &str| format!("{}.{name}", architecture.name());
        refuse_unsupported(&meta, architecture)?;
        let hidden = meta.required(&key("embedding_length"))?;
        let heads = meta.required(&key("attention.head_count"))?;
        let head_dim = match meta.size(&key("attention.key_length"))? {
            Some(d) => d,
            None => hidden / heads.max(1),
        };
        for other in ["attention.value_length", "rope.dimension_count"] {
            if let Some(d) = meta.size(&key(other))?
                && d != head_dim
            {
                return Err(metadata::refused(key(other), format!("{head_dim}, the width of a head"), d));
            }
        }
        let Some(embeddings) = self.content.tensor_infos.get("token_embd.weight") else {
            return Err(CheckpointError::MissingTensor { name: "token_embd.weight".into(), expected: vec![0, hidden] });
        };
        let vocab_size = embeddings.shape.dims().first().copied().unwrap_or(0);
        let rope_theta = meta.float(&key("rope.freq_base"))?.unwrap_or(10_000.0);
        let mut config = LlamaConfig {
            architecture,
            vocab_size,
            hidden_size: hidden,
            intermediate_size: meta.required(&key("feed_forward_length"))?,
            num_hidden_layers: meta.required(&key("block_count"))?,
            num_attention_heads: heads,
            num_key_value_heads: meta.size(&key("attention.head_count_kv"))?.unwrap_or(heads),
            head_dim,
            rms_norm_eps: meta.float(&key("attention.layer_norm_rms_epsilon"))?.unwrap_or(1e-6),
            rope_theta,
            rope_scaling: None,
            max_position_embeddings: meta.required(&key("context_length"))?,
            tie_word_embeddings: !self.content.tensor_infos.contains_key("output.weight"),
            bos_token_id: meta.token_id("tokenizer.ggml.bos_token_id")?,
            eos_token_ids: meta.end_token_ids()?,
        };
        config.validate()?;
        config.rope_scaling = self.rope_scaling(&config)?;
        config.validate()?;
        Ok(config)
    }

    /// Llama 3's scaling, of which the file holds only the resulting factor of each frequency.
    fn rope_scaling(&mut self, config: &LlamaConfig) -> Result<Option<Llama3Scaling>, CheckpointError> {
        let Some(info) = self.content.tensor_infos.remove(ROPE_FACTORS) else { return Ok(None) };
        let factors = self.tensor(ROPE_FACTORS, &info, &[config.head_dim / 2])?.values()?;
        scaling_of(&factors, config.head_dim, config.rope_theta).ok_or_else(|| {
            let expected = "factors of rope_type \"llama3\" with low 1, high 4, original length 8192";
            metadata::refused(ROPE_FACTORS, expected, format!("{factors:?}"))
        })
    }

    fn tensors(&mut self, config: &LlamaConfig) -> Result<Vec<SourceTensor>, CheckpointError> {
        let mut tensors = Vec::new();
        for (name, shape) in config.tensor_shapes() {
            let stored = stored_name(&name);
            let Some(info) = self.content.tensor_infos.remove(&stored) else {
                return Err(CheckpointError::MissingTensor { name: stored, expected: shape });
            };
            let is_paired = config.architecture == Architecture::Llama
                && (name.ends_with("q_proj.weight") || name.ends_with("k_proj.weight"));
            let paired_rows = is_paired.then_some(config.head_dim);
            tensors.push(SourceTensor { paired_rows, ..self.tensor(&stored, &info, &shape)? });
        }
        match self.content.tensor_infos.keys().min() {
            Some(name) => Err(CheckpointError::UnexpectedTensor { name: name.clone() }),
            None => Ok(tensors),
        }
    }

    /// A tensor of this shape, in a format that is read, that lies within the file.
    fn tensor(&self, name: &str, info: &TensorInfo, expected: &[usize]) -> Result<SourceTensor, CheckpointError> {
        // The shape is checked before anything is allocated, as a file may claim any size.
        if info.shape.dims() != expected {
            let (expected, got) = (expected.to_vec(), info.shape.dims().to_vec());
            return Err(CheckpointError::Shape { name: name.to_owned(), expected, got });
        }
        if !formats::READ.contains(&info.ggml_dtype) {
            let got = format!("{:?}", info.ggml_dtype);
            return Err(CheckpointError::Quantization { name: name.to_owned(), got });
        }
        let block = info.ggml_dtype.block_size();
        if !expected.last().is_some_and(|columns| columns.is_multiple_of(block)) {
            let got = format!("{:?} in rows of {:?} values, no multiple of {block}", info.ggml_dtype, expected.last());
            return Err(CheckpointError::Quantization { name: name.to_owned(), got });
        }
        let (dtype, quantized) = match info.ggml_dtype {
            GgmlDType::F32 => (Dtype::F32, None),
            GgmlDType::F16 => (Dtype::F16, None),
            GgmlDType::BF16 => (Dtype::BF16, None),
            format => (Dtype::F32, Some(format)),
        };
        let spec = TensorSpec { name: name.to_owned(), dtype, shape: expected.to_vec() };
        let offset = self.content.tensor_data_offset.saturating_add(info.offset);
        let tensor =
            SourceTensor { spec, file: Arc::clone(&self.file), offset, quantized, paired_rows: None, scales: None };
        // The sum cannot overflow in 128 bits, whatever sizes the file claims.
        let count = expected.iter().map(|size| *size as u128).product::<u128>();
        let end = u128::from(offset) + count / block as u128 * info.ggml_dtype.type_size() as u128;
        if end > u128::from(self.file.len_bytes) {
            let reason = format!("{name} ends at byte {end}, and the file has {}", self.file.len_bytes);
            return Err(CheckpointError::Gguf { path: self.file.path.clone(), reason });
        }
        Ok(tensor)
    }
}

/// Refuses files that are a part of a model. This check comes first, since all parts but the first lack the other keys.
fn refuse_parts(meta: &Metadata<'_>) -> Result<(), CheckpointError> {
    if let Some(parts) = meta.size("split.count")?
        && parts > 1
    {
        let number = meta.size("split.no")?.unwrap_or(0) + 1;
        let expected = "a model in one file (`llama-gguf-split --merge FIRST_PART OUT` makes one)";
        return Err(metadata::refused("split.count", expected, format!("part {number} of {parts}")));
    }
    if let Some(kind) = meta.text("general.type")
        && kind != "model"
    {
        return Err(metadata::refused("general.type", "\"model\"", kind));
    }
    Ok(())
}

/// Refuses keys that change the arithmetic in ways that this engine does not have.
fn refuse_unsupported(meta: &Metadata<'_>, architecture: Architecture) -> Result<(), CheckpointError> {
    let key = |name: &str| format!("{}.{name}", architecture.name());
    for name in ["expert_count", "attention.sliding_window"] {
        if let Some(n) = meta.size(&key(name))?
            && n > 0
        {
            return Err(metadata::refused(key(name), "0 or nothing", n));
        }
    }
    if meta.flag(&key("attention.causal")) == Some(false) {
        return Err(metadata::refused(key("attention.causal"), "true", false));
    }
    let kind = meta.text(&key("rope.scaling.type"));
    if let Some(kind) = kind.filter(|kind| !["none", "linear"].contains(kind)) {
        return Err(metadata::refused(key("rope.scaling.type"), "\"none\"", kind));
    }
    // A factor without a type means linear scaling; the second key is the older one.
    for name in ["rope.scaling.factor", "rope.scale_linear"] {
        if let Some(factor) = meta.float(&key(name))?.filter(|f| kind != Some("none") && ![0.0, 1.0].contains(f)) {
            return Err(metadata::refused(key(name), "1 or nothing", factor));
        }
    }
    for name in ["attention.scale", "logit_scale", "embedding_scale", "residual_scale"] {
        if let Some(v) = meta.float(&key(name))? {
            return Err(metadata::refused(key(name), "nothing", v));
        }
    }
    Ok(())
}

/// A tensor's name in a GGUF, from its Hugging Face name.
#[must_use]
pub fn stored_name(name: &str) -> String {
    const PARTS: [(&str, &str); 11] = [
        ("input_layernorm", "attn_norm"),
        ("self_attn.q_proj", "attn_q"),
        ("self_attn.k_proj", "attn_k"),
        ("self_attn.v_proj", "attn_v"),
        ("self_attn.o_proj", "attn_output"),
        ("self_attn.q_norm", "attn_q_norm"),
        ("self_attn.k_norm", "attn_k_norm"),
        ("post_attention_layernorm", "ffn_norm"),
        ("mlp.gate_proj", "ffn_gate"),
        ("mlp.up_proj", "ffn_up"),
        ("mlp.down_proj", "ffn_down"),
    ];
    let renamed = match name.strip_prefix("model.layers.") {
        Some(rest) => PARTS.iter().find_map(|(part, stored)| {
            let (layer, rest) = rest.split_once('.')?;
            let kind = rest.strip_prefix(part)?;
            Some(format!("blk.{layer}.{stored}{kind}"))
        }),
        None => match name {
            "model.embed_tokens.weight" => Some("token_embd.weight".to_owned()),
            "model.norm.weight" => Some("output_norm.weight".to_owned()),
            "lm_head.weight" => Some("output.weight".to_owned()),
            _ => None,
        },
    };
    renamed.unwrap_or_else(|| name.to_owned())
}

/// The scaling with these frequency factors, if Meta published it: the low, high and original values are the same in
/// Llama 3.1, 3.2 and 3.3, and `factor` is the largest of the factors.
///
/// `Some(None)`: all factors are 1. `None`: some other scaling.
fn scaling_of(factors: &[f32], head_dim: usize, theta: f64) -> Option<Option<Llama3Scaling>> {
    let close = |a: f64, b: f64| (a - b).abs() <= 1e-4 * b;
    let factor = f64::from(factors.iter().copied().fold(1.0, f32::max));
    if factors.iter().all(|&f| close(f64::from(f), 1.0)) {
        return Some(None);
    }
    let scaling =
        Llama3Scaling { factor, low_freq_factor: 1.0, high_freq_factor: 4.0, original_max_position_embeddings: 8192 };
    #[expect(clippy::cast_precision_loss, reason = "a head is narrower than 2^24")]
    let frequency = |i: usize| theta.powf(-2.0 * i as f64 / head_dim as f64);
    let fits =
        factors.iter().enumerate().all(|(i, &f)| close(f64::from(f), frequency(i) / scaling.scale(frequency(i))));
    fits.then_some(Some(scaling))
}

/// Files by name.
type Files = BTreeMap<String, Vec<u8>>;

#[cfg(test)]
mod tests;
