//! Access to the values of candle tensors on the host.

use std::cell::RefCell;
use std::ops::Range;

use candle_core::{CpuStorage, InplaceOp1, Layout, Result, Storage, Tensor};

/// Calls `f` with a CPU tensor's f32 values, without a copy if they are contiguous.
pub(crate) fn with_f32<R>(t: &Tensor, what: &str, f: impl FnOnce(&[f32]) -> Result<R>) -> Result<R> {
    let t = t.contiguous()?;
    let (storage, layout) = t.storage_and_layout();
    let Storage::Cpu(CpuStorage::F32(data)) = &*storage else {
        candle_core::bail!("{what}: expected f32 values on the CPU");
    };
    match layout.contiguous_offsets() {
        Some((from, to)) => f(&data[from..to]),
        None => candle_core::bail!("{what}: expected contiguous values, got strides {:?}", layout.stride()),
    }
}

/// Lets `f` change the values of a contiguous f32 tensor on the CPU. All its clones and views change with it.
pub(crate) fn with_f32_mut(t: &Tensor, mut f: impl FnMut(&mut [f32]) -> Result<()>) -> Result<()> {
    change(t, |data, own| f(&mut data[own]))
}

/// The memory of a CPU tensor that has no clones or views.
pub(crate) fn into_f32(t: Tensor) -> Result<Vec<f32>> {
    let mut taken = Vec::new();
    change(&t, |data, _| {
        taken = std::mem::take(data);
        Ok(())
    })?;
    Ok(taken)
}

/// Calls `f` with the storage of a contiguous f32 tensor on the CPU, and the tensor's part of it.
fn change(t: &Tensor, f: impl FnMut(&mut Vec<f32>, Range<usize>) -> Result<()>) -> Result<()> {
    struct Change<F>(RefCell<F>);
    impl<F: FnMut(&mut Vec<f32>, Range<usize>) -> Result<()>> InplaceOp1 for Change<F> {
        fn name(&self) -> &'static str {
            "change"
        }

        fn cpu_fwd(&self, storage: &mut CpuStorage, layout: &Layout) -> Result<()> {
            match (storage, layout.contiguous_offsets()) {
                (CpuStorage::F32(data), Some((from, to))) => self.0.borrow_mut()(data, from..to),
                _ => candle_core::bail!("change in place: expected contiguous f32 values"),
            }
        }
    }
    t.inplace_op1(&Change(RefCell::new(f)))
}

/// A copy of a tensor's values, from whatever device.
pub(crate) fn to_host(t: &Tensor, what: &str) -> Result<Vec<f32>> {
    with_f32(&t.to_device(&candle_core::Device::Cpu)?, what, |x| Ok(x.to_vec()))
}
