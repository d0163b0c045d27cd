//! The device and the precision that PyTorch computes with where there is no vLLM. `worker/devices.py` chooses both.

use super::sources::Sources;
use super::{PATIENCE, dtype_name, numeric_class};
use crate::{Devices, Placement, Python};
use serde::Deserialize;
use starling_compute::memory::Bytes;
use starling_protocol::job::WeightDtype;
use std::fmt;

#[derive(Clone, Debug, Deserialize)]
pub struct TorchDevice {
    /// PyTorch's, without the patch number.
    pub version: String,
    /// Such as `cpu`, `cuda`, `rocm`, `mps` or `xpu`.
    pub kind: String,
    /// It has given the CPU's results for a tiny model.
    pub gpu: Option<TorchGpu>,
    pub dtype: WeightDtype,
    dtype_reason: String,
    /// Why a GPU stays unused.
    pub warning: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct TorchGpu {
    /// As in [`Devices::Named`].
    pub device: String,
    pub name: String,
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// Whether its memory is the machine's main memory.
    pub shares_memory: bool,
}

impl TorchDevice {
    /// `device` is PyTorch's name of one, or `auto`. A GPU that fails or crashes leaves the CPU. Blocks for seconds.
    ///
    /// # Errors
    /// The last lines of a Python that cannot even use the CPU.
    pub fn choose(python: &Python, device: &str, dtype: Option<WeightDtype>, threads: usize) -> Result<Self, String> {
        let attempt = |device: &str| {
            let placement = Placement { devices: Devices::Named(device.into()), dtype: WeightDtype::F32, threads };
            let sources = Sources::write(python).map_err(|error| error.to_string())?;
            let (mut command, mut found) = (sources.command(python, &placement), None::<Self>);
            command.arg("--choose").args(dtype.map(dtype_name));
            crate::install::run(command, PATIENCE, |line| found = serde_json::from_str(line).ok().or(found.take()))?;
            found.ok_or_else(|| "it names no device".to_owned())
        };
        match attempt(device) {
            Err(why) if device != "cpu" => {
                let warning = Some(format!("PyTorch computes on the CPU, as the test of its GPU failed: {why}"));
                attempt("cpu").map(|cpu| Self { warning, ..cpu })
            }
            found => found,
        }
    }

    #[must_use]
    pub fn placement(&self, threads: usize) -> Placement {
        let devices = self.gpu.as_ref().map_or(Devices::Cpu(1), |gpu| Devices::Named(gpu.device.clone()));
        Placement { devices, dtype: self.dtype, threads }
    }

    /// The memory that the sampler and the trainer have together.
    #[must_use]
    pub fn free_bytes(&self, host_free_bytes: u64) -> u64 {
        match &self.gpu {
            Some(gpu) if gpu.shares_memory => gpu.free_bytes.min(host_free_bytes),
            Some(gpu) => gpu.free_bytes,
            None => host_free_bytes,
        }
    }

    pub(super) fn numeric_class(&self) -> String {
        numeric_class(&self.version, &self.kind, self.dtype)
    }
}

impl fmt::Display for TorchDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gpu = self.gpu.as_ref().map(|gpu| format!("{} ({}, {} free)", gpu.name, self.kind, Bytes(gpu.free_bytes)));
        let (device, dtype) = (gpu.as_deref().unwrap_or("the CPU"), dtype_name(self.dtype));
        write!(f, "PyTorch {} on {device} in {dtype} ({})", self.version, self.dtype_reason)
    }
}
