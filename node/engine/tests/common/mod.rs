//! Helpers for the tests of several files.

use starling_engine::{Device, DeviceChoice};

/// The device for tests of models, generation and training: a GPU if one is present and the feature `cuda` is on, else
/// the processor.
pub(crate) fn device() -> Device {
    DeviceChoice::Auto.open().unwrap().tensors().clone()
}

/// The file that a trainer of weights from memory publishes.
pub(crate) fn published_file(trainer: &starling_engine::Trainer) -> Vec<u8> {
    let mut files = std::collections::BTreeMap::new();
    trainer.write_weights(&mut files).unwrap();
    files.remove("model.safetensors").unwrap()
}
