//! Matrix product with a packed right-hand side, for many rows (training) and few (decoding) alike.
//!
//! Each output is one accumulator that walks the reduction dimension in order (a very long one in blocks), so a row's
//! bits depend on that row and the matrix only: not on the number of rows, of threads, or on the row's place.

use crate::par;

/// Columns of one packed panel: two AVX-512 registers.
pub(crate) const PANEL: usize = 32;
/// Most elements of a matrix that counts as held by a last-level cache: 16 MiB.
const CACHED_LEN_MAX: usize = 4 << 20;
/// Longer reductions, which are those over a vocabulary, are cut into blocks. Else a few rows of the left-hand side
/// would fill a cache, and the whole matrix would be read for them.
const WHOLE_K_MAX: usize = 16 << 10;
/// Length of such a block; a multiple of the 32 values that share a scale in Q8_0.
const BLOCK_K: usize = 1024;
/// Length of the reduction blocks of a transposed left-hand side: 16 KiB of it, and 32 KiB of a panel.
const GATHER_K: usize = 256;
/// Bytes of left-hand side that stay in a cache while all panels are read: a quarter of a 2 MiB second-level cache.
pub(crate) const HOT_BYTES: usize = 512 * 1024;

/// A right-hand side `B [k, n]` stored as column panels `[ceil(n/32)][k][32]`, zero-padded.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Packed {
    k: usize,
    n: usize,
    data: Vec<f32>,
}

/// A strided left-hand side: element (r, p) is at `r * row_stride + p * k_stride`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lhs<'a> {
    pub(crate) data: &'a [f32],
    /// Distance between rows.
    pub(crate) row_stride: usize,
    /// Distance along the reduction dimension.
    pub(crate) k_stride: usize,
}

/// Rows computed together, by two registers of columns: enough sums to cover the latency of the multiply-add units, and
/// no more than fit into the registers beside a row's value and the weights. 16 of 32 with AVX-512, 12 of 16 with AVX2;
/// without either, registers are half as long.
pub(crate) fn tile_rows() -> usize {
    match super::simd_level() {
        #[cfg(target_arch = "x86_64")]
        super::SimdLevel::Avx512 => 8,
        #[cfg(target_arch = "x86_64")]
        super::SimdLevel::Avx2 => 6,
        super::SimdLevel::Baseline => 4,
    }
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
    /// Packs `B = W^T` for a row-major `W [n, k]` (a Hugging Face linear weight).
    pub(crate) fn from_weight(w: &[f32], n: usize, k: usize) -> Self {
        assert_eq!(w.len(), n * k, "weight length");
        Self::from_reader(n, k, |start, out| out.copy_from_slice(&w[start..start + out.len()]))
    }

    /// [`Packed::from_weight`] for a weight of which `read` gives the values from an index on, a panel at a time.
    pub(crate) fn from_reader(n: usize, k: usize, read: impl Fn(usize, &mut [f32]) + Sync) -> Self {
        let mut data = vec![0f32; n.div_ceil(PANEL) * k * PANEL];
        par::chunks_mut(&mut data, k * PANEL, |panel, out| {
            let mut rows = vec![0f32; PANEL.min(n - panel * PANEL) * k];
            read(panel * PANEL * k, &mut rows);
            // In square blocks both sides stay within a few cache lines.
            for (block, out) in out.as_chunks_mut::<PANEL>().0.chunks_mut(PANEL).enumerate() {
                for (c, row) in rows.chunks_exact(k).enumerate().take(PANEL) {
                    out.iter_mut().zip(&row[block * PANEL..]).for_each(|(out, v)| out[c] = *v);
                }
            }
        });
        Self { k, n, data }
    }

    /// Rows and columns of the weight that it was packed from.
    pub(crate) fn weight_dims(&self) -> (usize, usize) {
        (self.n, self.k)
    }

    /// Replaces the content by `B = W[first..first + rows]`, keeping the allocation. `W` has `width` columns and lies in
    /// `panels` as for the forward product; `first` is a multiple of 32.
    pub(crate) fn repack_transposed<T: Copy + Sync>(
        &mut self,
        (panels, width): (&[T], usize),
        (first, rows): (usize, usize),
        value: impl Fn(T) -> f32 + Sync,
    ) {
        assert!(first.is_multiple_of(PANEL), "first row of a panel");
        (self.k, self.n) = (rows, width);
        let len = width.div_ceil(PANEL) * rows * PANEL;
        self.data.truncate(len);
        self.data.resize(len, 0.0);
        let lines = panels.as_chunks::<PANEL>().0;
        par::chunks_mut(&mut self.data, rows * PANEL, |panel, out| {
            let cols = PANEL.min(width - panel * PANEL);
            for (block, out) in out.as_chunks_mut::<PANEL>().0.chunks_mut(PANEL).enumerate() {
                let from = &lines[(first / PANEL + block) * width + panel * PANEL..][..cols];
                for (r, out) in out.iter_mut().enumerate().take(PANEL) {
                    // A length that the compiler knows leaves a loop without checks.
                    if let Some(from) = from.first_chunk::<PANEL>() {
                        *out = std::array::from_fn(|c| value(from[c][r]));
                    } else {
                        *out = std::array::from_fn(|c| from.get(c).map_or(0.0, |line| value(line[r])));
                    }
                }
            }
        });
    }

    /// Takes panels as [`Packed::panels`] gives them.
    pub(crate) fn from_panels(data: Vec<f32>, k: usize, n: usize) -> Self {
        assert_eq!(data.len(), n.div_ceil(PANEL) * k * PANEL, "panels' length");
        Self { k, n, data }
    }

    /// The column panels `[ceil(n/32)][k][32]`.
    pub(crate) fn panels(&self) -> &[f32] {
        &self.data
    }

    /// Packs a row-major `B [k, n]`.
    pub(crate) fn from_rows(b: &[f32], k: usize, n: usize) -> Self {
        let mut packed = Self::default();
        packed.repack_rows(b, k, n);
        packed
    }

    /// Replaces the content by a row-major `B [k, n]`, keeping the allocation.
    pub(crate) fn repack_rows(&mut self, b: &[f32], k: usize, n: usize) {
        assert_eq!(b.len(), n * k, "matrix length");
        (self.k, self.n) = (k, n);
        let len = n.div_ceil(PANEL) * k * PANEL;
        self.data.truncate(len);
        self.data.resize(len, 0.0);
        if k == 0 {
            return;
        }
        par::chunks_mut(&mut self.data, k * PANEL, |panel, out| {
            let first = panel * PANEL;
            let cols = PANEL.min(n - first);
            for (p, row) in out.chunks_exact_mut(PANEL).enumerate() {
                row[..cols].copy_from_slice(&b[p * n + first..p * n + first + cols]);
                row[cols..].fill(0.0);
            }
        });
    }

    /// Column `column` of `B`, which is a row of the weight that it was packed from, into `out [k]`.
    pub(crate) fn column(&self, column: usize, out: &mut [f32]) {
        let panel = self.data[column / PANEL * self.k * PANEL..].chunks_exact(PANEL);
        out.iter_mut().zip(panel).for_each(|(o, row)| *o = row[column % PANEL]);
    }

    /// `out [m, n] = lhs [m, k] · B`, or `out += …` if `accumulate`. `out.len()` fixes `m`.
    pub(crate) fn mul(&self, lhs: Lhs<'_>, out: &mut [f32], accumulate: bool) {
        if self.n == 0 || out.is_empty() {
            return;
        }
        let m = out.len() / self.n;
        assert_eq!(out.len(), m * self.n, "output length");
        if self.k == 0 {
            if !accumulate {
                out.fill(0.0);
            }
            return;
        }
        let last = (m - 1) * lhs.row_stride + (self.k - 1) * lhs.k_stride;
        assert!(last < lhs.data.len(), "left-hand side too short");
        let (workers, tile_rows) = (par::workers(), tile_rows());
        let k = if self.k > WHOLE_K_MAX { BLOCK_K } else { self.k };
        let hot = (HOT_BYTES / (4 * k)).clamp(tile_rows, 4096) / tile_rows * tile_rows;
        if workers == 1 || m >= 2 * tile_rows * workers {
            // A matrix that no cache holds is read once for each share.
            let shares = if self.data.len() > CACHED_LEN_MAX { workers } else { 2 * workers };
            let share = m.div_ceil(shares).next_multiple_of(tile_rows);
            let rows = if workers == 1 { hot } else { hot.min(share) };
            par::chunks_mut(out, rows * self.n, |block, out| {
                let block_lhs = Lhs { data: &lhs.data[block * rows * lhs.row_stride..], ..lhs };
                self.mul_block(block_lhs, out, accumulate);
            });
        } else {
            self.mul_by_columns(lhs, m, out, accumulate);
        }
    }

    /// One thread's rows of a transposed left-hand side, whose columns are gathered into a small buffer first.
    ///
    /// The reduction is cut into blocks, so that buffer and panel stay in the first-level cache.
    fn mul_block_gathered<const ROWS: usize>(&self, lhs: Lhs<'_>, out: &mut [f32], accumulate: bool) {
        let (m, tile_rows) = (out.len() / self.n, tile_rows());
        let mut gathered = [[0f32; ROWS]; GATHER_K];
        for p0 in (0..self.k).step_by(GATHER_K) {
            let k = GATHER_K.min(self.k - p0);
            for r0 in (0..m).step_by(ROWS) {
                let rows = ROWS.min(m - r0);
                gather(&lhs.data[p0 * lhs.k_stride + r0..], lhs.k_stride, rows, &mut gathered[..k]);
                for (i, panel) in self.data.chunks_exact(self.k * PANEL).enumerate() {
                    let panel = &panel[p0 * PANEL..(p0 + k) * PANEL];
                    let first = i * PANEL;
                    let cols = PANEL.min(self.n - first);
                    for r in (0..rows).step_by(tile_rows) {
                        let part = Lhs { data: &gathered.as_flattened()[r..], row_stride: 1, k_stride: ROWS };
                        let out = &mut out[(r0 + r) * self.n + first..];
                        let mut target = Target { out, stride: self.n, cols, accumulate: accumulate || p0 > 0 };
                        tile(tile_rows.min(rows - r), k, part, panel, &mut target);
                    }
                }
            }
        }
    }

    /// Computes one thread's rows with all panels.
    fn mul_block(&self, lhs: Lhs<'_>, out: &mut [f32], accumulate: bool) {
        if lhs.row_stride == 1 && lhs.k_stride > 1 {
            // Two tiles of rows, or the sixteen that fill a cache line.
            return match tile_rows() {
                6 => self.mul_block_gathered::<12>(lhs, out, accumulate),
                _ => self.mul_block_gathered::<16>(lhs, out, accumulate),
            };
        }
        let (m, tile_rows) = (out.len() / self.n, tile_rows());
        for (p0, k) in reduction_blocks(self.k) {
            for (i, panel) in self.data.chunks_exact(self.k * PANEL).enumerate() {
                let panel = &panel[p0 * PANEL..(p0 + k) * PANEL];
                let first = i * PANEL;
                let cols = PANEL.min(self.n - first);
                for r in (0..m).step_by(tile_rows) {
                    let part = Lhs { data: &lhs.data[r * lhs.row_stride + p0 * lhs.k_stride..], ..lhs };
                    let out = &mut out[r * self.n + first..];
                    let mut target = Target { out, stride: self.n, cols, accumulate: accumulate || p0 > 0 };
                    tile(tile_rows.min(m - r), k, part, panel, &mut target);
                }
            }
        }
    }

    /// Computes few rows: each task takes some panels, so that every weight is read by one core only.
    fn mul_by_columns(&self, lhs: Lhs<'_>, m: usize, out: &mut [f32], accumulate: bool) {
        let tile_rows = tile_rows();
        scatter_panels(m, self.n, out, accumulate, |i, part| {
            let panel = &self.data[i * self.k * PANEL..(i + 1) * self.k * PANEL];
            for (p0, k) in reduction_blocks(self.k) {
                for r in (0..m).step_by(tile_rows) {
                    let rest = Lhs { data: &lhs.data[r * lhs.row_stride + p0 * lhs.k_stride..], ..lhs };
                    let out = &mut part[r * PANEL..];
                    let mut target = Target { out, stride: PANEL, cols: PANEL, accumulate: accumulate || p0 > 0 };
                    tile(tile_rows.min(m - r), k, rest, &panel[p0 * PANEL..], &mut target);
                }
            }
        });
    }
}

/// Start and length of each block of a reduction. Each block is one sum, and the sums are added in order.
pub(crate) fn reduction_blocks(k: usize) -> impl Iterator<Item = (usize, usize)> {
    let len = if k > WHOLE_K_MAX { BLOCK_K } else { k.max(1) };
    (0..k).step_by(len).map(move |p0| (p0, len.min(k - p0)))
}

/// Calls `product(i, part)`, which computes `part [m, 32]`, for each panel of `n` columns, and copies the parts to `out
/// [m, n]`. If `accumulate`, a part begins with the values of `out`, so that the blocks of a long reduction are added to
/// them in the same order as for many rows.
pub(crate) fn scatter_panels(
    m: usize,
    n: usize,
    out: &mut [f32],
    accumulate: bool,
    product: impl Fn(usize, &mut [f32]) + Sync + Send,
) {
    let panels = n.div_ceil(PANEL);
    let mut by_panel = vec![0f32; panels * m * PANEL];
    // A task takes neighbouring panels: it reads memory in one stream, and is handed over once.
    let each = par::rows_per_chunk(panels);
    par::chunks_mut(&mut by_panel, each * m * PANEL, |task, parts| {
        for (i, part) in parts.chunks_exact_mut(m * PANEL).enumerate() {
            let first = (task * each + i) * PANEL;
            if accumulate {
                let cols = PANEL.min(n - first);
                for (row, old) in part.chunks_exact_mut(PANEL).zip(out.chunks_exact(n)) {
                    row[..cols].copy_from_slice(&old[first..first + cols]);
                }
            }
            product(task * each + i, part);
        }
    });
    for (i, part) in by_panel.chunks_exact(m * PANEL).enumerate() {
        let first = i * PANEL;
        let cols = PANEL.min(n - first);
        for (r, row) in part.chunks_exact(PANEL).enumerate() {
            out[r * n + first..r * n + first + cols].copy_from_slice(&row[..cols]);
        }
    }
}

/// Copies `rows` neighbours from each row of a strided matrix into rows of `ROWS`.
fn gather<const ROWS: usize>(from: &[f32], stride: usize, rows: usize, to: &mut [[f32; ROWS]]) {
    if rows == ROWS {
        for (p, to) in to.iter_mut().enumerate() {
            if let Some(line) = from[p * stride..].first_chunk::<ROWS>() {
                *to = *line;
            }
        }
    } else {
        for (p, to) in to.iter_mut().enumerate() {
            to[..rows].copy_from_slice(&from[p * stride..p * stride + rows]);
        }
    }
}

/// The part of the output that a tile fills.
pub(crate) struct Target<'a> {
    /// The output from the tile's first element on.
    pub(crate) out: &'a mut [f32],
    /// Distance between rows.
    pub(crate) stride: usize,
    /// Columns of the panel that exist in the output.
    pub(crate) cols: usize,
    /// Whether to add to the output instead of replacing it.
    pub(crate) accumulate: bool,
}

/// Computes `rows x cols` outputs of one panel; `lhs.data` starts at the tile's first row.
#[inline]
pub(crate) fn tile(rows: usize, k: usize, lhs: Lhs<'_>, panel: &[f32], target: &mut Target<'_>) {
    assert!(rows >= 1 && k >= 1 && panel.len() >= k * PANEL && target.cols <= PANEL, "tile shape");
    assert!((rows - 1) * lhs.row_stride + (k - 1) * lhs.k_stride < lhs.data.len(), "tile out of range");
    assert!((rows - 1) * target.stride + target.cols <= target.out.len(), "tile output out of range");
    match rows {
        8 => fill::<8>(k, lhs, panel, target),
        7 => fill::<7>(k, lhs, panel, target),
        6 => fill::<6>(k, lhs, panel, target),
        5 => fill::<5>(k, lhs, panel, target),
        4 => fill::<4>(k, lhs, panel, target),
        3 => fill::<3>(k, lhs, panel, target),
        2 => fill::<2>(k, lhs, panel, target),
        _ => fill::<1>(k, lhs, panel, target),
    }
}

/// `out[r][c] (+)= Σ_p lhs(r, p) · panel[p][c]` for R rows.
#[inline]
fn fill<const R: usize>(k: usize, lhs: Lhs<'_>, panel: &[f32], target: &mut Target<'_>) {
    #[cfg(target_arch = "x86_64")]
    match super::simd_level() {
        // SAFETY: the processor has AVX-512 F; `tile` has checked that every address is inside the slices.
        super::SimdLevel::Avx512 => return unsafe { fill_avx512::<R>(k, lhs, panel, target) },
        // SAFETY: the processor has AVX2 and FMA; `tile` has checked that every address is inside the slices.
        super::SimdLevel::Avx2 => return unsafe { fill_avx2::<R>(k, lhs, panel, target) },
        super::SimdLevel::Baseline => {}
    }
    fill_body::<R, { super::BASELINE_FMA }>(k, lhs, panel, target);
}

/// The portable loop, which defines the result of the others.
#[inline(always)]
fn fill_body<const R: usize, const FMA: bool>(k: usize, lhs: Lhs<'_>, panel: &[f32], target: &mut Target<'_>) {
    const WIDTH: usize = 16;
    for c0 in (0..target.cols).step_by(WIDTH) {
        let mut sums = [[0f32; WIDTH]; R];
        for (p, b) in panel.chunks_exact(PANEL).take(k).enumerate() {
            let b = &b[c0..c0 + WIDTH];
            for (r, sum) in sums.iter_mut().enumerate() {
                let a = lhs.data[r * lhs.row_stride + p * lhs.k_stride];
                for l in 0..WIDTH {
                    sum[l] = super::math::fma::<FMA>(a, b[l], sum[l]);
                }
            }
        }
        let cols = WIDTH.min(target.cols - c0);
        for (r, sum) in sums.iter().enumerate() {
            let out = &mut target.out[r * target.stride + c0..r * target.stride + c0 + cols];
            if target.accumulate {
                out.iter_mut().zip(sum).for_each(|(o, &v)| *o += v);
            } else {
                out.copy_from_slice(&sum[..cols]);
            }
        }
    }
}

/// AVX2: all columns at once for one or two rows, so that memory is read in one stream; else two halves.
///
/// # Safety
/// `tile`'s assertions hold for `rows = R`.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
unsafe fn fill_avx2<const R: usize>(k: usize, lhs: Lhs<'_>, panel: &[f32], target: &mut Target<'_>) {
    // SAFETY: this function's contract.
    unsafe {
        if R <= 2 {
            return columns_avx2::<R, 4>(k, lhs, panel, 0, target);
        }
        columns_avx2::<R, 2>(k, lhs, panel, 0, target);
        if target.cols > PANEL / 2 {
            columns_avx2::<R, 2>(k, lhs, panel, PANEL / 2, target);
        }
    }
}

/// R rows by V registers of eight columns, the first of which is column `first` of the panel.
///
/// # Safety
/// `tile`'s assertions hold for `rows = R`, and `first + 8 V <= 32`.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
unsafe fn columns_avx2<const R: usize, const V: usize>(
    k: usize,
    lhs: Lhs<'_>,
    panel: &[f32],
    first: usize,
    target: &mut Target<'_>,
) {
    use std::arch::x86_64::{_mm256_fmadd_ps, _mm256_loadu_ps, _mm256_set1_ps, _mm256_setzero_ps, _mm256_storeu_ps};
    let mut sums = [[_mm256_setzero_ps(); V]; R];
    let mut b = panel.as_ptr().wrapping_add(first);
    let mut a = lhs.data.as_ptr();
    for _ in 0..k {
        let mut columns = [_mm256_setzero_ps(); V];
        // SAFETY: by this function's contract the V loads and the R reads are inside the slices.
        unsafe {
            for (v, column) in columns.iter_mut().enumerate() {
                *column = _mm256_loadu_ps(b.add(8 * v));
            }
            for (r, sum) in sums.iter_mut().enumerate() {
                let x = _mm256_set1_ps(*a.wrapping_add(r.wrapping_mul(lhs.row_stride)));
                for (s, column) in sum.iter_mut().zip(columns) {
                    *s = _mm256_fmadd_ps(x, column, *s);
                }
            }
        }
        b = b.wrapping_add(PANEL);
        a = a.wrapping_add(lhs.k_stride);
    }
    let cols = (8 * V).min(target.cols - first);
    for (r, sum) in sums.iter().enumerate() {
        let mut values = [0f32; PANEL];
        for (of, s) in values.chunks_exact_mut(8).zip(sum) {
            // SAFETY: eight floats are there.
            unsafe { _mm256_storeu_ps(of.as_mut_ptr(), *s) };
        }
        let out = &mut target.out[r * target.stride + first..][..cols];
        if target.accumulate {
            out.iter_mut().zip(values).for_each(|(o, v)| *o += v);
        } else {
            out.copy_from_slice(&values[..cols]);
        }
    }
}

/// AVX-512: R rows by two registers, stored straight to the output.
///
/// # Safety
/// `tile`'s assertions hold for `rows = R`.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f")]
unsafe fn fill_avx512<const R: usize>(k: usize, lhs: Lhs<'_>, panel: &[f32], target: &mut Target<'_>) {
    use std::arch::x86_64::{
        __mmask16, _mm512_add_ps, _mm512_fmadd_ps, _mm512_loadu_ps, _mm512_mask_storeu_ps, _mm512_maskz_loadu_ps,
        _mm512_set1_ps, _mm512_setzero_ps,
    };
    let mut sums = [[_mm512_setzero_ps(); 2]; R];
    let mut b = panel.as_ptr();
    let mut a = lhs.data.as_ptr();
    for _ in 0..k {
        // SAFETY: by this function's contract the two loads and the R reads are inside the slices.
        unsafe {
            let b0 = _mm512_loadu_ps(b);
            let b1 = _mm512_loadu_ps(b.add(16));
            for (r, sum) in sums.iter_mut().enumerate() {
                let x = _mm512_set1_ps(*a.wrapping_add(r.wrapping_mul(lhs.row_stride)));
                sum[0] = _mm512_fmadd_ps(x, b0, sum[0]);
                sum[1] = _mm512_fmadd_ps(x, b1, sum[1]);
            }
        }
        b = b.wrapping_add(PANEL);
        a = a.wrapping_add(lhs.k_stride);
    }
    let lanes = |cols: usize| -> __mmask16 { if cols >= 16 { !0 } else { (1u16 << cols) - 1 } };
    let masks = [lanes(target.cols), lanes(target.cols.saturating_sub(16))];
    for (r, sum) in sums.iter().enumerate() {
        let row = target.out.as_mut_ptr().wrapping_add(r.wrapping_mul(target.stride));
        for (half, &mask) in masks.iter().enumerate() {
            let at = row.wrapping_add(16 * half);
            let mut value = sum[half];
            // SAFETY: lanes outside the row's `cols` are masked off; the others are inside `target.out`.
            unsafe {
                if target.accumulate {
                    value = _mm512_add_ps(_mm512_maskz_loadu_ps(mask, at), value);
                }
                _mm512_mask_storeu_ps(at, mask, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn naive(lhs: Lhs<'_>, b: &[f32], m: usize, k: usize, n: usize) -> Vec<f64> {
        let mut out = vec![0f64; m * n];
        for r in 0..m {
            for c in 0..n {
                for p in 0..k {
                    out[r * n + c] +=
                        f64::from(lhs.data[r * lhs.row_stride + p * lhs.k_stride]) * f64::from(b[p * n + c]);
                }
            }
        }
        out
    }

    fn wave(len: usize, f: f32) -> Vec<f32> {
        (0..=u16::MAX).cycle().take(len).map(|i| (f32::from(i) * f).sin()).collect()
    }

    #[test]
    fn products_match_a_naive_loop_for_odd_shapes_strides_and_threads() {
        let pool = par::pool(2, 0, "test").unwrap();
        for (m, k, n) in [
            (1, 1, 1),
            (3, 7, 33),
            (8, 16, 32),
            (17, 5, 70),
            (40, 129, 31),
            (2, 128, 264),
            (2, 20_000, 3),
            (30, 17_000, 40),
        ] {
            let (a, b) = (wave(m * k, 0.37), wave(k * n, 0.11));
            let mut w = vec![0f32; n * k];
            for p in 0..k {
                for c in 0..n {
                    w[c * k + p] = b[p * n + c];
                }
            }
            for lhs in [Lhs::rows(&a, k), Lhs::transposed(&a, m)] {
                let want = naive(lhs, &b, m, k, n);
                for packed in [Packed::from_rows(&b, k, n), Packed::from_weight(&w, n, k)] {
                    let mut one = vec![1f32; m * n];
                    packed.mul(lhs, &mut one, true);
                    let mut two = vec![0f32; m * n];
                    pool.install(|| packed.mul(lhs, &mut two, false));
                    for i in 0..m * n {
                        assert!((f64::from(two[i]) - want[i]).abs() < 1e-5 * (k as f64), "{m} {k} {n}");
                        assert!((f64::from(one[i]) - 1.0 - want[i]).abs() < 1e-5 * (k as f64), "{m} {k} {n}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_rows_bits_do_not_depend_on_its_neighbours() {
        let (k, n, m) = (72, 100, 23);
        let (a, w) = (wave(m * k, 0.7), wave(n * k, 0.3));
        let packed = Packed::from_weight(&w, n, k);
        let mut all = vec![0f32; m * n];
        packed.mul(Lhs::rows(&a, k), &mut all, false);
        for r in 0..m {
            let mut one = vec![0f32; n];
            packed.mul(Lhs::rows(&a[r * k..(r + 1) * k], k), &mut one, false);
            assert_eq!(one, all[r * n..(r + 1) * n]);
        }
    }
}
