//! A few rows times one panel, with all sums in registers.

use super::PANEL;
use crate::kernels::math::LANES;
use crate::kernels::simd::{Simd, add_step, prefetch, product_fn};
use crate::kernels::{SimdLevel, simd_level};

/// Rows computed together: enough sums to cover the latency of the multiply-add units, and no more than fit into the
/// registers beside a row's value and the weights.
pub(super) fn tile_rows() -> usize {
    match simd_level() {
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx512 => 8,
        #[cfg(target_arch = "x86_64")]
        SimdLevel::Avx2 => 6,
        SimdLevel::Baseline => 4,
    }
}

/// The operands of one tile. Its pointers are valid for the rows, words and columns that it names.
#[derive(Clone, Copy)]
pub(super) struct Tile {
    /// From 1 to [`tile_rows`].
    pub(super) rows: usize,
    pub(super) left: *const f32,
    pub(super) left_stride: usize,
    /// `[words][32]`.
    pub(super) panel: *const f32,
    pub(super) words: usize,
    pub(super) out: *mut f32,
    pub(super) out_stride: usize,
    /// Columns of the panel that exist in the output.
    pub(super) columns: usize,
    /// Whether to add to the output instead of replacing it.
    pub(super) accumulate: bool,
    /// The tile's share of the next panel, which it prefetches, so that memory is busy while the CPU computes.
    pub(super) ahead: *const u8,
    /// Half the bytes of that share for each word of the reduction.
    pub(super) ahead_step: usize,
}

impl Tile {
    /// Prefetches for one word of the reduction.
    #[inline(always)]
    pub(super) fn prefetch(&mut self) {
        for _ in 0..2 {
            prefetch(self.ahead);
            self.ahead = self.ahead.wrapping_add(self.ahead_step);
        }
    }

    /// Writes sixteen sums of a row from column `first` on.
    ///
    /// # Safety
    /// That of [`Simd`], and `row` is one of the tile's.
    #[inline(always)]
    pub(super) unsafe fn write<S: Simd>(&self, row: usize, first: usize, sums: S::Vector) {
        let out = self.out.wrapping_add(row.wrapping_mul(self.out_stride).wrapping_add(first));
        // SAFETY: this function's contract; only existing columns are touched.
        unsafe {
            if first + LANES <= self.columns {
                S::store(out, if self.accumulate { S::add(S::load(out), sums) } else { sums });
            } else if first < self.columns {
                let mut values = [0f32; LANES];
                S::store(values.as_mut_ptr(), sums);
                write_part(&values, std::slice::from_raw_parts_mut(out, self.columns - first), self.accumulate);
            }
        }
    }
}

#[inline(never)]
fn write_part(values: &[f32; LANES], out: &mut [f32], accumulate: bool) {
    out.iter_mut().zip(values).for_each(|(out, v)| *out = if accumulate { *out + v } else { *v });
}

product_fn! {
    /// A tile whose two sides are words of the arithmetic.
    ///
    /// # Safety
    /// The tile's pointers are valid.
    pub(super) unsafe fn of_words(tile: &Tile) = of_words_body
}

product_fn! {
    /// A tile in f32 arithmetic whose panel holds pairs of bf16, so that its left side has two values for each word.
    ///
    /// # Safety
    /// The tile's pointers are valid.
    pub(super) unsafe fn widened(tile: &Tile) = widened_body
}

#[inline(always)]
unsafe fn of_words_body<S: Simd>(tile: &Tile) {
    // SAFETY: the caller's contract.
    unsafe { any_rows::<S, false>(tile) }
}

#[inline(always)]
unsafe fn widened_body<S: Simd>(tile: &Tile) {
    // SAFETY: the caller's contract.
    unsafe { any_rows::<S, true>(tile) }
}

#[inline(always)]
unsafe fn any_rows<S: Simd, const WIDEN: bool>(tile: &Tile) {
    // SAFETY: the caller's contract.
    unsafe {
        match tile.rows {
            8 if S::WIDE => all_columns::<S, WIDEN, 8>(tile),
            7 if S::WIDE => all_columns::<S, WIDEN, 7>(tile),
            6 => all_columns::<S, WIDEN, 6>(tile),
            5 => all_columns::<S, WIDEN, 5>(tile),
            4 => all_columns::<S, WIDEN, 4>(tile),
            3 => all_columns::<S, WIDEN, 3>(tile),
            2 => all_columns::<S, WIDEN, 2>(tile),
            1 => all_columns::<S, WIDEN, 1>(tile),
            _ => unreachable!("more rows than `tile_rows`"),
        }
    }
}

/// Both halves of the panel at once where the registers allow it, so that memory is read in one stream.
#[inline(always)]
unsafe fn all_columns<S: Simd, const WIDEN: bool, const R: usize>(tile: &Tile) {
    // SAFETY: the caller's contract.
    unsafe {
        if tile.columns > LANES && (S::WIDE || R <= 2) {
            return some_columns::<S, WIDEN, R, 2>(*tile, 0);
        }
        for first in (0..tile.columns).step_by(LANES) {
            some_columns::<S, WIDEN, R, 1>(*tile, first);
        }
    }
}

/// `R` rows by `V` vectors from column `first` on.
#[inline(always)]
unsafe fn some_columns<S: Simd, const WIDEN: bool, const R: usize, const V: usize>(mut tile: Tile, first: usize) {
    // SAFETY: the caller's contract.
    unsafe {
        let mut sums = [[S::splat(0.0); V]; R];
        let (mut a, mut b) = (tile.left, tile.panel.add(first));
        for _ in 0..tile.words {
            tile.prefetch();
            for second in [false, true].into_iter().take(1 + usize::from(WIDEN)) {
                let mut vectors = [S::splat(0.0); V];
                for (v, vector) in vectors.iter_mut().enumerate() {
                    let words = S::load(b.add(v * LANES));
                    *vector = if WIDEN { S::widen(words, second) } else { words };
                }
                add_step::<S, R, V>(&mut sums, (a, tile.left_stride), vectors);
                a = a.add(1);
            }
            b = b.wrapping_add(PANEL);
        }
        for (r, row) in sums.into_iter().enumerate() {
            for (v, sum) in row.into_iter().enumerate() {
                tile.write::<S>(r, first + v * LANES, sum);
            }
        }
    }
}
