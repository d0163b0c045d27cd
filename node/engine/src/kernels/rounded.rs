//! A right-hand side in fewer bits than f32: ggml's Q8_0 (blocks of 32 values along the reduction, one
//! scale each), or bf16.
//!
//! A weight counts as one f32 (of Q8_0 `quant · scale`, rounded), whichever way a product is computed, and the sums
//! have the order of [`Packed`](super::matmul::Packed). So each output has the bits of the f32 product with the rounded
//! weights.

mod words;

use std::cell::RefCell;

use half::bf16;

use super::matmul::{HOT_BYTES, Lhs, PANEL, Target, reduction_blocks, scatter_panels, tile, tile_rows};
use super::simd_fn;
use crate::par;
use crate::weights::bf16_bits;
pub(crate) use words::InWord;

/// Number of values that share a scale.
pub(crate) const BLOCK: usize = 32;
/// Rows of a left-hand side for which unpacking a panel takes a few percent of the product's time.
const HOT_ROWS_MIN: usize = 120;

/// The stored form of a weight.
pub(crate) trait Code: Copy + Default + Send + Sync + 'static {
    /// Whether the weight is the code times its block's scale.
    const SCALED: bool;
    /// Rounds a block of values along the reduction, at most 32, and gives its scale.
    fn round(block: &[f32], codes: &mut [Self; BLOCK]) -> f32;
    /// The code as a number, without the scale.
    fn value(self) -> f32;
    /// A panel in f32: `out [k][32]` from codes `[k][32]` and scales `[ceil(k/32)][32]`.
    fn unpack(codes: &[Self], scales: &[f32], out: &mut [f32]);
    /// Eight values, without their scales.
    ///
    /// # Safety
    /// Eight codes are there, and the caller is compiled for AVX2.
    #[cfg(target_arch = "x86_64")]
    unsafe fn eight(codes: *const Self) -> std::arch::x86_64::__m256;
    /// Sixteen values, without their scales.
    ///
    /// # Safety
    /// Sixteen codes are there, and the caller is compiled for AVX-512 F and BW.
    #[cfg(target_arch = "x86_64")]
    unsafe fn sixteen(codes: *const Self) -> std::arch::x86_64::__m512;
}

/// The quants of Q8_0.
impl Code for i8 {
    const SCALED: bool = true;

    /// Rounds as `quantize_row_q8_0_ref` of ggml does: the scale is the largest magnitude / 127, in f16; the quants are
    /// taken before it is rounded.
    fn round(block: &[f32], codes: &mut [Self; BLOCK]) -> f32 {
        let largest = block.iter().fold(0f32, |m, v| m.max(v.abs()));
        let scale = largest / 127.0;
        let inverse = if scale > 0.0 { 1.0 / scale } else { 0.0 };
        for (q, &v) in codes.iter_mut().zip(block) {
            #[expect(clippy::cast_possible_truncation, reason = "within -127 to 127")]
            let rounded = (v * inverse).round() as i8;
            *q = rounded;
        }
        half::f16::from_f32(scale).to_f32()
    }

    fn value(self) -> f32 {
        f32::from(self)
    }

    fn unpack(codes: &[Self], scales: &[f32], out: &mut [f32]) {
        unpack_q8(codes, scales, out);
    }

    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    unsafe fn eight(codes: *const Self) -> std::arch::x86_64::__m256 {
        use std::arch::x86_64::{_mm_loadl_epi64, _mm256_cvtepi8_epi32, _mm256_cvtepi32_ps};
        // SAFETY: this function's contract.
        unsafe { _mm256_cvtepi32_ps(_mm256_cvtepi8_epi32(_mm_loadl_epi64(codes.cast()))) }
    }

    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    unsafe fn sixteen(codes: *const Self) -> std::arch::x86_64::__m512 {
        use std::arch::x86_64::{_mm_loadu_si128, _mm512_cvtepi8_epi32, _mm512_cvtepi32_ps};
        // SAFETY: this function's contract.
        unsafe { _mm512_cvtepi32_ps(_mm512_cvtepi8_epi32(_mm_loadu_si128(codes.cast()))) }
    }
}

/// The upper half of an f32's bits.
impl Code for bf16 {
    const SCALED: bool = false;

    fn round(block: &[f32], codes: &mut [Self; BLOCK]) -> f32 {
        codes.iter_mut().zip(block).for_each(|(c, &v)| *c = Self::from_bits(bf16_bits(v)));
        1.0
    }

    fn value(self) -> f32 {
        self.to_f32()
    }

    fn unpack(codes: &[Self], _scales: &[f32], out: &mut [f32]) {
        unpack_bf16(codes, out);
    }

    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    unsafe fn eight(codes: *const Self) -> std::arch::x86_64::__m256 {
        use std::arch::x86_64::{_mm_loadu_si128, _mm256_castsi256_ps, _mm256_cvtepu16_epi32, _mm256_slli_epi32};
        // SAFETY: this function's contract.
        unsafe { _mm256_castsi256_ps(_mm256_slli_epi32::<16>(_mm256_cvtepu16_epi32(_mm_loadu_si128(codes.cast())))) }
    }

    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    unsafe fn sixteen(codes: *const Self) -> std::arch::x86_64::__m512 {
        use std::arch::x86_64::{_mm256_loadu_si256, _mm512_castsi512_ps, _mm512_cvtepu16_epi32, _mm512_slli_epi32};
        // SAFETY: this function's contract.
        unsafe { _mm512_castsi512_ps(_mm512_slli_epi32::<16>(_mm512_cvtepu16_epi32(_mm256_loadu_si256(codes.cast())))) }
    }
}

/// `B = W^T [k, n]` in column panels: codes `[ceil(n/32)][k][32]`, and scales `[ceil(n/32)][ceil(k/32)][32]` if the
/// code has them.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Rounded<C> {
    k: usize,
    n: usize,
    codes: Vec<C>,
    scales: Vec<f32>,
}

/// One panel's codes and scales.
#[derive(Clone, Copy)]
struct Panel<'a, C> {
    codes: &'a [C],
    scales: &'a [f32],
}

/// The scales of a panel's rows from `first` on.
fn scales_from<C: Code>(scales: &[f32], first: usize) -> &[f32] {
    if C::SCALED { &scales[first / BLOCK * PANEL..] } else { &[] }
}

thread_local! {
    /// A panel in f32, kept between products.
    static UNPACKED: RefCell<Vec<f32>> = const { RefCell::new(Vec::new()) };
}

impl<C: Code> Rounded<C> {
    /// Rounds and packs a row-major `W [n, k]` (a Hugging Face linear weight).
    pub(crate) fn from_weight(w: &[f32], n: usize, k: usize) -> Self {
        assert_eq!(w.len(), n * k, "weight length");
        Self::from_reader(n, k, |start, out| out.copy_from_slice(&w[start..start + out.len()]))
    }

    /// [`Rounded::from_weight`] for a weight of which `read` gives the values from an index on, a panel at a time.
    pub(crate) fn from_reader(n: usize, k: usize, read: impl Fn(usize, &mut [f32]) + Sync) -> Self {
        let (panels, blocks) = (n.div_ceil(PANEL), k.div_ceil(BLOCK));
        let mut codes = vec![C::default(); panels * k * PANEL];
        let mut scales = vec![0f32; if C::SCALED { panels * blocks * PANEL } else { 0 }];
        let mut scales_by_panel = scales.chunks_mut((blocks * PANEL).max(1));
        let with_scales = |codes| (codes, scales_by_panel.next().unwrap_or_default());
        let mut parts: Vec<(&mut [C], &mut [f32])> = codes.chunks_mut((k * PANEL).max(1)).map(with_scales).collect();
        let each = par::rows_per_chunk(panels);
        par::chunks_mut(&mut parts, each, |task, parts| {
            let mut buffer = vec![0f32; PANEL * k];
            for (panel, (codes, scales)) in (task * each..).zip(parts) {
                let rows = &mut buffer[..PANEL.min(n - panel * PANEL) * k];
                read(panel * PANEL * k, rows);
                for (b, lines) in codes.as_chunks_mut::<PANEL>().0.chunks_mut(BLOCK).enumerate() {
                    for (c, row) in rows.chunks_exact(k).enumerate().take(PANEL) {
                        let mut rounded = [C::default(); BLOCK];
                        let scale = C::round(&row[b * BLOCK..][..lines.len()], &mut rounded);
                        if C::SCALED {
                            scales[b * PANEL + c] = scale;
                        }
                        lines.iter_mut().zip(rounded).for_each(|(line, code)| line[c] = code);
                    }
                }
            }
        });
        Self { k, n, codes, scales }
    }

    /// Rows and columns of the weight.
    pub(crate) fn weight_dims(&self) -> (usize, usize) {
        (self.n, self.k)
    }

    /// The column panels `[ceil(n/32)][k][32]`.
    pub(crate) fn codes(&self) -> &[C] {
        &self.codes
    }

    /// Row `row` of `W`, rounded, into `out [k]`.
    pub(crate) fn row(&self, row: usize, out: &mut [f32]) {
        let (panel, c) = (self.panel(row / PANEL), row % PANEL);
        for (p, o) in out.iter_mut().enumerate() {
            let value = panel.codes[p * PANEL + c].value();
            *o = if C::SCALED { value * panel.scales[p / BLOCK * PANEL + c] } else { value };
        }
    }

    fn panel(&self, i: usize) -> Panel<'_, C> {
        let len = self.k * PANEL;
        let scales = if C::SCALED { self.k.div_ceil(BLOCK) * PANEL } else { 0 };
        Panel { codes: &self.codes[i * len..(i + 1) * len], scales: &self.scales[i * scales..(i + 1) * scales] }
    }

    /// `out [m, n] = lhs [m, k] · B`, or `out += …` if `accumulate`. `out.len()` fixes `m`.
    pub(crate) fn mul(&self, lhs: Lhs<'_>, out: &mut [f32], accumulate: bool) {
        if self.n == 0 || self.k == 0 || out.is_empty() {
            if !accumulate {
                out.fill(0.0);
            }
            return;
        }
        let m = out.len() / self.n;
        assert_eq!(out.len(), m * self.n, "output length");
        let last = (m - 1) * lhs.row_stride + (self.k - 1) * lhs.k_stride;
        assert!(last < lhs.data.len(), "left-hand side too short");
        let (workers, tile_rows) = (par::workers(), tile_rows());
        if m >= 2 * tile_rows * workers {
            // A task's rows are read once for each panel, so a cache should hold them.
            let hot = (HOT_BYTES / (4 * self.k)).max(HOT_ROWS_MIN);
            let rows = m.div_ceil(m.div_ceil(hot).next_multiple_of(workers)).next_multiple_of(tile_rows);
            par::chunks_mut(out, rows * self.n, |block, out| {
                let lhs = Lhs { data: &lhs.data[block * rows * lhs.row_stride..], ..lhs };
                for i in 0..self.n.div_ceil(PANEL) {
                    let cols = PANEL.min(self.n - i * PANEL);
                    let target = Target { out: &mut out[i * PANEL..], stride: self.n, cols, accumulate };
                    self.panel_product(i, lhs, m.min((block + 1) * rows) - block * rows, target);
                }
            });
        } else {
            scatter_panels(m, self.n, out, accumulate, |i, out| {
                self.panel_product(i, lhs, m, Target { out, stride: PANEL, cols: PANEL, accumulate });
            });
        }
    }

    /// Multiplies all rows of the left-hand side with one panel.
    fn panel_product(&self, i: usize, lhs: Lhs<'_>, m: usize, target: Target<'_>) {
        let panel = self.panel(i);
        let Target { out, stride, cols, accumulate } = target;
        for (p0, k) in reduction_blocks(self.k) {
            let codes = &panel.codes[p0 * PANEL..(p0 + k) * PANEL];
            let part = Panel { codes, scales: scales_from::<C>(panel.scales, p0) };
            let lhs = Lhs { data: &lhs.data[p0 * lhs.k_stride..], ..lhs };
            let accumulate = accumulate || p0 > 0;
            block_product(k, part, lhs, m, Target { out: &mut *out, stride, cols, accumulate });
        }
    }
}

/// Multiplies all rows of the left-hand side with `k` rows of a panel.
fn block_product<C: Code>(k: usize, panel: Panel<'_, C>, lhs: Lhs<'_>, m: usize, target: Target<'_>) {
    #[cfg(target_arch = "x86_64")]
    if target.cols == PANEL {
        match super::simd_level() {
            super::SimdLevel::Avx512 if m <= 8 => return few_rows_avx512(m, k, lhs, panel, target),
            super::SimdLevel::Avx2 if m <= 4 => return few_rows_avx2(m, k, lhs, panel, target),
            _ => {}
        }
    }
    UNPACKED.with_borrow_mut(|unpacked| {
        unpacked.resize(k * PANEL, 0.0);
        C::unpack(panel.codes, panel.scales, unpacked);
        let Target { out, stride, cols, accumulate } = target;
        let tile_rows = tile_rows();
        for r in (0..m).step_by(tile_rows) {
            let lhs = Lhs { data: &lhs.data[r * lhs.row_stride..], ..lhs };
            let out = &mut out[r * stride..];
            tile(tile_rows.min(m - r), k, lhs, unpacked, &mut Target { out, stride, cols, accumulate });
        }
    });
}

simd_fn! {
    /// [`Code::unpack`] of Q8_0.
    fn unpack_q8(quants: &[i8], scales: &[f32], out: &mut [f32]) = unpack_q8_body
}

simd_fn! {
    /// [`Code::unpack`] of bf16.
    fn unpack_bf16(codes: &[bf16], out: &mut [f32]) = unpack_bf16_body
}

#[inline(always)]
fn unpack_bf16_body<const FMA: bool>(codes: &[bf16], out: &mut [f32]) {
    out.iter_mut().zip(codes).for_each(|(o, c)| *o = f32::from_bits(u32::from(c.to_bits()) << 16));
}

#[inline(always)]
fn unpack_q8_body<const FMA: bool>(quants: &[i8], scales: &[f32], out: &mut [f32]) {
    let blocks = quants.chunks(BLOCK * PANEL).zip(out.chunks_mut(BLOCK * PANEL));
    for ((quants, out), scales) in blocks.zip(scales.as_chunks::<PANEL>().0) {
        for (q, o) in quants.as_chunks::<PANEL>().0.iter().zip(out.as_chunks_mut::<PANEL>().0) {
            for l in 0..PANEL {
                o[l] = f32::from(q[l]) * scales[l];
            }
        }
    }
}

/// Checks the bounds that the functions for few rows rely on.
#[cfg(target_arch = "x86_64")]
fn check_few_rows<C: Code>(rows: usize, k: usize, lhs: Lhs<'_>, panel: Panel<'_, C>, target: &Target<'_>) {
    assert!(panel.codes.len() >= k * PANEL, "panel shape");
    assert!(!C::SCALED || panel.scales.len() >= k.div_ceil(BLOCK) * PANEL, "panel's scales");
    assert!((rows - 1) * lhs.row_stride + (k - 1) * lhs.k_stride < lhs.data.len(), "tile out of range");
    assert!((rows - 1) * target.stride + PANEL <= target.out.len(), "tile output out of range");
}

/// Up to eight rows: the panel is unpacked in registers, so that only its codes travel from memory.
#[cfg(target_arch = "x86_64")]
fn few_rows_avx512<C: Code>(rows: usize, k: usize, lhs: Lhs<'_>, panel: Panel<'_, C>, target: Target<'_>) {
    check_few_rows(rows, k, lhs, panel, &target);
    // SAFETY: the caller has seen AVX-512 F and BW; what is checked holds for these rows.
    unsafe {
        match rows {
            8 => fill_avx512::<C, 8>(k, lhs, panel, target),
            7 => fill_avx512::<C, 7>(k, lhs, panel, target),
            6 => fill_avx512::<C, 6>(k, lhs, panel, target),
            5 => fill_avx512::<C, 5>(k, lhs, panel, target),
            4 => fill_avx512::<C, 4>(k, lhs, panel, target),
            3 => fill_avx512::<C, 3>(k, lhs, panel, target),
            2 => fill_avx512::<C, 2>(k, lhs, panel, target),
            _ => fill_avx512::<C, 1>(k, lhs, panel, target),
        }
    }
}

/// Up to four rows, by the same method; AVX2 has half as many registers, of half the length.
#[cfg(target_arch = "x86_64")]
fn few_rows_avx2<C: Code>(rows: usize, k: usize, lhs: Lhs<'_>, panel: Panel<'_, C>, mut target: Target<'_>) {
    check_few_rows(rows, k, lhs, panel, &target);
    // SAFETY: the caller has seen AVX2 and FMA; what is checked holds for these rows.
    unsafe {
        match rows {
            1 => fill_avx2::<C, 1, 4>(k, lhs, panel, 0, &mut target),
            2 => fill_avx2::<C, 2, 4>(k, lhs, panel, 0, &mut target),
            _ => {
                for first in [0, PANEL / 2] {
                    match rows {
                        3 => fill_avx2::<C, 3, 2>(k, lhs, panel, first, &mut target),
                        _ => fill_avx2::<C, 4, 2>(k, lhs, panel, first, &mut target),
                    }
                }
            }
        }
    }
}

/// R rows by V registers of eight columns, the first of which is column `first` of the panel.
///
/// # Safety
/// The processor has AVX2 and FMA, [`check_few_rows`] holds for `rows = R`, and `first + 8 V <= 32`.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
unsafe fn fill_avx2<C: Code, const R: usize, const V: usize>(
    k: usize,
    lhs: Lhs<'_>,
    panel: Panel<'_, C>,
    first: usize,
    target: &mut Target<'_>,
) {
    use std::arch::x86_64::{
        _mm256_add_ps, _mm256_fmadd_ps, _mm256_loadu_ps, _mm256_mul_ps, _mm256_set1_ps, _mm256_setzero_ps,
        _mm256_storeu_ps,
    };
    let mut sums = [[_mm256_setzero_ps(); V]; R];
    let mut codes = panel.codes.as_ptr().wrapping_add(first);
    let mut scales = panel.scales.as_ptr().wrapping_add(first);
    let mut a = lhs.data.as_ptr();
    let mut left = k;
    while left > 0 {
        let mut scale = [_mm256_setzero_ps(); V];
        if C::SCALED {
            for (v, s) in scale.iter_mut().enumerate() {
                // SAFETY: by this function's contract a block has 32 scales.
                *s = unsafe { _mm256_loadu_ps(scales.add(8 * v)) };
            }
        }
        for _ in 0..left.min(BLOCK) {
            let mut x = [_mm256_setzero_ps(); R];
            // SAFETY: by this function's contract the R reads and the V loads are inside the slices.
            unsafe {
                for (r, x) in x.iter_mut().enumerate() {
                    *x = _mm256_set1_ps(*a.wrapping_add(r.wrapping_mul(lhs.row_stride)));
                }
                for (v, scale) in scale.iter().enumerate() {
                    let b = C::eight(codes.add(8 * v));
                    let b = if C::SCALED { _mm256_mul_ps(b, *scale) } else { b };
                    for (sum, x) in sums.iter_mut().zip(x) {
                        sum[v] = _mm256_fmadd_ps(x, b, sum[v]);
                    }
                }
            }
            codes = codes.wrapping_add(PANEL);
            a = a.wrapping_add(lhs.k_stride);
        }
        scales = scales.wrapping_add(PANEL);
        left -= left.min(BLOCK);
    }
    for (r, sum) in sums.iter().enumerate() {
        let row = target.out.as_mut_ptr().wrapping_add(r * target.stride + first);
        for (v, &value) in sum.iter().enumerate() {
            let at = row.wrapping_add(8 * v);
            // SAFETY: 32 floats of each row are inside `target.out`.
            unsafe {
                let value = if target.accumulate { _mm256_add_ps(_mm256_loadu_ps(at), value) } else { value };
                _mm256_storeu_ps(at, value);
            }
        }
    }
}

/// R rows by two registers.
///
/// # Safety
/// The processor has AVX-512 F and BW, and [`check_few_rows`] holds for `rows = R`.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw")]
unsafe fn fill_avx512<C: Code, const R: usize>(k: usize, lhs: Lhs<'_>, panel: Panel<'_, C>, target: Target<'_>) {
    use std::arch::x86_64::{
        _mm512_add_ps, _mm512_fmadd_ps, _mm512_loadu_ps, _mm512_mul_ps, _mm512_set1_ps, _mm512_setzero_ps,
        _mm512_storeu_ps,
    };
    let mut sums = [[_mm512_setzero_ps(); 2]; R];
    let mut codes = panel.codes.as_ptr();
    let mut scales = panel.scales.as_ptr();
    let mut a = lhs.data.as_ptr();
    let mut left = k;
    while left > 0 {
        let (s0, s1) = if C::SCALED {
            // SAFETY: by this function's contract a block has 32 scales.
            unsafe { (_mm512_loadu_ps(scales), _mm512_loadu_ps(scales.add(16))) }
        } else {
            (_mm512_setzero_ps(), _mm512_setzero_ps())
        };
        for _ in 0..left.min(BLOCK) {
            // SAFETY: by this function's contract the two loads and the R reads are inside the slices.
            unsafe {
                let (b0, b1) = (C::sixteen(codes), C::sixteen(codes.add(16)));
                let (b0, b1) = if C::SCALED { (_mm512_mul_ps(b0, s0), _mm512_mul_ps(b1, s1)) } else { (b0, b1) };
                for (r, sum) in sums.iter_mut().enumerate() {
                    let x = _mm512_set1_ps(*a.wrapping_add(r.wrapping_mul(lhs.row_stride)));
                    sum[0] = _mm512_fmadd_ps(x, b0, sum[0]);
                    sum[1] = _mm512_fmadd_ps(x, b1, sum[1]);
                }
            }
            codes = codes.wrapping_add(PANEL);
            a = a.wrapping_add(lhs.k_stride);
        }
        scales = scales.wrapping_add(PANEL);
        left -= left.min(BLOCK);
    }
    for (r, sum) in sums.iter().enumerate() {
        let row = target.out.as_mut_ptr().wrapping_add(r.wrapping_mul(target.stride));
        for (half, &value) in sum.iter().enumerate() {
            let at = row.wrapping_add(16 * half);
            // SAFETY: 32 floats of each row are inside `target.out`.
            unsafe {
                let old = if target.accumulate { _mm512_loadu_ps(at) } else { _mm512_setzero_ps() };
                _mm512_storeu_ps(at, if target.accumulate { _mm512_add_ps(old, value) } else { value });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernels::at_every_level;
    use crate::kernels::matmul::Packed;

    fn wave(len: usize, f: f32) -> Vec<f32> {
        (0u16..).take(len).map(|i| (f32::from(i) * f).sin()).collect()
    }

    fn unrounded<C: Code>(packed: &Rounded<C>) -> Vec<f32> {
        let mut w = vec![0f32; packed.n * packed.k];
        w.chunks_exact_mut(packed.k).enumerate().for_each(|(i, row)| packed.row(i, row));
        w
    }

    #[test]
    fn products_have_the_bits_of_f32_products_with_the_rounded_weights() {
        products_of::<i8>();
        products_of::<bf16>();
    }

    fn products_of<C: Code>() {
        let pool = par::pool(3, 0, "test").unwrap();
        for (m, k, n) in [(1, 1, 1), (1, 64, 96), (3, 40, 33), (8, 32, 32), (9, 33, 70), (17, 5, 70), (130, 129, 31)] {
            let (a, w) = (wave(m * k, 0.37), wave(n * k, 0.11));
            let packed = Rounded::<C>::from_weight(&w, n, k);
            let exact = Packed::from_weight(&unrounded(&packed), n, k);
            at_every_level(|level| {
                for accumulate in [false, true] {
                    let product = |run: &dyn Fn(&mut [f32])| {
                        let mut out = vec![1f32; m * n];
                        run(&mut out);
                        out.iter().map(|v| v.to_bits()).collect::<Vec<_>>()
                    };
                    let lhs = Lhs::rows(&a, k);
                    let want = product(&|out| exact.mul(lhs, out, accumulate));
                    assert_eq!(product(&|out| packed.mul(lhs, out, accumulate)), want, "{level:?} {m} {k} {n}");
                }
            });
            let lhs = Lhs::rows(&a, k);
            let (mut one, mut three) = (vec![0f32; m * n], vec![0f32; m * n]);
            packed.mul(lhs, &mut one, false);
            pool.install(|| packed.mul(lhs, &mut three, false));
            assert_eq!(one, three, "{m} {k} {n}");
        }
    }

    /// The feed-forward part of Qwen3-14B is that wide.
    #[test]
    fn a_long_reduction_is_added_to_the_output_with_the_same_bits_for_few_rows_and_for_many() {
        let (m, k, n) = (40, 17_408, 3);
        let (a, w) = (wave(k, 0.37).repeat(m), wave(n * k, 0.11));
        let rounded = Rounded::<bf16>::from_weight(&w, n, k);
        let exact = Packed::from_weight(&unrounded(&rounded), n, k);
        let mut want = vec![0.3f32; m * n];
        exact.mul(Lhs::rows(&a, k), &mut want, true);
        let pool = par::pool(2, 0, "test").unwrap();
        for rows in [1, m] {
            let (mut first, mut second) = (vec![0.3f32; rows * n], vec![0.3f32; rows * n]);
            pool.install(|| exact.mul(Lhs::rows(&a, k), &mut first, true));
            pool.install(|| rounded.mul(Lhs::rows(&a, k), &mut second, true));
            assert!(first == want[..rows * n] && second == first, "{rows} rows");
        }
    }

    #[test]
    fn a_block_is_rounded_as_ggml_does_it() {
        // gguf 0.19.0: quantize([i * 0.37 - 5.5 for i in range(32)], Q8_0), scale and quants.
        let block: Vec<f32> = (0u16..32).map(|i| f32::from(i) * 0.37 - 5.5).collect();
        let mut quants = [0i8; BLOCK];
        let scale = i8::round(&block, &mut quants);
        assert_eq!(
            (scale.to_bits(), quants),
            (
                0x3d40_8000,
                [
                    -117, -109, -101, -93, -86, -78, -70, -62, -54, -46, -38, -30, -23, -15, -7, 1, 9, 17, 25, 33, 40,
                    48, 56, 64, 72, 80, 88, 96, 103, 111, 119, 127
                ]
            )
        );
        let mut zeros = [1i8; BLOCK];
        assert_eq!((i8::round(&[0.0; BLOCK], &mut zeros).to_bits(), zeros), (0, [0; BLOCK]));
    }
}
