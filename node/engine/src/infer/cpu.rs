//! The forward pass for generation on the CPU: plain slices, packed weights, no tensor per operation.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_checkpoint::LlamaConfig;

use super::kv::{HostBlocks, KvCache, KvLayout, Room};
use super::runner::Segment;
use super::slots::Slots;
use crate::cpu::CpuModel;
use crate::kernels::attention::{BLOCK, Blocks, Gathered, KeysAndValues, Run};
use crate::kernels::matmul::Lhs;
use crate::kernels::rope::rotate;
use crate::kernels::simd::prefetch;
use crate::kernels::words::Words;
use crate::kernels::{elementwise, norm};
use crate::par;

/// Weights up to this size are read by every thread for its own sequences; larger ones are split over the threads.
const SHARED_READ_BYTES: u64 = 32 << 20;
/// Sequences per task below which splitting further costs more than it balances.
const ROWS_PER_TASK_MIN: usize = 16;

pub(crate) struct CpuRunner {
    model: Arc<CpuModel>,
    layout: KvLayout,
    pub(crate) slots: Slots<HostBlocks>,
    by_sequence: bool,
    scratch: Mutex<Vec<Scratch>>,
}

/// Activations of one task, kept between steps.
#[derive(Default)]
struct Scratch {
    x: Vec<f32>,
    h: Vec<f32>,
    qkv: Vec<f32>,
    mixed: Vec<f32>,
    gate_up: Vec<f32>,
    inner: Vec<f32>,
    picked: Vec<f32>,
}

/// The result that a forward pass writes.
#[derive(Clone, Copy)]
enum Output {
    /// `[wanted segments, vocab]`.
    Logits,
    /// The residual stream after the last layer, `[tokens, hidden]`.
    Residual,
}

/// One sequence's part of a forward pass.
struct Work<'a> {
    segment: &'a Segment<'a>,
    cache: KvCache<Arc<Words>>,
}

impl CpuRunner {
    /// A runner for at most `slots` sequences.
    pub(crate) fn new(cfg: &LlamaConfig, model: Arc<CpuModel>, slots: usize, room: Room) -> Self {
        let layout = KvLayout::new(cfg, model.arithmetic);
        Self {
            model,
            layout,
            slots: Slots::new(HostBlocks::new(layout), slots, room),
            by_sequence: cfg.parameter_count() * 4 <= SHARED_READ_BYTES,
            scratch: Mutex::default(),
        }
    }

    /// Takes new weights. Running sequences keep their keys and values; remembered prefixes are dropped.
    pub(crate) fn swap(&mut self, model: Arc<CpuModel>) {
        self.model = model;
        self.slots.forget();
    }

    /// Runs the segments; `logits` receives `[wanted segments, vocab]` in segment order. Runs in the caller's pool.
    pub(crate) fn forward(&mut self, segments: &[Segment<'_>], logits: &mut Vec<f32>) {
        self.pass(segments, Output::Logits, logits);
    }

    /// Runs the segments; `out` receives the residual stream `[tokens, hidden]`. Runs in the caller's pool.
    pub(crate) fn residual(&mut self, segments: &[Segment<'_>], out: &mut Vec<f32>) {
        self.pass(segments, Output::Residual, out);
    }

    /// The logits `[rows, vocab]` of rows of the residual stream. Runs in the caller's pool.
    pub(crate) fn logits(&self, residual: &[f32], logits: &mut Vec<f32>) {
        let m = &*self.model;
        let mut normed = vec![0f32; residual.len()];
        norm::forward(residual, &m.norm, m.eps, &mut normed);
        logits.resize(residual.len() / m.hidden * m.vocab, 0.0);
        m.head.mul(Lhs::rows(&normed, m.hidden), logits, false);
    }

    fn pass(&mut self, segments: &[Segment<'_>], output: Output, out: &mut Vec<f32>) {
        let mut work: Vec<Work<'_>> = Vec::with_capacity(segments.len());
        for segment in segments {
            work.push(Work { segment, cache: self.slots.take(segment.slot, segment.tokens.len()) });
        }
        let (vocab, hidden) = (self.model.vocab, self.model.hidden);
        let out_len = |w: &[Work<'_>]| match output {
            Output::Logits => w.iter().filter(|w| w.segment.wanted).count() * vocab,
            Output::Residual => w.iter().map(|w| w.segment.tokens.len()).sum::<usize>() * hidden,
        };
        out.clear();
        out.resize(out_len(&work), 0.0);
        let tasks = self.tasks(segments);
        if tasks <= 1 {
            self.run(&mut work, output, out);
        } else {
            let total: usize = segments.iter().map(|s| s.tokens.len()).sum();
            let mut parts = Vec::with_capacity(tasks);
            let (mut rest, mut rest_out) = (work.as_mut_slice(), out.as_mut_slice());
            for task in 0..tasks {
                // Each task takes consecutive segments, up to an even share of the rest.
                let share = total.div_ceil(tasks);
                let mut tokens = 0;
                let mut take = 0;
                while take < rest.len() && (tokens < share || task + 1 == tasks) {
                    tokens += rest[take].segment.tokens.len();
                    take += 1;
                }
                let (part, tail) = rest.split_at_mut(take);
                let (part_out, tail_out) = rest_out.split_at_mut(out_len(part));
                parts.push(Mutex::new((part, part_out)));
                (rest, rest_out) = (tail, tail_out);
            }
            par::for_each(tasks, |i| {
                let mut part = parts[i].lock();
                let (work, out) = &mut *part;
                par::serial(|| self.run(work, output, out));
            });
        }
        for w in work {
            self.slots.put(w.segment.slot, w.cache);
        }
    }

    /// Number of groups of sequences that run side by side.
    fn tasks(&self, segments: &[Segment<'_>]) -> usize {
        let workers = par::workers();
        if !self.by_sequence || workers == 1 {
            return 1;
        }
        let rows: usize = segments.iter().map(|s| s.tokens.len()).sum();
        let most = if rows >= 2 * workers * ROWS_PER_TASK_MIN { 2 * workers } else { workers };
        most.min(segments.len())
    }

    /// The forward pass of one task's sequences.
    fn run(&self, work: &mut [Work<'_>], output: Output, out: &mut [f32]) {
        if work.is_empty() {
            return;
        }
        let mut s = self.scratch.lock().pop().unwrap_or_default();
        let m = &*self.model;
        let rows: usize = work.iter().map(|w| w.segment.tokens.len()).sum();
        s.x.resize(rows * m.hidden, 0.0);
        let tokens = work.iter().flat_map(|w| w.segment.tokens);
        for (row, &token) in s.x.chunks_exact_mut(m.hidden).zip(tokens) {
            m.embed(token, row);
        }
        s.h.resize(rows * m.hidden, 0.0);
        s.qkv.resize(rows * m.shape.qkv_len(), 0.0);
        s.mixed.resize(rows * m.shape.q_len(), 0.0);
        s.gate_up.resize(rows * 2 * m.inner, 0.0);
        s.inner.resize(rows * m.inner, 0.0);
        let runs = runs(work);
        for (l, layer) in m.layers.iter().enumerate() {
            norm::forward(&s.x, &layer.norm1, m.eps, &mut s.h);
            layer.project(&s.h, m.hidden, &mut s.qkv);
            layer.norm_heads(&mut s.qkv, m.shape, m.eps);
            self.attention(l, work, &runs, &mut s.qkv, &mut s.mixed);
            layer.output.mul(Lhs::rows(&s.mixed, m.shape.q_len()), &mut s.x, true);
            norm::forward(&s.x, &layer.norm2, m.eps, &mut s.h);
            layer.gate_up.mul(Lhs::rows(&s.h, m.hidden), &mut s.gate_up, false);
            elementwise::swiglu(&s.gate_up, m.inner, &mut s.inner);
            layer.down.mul(Lhs::rows(&s.inner, m.inner), &mut s.x, true);
        }
        s.picked.clear();
        let mut row = 0;
        for w in work.iter_mut() {
            row += w.segment.tokens.len();
            w.cache.len += w.segment.tokens.len();
            if w.segment.wanted {
                s.picked.extend_from_slice(&s.x[(row - 1) * m.hidden..row * m.hidden]);
            }
        }
        match output {
            Output::Residual => out.copy_from_slice(&s.x),
            Output::Logits if out.is_empty() => {}
            Output::Logits => {
                let normed = &mut s.h[..s.picked.len()];
                norm::forward(&s.picked, &m.norm, m.eps, normed);
                m.head.mul(Lhs::rows(normed, m.hidden), out, false);
            }
        }
        self.scratch.lock().push(s);
    }

    /// Stores keys and values, and attends: `qkv [rows, q | k | v]` to `mixed [rows, q]`.
    fn attention(&self, layer: usize, work: &mut [Work<'_>], runs: &[Run], qkv: &mut [f32], mixed: &mut [f32]) {
        let (attention, layout) = (self.model.attention(), self.layout);
        let shape = layout.shape;
        for run in runs {
            let rows = qkv[run.row * shape.qkv_len()..].chunks_exact_mut(shape.qkv_len());
            for (row, position) in rows.zip(run.position..run.position + run.tokens) {
                let (key, value) = row[shape.q_len()..].split_at_mut(shape.kv_len());
                let (cos, sin) = attention.rope.row(position);
                rotate(key, shape.head_dim, cos, sin, false);
                let Some(block) = Arc::get_mut(&mut work[run.sequence].cache.blocks[position / BLOCK]) else {
                    unreachable!("only blocks before a sequence's new tokens are shared")
                };
                let (keys, values) =
                    block[layout.keys_at(layer)..layout.keys_at(layer + 1)].split_at_mut(layout.keys_len());
                attention.store(position % BLOCK, (key, value), keys, values);
            }
        }
        let cached = Cached { work, layout, layer, block_words: attention.block_words() };
        attention.forward(qkv, runs, &cached, mixed, &mut []);
    }
}

/// The new tokens of each sequence, in an order in which sequences with a common prefix are neighbours.
fn runs(work: &[Work<'_>]) -> Vec<Run> {
    let (mut runs, mut row) = (Vec::with_capacity(work.len()), 0);
    for (sequence, w) in work.iter().enumerate() {
        runs.push(Run { sequence, row, position: w.cache.len, tokens: w.segment.tokens.len() });
        row += w.segment.tokens.len();
    }
    let blocks = |run: &Run| work[run.sequence].cache.blocks.iter().map(Arc::as_ptr);
    runs.sort_by(|a, b| blocks(a).cmp(blocks(b)));
    runs
}

/// One layer of the KV caches of a pass.
struct Cached<'a> {
    work: &'a [Work<'a>],
    layout: KvLayout,
    layer: usize,
    block_words: usize,
}

impl KeysAndValues for Cached<'_> {
    fn identity(&self, sequence: usize, position: usize) -> usize {
        Arc::as_ptr(&self.work[sequence].cache.blocks[position / BLOCK]).addr()
    }

    fn blocks<'a>(&'a self, sequence: usize, head: usize, positions: Range<usize>, _: &'a mut Gathered) -> Blocks<'a> {
        let (first, mut blocks) = (self.layout.keys_at(self.layer) + head * self.block_words, Blocks::default());
        let own = &self.work[sequence].cache.blocks[positions.start / BLOCK..positions.end.div_ceil(BLOCK)];
        for (i, block) in own.iter().enumerate() {
            (blocks.keys[i], blocks.values[i]) = (&block[first..], &block[first + self.layout.keys_len()..]);
            // A block is too short for the CPU to see the stream in it.
            blocks.values[i][..self.block_words].iter().step_by(16).for_each(|word| prefetch(word));
        }
        blocks
    }
}
