//! Log-probabilities and gradients of packed sequences on a GPU: what `cpu/forward.rs` and `cpu/backward.rs` do on the
//! processor. Only the residual stream before each layer is kept, and a layer's activations are computed again when its
//! gradients are (Chen et al., arXiv:1604.06174).

use std::sync::Arc;

use starling_compute::train::driver::TokenScore;
use starling_compute::{GpuError, MaskTable};
use starling_protocol::job::WeightDtype;

use super::Gpu;
use super::adapters::GpuAdapters;
use super::layer::{Activations, Lists, fit, list};
use super::model::GpuModel;
use super::ops::{Layout, Op, Table, place_words};
use super::paths::Paths;
use super::train_back::{Back, gather_lists};
use crate::packing::{PackedSequences, Target};

/// Most logits at a time: 128 MiB of them.
pub(super) const LOGITS_MAX: usize = 32 << 20;
/// Most masks on the GPU at a time, each as a row of biases: 5 MB for a vocabulary of 152,000.
const MASKS_AT_ONCE: usize = 8;

/// A model that is trained or asked for log-probabilities.
pub(crate) struct GpuPass<'a, G: Gpu> {
    pub(super) gpu: &'a G,
    pub(crate) model: Arc<GpuModel<G::Memory>>,
    /// None at first.
    pub(crate) adapters: GpuAdapters<G::Memory>,
    pub(super) lists: Lists<G::Memory>,
    pub(super) a: Activations<G::Memory>,
    /// The residual stream before each layer, and after the last.
    pub(super) x: Vec<G::Memory>,
    /// The residual stream between attention and the feed-forward part.
    pub(super) middle: G::Memory,
    /// Keys and values of one layer, `[rows, k | v]`.
    pub(super) cache: G::Memory,
    pub(super) head: Head<G::Memory>,
    pub(super) back: Back<G::Memory>,
}

/// Memory of the output layer, for some rows at a time.
pub(super) struct Head<M> {
    rows: M,
    pub(super) targets: M,
    pub(super) picked: M,
    pub(super) normed: M,
    pub(super) logits: M,
    /// The biases of some masks, and the lists that add them to rows of `logits`.
    biases: M,
    bias_lists: M,
    /// The scores `[rows, 3]`, then the gradients of log-probability and entropy `[rows, 2]`.
    pub(super) out: M,
}

pub(super) fn word(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

impl<'a, G: Gpu> GpuPass<'a, G> {
    /// A pass that holds keys and values in the format `kv`.
    pub(crate) fn new(
        gpu: &'a G,
        model: impl Into<Arc<GpuModel<G::Memory>>>,
        kv: WeightDtype,
    ) -> Result<Self, GpuError> {
        let (model, none): (Arc<GpuModel<_>>, _) = (model.into(), || gpu.alloc(0));
        Ok(Self {
            gpu,
            adapters: GpuAdapters::new(gpu, &model, None)?,
            lists: Lists::new(gpu, 1, kv)?,
            a: Activations::new(gpu)?,
            x: (0..=model.layers).map(|_| none()).collect::<Result<_, _>>()?,
            middle: none()?,
            cache: none()?,
            head: Head {
                rows: none()?,
                targets: none()?,
                picked: none()?,
                normed: none()?,
                logits: none()?,
                biases: none()?,
                bias_lists: none()?,
                out: none()?,
            },
            back: Back::new(gpu)?,
            model,
        })
    }

    /// The score of each target; NaN where a logit is not finite.
    pub(crate) fn logprobs(&mut self, batch: &PackedSequences) -> Result<Vec<TokenScore>, GpuError> {
        self.forward(batch)?;
        let mut out = Vec::with_capacity(3 * batch.rows.len());
        for (rows, targets) in self.head_parts(batch) {
            self.logits(rows, targets)?;
            let Head { logits, targets: there, out: memory, .. } = &self.head;
            let (rows, vocab) = (rows.len(), self.model.vocab);
            self.gpu.run(&[Op::Logprob { logits, targets: there, rows, vocab, out: memory }])?;
            out.extend(self.gpu.read(memory, 0..3 * rows)?.into_iter().map(f32::from_bits));
        }
        Ok(TokenScore::of_rows(&out))
    }

    /// Rows that predict a target with these targets, in parts whose logits fit.
    pub(super) fn head_parts<'b>(&self, batch: &'b PackedSequences) -> Vec<(&'b [u32], &'b [Target])> {
        let most = (LOGITS_MAX.min(self.gpu.longest()) / self.model.vocab).max(1);
        batch.rows.chunks(most).zip(batch.targets.chunks(most)).collect()
    }

    /// Leaves the residual stream of all layers in `x`.
    fn forward(&mut self, batch: &PackedSequences) -> Result<(), GpuError> {
        let (gpu, model, rows) = (self.gpu, &self.model, batch.tokens.len());
        let paths = Paths::packed(model.shape, &batch.segments);
        let positions: Vec<usize> = batch.segments.iter().flat_map(|s| s.start()..s.end()).collect();
        let places: Vec<u32> = (0..word(rows)).collect();
        self.lists.fill(gpu, &model.rope, (&batch.tokens, &positions, &places), &paths)?;
        self.a.fit(gpu, model, rows)?;
        self.adapters.fit(gpu, rows)?;
        for memory in self.x.iter_mut().chain([&mut self.middle]) {
            fit(gpu, memory, rows * model.hidden)?;
        }
        fit(gpu, &mut self.cache, rows * place_words(model.shape, self.lists.kv))?;
        let mut ops = Vec::new();
        model.embed(&self.lists.ids, rows, &self.x[0], &mut ops);
        for l in 0..model.layers {
            self.activations(l, &mut ops);
            ops.push(self.copy(&self.middle, &self.x[l + 1]));
            model.layer(l, &self.adapters).down.product(&self.a.inner, None, rows, true, &self.x[l + 1], &mut ops);
        }
        gpu.run(&ops)
    }

    /// Adds a layer's operators up to the input of its last product.
    pub(super) fn activations<'b>(&'b self, l: usize, ops: &mut Vec<Op<'b, G::Memory>>) {
        let (model, layer, x, rows) = (&self.model, self.model.layer(l, &self.adapters), &self.x[l], self.lists.rows);
        model.attend(&layer, x, &self.lists, &self.a, &self.cache, ops);
        ops.push(self.copy(x, &self.middle));
        layer.output.product(&self.a.mixed, None, rows, true, &self.middle, ops);
        model.feed_forward(&layer, &self.middle, rows, &self.a, ops);
    }

    /// Copies rows of the residual stream.
    fn copy<'b>(&'b self, from: &'b G::Memory, out: &'b G::Memory) -> Op<'b, G::Memory> {
        let (rows, width) = (self.lists.rows, self.model.hidden);
        let table = Table { data: from, first: 0, rows, width, layout: Layout::Rows };
        Op::Rows { table, ids: &self.lists.places, rows, out }
    }

    /// Leaves the masked logits of some rows after the last layer in `head.logits`.
    pub(super) fn logits(&mut self, rows: &[u32], targets: &[Target]) -> Result<(), GpuError> {
        let (gpu, model, head) = (self.gpu, &self.model, &mut self.head);
        let (n, width) = (rows.len(), model.hidden);
        list(gpu, &mut head.rows, rows)?;
        list(gpu, &mut head.targets, &targets.iter().flat_map(Target::to_words).collect::<Vec<_>>())?;
        fit(gpu, &mut head.picked, n * width)?;
        fit(gpu, &mut head.normed, n * width)?;
        fit(gpu, &mut head.logits, n * model.vocab)?;
        fit(gpu, &mut head.out, 3 * n)?;
        let head = &*head;
        let table = Table { data: &self.x[model.layers], first: 0, rows: self.lists.rows, width, layout: Layout::Rows };
        let mut ops = vec![
            Op::Rows { table, ids: &head.rows, rows: n, out: &head.picked },
            model.normed(&head.picked, model.norm(), n, &head.normed),
        ];
        model.head().product(&head.normed, None, n, false, &head.logits, &mut ops);
        gpu.run(&ops)?;
        self.mask_logits(targets)
    }

    fn mask_logits(&mut self, targets: &[Target]) -> Result<(), GpuError> {
        let table: MaskTable<'_> = targets.iter().map(|target| target.mask.as_ref()).collect();
        let width = self.model.vocab;
        let head = &mut self.head;
        for (chunk, masks) in table.masks.chunks(MASKS_AT_ONCE).enumerate() {
            let biases: Vec<u32> = masks.iter().flat_map(|mask| mask.bias(width)).map(f32::to_bits).collect();
            let (lists, count) = gather_lists((0..).zip(&table.rows).filter_map(|(row, mask)| {
                let mask = mask.filter(|mask| mask / MASKS_AT_ONCE == chunk)?;
                Some((word(mask % MASKS_AT_ONCE), row))
            }));
            list(self.gpu, &mut head.biases, &biases)?;
            list(self.gpu, &mut head.bias_lists, &lists)?;
            let out = Table { data: &head.logits, first: 0, rows: targets.len(), width, layout: Layout::Rows };
            self.gpu.run(&[Op::Gather { x: &head.biases, lists: &head.bias_lists, count, out }])?;
        }
        Ok(())
    }
}
