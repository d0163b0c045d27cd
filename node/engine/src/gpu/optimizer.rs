//! AdamW on a GPU: the trained weights, their gradients and moments stay in its memory, and are updated there.

use std::sync::Arc;

use candle_core::Tensor;
use starling_compute::GpuError;
use starling_compute::train::adamw::Scalars;

use super::Gpu;
use super::matrix::Matrix;
use super::model::GpuModel;
use super::ops::{Layout, Memory, Op, SQUARES_PER_SUM, Table};
use super::sink::Sink;
use crate::cpu::model::Holding;
use crate::train::gradients::Trained;
use crate::weights::Param;

/// Fused parameters in f32 with their gradients and AdamW's moments, all in one layout.
pub(crate) struct Optimizer<M> {
    /// The trained weights.
    pub(crate) model: Arc<GpuModel<M>>,
    pub(crate) sink: Sink<M>,
    /// First and second.
    moments: [Vec<Matrix<M>>; 2],
    /// Parts of the gradient's norm.
    squares: M,
}

impl<M: Memory> Optimizer<M> {
    /// Copies moments to the device, which has the weights `values` in f32 as `model`.
    pub(crate) fn new<G: Gpu<Memory = M>>(
        gpu: &G,
        model: Arc<GpuModel<M>>,
        values: &[Tensor],
        moments: [&[Tensor]; 2],
    ) -> Result<Self, GpuError> {
        let load = |tensors: &[Tensor]| {
            tensors.iter().map(|t| Matrix::load(gpu, &Param::of(t)?, Holding::F32)).collect::<Result<Vec<_>, _>>()
        };
        let [first, second] = moments;
        let mut optimizer = Self {
            model,
            sink: Sink::new(gpu, Trained::Full(values))?,
            moments: [load(first)?, load(second)?],
            squares: gpu.alloc(0)?,
        };
        optimizer.squares = gpu.alloc(optimizer.gradients().map(|g| g.words().div_ceil(SQUARES_PER_SUM)).sum())?;
        Ok(optimizer)
    }

    fn gradients(&self) -> impl Iterator<Item = Table<'_, M>> {
        tables(self.sink.full())
    }

    /// Sets the gradients to zero.
    pub(crate) fn clear<G: Gpu<Memory = M>>(&self, gpu: &G) -> Result<(), GpuError> {
        self.gradients().try_for_each(|g| gpu.clear(g.data))
    }

    /// Euclidean norm over all gradients; not finite if one of them is not.
    pub(crate) fn norm<G: Gpu<Memory = M>>(&self, gpu: &G) -> Result<f64, GpuError> {
        let (mut ops, mut at) = (Vec::new(), 0);
        for g in self.gradients() {
            let words = g.words();
            ops.push(Op::Squares { x: g.data, words, out: &self.squares, at });
            at += words.div_ceil(SQUARES_PER_SUM);
        }
        gpu.run(&ops)?;
        let sums = gpu.read(&self.squares, 0..at)?;
        Ok(sums.into_iter().map(|bits| f64::from(f32::from_bits(bits))).sum::<f64>().sqrt())
    }

    /// Leaves the weights to whoever else computes with them, and takes a copy that [`Optimizer::update`] may change.
    pub(crate) fn part<G: Gpu<Memory = M>>(&mut self, gpu: &G) -> Result<(), GpuError> {
        if Arc::get_mut(&mut self.model).is_none() {
            let copy = |old: &M| {
                let new = gpu.alloc(old.words())?;
                gpu.copy(old, &new)?;
                Ok(new)
            };
            self.model = self.model.with(copy)?.into();
        }
        Ok(())
    }

    /// Updates weights and moments; `scalars` are those for matrices, and for vectors.
    pub(crate) fn update<G: Gpu<Memory = M>>(&self, gpu: &G, scalars: [Scalars; 2]) -> Result<(), GpuError> {
        let [first, second] = self.moments.each_ref().map(|moments| tables(moments));
        let slots = tables(&self.model.params).zip(self.gradients()).zip(first.zip(second));
        let ops = slots.map(|((value, g), (m, v))| {
            let scalars = scalars[usize::from(g.layout == Layout::Rows)];
            Op::AdamW { scalars, g: g.data, words: g.words(), value: value.data, m: m.data, v: v.data }
        });
        gpu.run(&ops.collect::<Vec<_>>())
    }

    /// The weights, for each parameter its rows.
    pub(crate) fn values<G: Gpu<Memory = M>>(&self, gpu: &G) -> Result<Vec<Vec<f32>>, GpuError> {
        self.model.params.iter().map(|t| t.read(gpu)).collect()
    }

    /// First and second moments.
    pub(crate) fn moments<G: Gpu<Memory = M>>(&self, gpu: &G) -> Result<[Vec<Vec<f32>>; 2], GpuError> {
        let of = |tensors: &[Matrix<M>]| tensors.iter().map(|t| t.read(gpu)).collect::<Result<_, _>>();
        let [first, second] = &self.moments;
        Ok([of(first)?, of(second)?])
    }
}

/// The parts of all tensors, which are as many and as long in values, gradients and moments.
fn tables<M>(tensors: &[Matrix<M>]) -> impl Iterator<Item = Table<'_, M>> {
    tensors.iter().flat_map(Matrix::tables)
}
