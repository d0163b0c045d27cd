//! Weights in bf16 over f32 master weights: the model computes with the published weights, and the optimizer updates
//! the master weights.
//!
//! Micikevicius et al., arXiv:1710.03740, section 3.1, with bf16 in place of f16. An update smaller than half a step of
//! bf16 is not lost: the master weight moves, and sooner or later the published one.

use candle_core::{DType, Result, Tensor};
use starling_checkpoint::bf16::{master_weight, round_to_bf16 as rounded};
use starling_protocol::job::WeightDtype;

use crate::par;
use crate::tensors::with_f32;

/// The parameters that the model computes with: `params` rounded to `dtype`, as f32. Runs in the caller's pool.
pub(super) fn published(params: Vec<Tensor>, dtype: WeightDtype) -> Result<Vec<Tensor>> {
    if dtype == WeightDtype::F32 {
        return Ok(params);
    }
    params.iter().map(round).collect()
}

/// [`published`] by candle's operators; the gradient passes through as if nothing had been rounded.
pub(super) fn published_composed(params: Vec<Tensor>, dtype: WeightDtype) -> Result<Vec<Tensor>> {
    if dtype == WeightDtype::F32 {
        return Ok(params);
    }
    // The difference of neighbouring numbers is exact, and so is the sum.
    params.iter().map(|p| p.add(&round(&p.detach())?.sub(&p.detach())?.detach())).collect()
}

fn round(t: &Tensor) -> Result<Tensor> {
    const PIECE: usize = 1 << 16;
    if !t.device().is_cpu() {
        return t.to_dtype(DType::BF16)?.to_dtype(DType::F32);
    }
    let mut out = vec![0f32; t.elem_count()];
    with_f32(t, "weights", |w| {
        par::chunks_mut(&mut out, PIECE, |i, out| {
            out.iter_mut().zip(&w[i * PIECE..]).for_each(|(o, v)| *o = rounded(*v));
        });
        Ok(())
    })?;
    Tensor::from_vec(out, t.dims(), t.device())
}

/// [`master_weight`] of all `weights`.
pub(super) fn masters(weights: &Tensor, remembered: &Tensor) -> Result<Tensor> {
    let device = weights.device();
    let cpu = &candle_core::Device::Cpu;
    let values = with_f32(&weights.to_device(cpu)?, "weights", |w| {
        with_f32(&remembered.to_device(cpu)?, "master weights", |m| {
            Ok(w.iter().zip(m).map(|(w, m)| master_weight(*w, *m)).collect::<Vec<_>>())
        })
    })?;
    Tensor::from_vec(values, weights.dims(), cpu)?.to_device(device)
}
