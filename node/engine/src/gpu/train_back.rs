//! The backward pass on a GPU.

use std::collections::BTreeMap;

use starling_compute::GpuError;

use super::Gpu;
use super::layer::{fit, list};
use super::ops::{Layout, Op, Table};
use super::paths::KeyVisibility;
use super::sink::Sink;
use super::train::{GpuPass, word};
use crate::packing::PackedSequences;

/// Gradients of activations, and lists that only the backward pass reads.
pub(super) struct Back<M> {
    /// Of the residual stream.
    dx: M,
    /// Of the rows that the output layer reads.
    picked: M,
    normed: M,
    inner: M,
    gate_up: M,
    mixed: M,
    queries: M,
    cache: M,
    qkv: M,
    deltas: M,
    /// Rows' shares of a norm's gradient.
    shares: M,
    seen: M,
    key_tiles: usize,
    lists: M,
}

impl<M> Back<M> {
    pub(super) fn new<G: Gpu<Memory = M>>(gpu: &G) -> Result<Self, GpuError> {
        let none = || gpu.alloc(0);
        Ok(Self {
            dx: none()?,
            picked: none()?,
            normed: none()?,
            inner: none()?,
            gate_up: none()?,
            mixed: none()?,
            queries: none()?,
            cache: none()?,
            qkv: none()?,
            deltas: none()?,
            shares: none()?,
            seen: none()?,
            key_tiles: 0,
            lists: none()?,
        })
    }
}

/// The lists of [`Op::Gather`] that add each row to its target, and the number of targets.
pub(super) fn gather_lists(rows: impl Iterator<Item = (u32, u32)>) -> (Vec<u32>, usize) {
    let mut lists = BTreeMap::<u32, Vec<u32>>::new();
    rows.for_each(|(row, target)| lists.entry(target).or_default().push(row));
    let mut words = Vec::new();
    let mut end = 0;
    for (target, rows) in &lists {
        end += rows.len();
        words.extend([*target, word(end)]);
    }
    words.extend(lists.values().flatten());
    (words, lists.len())
}

impl<G: Gpu> GpuPass<'_, G> {
    /// Adds the gradients to `sink`; `g [rows, 2]` are the loss's derivatives by each row's log-probability and entropy.
    /// Follows [`GpuPass::logprobs`] of the same batch.
    pub(crate) fn gradients(
        &mut self,
        batch: &PackedSequences,
        g: &[f32],
        sink: &mut Sink<G::Memory>,
    ) -> Result<(), GpuError> {
        self.fit_back(batch)?;
        sink.fit(self.gpu, batch.tokens.len().max(batch.rows.len()))?;
        self.gpu.clear(&self.back.dx)?;
        let mut rest = g;
        for (rows, targets) in self.head_parts(batch) {
            let (here, later) = rest.split_at(2 * rows.len());
            rest = later;
            self.logits(rows, targets)?;
            self.head_back(rows, here, sink)?;
        }
        for l in (0..self.model.layers).rev() {
            let mut ops = Vec::new();
            self.activations(l, &mut ops);
            self.layer_back(l, sink, &mut ops);
            self.gpu.run(&ops)?;
        }
        for out in sink.embeddings() {
            let own = (0u32..).zip(&batch.tokens).filter_map(|(row, id)| {
                let target = (*id as usize).checked_sub(out.first).filter(|target| *target < out.rows)?;
                Some((row, word(target)))
            });
            let (lists, count) = gather_lists(own);
            list(self.gpu, &mut self.back.lists, &lists)?;
            self.gpu.run(&[Op::Gather { x: &self.back.dx, lists: &self.back.lists, count, out }])?;
        }
        Ok(())
    }

    /// Makes room for the gradients of a batch's activations.
    fn fit_back(&mut self, batch: &PackedSequences) -> Result<(), GpuError> {
        let (gpu, model, b, rows) = (self.gpu, &self.model, &mut self.back, self.lists.rows);
        let (shape, picked) = (model.shape, batch.rows.len());
        for (memory, words) in [
            (&mut b.dx, rows * model.hidden),
            (&mut b.picked, picked * model.hidden),
            (&mut b.normed, rows.max(picked) * model.hidden),
            (&mut b.inner, rows * model.inner),
            (&mut b.gate_up, rows * 2 * model.inner),
            (&mut b.mixed, rows * shape.q_len()),
            (&mut b.queries, rows * shape.q_len()),
            (&mut b.cache, rows * 2 * shape.kv_len()),
            (&mut b.qkv, rows * shape.qkv_len()),
            (&mut b.deltas, rows * shape.heads),
            (&mut b.shares, (rows * shape.qkv_len()).max(rows.max(picked) * model.hidden)),
        ] {
            fit(gpu, memory, words)?;
        }
        let seen = KeyVisibility::new(&batch.segments);
        b.key_tiles = seen.tiles;
        list(gpu, &mut b.seen, &seen.words)
    }

    /// The gradients of the output layer and of the last norm, for rows whose logits are there; `dx` gets its part.
    fn head_back(&mut self, rows: &[u32], g: &[f32], sink: &Sink<G::Memory>) -> Result<(), GpuError> {
        let (gpu, model, n) = (self.gpu, &self.model, rows.len());
        let (lists, count) = gather_lists((0u32..).zip(rows.iter().copied()));
        list(gpu, &mut self.back.lists, &lists)?;
        gpu.write(&self.head.out, 0, bytemuck::cast_slice(g))?;
        gpu.clear(&self.back.picked)?;
        let (head, b) = (&self.head, &self.back);
        let (vocab, width, eps) = (model.vocab, model.hidden, model.eps);
        let mut ops =
            vec![Op::LogprobBack { logits: &head.logits, targets: &head.targets, g: &head.out, rows: n, vocab }];
        model.head().inputs_back((&head.logits, vocab, 0), n, false, &b.normed, &mut ops);
        sink.matrix(model.head_index, (&head.logits, vocab), &head.normed, n, &mut ops);
        let (x, weight, g, dx, shares) = (&head.picked, model.norm(), &b.normed, &b.picked, &b.shares);
        ops.push(Op::NormBack { x, weight, g, eps, rows: n, width, dx, shares });
        sink.vector(model.last_norm_index, (shares, 0), (n, width), 0, &mut ops);
        let out = Table { data: &b.dx, first: 0, rows: self.lists.rows, width, layout: Layout::Rows };
        ops.push(Op::Gather { x: dx, lists: &b.lists, count, out });
        gpu.run(&ops)
    }

    /// Adds the operators of one layer's gradients, whose activations are there. `dx` is the residual stream's gradient
    /// after the layer, and becomes the one before it.
    fn layer_back<'a>(&'a self, l: usize, sink: &'a Sink<G::Memory>, ops: &mut Vec<Op<'a, G::Memory>>) {
        let (model, a, b, rows) = (&self.model, &self.a, &self.back, self.lists.rows);
        let layer = model.layer(l, &self.adapters);
        let (shape, width, eps, inner) = (model.shape, model.hidden, model.eps, model.inner);
        let [norm1, qkv, output, norm2, gate_up, down, extra] = std::array::from_fn(|i| layer.first + i);
        let norm_back = |x, weight, ops: &mut Vec<Op<'a, G::Memory>>, param| {
            ops.push(Op::NormBack { x, weight, g: &b.normed, eps, rows, width, dx: &b.dx, shares: &b.shares });
            sink.vector(param, (&b.shares, 0), (rows, width), 0, ops);
        };

        layer.down.inputs_back(&b.dx, rows, &b.inner, ops);
        ops.push(Op::SwigluBack { x: &a.gate_up, g: &b.inner, rows, inner, dx: &b.gate_up, out: &a.inner });
        sink.matrix(down, (&b.dx, width), &a.inner, rows, ops);
        layer.gate_up.inputs_back(&b.gate_up, rows, &b.normed, ops);
        sink.matrix(gate_up, (&b.gate_up, 2 * inner), &a.normed, rows, ops);
        norm_back(&self.middle, layer.norm2, ops, norm2);

        layer.output.inputs_back(&b.dx, rows, &b.mixed, ops);
        sink.matrix(output, (&b.dx, width), &a.mixed, rows, ops);
        ops.push(Op::AttendBack {
            queries: &a.queries,
            cache: &self.cache,
            kv: self.lists.kv,
            mixed: &a.mixed,
            log_sums: &a.log_sums,
            g: &b.mixed,
            paths: self.lists.paths(),
            tiles: &self.lists.tiles,
            count: self.lists.count,
            longest: self.lists.longest,
            seen: &b.seen,
            key_tiles: b.key_tiles,
            shape,
            rows,
            deltas: &b.deltas,
            dqueries: &b.queries,
            dcache: &b.cache,
        });
        let (norms, angles) = (layer.head_norms, &self.lists.angles);
        let (dqueries, dcache, dqkv, shares) = (&b.queries, &b.cache, &b.qkv, &b.shares);
        ops.push(Op::HeadsBack { qkv: &a.qkv, angles, norms, eps, shape, rows, dqueries, dcache, dqkv, shares });
        let columns = shape.qkv_len();
        if norms.is_some() {
            let (queries, keys, d) = (rows * shape.heads, rows * shape.kv_heads, shape.head_dim);
            sink.vector(extra, (shares, 0), (queries, d), 0, ops);
            sink.vector(extra, (shares, queries * d), (keys, d), d, ops);
        } else if layer.bias.is_some() {
            sink.vector(extra, (dqkv, 0), (rows, columns), 0, ops);
        }
        layer.qkv.inputs_back(dqkv, rows, &b.normed, ops);
        // The feed-forward part has overwritten this norm's result.
        ops.push(model.normed(&self.x[l], layer.norm1, rows, &a.normed));
        sink.matrix(qkv, (dqkv, columns), &a.normed, rows, ops);
        norm_back(&self.x[l], layer.norm1, ops, norm1);
    }
}
