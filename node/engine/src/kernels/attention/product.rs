//! Products of a tile of attention with blocks that lie apart in memory.

use crate::kernels::Arithmetic;
use crate::kernels::math::LANES;
use crate::kernels::matmul::Lhs;
use crate::kernels::simd::{Simd, add_step, product_fn};

/// The right-hand side, in words.
#[derive(Clone, Copy)]
pub(super) enum Right<'a> {
    /// Blocks `[words][16]`, each for sixteen more columns. The product replaces the output.
    Columns { blocks: &'a [&'a [f32]], words: usize },
    /// Blocks `[words][width]`, each for more of the reduction. The product continues the output's sums, in whole
    /// vectors, so that up to 15 more words of each row are read and written.
    Reduction { blocks: &'a [&'a [f32]], words: usize, width: usize },
}

/// Multiplies `rows` rows of words with `right`, into rows of `out`.
pub(super) fn product(
    arithmetic: Arithmetic,
    (left, rows): (Lhs<'_>, usize),
    right: Right<'_>,
    (out, out_stride): (&mut [f32], usize),
) {
    let (blocks, block_len, k, vectors) = match right {
        Right::Columns { blocks, words } => (blocks, words * LANES, words, blocks.len()),
        Right::Reduction { blocks, words, width } => {
            (blocks, (words - 1) * width + width.next_multiple_of(LANES), blocks.len() * words, width.div_ceil(LANES))
        }
    };
    assert!(blocks.iter().all(|block| block.len() >= block_len), "block too short");
    assert!((rows - 1) * left.row_stride + (k - 1) * left.k_stride < left.data.len(), "left side too short");
    assert!((rows - 1) * out_stride + vectors * LANES <= out.len(), "output too short");
    // SAFETY: all lengths are checked.
    unsafe { all_tiles(arithmetic, &Operands { left, rows, right, vectors, out: out.as_mut_ptr(), out_stride }) }
}

struct Operands<'a> {
    left: Lhs<'a>,
    rows: usize,
    right: Right<'a>,
    vectors: usize,
    out: *mut f32,
    out_stride: usize,
}

product_fn! {
    unsafe fn all_tiles(operands: &Operands<'_>) = all_tiles_body
}

#[inline(always)]
unsafe fn all_tiles_body<S: Simd>(operands: &Operands<'_>) {
    let mut vector = 0;
    while vector < operands.vectors {
        // SAFETY: the caller's contract.
        vector += unsafe {
            match operands.vectors - vector {
                4.. if S::WIDE => all_rows::<S, 4>(operands, vector),
                2.. if S::WIDE => all_rows::<S, 2>(operands, vector),
                _ => all_rows::<S, 1>(operands, vector),
            }
        };
    }
}

/// Computes `V` vectors of every row, and returns `V`.
#[inline(always)]
unsafe fn all_rows<S: Simd, const V: usize>(operands: &Operands<'_>, vector: usize) -> usize {
    let mut row = 0;
    while row < operands.rows {
        // SAFETY: the caller's contract.
        row += unsafe {
            match operands.rows - row {
                6.. => tile::<S, 6, V>(operands, row, vector),
                4.. => tile::<S, 4, V>(operands, row, vector),
                3 => tile::<S, 3, V>(operands, row, vector),
                2 => tile::<S, 2, V>(operands, row, vector),
                _ => tile::<S, 1, V>(operands, row, vector),
            }
        };
    }
    V
}

/// Computes `R` rows by `V` vectors, and returns `R`.
#[inline(always)]
unsafe fn tile<S: Simd, const R: usize, const V: usize>(operands: &Operands<'_>, row: usize, vector: usize) -> usize {
    let Operands { left, right, out_stride, .. } = *operands;
    // SAFETY: the caller's contract.
    unsafe {
        let out = operands.out.add(row * out_stride + vector * LANES);
        let at = |r: usize, v: usize| out.add(r.wrapping_mul(out_stride)).add(v * LANES);
        let (mut sums, mut b) = ([[S::splat(0.0); V]; R], [S::splat(0.0); V]);
        let mut a = left.data.as_ptr().add(row * left.row_stride);
        match right {
            Right::Columns { blocks, words } => {
                let blocks: [*const f32; V] = std::array::from_fn(|v| blocks[vector + v].as_ptr());
                for word in 0..words {
                    for (b, block) in b.iter_mut().zip(blocks) {
                        *b = S::load(block.add(word.wrapping_mul(LANES)));
                    }
                    add_step::<S, R, V>(&mut sums, (a, left.row_stride), b);
                    a = a.wrapping_add(left.k_stride);
                }
            }
            Right::Reduction { blocks, words, width } => {
                for (r, sums) in sums.iter_mut().enumerate() {
                    for (v, sum) in sums.iter_mut().enumerate() {
                        *sum = S::load(at(r, v));
                    }
                }
                for block in blocks {
                    let mut from = block.as_ptr().add(vector * LANES);
                    for _ in 0..words {
                        for (v, b) in b.iter_mut().enumerate() {
                            *b = S::load(from.add(v * LANES));
                        }
                        add_step::<S, R, V>(&mut sums, (a, left.row_stride), b);
                        (a, from) = (a.wrapping_add(left.k_stride), from.wrapping_add(width));
                    }
                }
            }
        }
        for (r, sums) in sums.into_iter().enumerate() {
            for (v, sum) in sums.into_iter().enumerate() {
                S::store(at(r, v), sum);
            }
        }
    }
    R
}
