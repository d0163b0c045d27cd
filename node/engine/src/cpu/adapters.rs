//! The destination of weight gradients in the backward pass: the matrices themselves, or low-rank adapters.
//!
//! With `W' = W + s·B·A` and `y = x W'ᵀ`, the gradient `g` of `y` gives `dB = s·gᵀ(x Aᵀ)` and `dA = s·(g B)ᵀ x`:
//! products of the adapter's rank, where `dW = gᵀ x` would take a third of the whole step.

use candle_core::{Result, Tensor};

use super::forward::sized;
use crate::kernels::Arithmetic;
use crate::kernels::matmul::{Lhs, Packed};
use crate::train::lora::LoraLayout;
use crate::weights::Param;

/// Both factors of every adapter. Each is packed when its turn comes: packed beforehand, in whole panels, they would
/// take twice the memory of the adapters.
#[derive(Debug)]
pub(crate) struct AdapterFactors<'a> {
    layout: &'a LoraLayout,
    /// `A` and `B` of each module in turn.
    values: Vec<Param>,
}

impl<'a> AdapterFactors<'a> {
    pub(crate) fn new(layout: &'a LoraLayout, values: &[Tensor]) -> Result<Self> {
        Ok(Self { layout, values: values.iter().map(Param::of).collect::<Result<_>>()? })
    }
}

/// Buffers of adapter gradients, kept between products.
#[derive(Debug, Default)]
pub(crate) struct AdapterScratch {
    projected: Vec<f32>,
    returned: Vec<f32>,
    vector: Vec<f32>,
    pack: Packed,
}

/// Sums of the gradients that the backward pass finds for fused parameters.
#[derive(Debug)]
pub(crate) enum GradientSink<'a> {
    /// One buffer for each fused parameter.
    Full(&'a mut [Vec<f32>]),
    /// Two buffers for each module, `A` and `B`; gradients of frozen parameters are dropped.
    Adapters(&'a AdapterFactors<'a>, &'a mut [Vec<f32>]),
}

impl GradientSink<'_> {
    /// Adds the gradient of a matrix `[n, k]` that turned `x [tokens, k]` into rows with the gradient `g [tokens, n]`.
    pub(crate) fn matrix(
        &mut self,
        param: usize,
        (g, n): (&[f32], usize),
        (x, k): (&[f32], usize),
        (arithmetic, pack): (Arithmetic, &mut Packed),
        s: &mut AdapterScratch,
    ) {
        match self {
            Self::Full(grads) => {
                pack.repack_rows(arithmetic, x, x.len() / k, k);
                pack.mul(Lhs::transposed(g, n), &mut grads[param], true);
            }
            Self::Adapters(factors, grads) => factors.add(param, (g, n), (x, k), (arithmetic, pack), s, grads),
        }
    }

    /// The buffer that a vector's gradient is added to.
    pub(crate) fn vector<'s>(&'s mut self, param: usize, len: usize, s: &'s mut AdapterScratch) -> &'s mut [f32] {
        match self {
            Self::Full(grads) => &mut grads[param],
            Self::Adapters(..) => sized(&mut s.vector, len),
        }
    }

    /// The embeddings' or output layer's buffer, if they are trained.
    pub(crate) fn vocabulary(&mut self, param: usize) -> Option<&mut [f32]> {
        match self {
            Self::Full(grads) => Some(&mut grads[param]),
            Self::Adapters(..) => None,
        }
    }
}

impl AdapterFactors<'_> {
    fn add(
        &self,
        param: usize,
        (g, n): (&[f32], usize),
        (x, k): (&[f32], usize),
        (arithmetic, pack): (Arithmetic, &mut Packed),
        s: &mut AdapterScratch,
        grads: &mut [Vec<f32>],
    ) {
        let (modules, rank) = (self.layout.by_param[param].clone(), self.layout.rank());
        let tokens = x.len() / k;
        if modules.is_empty() || tokens == 0 {
            return;
        }
        // The modules of a fused matrix read the same `x`, so one product serves all their `A`.
        let (width, scale) = (modules.len() * rank, self.layout.scale());
        let mut down = vec![0f32; width * k];
        down.chunks_exact_mut(rank * k).zip(modules.clone()).for_each(|(down, i)| self.values[2 * i].read(0, down));
        s.pack.repack_weight(arithmetic, &down, width, k);
        let projected = sized(&mut s.projected, tokens * width);
        s.pack.mul(Lhs::rows(x, k), projected, false);
        pack.repack_rows(arithmetic, x, tokens, k);
        for (own, i) in modules.enumerate() {
            let (m, returned) = (&self.layout.modules[i], sized(&mut s.returned, tokens * rank));
            s.pack.repack_rows(arithmetic, &self.values[2 * i + 1].to_vec(), m.outputs, rank);
            s.pack.mul(Lhs { data: &g[m.row..], row_stride: n, k_stride: 1 }, returned, false);
            returned.iter_mut().for_each(|v| *v *= scale);
            pack.mul(Lhs::transposed(returned, rank), &mut grads[2 * i], true);
            for (to, from) in returned.chunks_exact_mut(rank).zip(projected.chunks_exact(width)) {
                to.iter_mut().zip(&from[own * rank..]).for_each(|(to, v)| *to = v * scale);
            }
            s.pack.repack_rows(arithmetic, returned, tokens, rank);
            debug_assert_eq!(grads[2 * i + 1].len(), m.outputs * rank, "B's gradient");
            s.pack.mul(Lhs { data: &g[m.row..], row_stride: 1, k_stride: n }, &mut grads[2 * i + 1], true);
        }
    }
}
