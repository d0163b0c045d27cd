//! The error of opening a device.

use starling_compute::{GpuError, TrainError};

/// A device is missing or does not answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeviceError {
    /// The text names no device. The caller's fault.
    #[error("expected auto, cpu, cuda, vulkan, cuda:NUMBER or vulkan:NUMBER, got `{got}`")]
    Unknown { got: String },
    /// This build has no CUDA, and a CUDA device was asked for.
    #[error("this program was built without CUDA; `cargo build --release --features cuda` builds it with")]
    NoCuda,
    /// The machine does not have this device.
    #[error("{kind} device {ordinal}: expected one below {count}, the number of devices that the drivers find{}", if (*kind, *count) == ("Vulkan", 0) { format!(": {}", crate::device::no_gpu()) } else { String::new() })]
    Absent {
        /// `CUDA` or `Vulkan`.
        kind: &'static str,
        ordinal: usize,
        count: usize,
    },
    /// A GPU does not open, or computes wrongly.
    #[error("the GPU is not used: {0}")]
    Gpu(#[from] GpuError),
    /// The driver does not describe the device.
    #[error("the CUDA driver does not respond: {what}")]
    Driver { what: String },
    /// Threads could not be started.
    #[error("worker threads could not be started: {what}")]
    Threads { what: String },
    /// A tensor operation failed on the device.
    #[error("tensor operation failed")]
    Tensor(#[from] candle_core::Error),
}

impl From<DeviceError> for TrainError {
    fn from(cause: DeviceError) -> Self {
        Self::Device(Box::new(cause))
    }
}
