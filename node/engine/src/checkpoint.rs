//! A small model as a whole in memory, for tests and benchmarks. Nodes stream theirs: see [`Import`].

use std::collections::BTreeMap;
use std::path::Path;

use candle_core::{DType, Device};
use starling_checkpoint::folder::{self, write};
use starling_checkpoint::{CheckpointError, Import, LlamaConfig};

use crate::weights::Weights;

/// Element type of saved weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SaveDtype {
    /// Every value as it is.
    #[default]
    F32,
    /// Half the size, rounded to nearest even.
    Bf16,
}

/// A model in memory, with the files of its folder.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// From `config.json`, or a GGUF's metadata.
    pub config: LlamaConfig,
    /// From `model.safetensors`, or the shards of `model.safetensors.index.json`, or a GGUF's tensors.
    pub weights: Weights,
    /// Tokenizer, chat template, licence and the like, by file name. A GGUF's tokenizer becomes `tokenizer.json` and
    /// `tokenizer_config.json`.
    pub files: BTreeMap<String, Vec<u8>>,
}

impl Checkpoint {
    /// Reads a Hugging Face folder, or a GGUF file whose blocks are dequantized to f32.
    ///
    /// # Errors
    /// Those of [`Import::inspect`] and [`Import::write`].
    pub fn load(path: &Path, device: &Device) -> Result<Self, CheckpointError> {
        let import = Import::inspect(path)?;
        let (config, weights) = (import.config()?.clone(), Weights::from_ordered(import.tensors(device)?));
        Ok(Self { config, weights, files: import.into_companions() })
    }

    /// Writes a folder that `transformers` loads: `config.json`, `model.safetensors`, and `files`.
    ///
    /// After a crash each file is the old or the new one, and `config.json` comes last.
    ///
    /// # Errors
    /// `Io` with the path; `Field` if `files` holds a name with a path separator.
    pub fn save(&self, dir: &Path, dtype: SaveDtype) -> Result<(), CheckpointError> {
        let (kind, label) = match dtype {
            SaveDtype::F32 => (DType::F32, "float32"),
            SaveDtype::Bf16 => (DType::BF16, "bfloat16"),
        };
        for (name, bytes) in &self.files {
            folder::plain_name("files", name)?;
            write(&dir.join(name), bytes)?;
        }
        write(&dir.join("model.safetensors"), &self.weights.serialize(kind)?)?;
        let config =
            self.config.to_json().replace("\"torch_dtype\": \"float32\"", &format!("\"torch_dtype\": \"{label}\""));
        write(&dir.join("config.json"), config.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::score::sequence_logprobs;
    use crate::testing::varied_weights;
    use candle_core::Tensor;
    use safetensors::SafeTensors;
    use starling_checkpoint::examples::{tiny_config, tiny_configs};
    use starling_fixtures::scratch_dir;

    #[test]
    fn a_saved_folder_loads_back_with_its_companions() {
        let dir = scratch_dir("checkpoint");
        let config = tiny_config();
        let weights = Weights::random(&config, &Device::Cpu, 3).unwrap();
        let files = BTreeMap::from([("tokenizer.json".to_owned(), b"{}".to_vec())]);
        let saved = Checkpoint { config, weights, files };
        saved.save(&dir, SaveDtype::F32).unwrap();
        let loaded = Checkpoint::load(&dir, &Device::Cpu).unwrap();
        assert_eq!(loaded.config, saved.config);
        assert_eq!(loaded.files, saved.files);
        assert_eq!(loaded.weights.to_safetensors().unwrap(), saved.weights.to_safetensors().unwrap());
        saved.save(&dir, SaveDtype::Bf16).unwrap();
        assert!(Checkpoint::load(&dir, &Device::Cpu).is_ok());
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn shards_are_put_together_and_broken_ones_are_named() {
        let dir = scratch_dir("shards");
        for config in tiny_configs() {
            let weights = varied_weights(&config, 3);
            let saved = Checkpoint { config, weights, files: BTreeMap::new() };
            saved.save(&dir, SaveDtype::F32).unwrap();
            let whole = std::fs::read(dir.join("model.safetensors")).unwrap();
            let all = SafeTensors::deserialize(&whole).unwrap();
            let mut map = serde_json::Map::new();
            for (n, part) in all.names().chunks(5).enumerate() {
                let file = format!("part-{n}.safetensors");
                let views = part.iter().map(|name| (*name, all.tensor(name).unwrap()));
                std::fs::write(dir.join(&file), safetensors::serialize(views, None).unwrap()).unwrap();
                map.extend(part.iter().map(|name| ((*name).to_owned(), file.clone().into())));
            }
            std::fs::remove_file(dir.join("model.safetensors")).unwrap();
            let index = dir.join("model.safetensors.index.json");
            std::fs::write(&index, serde_json::json!({ "metadata": {}, "weight_map": map }).to_string()).unwrap();
            let loaded = Checkpoint::load(&dir, &Device::Cpu).unwrap();
            assert_eq!(loaded.weights.to_safetensors().unwrap(), saved.weights.to_safetensors().unwrap());
            std::fs::remove_file(&index).unwrap();
        }
        std::fs::write(dir.join("model.safetensors"), &std::fs::read(dir.join("part-1.safetensors")).unwrap()[..300])
            .unwrap();
        let e = Checkpoint::load(&dir, &Device::Cpu).unwrap_err().to_string();
        assert!(e.contains("model.safetensors") && e.contains("not a valid safetensors file"), "{e}");
        std::fs::remove_dir_all(&dir).unwrap();
    }

    /// Writes the weights of a tied model with an `lm_head.weight` beside them, or in the place of the embeddings.
    fn save_with_output(dir: &Path, output: &Tensor, embeddings: bool) {
        let (config, weights) = (tiny_config(), varied_weights(&tiny_config(), 3));
        assert!(config.tie_word_embeddings);
        let kept = weights.iter().filter(|(name, _)| embeddings || !name.contains("embed_tokens"));
        let mut tensors: Vec<_> = kept.map(|(name, t)| (name.to_owned(), t.clone())).collect();
        tensors.push(("lm_head.weight".to_owned(), output.clone()));
        let weights = Weights::from_ordered(tensors);
        Checkpoint { config, weights, files: BTreeMap::new() }.save(dir, SaveDtype::F32).unwrap();
    }

    /// transformers 5 and unsloth write both matrices after a fine-tune of a tied model whose file had both.
    #[test]
    fn an_output_layer_of_its_own_is_kept_whatever_the_configuration_says() {
        let dir = scratch_dir("untied");
        let embeddings = varied_weights(&tiny_config(), 3).iter().next().unwrap().1.clone();
        let output = (&embeddings * 1.5).unwrap();
        save_with_output(&dir, &output, true);
        let loaded = Checkpoint::load(&dir, &Device::Cpu).unwrap();
        let values = |t: &Tensor| t.flatten_all().unwrap().to_vec1::<f32>().unwrap();
        let last = |c: &Checkpoint| c.weights.iter().last().map(|(name, t)| (name.to_owned(), values(t))).unwrap();
        assert!(!loaded.config.tie_word_embeddings);
        assert_eq!(last(&loaded), ("lm_head.weight".to_owned(), values(&output)));
        // The export has the layer too, and its configuration says so.
        loaded.save(&dir, SaveDtype::F32).unwrap();
        let again = Checkpoint::load(&dir, &Device::Cpu).unwrap();
        assert_eq!((again.config.tie_word_embeddings, last(&again)), (false, last(&loaded)));
        // The model answers by this layer, unlike the tied one.
        let score = |c: &Checkpoint| sequence_logprobs(&c.config, &c.weights, &Device::Cpu, &[1, 5, 9, 3]).unwrap();
        let tied =
            Checkpoint { config: tiny_config(), weights: varied_weights(&tiny_config(), 3), files: BTreeMap::new() };
        assert_ne!(score(&loaded), score(&tied));
        // Such a file is never read as a tied model's.
        let bytes = loaded.weights.to_safetensors().unwrap();
        let e = Weights::from_safetensors(&tiny_config(), &bytes, &Device::Cpu).unwrap_err();
        assert!(matches!(e, CheckpointError::UnexpectedTensor { ref name } if name == "lm_head.weight"), "{e}");
        // A copy of the embeddings is no layer of its own, and may be the only one in the file.
        for both in [true, false] {
            save_with_output(&dir, &embeddings, both);
            let loaded = Checkpoint::load(&dir, &Device::Cpu).unwrap();
            assert!(loaded.config.tie_word_embeddings);
            assert_eq!(loaded.weights.to_safetensors().unwrap(), tied.weights.to_safetensors().unwrap());
        }
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_nan_is_refused_with_its_tensor() {
        let dir = scratch_dir("nan");
        let config = tiny_config();
        let random = Weights::random(&config, &Device::Cpu, 3).unwrap();
        let broken = random.iter().map(|(n, t)| {
            let t = if n.contains("1.mlp.up_proj") { (t * f64::NAN).unwrap() } else { t.clone() };
            (n.to_owned(), t)
        });
        let weights = Weights::from_ordered(broken.collect());
        Checkpoint { config, weights, files: BTreeMap::new() }.save(&dir, SaveDtype::F32).unwrap();
        let e = Checkpoint::load(&dir, &Device::Cpu).unwrap_err();
        std::fs::remove_dir_all(&dir).unwrap();
        let want = "model.layers.1.mlp.up_proj.weight";
        assert!(matches!(e, CheckpointError::NonFinite { ref name } if name == want), "{e}");
    }
}
