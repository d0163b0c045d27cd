//! Integer products with Q8_0 weights: the left side is quantized in blocks of 32 too, as in ggml.
//!
//! A block's sum is an exact integer, and the scaled sums are added in order. So all instruction sets with a fused
//! multiply-add give the same bits.

#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::*;

use super::PANEL;
use super::tile::Tile;
use crate::kernels::math::{LANES, fma, max_or_nan};
use crate::kernels::rounded::BLOCK;
use crate::kernels::simd::Portable;
#[cfg(target_arch = "x86_64")]
use crate::kernels::simd::{Avx2, Avx512};
use crate::kernels::words::Strided;
use crate::kernels::{BASELINE_FMA, simd_fn};

/// Words of a block's quants.
pub(super) const QUADS: usize = BLOCK / 4;
/// Words of a block of the left side: its quants, its scale, and -128 times the sum of the quants. VNNI multiplies
/// unsigned with signed bytes, so it adds 128 to the weights, which the last word takes back.
pub(super) const LEFT_WORDS: usize = QUADS + 2;

simd_fn! {
    /// Quantizes rows to blocks of [`LEFT_WORDS`]. A value that is not finite makes its block's scale NaN.
    pub(super) fn quantize(from: Strided<'_>, to: &mut [f32], to_stride: usize) = quantize_body
}

#[inline(always)]
fn quantize_body<const FMA: bool>(from: Strided<'_>, to: &mut [f32], to_stride: usize) {
    for r in 0..from.rows {
        let (whole, rest) = from.row(r).as_chunks::<BLOCK>();
        let to = to[r * to_stride..].as_chunks_mut::<LEFT_WORDS>().0;
        for (values, to) in whole.iter().zip(&mut *to) {
            quantize_block(values, to);
        }
        if !rest.is_empty() {
            quantize_block(&std::array::from_fn(|i| rest.get(i).copied().unwrap_or(0.0)), &mut to[whole.len()]);
        }
    }
}

#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "the lowest byte is the quant")]
fn quantize_block(values: &[f32; BLOCK], to: &mut [f32; LEFT_WORDS]) {
    /// 1.5 · 2^23: adding it leaves the nearest integer in the low bits.
    const MAGIC: f32 = 12_582_912.0;
    let largest = max_or_nan(&values.map(f32::abs));
    // Smaller blocks count as zero, since their inverse would overflow.
    let inverse = if largest > 1e-36 { 127.0 / largest } else { 0.0 };
    let quants = values.map(|v| (v * inverse + MAGIC).to_bits() as i8);
    let sum = quants.iter().fold(0i32, |sum, q| sum.wrapping_add(i32::from(*q)));
    to[..QUADS].copy_from_slice(&bytemuck::cast::<_, [f32; QUADS]>(quants));
    to[QUADS] = largest / 127.0;
    to[QUADS + 1] = f32::from_bits(sum.wrapping_mul(-128).cast_unsigned());
}

/// The instructions for integer products. Only [`Instructions::available`] may name one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Instructions(Kind);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    #[cfg(target_arch = "x86_64")]
    Avx512Vnni,
    #[cfg(target_arch = "x86_64")]
    AvxVnni,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    Portable,
}

impl Instructions {
    /// Those that this CPU has, the fastest first.
    pub(crate) fn available() -> impl Iterator<Item = Self> {
        #[cfg(target_arch = "x86_64")]
        let special = {
            use crate::kernels::{SimdLevel, simd_level};
            let level = simd_level();
            [
                (level == SimdLevel::Avx512 && is_x86_feature_detected!("avx512vnni")).then_some(Kind::Avx512Vnni),
                (level != SimdLevel::Baseline && is_x86_feature_detected!("avxvnni")).then_some(Kind::AvxVnni),
                (level != SimdLevel::Baseline).then_some(Kind::Avx2),
            ]
        };
        #[cfg(not(target_arch = "x86_64"))]
        let special: [Option<Kind>; 0] = [];
        special.into_iter().flatten().chain([Kind::Portable]).map(Self)
    }

    pub(crate) fn best() -> Self {
        Self::available().next().unwrap_or(Self(Kind::Portable))
    }

    /// Rows of a tile. Each has integer sums and f32 sums.
    pub(super) fn tile_rows(self) -> usize {
        #[cfg(target_arch = "x86_64")]
        if self.0 == Kind::Avx512Vnni {
            return 6;
        }
        4
    }

    /// Computes a tile of whole blocks, with the panel's `scales [blocks][32]`.
    ///
    /// # Safety
    /// All pointers are valid, and the tile has at most [`Instructions::tile_rows`] rows.
    pub(super) unsafe fn tile(self, tile: Tile, scales: *const f32) {
        macro_rules! by_rows {
            ($kernel:ident: $($rows:literal)*) => {
                match tile.rows {
                    $($rows => $kernel::<$rows>(tile, scales),)*
                    _ => unreachable!("more rows than `tile_rows`"),
                }
            };
        }
        // SAFETY: this function's contract; `available` has seen the instructions.
        unsafe {
            match self.0 {
                #[cfg(target_arch = "x86_64")]
                Kind::Avx512Vnni => by_rows!(avx512_vnni: 1 2 3 4 5 6),
                #[cfg(target_arch = "x86_64")]
                Kind::AvxVnni => by_rows!(avx_vnni: 1 2 3 4),
                #[cfg(target_arch = "x86_64")]
                Kind::Avx2 => by_rows!(avx2: 1 2 3 4),
                Kind::Portable => by_rows!(portable: 1 2 3 4),
            }
        }
    }
}

/// Word `word` of a row's block.
#[inline(always)]
unsafe fn left(tile: &Tile, row: usize, word: usize) -> f32 {
    // SAFETY: the caller's contract.
    unsafe { *tile.left.add(row.wrapping_mul(tile.left_stride)).add(word) }
}

/// Moves on to the next block.
#[inline(always)]
fn advance(tile: &mut Tile, scales: &mut *const f32) {
    tile.left = tile.left.wrapping_add(LEFT_WORDS);
    tile.panel = tile.panel.wrapping_add(QUADS * PANEL);
    *scales = scales.wrapping_add(PANEL);
}

/// Sums in f32, which holds them exactly: 32 · 127² is below 2^24.
#[expect(clippy::cast_precision_loss, reason = "bytes")]
unsafe fn portable<const R: usize>(mut tile: Tile, mut scales: *const f32) {
    let byte = |word: f32, i: usize| (word.to_bits().cast_signed() << (24 - 8 * i) >> 24) as f32;
    let mut sums = [[[0f32; LANES]; 2]; R];
    // SAFETY: the caller's contract.
    unsafe {
        for _ in 0..tile.words / QUADS {
            for half in 0..2 {
                let mut exact = [[0f32; LANES]; R];
                for (quad, i) in (0..QUADS).flat_map(|quad| (0..4).map(move |i| (quad, i))) {
                    let b = tile.panel.add(quad * PANEL + half * LANES).cast::<[f32; LANES]>().read();
                    let b = b.map(|word| byte(word, i));
                    for (r, exact) in exact.iter_mut().enumerate() {
                        let a = byte(left(&tile, r, quad), i);
                        *exact = std::array::from_fn(|l| fma::<BASELINE_FMA>(a, b[l], exact[l]));
                    }
                }
                let scales = scales.add(half * LANES).cast::<[f32; LANES]>().read();
                for (r, (sums, exact)) in sums.iter_mut().zip(exact).enumerate() {
                    let (scale, old) = (left(&tile, r, QUADS), sums[half]);
                    sums[half] = std::array::from_fn(|l| fma::<BASELINE_FMA>(exact[l], scale * scales[l], old[l]));
                }
            }
            advance(&mut tile, &mut scales);
        }
        for (r, [low, high]) in sums.into_iter().enumerate() {
            tile.write::<Portable>(r, 0, low);
            tile.write::<Portable>(r, LANES, high);
        }
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma")]
unsafe fn avx2<const R: usize>(tile: Tile, scales: *const f32) {
    // SAFETY: the caller's contract.
    unsafe { with_256_bits::<R, false>(tile, scales) }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma,avxvnni")]
unsafe fn avx_vnni<const R: usize>(tile: Tile, scales: *const f32) {
    // SAFETY: the caller's contract.
    unsafe { with_256_bits::<R, true>(tile, scales) }
}

/// Without VNNI the weights' signs move to the left side, so that no sum of two products saturates.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
unsafe fn with_256_bits<const R: usize, const VNNI: bool>(mut tile: Tile, mut scales: *const f32) {
    // SAFETY: the caller's contract.
    unsafe {
        let mut sums = [[[_mm256_setzero_ps(); 2]; 2]; R];
        for _ in 0..tile.words / QUADS {
            for half in 0..2 {
                let mut exact = [[_mm256_setzero_si256(); 2]; R];
                if VNNI {
                    for (r, exact) in exact.iter_mut().enumerate() {
                        *exact = [_mm256_castps_si256(_mm256_set1_ps(left(&tile, r, QUADS + 1))); 2];
                    }
                }
                for quad in 0..QUADS {
                    if half == 0 {
                        tile.prefetch();
                    }
                    for v in 0..2 {
                        let b = _mm256_loadu_si256(tile.panel.add(quad * PANEL + half * LANES + 8 * v).cast());
                        let unsigned =
                            if VNNI { _mm256_xor_si256(b, _mm256_set1_epi8(-128)) } else { _mm256_abs_epi8(b) };
                        for (r, exact) in exact.iter_mut().enumerate() {
                            let a = _mm256_castps_si256(_mm256_set1_ps(left(&tile, r, quad)));
                            exact[v] = if VNNI {
                                _mm256_dpbusd_avx_epi32(exact[v], unsigned, a)
                            } else {
                                let pairs = _mm256_maddubs_epi16(unsigned, _mm256_sign_epi8(a, b));
                                _mm256_add_epi32(exact[v], _mm256_madd_epi16(pairs, _mm256_set1_epi16(1)))
                            };
                        }
                    }
                }
                for (r, (sums, exact)) in sums.iter_mut().zip(exact).enumerate() {
                    for (v, (sum, exact)) in sums[half].iter_mut().zip(exact).enumerate() {
                        let of_columns = _mm256_loadu_ps(scales.add(half * LANES + 8 * v));
                        let scale = _mm256_mul_ps(_mm256_set1_ps(left(&tile, r, QUADS)), of_columns);
                        *sum = _mm256_fmadd_ps(_mm256_cvtepi32_ps(exact), scale, *sum);
                    }
                }
            }
            advance(&mut tile, &mut scales);
        }
        for (r, [low, high]) in sums.into_iter().enumerate() {
            tile.write::<Avx2>(r, 0, low);
            tile.write::<Avx2>(r, LANES, high);
        }
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw,avx512vl,avx512vnni")]
unsafe fn avx512_vnni<const R: usize>(mut tile: Tile, mut scales: *const f32) {
    // SAFETY: the caller's contract.
    unsafe {
        let mut sums = [[_mm512_setzero_ps(); 2]; R];
        for _ in 0..tile.words / QUADS {
            let mut exact = [[_mm512_setzero_si512(); 2]; R];
            for (r, exact) in exact.iter_mut().enumerate() {
                *exact = [_mm512_castps_si512(_mm512_set1_ps(left(&tile, r, QUADS + 1))); 2];
            }
            for quad in 0..QUADS {
                tile.prefetch();
                let mut b = [_mm512_set1_epi8(-128); 2];
                for (v, b) in b.iter_mut().enumerate() {
                    *b = _mm512_xor_si512(*b, _mm512_loadu_si512(tile.panel.add(quad * PANEL + v * LANES).cast()));
                }
                for (r, exact) in exact.iter_mut().enumerate() {
                    let a = _mm512_castps_si512(_mm512_set1_ps(left(&tile, r, quad)));
                    *exact = [_mm512_dpbusd_epi32(exact[0], b[0], a), _mm512_dpbusd_epi32(exact[1], b[1], a)];
                }
            }
            for (r, (sums, exact)) in sums.iter_mut().zip(exact).enumerate() {
                for (v, (sum, exact)) in sums.iter_mut().zip(exact).enumerate() {
                    let of_columns = _mm512_loadu_ps(scales.add(v * LANES));
                    let scale = _mm512_mul_ps(_mm512_set1_ps(left(&tile, r, QUADS)), of_columns);
                    *sum = _mm512_fmadd_ps(_mm512_cvtepi32_ps(exact), scale, *sum);
                }
            }
            advance(&mut tile, &mut scales);
        }
        for (r, [low, high]) in sums.into_iter().enumerate() {
            tile.write::<Avx512<false>>(r, 0, low);
            tile.write::<Avx512<false>>(r, LANES, high);
        }
    }
}
