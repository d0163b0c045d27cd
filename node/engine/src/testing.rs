//! Shared helpers of the crate's own tests.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use candle_core::{Device, Tensor};
use starling_checkpoint::LlamaConfig;

use crate::device::{ComputeDevice, DeviceChoice};
use crate::error::DeviceError;
use crate::weights::Weights;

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

/// The file that a trainer of weights from memory publishes.
pub(crate) fn published(trainer: &crate::Trainer) -> Vec<u8> {
    let mut files = BTreeMap::new();
    trainer.write_weights(&mut files).unwrap();
    files.remove("model.safetensors").unwrap()
}
