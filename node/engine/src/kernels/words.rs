//! Operands of products as 32-bit words. A word is one f32, or two bf16 numbers that are neighbours in the reduction.
//!
//! Words have the type `f32` either way, so that f32 operands need no conversion.

#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::*;
use std::ops::{Deref, DerefMut};

use starling_checkpoint::bf16::bf16_bits;

use super::math::LANES;
use super::simd::prefetch;
use super::{Arithmetic, simd_fn};

/// Words that begin at a cache line: a vector that straddles two lines takes two loads.
#[derive(Debug, Default)]
pub(crate) struct Words {
    /// Has room to skip to a line. An allocation with that alignment would not get its zeros from the kernel for free.
    memory: Vec<f32>,
    start: usize,
    len: usize,
}

impl Words {
    pub(crate) fn zeros(len: usize) -> Self {
        let memory = vec![0f32; len + LANES];
        Self { start: memory.as_ptr().addr().wrapping_neg() / 4 % LANES, memory, len }
    }

    /// Makes it `len` long, with any content.
    pub(crate) fn sized(&mut self, len: usize) -> &mut [f32] {
        if self.start + len > self.memory.len() {
            // The memory plan does not count the old and the new buffer together.
            *self = Self::default();
            *self = Self::zeros(len);
        }
        self.len = len;
        self
    }

    /// Makes it `len` zeros.
    pub(crate) fn zeroed(&mut self, len: usize) -> &mut [f32] {
        self.sized(len).fill(0.0);
        self
    }
}

impl Deref for Words {
    type Target = [f32];

    #[inline(always)]
    fn deref(&self) -> &[f32] {
        &self.memory[self.start..self.start + self.len]
    }
}

impl DerefMut for Words {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [f32] {
        &mut self.memory[self.start..self.start + self.len]
    }
}

impl PartialEq for Words {
    fn eq(&self, other: &Self) -> bool {
        bytemuck::cast_slice::<f32, u8>(self) == bytemuck::cast_slice::<f32, u8>(other)
    }
}

/// A part of a row-major matrix.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Strided<'a> {
    /// The matrix from the part's first element on.
    pub(crate) data: &'a [f32],
    pub(crate) stride: usize,
    pub(crate) rows: usize,
    pub(crate) columns: usize,
}

impl<'a> Strided<'a> {
    /// All of a matrix with rows of this length.
    pub(crate) fn whole(data: &'a [f32], columns: usize) -> Self {
        Self { data, stride: columns, rows: data.len() / columns, columns }
    }

    /// Asks for the same column some rows further down: a CPU does not foresee steps that are longer than a page.
    #[inline(always)]
    fn prefetch(self, row: usize, column: usize) {
        prefetch(self.data.as_ptr().wrapping_add(row.wrapping_add(16).wrapping_mul(self.stride)).wrapping_add(column));
    }

    #[inline(always)]
    pub(super) fn row(self, r: usize) -> &'a [f32] {
        &self.data[r * self.stride..][..self.columns]
    }
}

/// Rounds two numbers to a word.
#[inline(always)]
pub(super) fn pair(first: f32, second: f32) -> f32 {
    f32::from_bits(u32::from(bf16_bits(first)) | u32::from(bf16_bits(second)) << 16)
}

/// One of the two numbers of a word.
#[inline(always)]
pub(super) fn widen(word: f32, second: bool) -> f32 {
    f32::from_bits(if second { word.to_bits() & 0xffff_0000 } else { word.to_bits() << 16 })
}

impl Arithmetic {
    /// Number of words for so many values of a reduction.
    #[inline(always)]
    pub(crate) fn words(self, values: usize) -> usize {
        if self == Self::F32 { values } else { values.div_ceil(2) }
    }

    /// Converts a matrix whose reduction runs along its rows: `to` gets rows of `words(columns)`.
    pub(crate) fn pack_rows(self, from: Strided<'_>, to: &mut [f32], to_stride: usize) {
        if self == Self::F32 {
            return copy_rows(from, to, to_stride);
        }
        #[cfg(target_arch = "x86_64")]
        // SAFETY: the arithmetic is proof of the instructions.
        unsafe {
            convert_rows(from, to, to_stride)
        }
    }

    /// Converts a matrix whose reduction runs down its columns: `to` gets `words(rows)` rows.
    pub(crate) fn pack_columns(self, from: Strided<'_>, to: &mut [f32], to_stride: usize) {
        if self == Self::F32 {
            return copy_rows(from, to, to_stride);
        }
        #[cfg(target_arch = "x86_64")]
        // SAFETY: the arithmetic is proof of the instructions.
        unsafe {
            convert_columns(from, to, to_stride)
        }
    }
}

simd_fn! {
    fn copy_rows(from: Strided<'_>, to: &mut [f32], to_stride: usize) = copy_rows_body
}

#[inline(always)]
fn copy_rows_body<const FMA: bool>(matrix: Strided<'_>, to: &mut [f32], to_stride: usize) {
    for r in 0..matrix.rows {
        let (from, to) = (matrix.row(r), &mut to[r * to_stride..][..matrix.columns]);
        (0..from.len()).step_by(LANES).for_each(|c| matrix.prefetch(r, c));
        // A row of a panel is two instructions, where a call of `memcpy` would take longer.
        match (<&[f32; 2 * LANES]>::try_from(from), to.first_chunk_mut()) {
            (Ok(from), Some(to)) => *to = *from,
            _ => to.copy_from_slice(from),
        }
    }
}

/// A mask of the first `len` lanes, or of all.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn first_lanes(len: usize) -> __mmask16 {
    if len < LANES { (1u16 << len).wrapping_sub(1) } else { !0 }
}

/// Rounds sixteen values of each slice, or all that it has and zeros. Subnormal numbers become zero, as which the
/// products would read them anyway.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw,avx512bf16")]
#[inline]
fn convert(first: &[f32], second: &[f32]) -> __m512i {
    // SAFETY: lanes behind a slice are masked off; both vector types are 512 bits of any value.
    unsafe {
        let load = |from: &[f32]| _mm512_maskz_loadu_ps(first_lanes(from.len()), from.as_ptr());
        std::mem::transmute::<__m512bh, __m512i>(_mm512_cvtne2ps_pbh(load(second), load(first)))
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f")]
#[inline]
fn put(words: __m512i, to: &mut [f32]) {
    // SAFETY: lanes behind the slice are masked off.
    unsafe { _mm512_mask_storeu_epi32(to.as_mut_ptr().cast(), first_lanes(to.len()), words) }
}

/// Rounds neighbouring columns to words; a last odd one is paired with zero.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw,avx512bf16")]
fn convert_rows(from: Strided<'_>, to: &mut [f32], to_stride: usize) {
    for r in 0..from.rows {
        let (whole, rest) = from.row(r).as_chunks::<{ 2 * LANES }>();
        let (to, to_rest) = to[r * to_stride..][..from.columns.div_ceil(2)].split_at_mut(whole.len() * LANES);
        for (from, to) in whole.iter().zip(to.as_chunks_mut::<LANES>().0) {
            put(convert(&from[..LANES], &from[LANES..]), to);
        }
        if !rest.is_empty() {
            put(convert(rest, rest.get(LANES..).unwrap_or(&rest[..0])), to_rest);
        }
    }
}

/// Rounds neighbouring rows to words; a last odd one is paired with zeros.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw,avx512bf16")]
fn convert_columns(from: Strided<'_>, to: &mut [f32], to_stride: usize) {
    // Word `l` takes the halves `l` and `l + 16`.
    let lanes = _mm512_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15);
    let order = _mm512_add_epi32(_mm512_mullo_epi32(lanes, _mm512_set1_epi32(0x1_0001)), _mm512_set1_epi32(16 << 16));
    for r in (0..from.rows).step_by(2) {
        let (first, to) = (from.row(r), &mut to[r / 2 * to_stride..][..from.columns]);
        let second = if r + 1 < from.rows { from.row(r + 1) } else { &first[..0] };
        for c in (0..from.columns).step_by(LANES) {
            from.prefetch(r, c);
            from.prefetch(r + 1, c);
            let halves = convert(&first[c..], second.get(c..).unwrap_or(second));
            put(_mm512_permutexvar_epi16(order, halves), &mut to[c..]);
        }
    }
}

simd_fn! {
    /// Rounds each value, on any CPU and with subnormal numbers kept.
    pub(super) fn round_all(from: &[f32], to: &mut [u16]) = round_all_body
}

#[inline(always)]
fn round_all_body<const FMA: bool>(from: &[f32], to: &mut [u16]) {
    to.iter_mut().zip(from).for_each(|(to, v)| *to = bf16_bits(*v));
}

simd_fn! {
    /// Both numbers of each word in turn; `to` is twice as long.
    pub(super) fn widen_all(from: &[f32], to: &mut [f32]) = widen_all_body
}

#[inline(always)]
fn widen_all_body<const FMA: bool>(from: &[f32], to: &mut [f32]) {
    let halves: &[u16] = bytemuck::cast_slice(from);
    to.iter_mut().zip(halves).for_each(|(to, bits)| *to = f32::from_bits(u32::from(*bits) << 16));
}

/// `to[c][r] = from[r][c]`.
pub(super) fn transpose(from: Strided<'_>, to: &mut [f32], to_stride: usize) {
    for r0 in (0..from.rows).step_by(LANES) {
        for c0 in (0..from.columns).step_by(LANES) {
            let (rows, columns) = (LANES.min(from.rows - r0), LANES.min(from.columns - c0));
            let square = Strided { data: &from.data[r0 * from.stride + c0..], stride: from.stride, rows, columns };
            let to = &mut to[c0 * to_stride + r0..];
            #[cfg(target_arch = "x86_64")]
            if (rows, columns) == (LANES, LANES) && super::simd_level() == super::SimdLevel::Avx512 {
                // SAFETY: the CPU has AVX-512 F.
                unsafe { transpose_square(square, to, to_stride) };
                continue;
            }
            for r in 0..rows {
                square.row(r).iter().zip(to[r..].iter_mut().step_by(to_stride)).for_each(|(from, to)| *to = *from);
            }
        }
    }
}

/// Sixteen rows of sixteen: four rounds of interleaving row `i` with row `i + 8` transpose them.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f")]
fn transpose_square(from: Strided<'_>, to: &mut [f32], to_stride: usize) {
    assert!(from.data.len() >= 15 * from.stride + LANES && to.len() >= 15 * to_stride + LANES, "square out of range");
    let low = _mm512_setr_epi32(0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23);
    let high = _mm512_add_epi32(low, _mm512_set1_epi32(8));
    let mut rows = [_mm512_setzero_ps(); LANES];
    for (r, row) in rows.iter_mut().enumerate() {
        // SAFETY: checked above.
        *row = unsafe { _mm512_loadu_ps(from.data.as_ptr().add(r.wrapping_mul(from.stride))) };
    }
    for _ in 0..4 {
        let former = rows;
        for i in 0..LANES / 2 {
            rows[2 * i] = _mm512_permutex2var_ps(former[i], low, former[i + 8]);
            rows[2 * i + 1] = _mm512_permutex2var_ps(former[i], high, former[i + 8]);
        }
    }
    for (r, row) in rows.into_iter().enumerate() {
        // SAFETY: checked above.
        unsafe { _mm512_storeu_ps(to.as_mut_ptr().add(r.wrapping_mul(to_stride)), row) };
    }
}
