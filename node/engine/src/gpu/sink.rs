//! The destination of weight gradients on a GPU: the parameters, or the adapters on them.

use std::ops::Range;

use candle_core::Tensor;
use starling_compute::GpuError;

use super::Gpu;
use super::layer::fit;
use super::matrix::Matrix;
use super::ops::{Layout, Memory, Op, Table};
use crate::cpu::model::Holding;
use crate::train::gradients::Trained;
use crate::weights::Param;

/// An adapter's factors with their gradients.
pub(crate) struct Module<M> {
    /// First row in the fused parameter.
    row: usize,
    outputs: usize,
    inputs: usize,
    /// `A [rank, inputs]`.
    down: Matrix<M>,
    /// `B [outputs, rank]`.
    up: Matrix<M>,
    d_down: M,
    d_up: M,
}

/// Sums of the gradients that the backward pass finds for fused parameters.
pub(crate) enum Sink<M> {
    Full(Vec<Matrix<M>>),
    Adapters {
        modules: Vec<Module<M>>,
        /// For each fused parameter, its modules.
        by_param: Vec<Range<usize>>,
        scale: f32,
        rank: usize,
        /// `[rows, rank]`: what the factors made of a matrix's input, and of its output's gradient.
        projected: M,
        returned: M,
    },
}

impl<M: Memory> Sink<M> {
    /// Sums of zero for `subject`.
    pub(crate) fn new<G: Gpu<Memory = M>>(gpu: &G, subject: Trained<'_>) -> Result<Self, GpuError> {
        let Trained::Adapters { layout, values, .. } = subject else {
            let zeros = subject.values().iter().map(|p| Matrix::zeros(gpu, p.dims()));
            return Ok(Self::Full(zeros.collect::<Result<_, _>>()?));
        };
        let module = |(m, v): (&crate::train::lora::AdaptedModule, &[Tensor])| {
            Ok(Module {
                row: m.row,
                outputs: m.outputs,
                inputs: m.inputs,
                down: Matrix::load(gpu, &Param::of(&v[0])?, Holding::F32)?,
                up: Matrix::load(gpu, &Param::of(&v[1])?, Holding::F32)?,
                d_down: gpu.alloc(v[0].elem_count())?,
                d_up: gpu.alloc(v[1].elem_count())?,
            })
        };
        let modules = layout.modules.iter().zip(values.chunks_exact(2)).map(module);
        Ok(Self::Adapters {
            modules: modules.collect::<Result<_, GpuError>>()?,
            by_param: layout.by_param.clone(),
            scale: layout.scale(),
            rank: layout.rank(),
            projected: gpu.alloc(0)?,
            returned: gpu.alloc(0)?,
        })
    }

    /// Makes room for passes of `rows` rows.
    pub(crate) fn fit<G: Gpu<Memory = M>>(&mut self, gpu: &G, rows: usize) -> Result<(), GpuError> {
        if let Self::Adapters { projected, returned, rank, .. } = self {
            fit(gpu, projected, rows * *rank)?;
            fit(gpu, returned, rows * *rank)?;
        }
        Ok(())
    }

    /// Adds the gradient of a matrix that turned `x [rows, …]` into rows with the gradient `g [rows, columns]`.
    pub(crate) fn matrix<'a>(
        &'a self,
        param: usize,
        (g, columns): (&'a M, usize),
        x: &'a M,
        rows: usize,
        ops: &mut Vec<Op<'a, M>>,
    ) {
        match self {
            Self::Full(sums) => {
                ops.extend(sums[param].tables().map(|out| Op::WeightsBack { g, columns, x, rows, out }));
            }
            Self::Adapters { modules, by_param, rank, projected, returned, .. } => {
                for m in &modules[by_param[param].clone()] {
                    m.down.product(x, None, rows, false, projected, ops);
                    m.up.inputs_back((g, columns, m.row), rows, false, returned, ops);
                    let out = Table { data: &m.d_down, first: 0, rows: *rank, width: m.inputs, layout: Layout::Rows };
                    ops.push(Op::WeightsBack { g: returned, columns: *rank, x, rows, out });
                    let out =
                        Table { data: &m.d_up, first: m.row, rows: m.outputs, width: *rank, layout: Layout::Rows };
                    ops.push(Op::WeightsBack { g, columns, x: projected, rows, out });
                }
            }
        }
    }

    /// Adds the sum over `rows` rows of `x`, which begin at `from`, to a vector's gradient from `at` on.
    pub(crate) fn vector<'a>(
        &'a self,
        param: usize,
        (x, from): (&'a M, usize),
        (rows, width): (usize, usize),
        at: usize,
        ops: &mut Vec<Op<'a, M>>,
    ) {
        if let Self::Full(sums) = self {
            ops.extend(sums[param].tables().map(|sum| Op::Columns { x, from, rows, width, out: sum.data, at }));
        }
    }

    /// The parts of the embeddings' gradient, if they are trained.
    pub(crate) fn embeddings(&self) -> impl Iterator<Item = Table<'_, M>> {
        self.full().first().into_iter().flat_map(Matrix::tables)
    }

    /// The gradients of the model's parameters; none if adapters are trained.
    pub(crate) fn full(&self) -> &[Matrix<M>] {
        if let Self::Full(sums) = self { sums } else { &[] }
    }

    /// The sums, one list of floats for each trained tensor.
    pub(crate) fn read<G: Gpu<Memory = M>>(&self, gpu: &G) -> Result<Vec<Vec<f32>>, GpuError> {
        let floats = |memory: &M| gpu.read(memory, 0..memory.words());
        match self {
            Self::Full(sums) => sums.iter().map(|sum| sum.read(gpu)).collect(),
            // Both gradients have the scale as a factor.
            Self::Adapters { modules, scale, .. } => modules
                .iter()
                .flat_map(|m| [&m.d_down, &m.d_up])
                .map(|memory| Ok(floats(memory)?.into_iter().map(|v| f32::from_bits(v) * scale).collect()))
                .collect(),
        }
    }
}
