//! Shared helpers of the crate's own tests.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use candle_core::{Device, Tensor};

use crate::config::{Architecture, Llama3Scaling, LlamaConfig};
use crate::device::{ComputeDevice, DeviceChoice};
use crate::error::DeviceError;
use crate::tensor_files::{Dtype, INDEX_FILE, PYTORCH_METADATA, SINGLE_FILE, SafetensorsWriter, TensorSpec};
use crate::weights::Weights;

/// A model small enough for finite differences.
pub(crate) fn tiny_config() -> LlamaConfig {
    LlamaConfig {
        architecture: Architecture::Llama,
        vocab_size: 64,
        hidden_size: 32,
        intermediate_size: 48,
        num_hidden_layers: 2,
        num_attention_heads: 4,
        num_key_value_heads: 2,
        head_dim: 8,
        rms_norm_eps: 1e-5,
        rope_theta: 10_000.0,
        rope_scaling: None,
        max_position_embeddings: 128,
        tie_word_embeddings: true,
        bos_token_id: Some(1),
        eos_token_ids: vec![2],
    }
}

/// The device for tests of candle's operators: a GPU if one is present and the feature `cuda` is on, else the
/// processor.
pub(crate) fn device() -> Device {
    DeviceChoice::Auto.open().unwrap().tensors().clone()
}

/// The processor, and this machine's first Vulkan device, which is a software one in CI.
pub(crate) fn devices() -> Vec<ComputeDevice> {
    static GPU: OnceLock<Option<ComputeDevice>> = OnceLock::new();
    let gpu = GPU.get_or_init(|| match DeviceChoice::Vulkan(0).open() {
        Ok(gpu) => Some(gpu),
        Err(DeviceError::Absent { .. }) => {
            starling_fixtures::skip("no Vulkan device: scripts/vulkan.sh brings one");
            None
        }
        Err(e) => panic!("{e}"),
    });
    std::iter::once(Device::Cpu.into()).chain(gpu.clone()).collect()
}

/// The tensors on [`device`].
pub(crate) fn moved(tensors: &[Tensor]) -> Vec<Tensor> {
    let device = device();
    tensors.iter().map(|t| t.to_device(&device).unwrap()).collect()
}

/// A fresh folder for one test.
pub(crate) fn scratch_dir(name: &str) -> std::path::PathBuf {
    let dir = std::env::temp_dir().join(format!("starling-engine-{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

/// [`tiny_config`] in every architecture, with and without tied embeddings; one with scaled rotary positions.
pub(crate) fn tiny_configs() -> Vec<LlamaConfig> {
    let mut out = Vec::new();
    for architecture in Architecture::ALL {
        for tie_word_embeddings in [true, false] {
            out.push(LlamaConfig { architecture, tie_word_embeddings, ..tiny_config() });
        }
    }
    let rope_scaling = Some(Llama3Scaling {
        factor: 8.0,
        low_freq_factor: 1.0,
        high_freq_factor: 4.0,
        original_max_position_embeddings: 32,
    });
    out.push(LlamaConfig { rope_scaling, ..tiny_config() });
    out
}

/// Random weights, norms and biases included: at ones and zeros their mistakes would not show.
pub(crate) fn varied_weights(cfg: &LlamaConfig, seed: u64) -> Weights {
    let random = Weights::random(cfg, &Device::Cpu, seed).unwrap();
    let vary = |(t, (name, tensor)): (usize, (&str, &Tensor))| {
        let dims = tensor.dims();
        if dims.len() > 1 {
            return (name.to_owned(), tensor.clone());
        }
        let base = if name.ends_with(".bias") { 0.0 } else { 1.0 };
        let phase = f32::from(u8::try_from(t % 200).unwrap());
        let wave = (0u16..).take(dims[0]).map(|i| base + 0.3 * (f32::from(i) * 0.7 + phase).sin());
        (name.to_owned(), Tensor::from_vec(wave.collect(), dims, &Device::Cpu).unwrap())
    };
    Weights::from_ordered(random.iter().enumerate().map(vary).collect())
}

/// The files of `weights` in `dtype`, as `transformers` saves them: one file, or `parts` shards with an index.
pub(crate) fn sharded(weights: &Weights, dtype: Dtype, parts: usize) -> BTreeMap<String, Vec<u8>> {
    let tensors: Vec<_> = weights.iter().collect();
    let (mut files, mut places) = (BTreeMap::new(), serde_json::Map::new());
    for (n, part) in tensors.chunks(tensors.len().div_ceil(parts)).enumerate() {
        let file =
            if parts == 1 { SINGLE_FILE.into() } else { format!("model-{:05}-of-{parts:05}.safetensors", n + 1) };
        places.extend(part.iter().map(|(name, _)| ((*name).to_owned(), file.clone().into())));
        let specs =
            part.iter().map(|(name, t)| TensorSpec { name: (*name).to_owned(), dtype, shape: t.dims().to_vec() });
        let writer = SafetensorsWriter::new(specs, PYTORCH_METADATA);
        writer.write(&mut files, &file, |i, out| out.write_f32(&part[i].1.flatten_all()?.to_vec1()?)).unwrap();
    }
    if parts > 1 {
        files.insert(INDEX_FILE.into(), serde_json::json!({ "weight_map": places }).to_string().into_bytes());
    }
    files
}

/// The file that a trainer of weights from memory publishes.
pub(crate) fn published(trainer: &crate::Trainer) -> Vec<u8> {
    let mut files = BTreeMap::new();
    trainer.write_weights(&mut files).unwrap();
    files.remove("model.safetensors").unwrap()
}
