//! Small models in memory, for this crate's tests.

use std::collections::BTreeMap;
use std::path::Path;

use candle_core::{Device, Tensor};
use rand::{RngExt as _, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::tensor_files::{Dtype, INDEX_FILE, PYTORCH_METADATA, SINGLE_FILE, SafetensorsWriter, TensorSpec};
use crate::{CheckpointError, Import, LlamaConfig};

/// Tensors in the order of [`LlamaConfig::tensor_shapes`].
#[derive(Clone, Debug)]
pub(crate) struct Weights(pub(crate) Vec<(String, Tensor)>);

impl Weights {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Tensor)> {
        self.0.iter().map(|(name, tensor)| (name.as_str(), tensor))
    }

    pub(crate) fn to_safetensors(&self) -> Vec<u8> {
        sharded(self, Dtype::F32, 1).remove(SINGLE_FILE).unwrap()
    }
}

#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) config: LlamaConfig,
    pub(crate) weights: Weights,
    pub(crate) files: BTreeMap<String, Vec<u8>>,
}

pub(crate) fn load(path: &Path) -> Result<Loaded, CheckpointError> {
    let import = Import::inspect(path)?;
    let weights = Weights(import.tensors(&Device::Cpu)?);
    Ok(Loaded { config: import.config()?.clone(), weights, files: import.into_companions() })
}

pub(crate) fn varied_weights(config: &LlamaConfig, seed: u64) -> Weights {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let random = |(name, shape): (String, Vec<usize>)| {
        let values: Vec<f32> = (0..shape.iter().product::<usize>()).map(|_| rng.random_range(-0.1..0.1)).collect();
        (name, Tensor::from_vec(values, shape, &Device::Cpu).unwrap())
    };
    Weights(config.tensor_shapes().into_iter().map(random).collect())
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
