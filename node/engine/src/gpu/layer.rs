//! What a pass does with each layer, for generation and for training alike: so both have the same bits.

use starling_compute::GpuError;
use starling_protocol::job::WeightDtype;

use super::Gpu;
use super::model::{GpuModel, Layer};
use super::ops::{Memory, Op};
use super::paths::Paths;
use crate::kernels::rope::RopeTable;

/// What a pass reads of its tokens.
pub(crate) struct Lists<M> {
    pub(crate) ids: M,
    /// `[rows, cosines | sines]`.
    pub(crate) angles: M,
    /// Where each token's key and value lie.
    pub(crate) places: M,
    paths: M,
    pub(crate) tiles: M,
    /// Places in a block of a path.
    pub(crate) block: usize,
    /// The format of keys and values.
    pub(crate) kv: WeightDtype,
    pub(crate) count: usize,
    narrow: usize,
    pub(crate) longest: usize,
    pub(crate) rows: usize,
}

/// A pass's activations, `[rows, …]` each.
pub(crate) struct Activations<M> {
    pub(crate) normed: M,
    pub(crate) qkv: M,
    pub(crate) queries: M,
    pub(crate) mixed: M,
    pub(crate) log_sums: M,
    pub(crate) gate_up: M,
    pub(crate) inner: M,
}

/// Makes memory at least `words` long. What was in it is lost.
pub(crate) fn fit<G: Gpu>(gpu: &G, memory: &mut G::Memory, words: usize) -> Result<(), GpuError> {
    if memory.words() < words {
        // The old memory goes first, as there may be no room for both.
        *memory = gpu.alloc(0)?;
        *memory = gpu.alloc(roomy(words).min(gpu.longest()).max(words))?;
    }
    Ok(())
}

/// Up to an eighth more, so that passes of growing length do not ask for new memory each time.
pub(crate) fn roomy(words: usize) -> usize {
    words.next_multiple_of((words.next_power_of_two() / 16).max(1))
}

/// Writes a list to memory that is made long enough.
pub(crate) fn list<G: Gpu>(gpu: &G, memory: &mut G::Memory, words: &[u32]) -> Result<(), GpuError> {
    fit(gpu, memory, words.len())?;
    gpu.write(memory, 0, words)
}

impl<M: Memory> Lists<M> {
    /// Lists whose paths have blocks of `block` places.
    pub(crate) fn new<G: Gpu<Memory = M>>(gpu: &G, block: usize, kv: WeightDtype) -> Result<Self, GpuError> {
        let none = || gpu.alloc(0);
        let (ids, angles, places, paths, tiles) = (none()?, none()?, none()?, none()?, none()?);
        Ok(Self { ids, angles, places, paths, tiles, block, kv, count: 0, narrow: 0, longest: 0, rows: 0 })
    }

    /// Writes the lists of a pass: its tokens with their positions and places, and the paths to their keys.
    pub(crate) fn fill<G: Gpu<Memory = M>>(
        &mut self,
        gpu: &G,
        rope: &RopeTable,
        (ids, positions, places): (&[u32], &[usize], &[u32]),
        paths: &Paths,
    ) -> Result<(), GpuError> {
        let mut angles = Vec::new();
        for position in positions {
            let (cos, sin) = rope.row(*position);
            angles.extend(cos.iter().chain(sin).map(|v| v.to_bits()));
        }
        list(gpu, &mut self.ids, ids)?;
        list(gpu, &mut self.angles, &angles)?;
        list(gpu, &mut self.places, places)?;
        list(gpu, &mut self.paths, &paths.blocks)?;
        list(gpu, &mut self.tiles, &paths.tiles)?;
        (self.count, self.narrow, self.longest, self.rows) = (paths.count, paths.narrow, paths.longest, ids.len());
        Ok(())
    }

    pub(crate) fn paths(&self) -> &M {
        &self.paths
    }
}

impl<M: Memory> Activations<M> {
    pub(crate) fn new<G: Gpu<Memory = M>>(gpu: &G) -> Result<Self, GpuError> {
        let none = || gpu.alloc(0);
        let (normed, qkv, queries, mixed) = (none()?, none()?, none()?, none()?);
        Ok(Self { normed, qkv, queries, mixed, log_sums: none()?, gate_up: none()?, inner: none()? })
    }

    /// Makes room for `rows` rows.
    pub(crate) fn fit<G: Gpu<Memory = M>>(
        &mut self,
        gpu: &G,
        model: &GpuModel<M>,
        rows: usize,
    ) -> Result<(), GpuError> {
        for (memory, width) in [
            (&mut self.normed, model.hidden),
            (&mut self.qkv, model.shape.qkv_len()),
            (&mut self.queries, model.shape.q_len()),
            (&mut self.mixed, model.shape.q_len()),
            (&mut self.log_sums, model.shape.heads),
            (&mut self.gate_up, 2 * model.inner),
            (&mut self.inner, model.inner),
        ] {
            fit(gpu, memory, rows * width)?;
        }
        Ok(())
    }
}

impl<M> GpuModel<M> {
    /// RMSNorm of rows as wide as the residual stream.
    pub(crate) fn normed<'a>(&self, x: &'a M, weight: &'a M, rows: usize, out: &'a M) -> Op<'a, M> {
        Op::Norm { x, weight, eps: self.eps, rows, width: self.hidden, out }
    }

    /// The layer's attention: from the residual stream `x` to `a.mixed`.
    pub(crate) fn attend<'a>(
        &self,
        layer: &Layer<'a, M>,
        x: &'a M,
        lists: &'a Lists<M>,
        a: &'a Activations<M>,
        cache: &'a M,
        ops: &mut Vec<Op<'a, M>>,
    ) {
        let (shape, eps, rows) = (self.shape, self.eps, lists.rows);
        ops.push(self.normed(x, layer.norm1, rows, &a.normed));
        layer.qkv.product(&a.normed, layer.bias, rows, false, &a.qkv, ops);
        let norms = layer.head_norms;
        let (qkv, angles, places, queries) = (&a.qkv, &lists.angles, &lists.places, &a.queries);
        ops.push(Op::Heads { qkv, angles, places, norms, eps, shape, rows, queries, cache, kv: lists.kv });
        ops.push(Op::Attend {
            queries,
            cache,
            paths: &lists.paths,
            block: lists.block,
            tiles: &lists.tiles,
            kv: lists.kv,
            count: lists.count,
            narrow: lists.narrow,
            longest: lists.longest,
            shape,
            rows,
            out: &a.mixed,
            log_sums: &a.log_sums,
        });
    }

    /// The layer's feed-forward part: from the residual stream `x` to `a.inner`.
    pub(crate) fn feed_forward<'a>(
        &self,
        layer: &Layer<'a, M>,
        x: &'a M,
        rows: usize,
        a: &'a Activations<M>,
        ops: &mut Vec<Op<'a, M>>,
    ) {
        ops.push(self.normed(x, layer.norm2, rows, &a.normed));
        layer.gate_up.product(&a.normed, None, rows, false, &a.gate_up, ops);
        ops.push(Op::Swiglu { x: &a.gate_up, rows, inner: self.inner, out: &a.inner });
    }
}
