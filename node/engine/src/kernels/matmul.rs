//! Matrix product with a packed right-hand side, for many rows (training) and few (decoding) alike.
//!
//! Each output is one accumulator that walks the reduction dimension in order (a long one in blocks), so a row's
//! bits depend on that row and the matrix only: not on the number of rows, of threads, or on the row's place.

mod int8;
mod panels;
#[cfg(test)]
mod tests;
mod tile;

pub(super) use int8::Instructions;
pub(super) use panels::Format;
pub(crate) use panels::Panels;

use super::Arithmetic;
use super::words::{Strided, Words, transpose, widen_all};
use crate::par;

/// Columns of one packed panel: two AVX-512 registers.
pub(crate) const PANEL: usize = 32;
/// Longer reductions are cut into blocks. Else a few rows of the left-hand side would fill a cache, and the whole matrix
/// would be read for them.
const WHOLE_K_MAX: usize = 2048;
/// Length of such a block; a multiple of the 32 values that share a scale in Q8_0.
const BLOCK_K: usize = 1024;

/// A right-hand side `B [k, n]` in words of its arithmetic, as column panels `[ceil(n/32)][words][32]`, zero-padded.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Packed {
    k: usize,
    n: usize,
    arithmetic: Arithmetic,
    words: Words,
}

/// A strided left-hand side: element (r, p) is at `r * row_stride + p * k_stride`. One of the strides is 1.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lhs<'a> {
    pub(crate) data: &'a [f32],
    /// Distance between rows.
    pub(crate) row_stride: usize,
    /// Distance along the reduction dimension.
    pub(crate) k_stride: usize,
}

impl<'a> Lhs<'a> {
    /// A row-major `[m, k]` matrix.
    pub(crate) fn rows(data: &'a [f32], k: usize) -> Self {
        Self { data, row_stride: k, k_stride: 1 }
    }

    /// The transpose of a row-major `[k, m]` matrix.
    pub(crate) fn transposed(data: &'a [f32], m: usize) -> Self {
        Self { data, row_stride: 1, k_stride: m }
    }
}

impl Packed {
    /// [`Packed::from_reader`] of a row-major weight.
    #[cfg(test)]
    pub(crate) fn from_weight(w: &[f32], n: usize, k: usize) -> Self {
        assert_eq!(w.len(), n * k, "weight length");
        Self::from_reader(n, k, |start, out| out.copy_from_slice(&w[start..start + out.len()]))
    }

    /// Packs `B = W^T` in f32 for a weight `W [n, k]` of which `read` gives the values from an index on, a panel at a time.
    pub(crate) fn from_reader(n: usize, k: usize, read: impl Fn(usize, &mut [f32]) + Sync) -> Self {
        let mut words = Words::zeros(n.div_ceil(PANEL) * k * PANEL);
        let each = par::rows_per_chunk(n.div_ceil(PANEL));
        par::chunks_mut(&mut words, each * k * PANEL, |task, panels| {
            let mut buffer = vec![0f32; PANEL * k];
            for (panel, out) in (task * each..).zip(panels.chunks_exact_mut(k * PANEL)) {
                let rows = &mut buffer[..PANEL.min(n - panel * PANEL) * k];
                read(panel * PANEL * k, rows);
                transpose(Strided::whole(rows, k), out, PANEL);
            }
        });
        Self { k, n, arithmetic: Arithmetic::F32, words }
    }

    /// Takes panels as [`Packed::panels`] gives them.
    pub(crate) fn from_panels(data: &[f32], k: usize, n: usize) -> Self {
        let mut words = Words::zeros(n.div_ceil(PANEL) * k * PANEL);
        words.copy_from_slice(data);
        Self { k, n, arithmetic: Arithmetic::F32, words }
    }

    /// Packs a row-major `B [k, n]` in f32.
    pub(crate) fn from_rows(b: &[f32], k: usize, n: usize) -> Self {
        let mut packed = Self::default();
        packed.repack_rows(Arithmetic::F32, b, k, n);
        packed
    }

    /// Replaces the content by a row-major `B [k, n]`, keeping the allocation.
    pub(crate) fn repack_rows(&mut self, arithmetic: Arithmetic, b: &[f32], k: usize, n: usize) {
        assert_eq!(b.len(), n * k, "matrix length");
        self.repack(arithmetic, k, n, |first, columns, out| {
            arithmetic.pack_columns(Strided { data: &b[first..], stride: n, rows: k, columns }, out, PANEL);
        });
    }

    /// Replaces the content by `B = W^T` for a row-major `W [n, k]`, keeping the allocation.
    pub(crate) fn repack_weight(&mut self, arithmetic: Arithmetic, w: &[f32], n: usize, k: usize) {
        assert_eq!(w.len(), n * k, "weight length");
        self.repack(arithmetic, k, n, |first, columns, out| {
            let mut words = vec![0f32; columns * arithmetic.words(k)];
            arithmetic.pack_rows(Strided::whole(&w[first * k..][..columns * k], k), &mut words, arithmetic.words(k));
            transpose(Strided::whole(&words, arithmetic.words(k)), out, PANEL);
        });
    }

    /// Replaces the content by `B = W[first..first + rows]`, keeping the allocation. `weight` has `W` as for the forward
    /// product, in f32 or bf16; `first` is a multiple of 32.
    pub(crate) fn repack_transposed(&mut self, weight: Panels<'_>, (first, rows): (usize, usize)) {
        assert!(first.is_multiple_of(PANEL), "first row of a panel");
        let Panels { words, k: width, format, .. } = weight;
        let arithmetic = match format {
            Format::Words(arithmetic) => arithmetic,
            Format::Widened => Arithmetic::F32,
            Format::Int8(..) => unreachable!("a trainer holds its weights exactly"),
        };
        let per_panel = format.words(PANEL);
        self.repack(arithmetic, rows, width, |column, columns, out| {
            let [mut turned, mut widened] = [[0f32; PANEL * PANEL]; 2];
            for row in (0..rows).step_by(PANEL) {
                let data = &words[(first + row) * format.words(width) + format.words(column) * PANEL..];
                let square = Strided { data, stride: PANEL, rows: format.words(columns), columns: PANEL };
                transpose(square, &mut turned, per_panel);
                if per_panel < PANEL {
                    widen_all(&turned[..PANEL * per_panel], &mut widened);
                }
                let data = if per_panel < PANEL { &widened } else { &turned };
                let values = Strided { data, stride: PANEL, rows: PANEL.min(rows - row), columns };
                arithmetic.pack_columns(values, &mut out[arithmetic.words(row) * PANEL..], PANEL);
            }
        });
    }

    /// Has `fill(first column, columns, panel)` write each panel of a new shape.
    fn repack(&mut self, arithmetic: Arithmetic, k: usize, n: usize, fill: impl Fn(usize, usize, &mut [f32]) + Sync) {
        (self.k, self.n, self.arithmetic) = (k, n, arithmetic);
        let (len, each) = (arithmetic.words(k) * PANEL, par::rows_per_chunk(n.div_ceil(PANEL)));
        par::chunks_mut(self.words.sized(n.div_ceil(PANEL) * len), each * len, |task, panels| {
            for (panel, out) in (task * each..).zip(panels.chunks_exact_mut(len)) {
                let columns = PANEL.min(n - panel * PANEL);
                if columns < PANEL {
                    out.fill(0.0);
                }
                fill(panel * PANEL, columns, out);
            }
        });
    }

    /// The column panels `[ceil(n/32)][words][32]`.
    pub(crate) fn panels(&self) -> &[f32] {
        &self.words
    }

    /// The matrix as an operand.
    pub(crate) fn operand(&self) -> Panels<'_> {
        Panels { words: &self.words, k: self.k, n: self.n, format: Format::Words(self.arithmetic) }
    }

    /// Column `column` of a `B` in f32, which is a row of the weight that it was packed from, into `out [k]`.
    pub(crate) fn column(&self, column: usize, out: &mut [f32]) {
        let panel = self.words[column / PANEL * self.k * PANEL..].chunks_exact(PANEL);
        out.iter_mut().zip(panel).for_each(|(o, row)| *o = row[column % PANEL]);
    }

    /// `out [m, n] = lhs [m, k] · B`, or `out += …` if `accumulate`. `out.len()` fixes `m`.
    pub(crate) fn mul(&self, lhs: Lhs<'_>, out: &mut [f32], accumulate: bool) {
        self.operand().mul(lhs, out, accumulate);
    }
}

/// Start and length of each block of a reduction. Each block is one sum, and the sums are added in order.
pub(crate) fn reduction_blocks(k: usize) -> impl Iterator<Item = (usize, usize)> {
    let len = if k > WHOLE_K_MAX { BLOCK_K } else { k.max(1) };
    (0..k).step_by(len).map(move |p0| (p0, len.min(k - p0)))
}
