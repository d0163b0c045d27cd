//! Random bf16 weights in the shapes of Qwen3, streamed into a Hugging Face folder or into a GGUF for llama.cpp.

use clap::ValueEnum;
use serde_json::{Map, json};
use starling_api::checkpoint::{CheckpointDirectory, write_file};
use starling_checkpoint::tensor_files::{Dtype, INDEX_FILE, PYTORCH_METADATA, SafetensorsWriter, TensorSpec};
use starling_checkpoint::{Architecture, LlamaConfig, gguf_tensor_name};
use starling_daemon::serving::embedded;
use starling_gateway::text::byte_model;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

/// Shards of a folder. Even the tiny model has several, so that it takes the same way as a large one.
const SHARDS: usize = 4;
/// Values that are drawn at a time.
const BLOCK_VALUES: usize = 1 << 20;
/// A GGUF's tensors begin at multiples of this.
const GGUF_ALIGNMENT: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Shape {
    /// Two million parameters, for tests.
    Tiny,
    #[value(name = "0.6b")]
    Qwen600M,
    #[value(name = "1.7b")]
    Qwen1700M,
    #[value(name = "4b")]
    Qwen4B,
    #[value(name = "8b")]
    Qwen8B,
}

impl Shape {
    /// The sizes are those of the published `config.json` files.
    pub(super) fn config(self) -> LlamaConfig {
        let (vocab_size, hidden_size, intermediate_size, num_hidden_layers, heads, kv_heads) = match self {
            Self::Tiny => (2048, 256, 512, 2, 4, 2),
            Self::Qwen600M => (151_936, 1024, 3072, 28, 16, 8),
            Self::Qwen1700M => (151_936, 2048, 6144, 28, 16, 8),
            Self::Qwen4B => (151_936, 2560, 9728, 36, 32, 8),
            Self::Qwen8B => (151_936, 4096, 12_288, 36, 32, 8),
        };
        LlamaConfig {
            architecture: Architecture::Qwen3,
            vocab_size,
            hidden_size,
            intermediate_size,
            num_hidden_layers,
            num_attention_heads: heads,
            num_key_value_heads: kv_heads,
            head_dim: 128,
            rms_norm_eps: 1e-6,
            rope_theta: 1e6,
            rope_scaling: None,
            max_position_embeddings: 40_960,
            tie_word_embeddings: self != Self::Qwen8B,
            bos_token_id: None,
            eos_token_ids: vec![byte_model::END],
        }
    }
}

/// Hands the bf16 values of the tensor at `index` to `write`, in blocks. Norms are 1. The values of a matrix have
/// random signs and magnitudes from 2⁻⁷ to 2⁻⁵, which is about the size of trained ones.
fn values<E>(index: usize, shape: &[usize], mut write: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
    const ONE: u16 = 0x3f80;
    if let [len] = shape {
        return write(&ONE.to_le_bytes().repeat(*len));
    }
    let mut state = (index as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut left: usize = shape.iter().product();
    let mut block = vec![[0u8; 8]; BLOCK_VALUES / 4];
    while left > 0 {
        let count = left.min(BLOCK_VALUES);
        for four in &mut block[..count.div_ceil(4)] {
            // Marsaglia's xorshift.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            *four = (state & 0x80ff_80ff_80ff_80ff | 0x3c00_3c00_3c00_3c00).to_le_bytes();
        }
        write(&block.as_flattened()[..2 * count])?;
        left -= count;
    }
    Ok(())
}

/// Writes shards with an index, and the embedded model's tokenizer, for which most ids have no text.
pub(super) fn write_folder(config: &LlamaConfig, dir: &Path) -> anyhow::Result<()> {
    let mut folder = CheckpointDirectory::begin(dir)?;
    let tensors = config.tensor_shapes();
    let (shard_len, mut places) = (tensors.len().div_ceil(SHARDS), Map::new());
    for (number, shard) in tensors.chunks(shard_len).enumerate() {
        let file = format!("model-{:05}-of-{SHARDS:05}.safetensors", number + 1);
        places.extend(shard.iter().map(|(name, _)| (name.clone(), json!(file))));
        let specs = shard.iter().cloned().map(|(name, shape)| TensorSpec { name, dtype: Dtype::BF16, shape });
        SafetensorsWriter::new(specs, PYTORCH_METADATA).write(&mut folder, &file, |i, out| {
            values(number * shard_len + i, &shard[i].1, |bytes| out.write_bytes(bytes))
        })?;
    }
    let mut files = embedded::small_files();
    files.insert(INDEX_FILE.into(), json!({ "metadata": {}, "weight_map": places }).to_string().into_bytes());
    files.insert("config.json".into(), config.to_json().replace("float32", "bfloat16").into_bytes());
    for (name, content) in &files {
        write_file(&mut folder, name, content)?;
    }
    folder.finish()
}

/// Writes the same weights for llama.cpp, which wants its norms in F32, with a vocabulary of placeholders.
pub(super) fn write_gguf(config: &LlamaConfig, path: &Path) -> anyhow::Result<()> {
    // The numbers of the types of values, and of tensors: <https://github.com/ggml-org/ggml/blob/master/docs/gguf.md>.
    const U32: u32 = 4;
    const F32: u32 = 6;
    const STRING: u32 = 8;
    const ARRAY: u32 = 9;
    const TENSOR_F32: u32 = 0;
    const TENSOR_BF16: u32 = 30;
    let long = |n: usize| (n as u64).to_le_bytes().to_vec();
    let text = |text: &str| [long(text.len()), text.into()].concat();
    let texts = |all: Vec<String>| {
        [STRING.to_le_bytes().to_vec(), long(all.len()), all.iter().flat_map(|one| text(one)).collect()].concat()
    };
    // llama.cpp looks for the token of a line feed, and wants a merge.
    let tokens =
        ["Ċ", "t", "1", "t1"].map(str::to_owned).into_iter().chain((4..config.vocab_size).map(|id| format!("t{id}")));
    #[expect(clippy::cast_possible_truncation, reason = "a GGUF keeps these in f32")]
    let float = |value: f64| (value as f32).to_le_bytes().to_vec();
    let mut keys = vec![
        ("general.architecture", STRING, text("qwen3")),
        ("qwen3.attention.layer_norm_rms_epsilon", F32, float(config.rms_norm_eps)),
        ("qwen3.rope.freq_base", F32, float(config.rope_theta)),
        ("tokenizer.ggml.model", STRING, text("gpt2")),
        ("tokenizer.ggml.pre", STRING, text("qwen2")),
        ("tokenizer.ggml.tokens", ARRAY, texts(tokens.collect())),
        ("tokenizer.ggml.merges", ARRAY, texts(vec!["t 1".into()])),
    ];
    for (key, size) in [
        ("qwen3.block_count", config.num_hidden_layers),
        ("qwen3.context_length", config.max_position_embeddings),
        ("qwen3.embedding_length", config.hidden_size),
        ("qwen3.feed_forward_length", config.intermediate_size),
        ("qwen3.attention.head_count", config.num_attention_heads),
        ("qwen3.attention.head_count_kv", config.num_key_value_heads),
        ("qwen3.attention.key_length", config.head_dim),
        ("qwen3.attention.value_length", config.head_dim),
        ("tokenizer.ggml.eos_token_id", byte_model::END as usize),
    ] {
        keys.push((key, U32, u32::try_from(size)?.to_le_bytes().to_vec()));
    }
    let tensors = config.tensor_shapes();
    let mut header = [b"GGUF".to_vec(), 3u32.to_le_bytes().to_vec(), long(tensors.len()), long(keys.len())].concat();
    for (key, kind, value) in keys {
        header.extend([text(key), kind.to_le_bytes().to_vec(), value].concat());
    }
    // Every size of these shapes is a multiple of the alignment, so no tensor needs padding.
    let mut offset = 0;
    for (name, shape) in &tensors {
        let (kind, width) = if shape.len() == 1 { (TENSOR_F32, 4) } else { (TENSOR_BF16, 2) };
        header.extend(text(&gguf_tensor_name(name)).into_iter().chain(u32::try_from(shape.len())?.to_le_bytes()));
        header.extend(shape.iter().rev().flat_map(|size| long(*size)).chain(kind.to_le_bytes()).chain(long(offset)));
        offset += width * shape.iter().product::<usize>();
    }
    header.resize(header.len().next_multiple_of(GGUF_ALIGNMENT), 0);
    let mut out = BufWriter::new(File::create(path)?);
    out.write_all(&header)?;
    for (index, (_, shape)) in tensors.iter().enumerate() {
        match shape[..] {
            [len] => out.write_all(&1f32.to_le_bytes().repeat(len))?,
            _ => values(index, shape, |bytes| out.write_all(bytes))?,
        }
    }
    Ok(out.into_inner()?.sync_all()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_engine::{Checkpoint, Device};

    #[test]
    fn the_shapes_have_the_parameters_of_qwen3() {
        let shapes = [Shape::Qwen600M, Shape::Qwen1700M, Shape::Qwen4B, Shape::Qwen8B];
        let want = [596_049_920, 1_720_574_976, 4_022_468_096, 8_190_735_360];
        assert_eq!(shapes.map(|shape| shape.config().parameter_count()), want);
    }

    #[test]
    fn the_folder_and_the_gguf_have_the_same_weights() {
        let (dir, config) = (tempfile::tempdir().unwrap(), Shape::Tiny.config());
        let (folder, gguf) = (dir.path().join("model"), dir.path().join("model.gguf"));
        write_folder(&config, &folder).unwrap();
        write_gguf(&config, &gguf).unwrap();
        let [ours, theirs] = [folder, gguf].map(|path| Checkpoint::load(&path, &Device::Cpu).unwrap());
        assert_eq!(ours.config, config);
        assert!(ours.weights.to_safetensors().unwrap() == theirs.weights.to_safetensors().unwrap());
    }
}
