//! How fast a GPU copies and multiplies, which bounds all that it computes.

use super::Gpu;
use super::cases::Case;
use super::ops::Layout;
use crate::device::{best_of, to_f64};
use starling_compute::GpuError;

const TRIES: usize = 3;
/// Rows, reduction and columns of the product: 268 million operations.
const PRODUCT: usize = 512;
/// Time that a measured run takes at least, so that starting it does not count.
const SECONDS_MIN: f64 = 0.02;

/// Bytes a second of a copy, which reads as much as it writes.
pub(crate) fn bytes_per_s<G: Gpu>(gpu: &G, bytes: u64) -> Result<f64, GpuError> {
    let words = usize::try_from(bytes / 8).unwrap_or(usize::MAX).min(gpu.longest()).max(1);
    let (from, to) = (gpu.alloc(words)?, gpu.alloc(words)?);
    let seconds = per_run(|times| {
        (0..times).try_for_each(|_| gpu.copy(&from, &to))?;
        gpu.read(&to, 0..1).map(drop)
    })?;
    Ok(to_f64(2 * 4 * words) / seconds)
}

/// Floating-point operations a second of a product in f32.
pub(crate) fn flops_per_s<G: Gpu>(gpu: &G) -> Result<f64, GpuError> {
    let case =
        Case::Product { rows: PRODUCT, inner: PRODUCT, columns: PRODUCT, layout: Layout::F32, bias: false, add: false };
    Ok(to_f64(2 * PRODUCT.pow(3)) / seconds(gpu, &case)?)
}

/// Seconds that an operator takes.
pub(crate) fn seconds<G: Gpu>(gpu: &G, case: &Case) -> Result<f64, GpuError> {
    let memory = case.load(gpu)?;
    per_run(|times| case.repeat(gpu, &memory, times))
}

/// Seconds of one run of many, of which `run` does as many as it is told.
fn per_run(mut run: impl FnMut(usize) -> Result<(), GpuError>) -> Result<f64, GpuError> {
    let mut times = 1;
    loop {
        let seconds = best_of(TRIES, || run(times))?;
        if seconds >= SECONDS_MIN || times >= 1 << 12 {
            return Ok(seconds / to_f64(times));
        }
        times *= 4;
    }
}
