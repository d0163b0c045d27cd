//! The weights in a node's files, parsed once, so that its engines and trainers share one copy in the device's memory.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use starling_checkpoint::{CheckpointError, LlamaConfig};
use starling_compute::{ComputeError, ModelWeights, WeightFiles};
use starling_protocol::Hash;

use crate::weights::{WeakBase, Weights};

/// The bases that an engine or a trainer holds. It keeps none of them alive, and clones share it.
#[derive(Clone, Debug, Default)]
pub struct SharedBases(Arc<Mutex<Vec<ParsedBase>>>);

#[derive(Debug)]
struct ParsedBase {
    /// Compared by address: files that were repaired and mapped again have the same manifest.
    files: Weak<WeightFiles>,
    files_hash: Hash,
    config_hash: Hash,
    config: LlamaConfig,
    weights: WeakBase,
}

impl SharedBases {
    pub(super) fn base(
        &self,
        config_json: &[u8],
        files: &Arc<WeightFiles>,
    ) -> Result<(LlamaConfig, Weights), CheckpointError> {
        let (mut parsed, config_hash) = (self.0.lock(), Hash::of(config_json));
        parsed.retain(|base| base.weights.upgrade().is_some());
        // Between jobs, a base may get other adapters and keep its files.
        let is_same = |base: &ParsedBase| {
            base.files.as_ptr() == Arc::as_ptr(files)
                || files.adapters.is_some() && base.files_hash == files.files_hash && base.weights.is_intact()
        };
        let known = parsed.iter().find(|base| is_same(base) && base.config_hash == config_hash);
        if let Some(shared) = known.and_then(|base| Some((base.config.clone(), base.weights.upgrade()?))) {
            return Ok(shared);
        }
        let config = LlamaConfig::of_files(config_json, &files.files)?;
        let weights = Weights::from_files(&config, &files.files)?;
        parsed.push(ParsedBase {
            files: Arc::downgrade(files),
            files_hash: files.files_hash,
            config_hash,
            config: config.clone(),
            weights: weights.downgrade(),
        });
        Ok((config, weights))
    }

    /// The weights of a version: its base, with its adapters.
    pub(super) fn version(
        &self,
        config_json: &[u8],
        weights: &ModelWeights,
    ) -> Result<(LlamaConfig, Weights), ComputeError> {
        let (config, base) = self.base(config_json, &weights.base).map_err(ComputeError::checkpoint("weights"))?;
        let Some(adapters) = &weights.adapters else { return Ok((config, base)) };
        let adapted = base.with_adapters(&config, adapters).map_err(ComputeError::train("adapters"))?;
        Ok((config, adapted))
    }
}

#[cfg(test)]
mod tests {
    use starling_checkpoint::examples::tiny_config;
    use starling_checkpoint::tensor_files::{SINGLE_FILE, named_files};
    use starling_protocol::manifest::Manifest;

    use super::*;

    #[test]
    fn a_base_is_shared_while_it_is_held_and_then_releases_its_files() {
        let (bases, config) = (SharedBases::default(), tiny_config().to_json());
        let file = crate::testing::varied_weights(&tiny_config(), 1).to_safetensors().unwrap();
        let files = WeightFiles::new(Manifest::of(&file), named_files([(SINGLE_FILE.into(), file)]));
        let held = [(); 2].map(|()| bases.base(config.as_bytes(), &files).unwrap());
        assert_eq!(bases.0.lock().len(), 1);
        drop(held);
        assert_eq!(Arc::strong_count(&files.files[SINGLE_FILE]), 1);
    }
}
