//! How a product is divided among threads, caches and tiles, whatever its number format.

use std::cell::RefCell;
use std::ops::Range;

use super::int8::{self, Instructions, LEFT_WORDS, QUADS};
use super::tile::{self, Tile};
use super::{Lhs, PANEL, reduction_blocks};
use crate::kernels::Arithmetic;
use crate::kernels::math::LANES;
use crate::kernels::rounded::BLOCK;
use crate::kernels::simd::prefetch;
use crate::kernels::words::{Strided, Words, transpose};
use crate::par;

/// Words of the left side that stay in a second-level cache while all panels are read: 384 KiB.
const HOT_WORDS: usize = 96 << 10;
/// With fewer rows for each thread, reading the whole matrix would take longer than computing with it. Threads then
/// divide the columns.
const THREAD_ROWS_MIN: usize = 96;
/// Fewer multiplications than this take less time than waking another thread.
const PARALLEL_WORK_MIN: usize = 1 << 20;

/// What the words of a panel hold, and how they are multiplied.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Format<'a> {
    /// Words of this arithmetic.
    Words(Arithmetic),
    /// Pairs of bf16 in f32 arithmetic.
    Widened,
    /// Four quants, in whole blocks, with their scales `[panels][blocks][32]`.
    Int8(&'a [f32], Instructions),
}

impl Format<'_> {
    /// Words of a panel's column for so many values.
    pub(crate) fn words(self, k: usize) -> usize {
        match self {
            Self::Words(arithmetic) => arithmetic.words(k),
            Self::Widened => k.div_ceil(2),
            Self::Int8(..) => k.div_ceil(BLOCK) * QUADS,
        }
    }

    /// Words of a row of the left side for so many values.
    fn left_words(self, k: usize) -> usize {
        match self {
            Self::Words(arithmetic) => arithmetic.words(k),
            Self::Widened => k.next_multiple_of(2),
            Self::Int8(..) => k.div_ceil(BLOCK) * LEFT_WORDS,
        }
    }

    fn tile_rows(self) -> usize {
        if let Self::Int8(_, instructions) = self { instructions.tile_rows() } else { tile::tile_rows() }
    }
}

/// A right-hand side `B [k, n]` as column panels `[ceil(n/32)][words][32]`, zero-padded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Panels<'a> {
    pub(crate) words: &'a [f32],
    pub(crate) k: usize,
    pub(crate) n: usize,
    pub(crate) format: Format<'a>,
}

/// Rows of an output, of which each task writes other columns.
#[derive(Clone, Copy)]
struct Output(*mut f32);

// SAFETY: tasks write disjoint columns, and end before the borrow of the output does.
unsafe impl Sync for Output {}

thread_local! {
    /// Buffers for converted left sides. A thread that waits for a product may take on a part of another one.
    static BUFFERS: RefCell<Vec<Words>> = const { RefCell::new(Vec::new()) };
}

impl Panels<'_> {
    /// `out [m, n] = lhs [m, k] · B`, or `out += …` if `accumulate`. `out.len()` fixes `m`.
    pub(crate) fn mul(&self, lhs: Lhs<'_>, out: &mut [f32], accumulate: bool) {
        let Self { k, n, format, .. } = *self;
        if n == 0 || k == 0 || out.is_empty() {
            if !accumulate {
                out.fill(0.0);
            }
            return;
        }
        let (m, panels) = (out.len() / n, n.div_ceil(PANEL));
        assert_eq!(out.len(), m * n, "output length");
        assert_eq!(self.words.len(), panels * format.words(k) * PANEL, "panels' length");
        // Reading a weight takes as long as computing about eight rows with it.
        let workers = if m.max(8) * k * n < PARALLEL_WORK_MIN { 1 } else { par::workers() };
        let by_rows = m >= THREAD_ROWS_MIN * workers || panels < 2 * workers;
        let block = reduction_blocks(k).next().map_or(k, |(_, len)| len);
        let hot = (HOT_WORDS / format.left_words(block)).clamp(THREAD_ROWS_MIN, 1024);
        let parts = m.div_ceil(hot).next_multiple_of(if by_rows { workers } else { 1 });
        let rows = m.div_ceil(parts).next_multiple_of(format.tile_rows());
        let part = |i: usize, out: &mut [f32]| {
            let lhs = Lhs { data: &lhs.data[i * rows * lhs.row_stride..], ..lhs };
            self.mul_rows(lhs, out, accumulate, if by_rows { 1 } else { workers });
        };
        if by_rows && workers > 1 {
            par::chunks_mut(out, rows * n, part);
        } else {
            out.chunks_mut(rows * n).enumerate().for_each(|(i, out)| part(i, out));
        }
    }

    /// Computes rows that a cache holds with all panels, which `workers` threads divide.
    fn mul_rows(&self, lhs: Lhs<'_>, out: &mut [f32], accumulate: bool, workers: usize) {
        let (m, panels) = (out.len() / self.n, self.n.div_ceil(PANEL));
        // A task takes neighbouring panels, so that it reads memory in one stream.
        let each = panels.div_ceil(if workers == 1 || panels < 32 * workers { workers } else { 4 * workers });
        let (out, mut buffer) = (&Output(out.as_mut_ptr()), BUFFERS.with_borrow_mut(Vec::pop).unwrap_or_default());
        for (p0, k) in reduction_blocks(self.k) {
            let left = self.left_side(Lhs { data: &lhs.data[p0 * lhs.k_stride..], ..lhs }, m, k, &mut buffer);
            par::for_each(panels.div_ceil(each), |task| {
                let own = task * each..panels.min((task + 1) * each);
                // SAFETY: the output has `m` rows of `n`, and no other task has these panels.
                unsafe { self.mul_panels(left, (p0, k), own, *out, accumulate || p0 > 0) };
            });
        }
        BUFFERS.with_borrow_mut(|buffers| buffers.push(buffer));
    }

    /// `m` rows of `k` values as the tiles read them.
    fn left_side<'a>(&self, lhs: Lhs<'a>, m: usize, k: usize, buffer: &'a mut Words) -> Strided<'a> {
        let columns = self.format.left_words(k);
        let from = Strided { data: lhs.data, stride: lhs.row_stride, rows: m, columns: k };
        let arithmetic = if let Format::Words(arithmetic) = self.format { arithmetic } else { Arithmetic::F32 };
        let is_quantized = matches!(self.format, Format::Int8(..));
        if lhs.k_stride == 1 && arithmetic == Arithmetic::F32 && !is_quantized && columns == k {
            return from;
        }
        // An odd number of cache lines spreads the rows over the sets of a cache.
        let stride = (columns.div_ceil(LANES) | 1) * LANES;
        let to = buffer.sized(m * stride);
        if !is_quantized && columns > k {
            to.chunks_exact_mut(stride).for_each(|row| row[k] = 0.0);
        }
        if lhs.k_stride != 1 {
            assert!(lhs.row_stride == 1 && !is_quantized, "a left side is row-major, or transposed and not quantized");
            pack_transposed(arithmetic, Strided { stride: lhs.k_stride, rows: k, columns: m, ..from }, to, stride);
        } else if is_quantized {
            int8::quantize(from, to, stride);
        } else {
            arithmetic.pack_rows(from, to, stride);
        }
        Strided { data: to, stride, rows: m, columns }
    }

    /// Multiplies `left` with `k` rows from `p0` on of some panels.
    ///
    /// # Safety
    /// `out` has a row of `n` for each of `left`, and nobody else uses the columns of these panels.
    unsafe fn mul_panels(
        &self,
        left: Strided<'_>,
        (p0, k): (usize, usize),
        panels: Range<usize>,
        out: Output,
        accumulate: bool,
    ) {
        let Self { n, format, .. } = *self;
        let (tile_rows, words, panel_len) = (format.tile_rows(), format.words(k), format.words(self.k) * PANEL);
        assert!((left.rows - 1) * left.stride + format.left_words(k) <= left.data.len(), "left side too short");
        let ahead_step = (2 * PANEL).div_ceil(left.rows.div_ceil(tile_rows));
        for i in panels {
            let panel = self.words[i * panel_len + format.words(p0) * PANEL..][..words * PANEL].as_ptr();
            for (t, row) in (0..left.rows).step_by(tile_rows).enumerate() {
                let tile = Tile {
                    rows: tile_rows.min(left.rows - row),
                    left: left.data[row * left.stride..].as_ptr(),
                    left_stride: left.stride,
                    panel,
                    words,
                    out: out.0.wrapping_add(row * n + i * PANEL),
                    out_stride: n,
                    columns: PANEL.min(n - i * PANEL),
                    accumulate,
                    ahead: panel.wrapping_add(panel_len).cast::<u8>().wrapping_add(2 * t * words * ahead_step),
                    ahead_step,
                };
                for r in 0..tile.rows {
                    [0, LANES, PANEL - 1].into_iter().for_each(|c| prefetch(tile.out.wrapping_add(r * n + c)));
                }
                // SAFETY: the operands' lengths are checked above, and the output by this function's contract.
                unsafe {
                    match format {
                        Format::Words(arithmetic) => tile::of_words(arithmetic, &tile),
                        Format::Widened => tile::widened(Arithmetic::F32, &tile),
                        Format::Int8(scales, instructions) => {
                            let first = i * self.k.div_ceil(BLOCK) + p0 / BLOCK;
                            instructions.tile(tile, scales[first * PANEL..][..words / QUADS * PANEL].as_ptr());
                        }
                    }
                }
            }
        }
    }
}

/// Converts a matrix whose reduction runs down its columns to rows of words.
fn pack_transposed(arithmetic: Arithmetic, from: Strided<'_>, to: &mut [f32], to_stride: usize) {
    const WIDTH: usize = 256;
    let mut words = [0f32; LANES * WIDTH];
    let step = if arithmetic == Arithmetic::F32 { LANES } else { 2 * LANES };
    for r0 in (0..from.rows).step_by(step) {
        for c0 in (0..from.columns).step_by(WIDTH) {
            let (rows, columns) = (step.min(from.rows - r0), WIDTH.min(from.columns - c0));
            let part = Strided { data: &from.data[r0 * from.stride + c0..], rows, columns, ..from };
            arithmetic.pack_columns(part, &mut words, WIDTH);
            let packed = Strided { data: &words, stride: WIDTH, rows: arithmetic.words(rows), columns };
            transpose(packed, &mut to[c0 * to_stride + arithmetic.words(r0)..], to_stride);
        }
    }
}
