//! CUDA devices through candle.

use candle_core::Device;
use candle_core::cuda_backend::cudarc::driver::{CudaContext, DriverError};
use starling_protocol::record::DeviceRecord;

use super::Probe;
use crate::error::DeviceError;

/// Machines without a driver have no device.
pub(super) fn count() -> usize {
    CudaContext::device_count().ok().and_then(|n| usize::try_from(n).ok()).unwrap_or(0)
}

pub(super) fn open(ordinal: usize) -> Result<Device, DeviceError> {
    // candle panics on some device numbers that the driver does not know.
    let count = count();
    if ordinal >= count {
        return Err(DeviceError::Absent { kind: "CUDA", ordinal, count });
    }
    Ok(Device::new_cuda(ordinal)?)
}

pub(super) fn probe(device: &Device) -> Result<Probe, DeviceError> {
    let stream = device.as_cuda_device()?.cuda_stream();
    let reported = |e: DriverError| DeviceError::Driver { what: e.to_string() };
    let context = stream.context();
    let (major, minor) = context.compute_capability().map_err(reported)?;
    let version = |n| u16::try_from(n).unwrap_or_default();
    let (free, total) = context.mem_get_info().map_err(reported)?;
    let record = DeviceRecord {
        name: format!("cuda:{} {}", context.ordinal(), context.name().map_err(reported)?),
        memory_bytes: total as u64,
        compute_capability: Some((version(major), version(minor))),
        ..DeviceRecord::default()
    };
    Ok(Probe { record, memory_free_bytes: free as u64 })
}
