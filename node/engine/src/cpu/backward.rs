//! The backward pass: gradients of the trained parameters, from the loss's derivatives by the rows' log-probabilities
//! and entropies.

use super::CpuModel;
use super::adapters::{AdapterScratch, GradientSink};
use super::forward::{Tape, logit_rows, sized};
use super::model::QkvExtra;
use crate::kernels::attention::PackedAttention;
use crate::kernels::matmul::{Lhs, Packed};
use crate::kernels::{elementwise, norm};
use crate::packing::PackedSequences;
use crate::par;

/// Gradient buffers of one pass, kept between passes.
#[derive(Debug, Default)]
pub(crate) struct BackwardScratch {
    dx: Vec<f32>,
    dh: Vec<f32>,
    h: Vec<f32>,
    inner: Vec<f32>,
    dinner: Vec<f32>,
    dgate_up: Vec<f32>,
    dmixed: Vec<f32>,
    dqkv: Vec<f32>,
    heads: Vec<f32>,
    logits: Vec<f32>,
    d_picked: Vec<f32>,
    pack: Packed,
    weight: Packed,
    adapters: AdapterScratch,
}

impl CpuModel {
    /// Adds the gradients to `sink`; `g [rows, 2]` are the loss's derivatives by each row's log-probability and
    /// entropy.
    ///
    /// `tape` comes from [`CpuModel::logprobs`] on the same batch.
    pub(crate) fn gradients(
        &self,
        batch: &PackedSequences,
        tape: &mut Tape,
        g: &[f32],
        s: &mut BackwardScratch,
        sink: &mut GradientSink<'_>,
    ) {
        let (h, layers) = (self.hidden, self.layers.len());
        let (tokens, rows) = (batch.tokens.len(), batch.rows.len());
        self.head_gradients(batch, tape, g, s, sink.vocabulary(self.head_index));
        // The rows' gradients pass the last norm and are added to those of their tokens.
        let d_rows = sized(&mut s.dh, rows * h);
        d_rows.fill(0.0);
        let (picked, d_picked) = (&tape.picked[..rows * h], &s.d_picked[..rows * h]);
        let normed = sized(&mut s.h, rows * h);
        let d_norm = sink.vector(self.last_norm_index, h, &mut s.adapters);
        norm::backward(picked, &self.norm, d_picked, self.eps, d_rows, d_norm, normed);
        let dx = sized(&mut s.dx, tokens * h);
        dx.fill(0.0);
        for (d, &row) in d_rows.chunks_exact(h).zip(&batch.rows) {
            let target = &mut dx[row as usize * h..(row as usize + 1) * h];
            target.iter_mut().zip(d).for_each(|(t, &v)| *t += v);
        }
        for l in (0..layers).rev() {
            self.recompute(l, batch, tape);
            self.layer_gradients(l, batch, tape, s, sink);
        }
        let Some(d_embed) = sink.vocabulary(0) else { return };
        for (d, &id) in s.dx[..tokens * h].chunks_exact(h).zip(&batch.tokens) {
            let row = &mut d_embed[id as usize * h..(id as usize + 1) * h];
            row.iter_mut().zip(d).for_each(|(t, &v)| *t += v);
        }
    }

    /// Adds the output layer's gradient to `d_head`, if the layer is trained, and leaves the gradient of its input rows
    /// in `s.d_picked`.
    ///
    /// Logits that were not kept are computed again, a few rows at a time.
    fn head_gradients(
        &self,
        batch: &PackedSequences,
        tape: &mut Tape,
        g: &[f32],
        s: &mut BackwardScratch,
        mut d_head: Option<&mut [f32]>,
    ) {
        let (h, vocab, rows) = (self.hidden, self.vocab, batch.rows.len());
        let d_picked = sized(&mut s.d_picked, rows * h);
        let kept = !tape.logits.is_empty();
        let step = if kept { rows.max(1) } else { logit_rows(vocab) };
        for first in (0..rows).step_by(step) {
            let here = step.min(rows - first);
            let part = &tape.normed[first * h..(first + here) * h];
            let logits = if kept {
                &mut tape.logits[..here * vocab]
            } else {
                let logits = sized(&mut s.logits, here * vocab);
                self.head.mul(Lhs::rows(part, h), logits, false);
                logits
            };
            par::chunks_mut(logits, vocab, |i, row| {
                batch.targets[first + i].gradient(row, g.as_chunks::<2>().0[first + i]);
            });
            let d_picked = &mut d_picked[first * h..(first + here) * h];
            self.head.mul_back(logits, &mut s.weight, d_picked, false);
            if let Some(d_head) = &mut d_head {
                s.pack.repack_rows(self.arithmetic, part, here, h);
                s.pack.mul(Lhs::transposed(logits, vocab), d_head, true);
            }
        }
    }

    /// Adds the gradients of one layer's parameters. `s.dx` is the residual stream's gradient
    /// after the layer, and becomes the one before it.
    fn layer_gradients(
        &self,
        l: usize,
        batch: &PackedSequences,
        tape: &Tape,
        s: &mut BackwardScratch,
        sink: &mut GradientSink<'_>,
    ) {
        let at = tape.place(l);
        let [norm1, qkv, output, norm2, gate_up, down, extra] = std::array::from_fn(|i| self.layers[l].first + i);
        let (layer, tokens, h, inner) = (&self.layers[l], batch.tokens.len(), self.hidden, self.inner);
        let (ql, width) = (self.shape.q_len(), self.shape.qkv_len());
        let dx = &mut s.dx[..tokens * h];
        let dh = sized(&mut s.dh, tokens * h);
        let normed = sized(&mut s.h, tokens * h);

        let dinner = sized(&mut s.dinner, tokens * inner);
        layer.down.mul_back(dx, &mut s.weight, dinner, false);
        let dgate_up = sized(&mut s.dgate_up, tokens * 2 * inner);
        let activated = sized(&mut s.inner, tokens * inner);
        elementwise::swiglu_grad(&tape.gate_up[at][..tokens * 2 * inner], dinner, inner, dgate_up, activated);
        sink.matrix(down, (dx, h), (activated, inner), (self.arithmetic, &mut s.pack), &mut s.adapters);
        layer.gate_up.mul_back(dgate_up, &mut s.weight, dh, false);
        let d_norm2 = sink.vector(norm2, h, &mut s.adapters);
        norm::backward(&tape.middle[at][..tokens * h], &layer.norm2, dh, self.eps, dx, d_norm2, normed);
        sink.matrix(gate_up, (dgate_up, 2 * inner), (normed, h), (self.arithmetic, &mut s.pack), &mut s.adapters);

        let dmixed = sized(&mut s.dmixed, tokens * ql);
        layer.output.mul_back(dx, &mut s.weight, dmixed, false);
        sink.matrix(
            output,
            (dx, h),
            (&tape.mixed[at][..tokens * ql], ql),
            (self.arithmetic, &mut s.pack),
            &mut s.adapters,
        );
        let dqkv = sized(&mut s.dqkv, tokens * width);
        let projected = &tape.qkv[at][..tokens * width];
        let heads = layer.normed_heads(projected, self.shape, self.eps, &mut s.heads);
        let attention = PackedAttention { attention: self.attention(), qkv: heads, segments: &batch.segments };
        attention.backward((&tape.mixed[at], &tape.log_sums[at]), dmixed, dqkv);
        match &layer.extra {
            QkvExtra::HeadNorms(w) => {
                let dw = sink.vector(extra, w.len(), &mut s.adapters);
                norm::heads_backward(projected, w, self.eps, self.shape, dqkv, dw);
            }
            QkvExtra::Bias(b) => {
                elementwise::add_column_sums(dqkv, width, sink.vector(extra, b.len(), &mut s.adapters))
            }
            QkvExtra::None => {}
        }
        layer.qkv.mul_back(dqkv, &mut s.weight, dh, false);
        let d_norm1 = sink.vector(norm1, h, &mut s.adapters);
        norm::backward(&tape.x[l][..tokens * h], &layer.norm1, dh, self.eps, dx, d_norm1, normed);
        sink.matrix(qkv, (dqkv, width), (normed, h), (self.arithmetic, &mut s.pack), &mut s.adapters);
    }
}
