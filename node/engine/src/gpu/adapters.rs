//! Unmerged adapters in a device's memory, and the products that apply them.

use super::Gpu;
use super::layer::fit;
use super::matrix::Matrix;
use super::model::GpuModel;
use super::ops::{Memory, Op};
use crate::cpu::model::Holding;
use crate::train::lora::Adapters;
use starling_compute::GpuError;

/// The adapters with which one runner or one pass computes; there may be none.
pub(crate) struct GpuAdapters<M> {
    /// For each fused parameter, [`Adapters::factors`]; empty without adapters.
    factors: Vec<Option<[Matrix<M>; 2]>>,
    /// What one factor passes on to the other, `[rows, rank]`.
    between: M,
}

/// A matrix of a layer with its adapters.
pub(crate) struct Linear<'a, M> {
    matrix: &'a Matrix<M>,
    factors: Option<&'a [Matrix<M>; 2]>,
    between: &'a M,
}

impl<M: Memory> GpuAdapters<M> {
    /// Copies the adapters of `model` to the device.
    pub(crate) fn new<G: Gpu<Memory = M>, N>(
        gpu: &G,
        model: &GpuModel<N>,
        adapters: Option<&Adapters>,
    ) -> Result<Self, GpuError> {
        let mut factors = Vec::new();
        if let Some(adapters) = adapters {
            let load = |factor| Matrix::load(gpu, &factor, Holding::Exact);
            for (i, param) in model.params.iter().enumerate() {
                factors.push(match adapters.factors(i, param.columns)? {
                    Some([down, up]) => Some([load(down)?, load(up)?]),
                    None => None,
                });
            }
        }
        Ok(Self { factors, between: gpu.alloc(0)? })
    }

    /// Makes room for passes of `rows` rows.
    pub(crate) fn fit<G: Gpu<Memory = M>>(&mut self, gpu: &G, rows: usize) -> Result<(), GpuError> {
        let rank = self.factors.iter().flatten().map(|[down, _]| down.columns).max();
        fit(gpu, &mut self.between, rows * rank.unwrap_or(0))
    }
}

impl<M> GpuAdapters<M> {
    /// The fused parameter at `param` of a model.
    pub(crate) fn on<'a>(&'a self, model: &'a GpuModel<M>, param: usize) -> Linear<'a, M> {
        let factors = self.factors.get(param).and_then(Option::as_ref);
        Linear { matrix: &model.params[param], factors, between: &self.between }
    }
}

impl<'a, M> Linear<'a, M> {
    /// As [`Matrix::product`].
    pub(crate) fn product(
        &self,
        x: &'a M,
        bias: Option<&'a M>,
        rows: usize,
        add: bool,
        out: &'a M,
        ops: &mut Vec<Op<'a, M>>,
    ) {
        self.matrix.product(x, bias, rows, add, out, ops);
        if let Some([down, up]) = self.factors {
            down.product(x, None, rows, false, self.between, ops);
            up.product(self.between, None, rows, true, out, ops);
        }
    }

    /// Adds the gradient of the product's input, from the gradient `g` of its output, to `ops`.
    pub(crate) fn inputs_back(&self, g: &'a M, rows: usize, out: &'a M, ops: &mut Vec<Op<'a, M>>) {
        let g = (g, self.matrix.columns, 0);
        self.matrix.inputs_back(g, rows, false, out, ops);
        if let Some([down, up]) = self.factors {
            up.inputs_back(g, rows, false, self.between, ops);
            down.inputs_back((self.between, down.columns, 0), rows, true, out, ops);
        }
    }
}
