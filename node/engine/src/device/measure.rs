//! Speeds that a device reaches.

use parking_lot::Mutex;
use std::hint::black_box;
use std::time::Instant;

use candle_core::{Device, Tensor};
use starling_protocol::job::WeightDtype;

use super::{ComputeDevice, Probe};
use crate::error::DeviceError;
use crate::gpu::rates;
use crate::kernels::Arithmetic;
use crate::kernels::matmul::{Lhs, Packed};
use crate::par;

/// Rows, reduction and columns of the processor's product: 134 million operations, and 3 MiB of operands a thread.
const PRODUCT: (usize, usize, usize) = (256, 512, 512);
/// Products of each thread, and runs of which the fastest counts, since other processes only ever slow one down.
const PRODUCTS: usize = 4;
const TRIES: usize = 3;
/// Rows and columns of other devices' product: some milliseconds on a fast one.
const DEVICE_PRODUCT: usize = 4096;
/// Bytes that are read to measure memory: more than caches hold, and at most a sixteenth of all memory.
const READ_BYTES: u64 = 256 << 20;

/// Measures the speeds in `probe.record` with `threads` threads, which takes some tenths of a second.
///
/// # Errors
/// `Threads` when they do not start, `Tensor` or `Gpu` when the device does not compute.
pub fn measure(device: &ComputeDevice, threads: usize, probe: &mut Probe) -> Result<(), DeviceError> {
    let bytes = READ_BYTES.min(probe.record.memory_bytes / 16);
    let pool = par::pool(threads, 0, "starling-probe").map_err(|e| DeviceError::Threads { what: e.to_string() })?;
    let (read, product) =
        pool.install(|| Ok::<_, DeviceError>((bytes_per_s(device, bytes)?, flops_per_s(device, WeightDtype::F32)?)))?;
    probe.record.bandwidth_bytes_per_s = Some(whole(read));
    probe.record.flops_per_s = Some(whole(product));
    Ok(())
}

/// Floating-point operations a second of a large product in a job with this `dtype`: on the processor with every thread of the caller's pool.
///
/// # Errors
/// When the device does not compute.
pub(crate) fn flops_per_s(device: &ComputeDevice, dtype: WeightDtype) -> Result<f64, DeviceError> {
    if let Some(gpu) = device.gpu() {
        return Ok(gpu.flops_per_s);
    }
    let device = device.tensors();
    if device.is_cpu() {
        Ok(cpu_flops_per_s(Arithmetic::of(dtype)))
    } else {
        Ok(composed_flops_per_s(device, DEVICE_PRODUCT)?)
    }
}

/// Bytes a second that the device reads of `bytes` of its memory.
fn bytes_per_s(device: &ComputeDevice, bytes: u64) -> Result<f64, DeviceError> {
    if let Some(gpu) = device.gpu() {
        return Ok(rates::bytes_per_s(&gpu.vulkan.for_another(), bytes)?);
    }
    let device = device.tensors();
    let words = usize::try_from(bytes / 8).unwrap_or(usize::MAX);
    if device.is_cpu() { Ok(cpu_bytes_per_s(words)) } else { Ok(composed_bytes_per_s(device, words * 2)?) }
}

fn cpu_flops_per_s(arithmetic: Arithmetic) -> f64 {
    let (rows, inner, columns) = PRODUCT;
    let threads = par::workers();
    let mut weight = Packed::default();
    weight.repack_rows(arithmetic, &vec![0.5; inner * columns], inner, columns);
    let left = vec![0.25f32; rows * inner];
    let outputs: Vec<Mutex<Vec<f32>>> = (0..threads).map(|_| Mutex::new(vec![0.0; rows * columns])).collect();
    let seconds = best_of(TRIES, || {
        par::for_each(threads, |t| {
            let mut out = outputs[t].lock();
            par::serial(|| (0..PRODUCTS).for_each(|_| weight.mul(Lhs::rows(&left, inner), &mut out, false)));
        });
        Ok::<_, DeviceError>(())
    });
    to_f64(2 * rows * inner * columns * PRODUCTS * threads) / seconds.unwrap_or(f64::INFINITY)
}

fn cpu_bytes_per_s(words: usize) -> f64 {
    let memory = vec![1u64; words];
    let part = words.div_ceil(par::workers()).max(1);
    let seconds = best_of(TRIES, || {
        par::for_each(words.div_ceil(part), |t| {
            let mine = &memory[t * part..words.min((t + 1) * part)];
            black_box(mine.iter().fold(0u64, |sum, w| sum.wrapping_add(*w)));
        });
        Ok::<_, DeviceError>(())
    });
    to_f64(words * 8) / seconds.unwrap_or(f64::INFINITY)
}

fn composed_flops_per_s(device: &Device, size: usize) -> candle_core::Result<f64> {
    let a = Tensor::full(0.5f32, (size, size), device)?;
    let seconds = best_of(TRIES, || {
        black_box(a.matmul(&a)?);
        device.synchronize()
    })?;
    Ok(to_f64(2 * size * size * size) / seconds)
}

/// Measures a copy, which reads as much as it writes.
fn composed_bytes_per_s(device: &Device, floats: usize) -> candle_core::Result<f64> {
    let a = Tensor::full(0.5f32, floats, device)?;
    let seconds = best_of(TRIES, || {
        black_box(a.copy()?);
        device.synchronize()
    })?;
    Ok(to_f64(2 * 4 * floats) / seconds)
}

/// Seconds of the fastest of `tries` runs, after one that warms up.
pub(crate) fn best_of<E>(tries: usize, mut run: impl FnMut() -> Result<(), E>) -> Result<f64, E> {
    run()?;
    let mut best = f64::INFINITY;
    for _ in 0..tries {
        let start = Instant::now();
        run()?;
        best = best.min(start.elapsed().as_secs_f64());
    }
    Ok(best.max(1e-9))
}

#[expect(clippy::cast_precision_loss, reason = "counts are below 2^53")]
pub(crate) fn to_f64(n: usize) -> f64 {
    n as f64
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rates are positive and far below 2^64")]
fn whole(rate: f64) -> u64 {
    rate as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The code for other devices runs here on the processor.
    #[test]
    fn other_devices_are_measured_by_candle() {
        assert!(composed_flops_per_s(&Device::Cpu, 64).unwrap() > 1e6);
        assert!(composed_bytes_per_s(&Device::Cpu, 1 << 16).unwrap() > 1e6);
    }
}
