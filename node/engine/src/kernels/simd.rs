//! The inner loop of all floating-point products, written once over vectors of sixteen 32-bit words.

#[cfg(target_arch = "aarch64")]
use std::arch::aarch64::*;
#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::*;

use super::math::{LANES, fma};

/// An instruction set with one way to multiply two words.
///
/// # Safety
/// Every function needs a CPU with the instruction set, and pointers to as many words as it reads or writes.
pub(super) trait Simd {
    type Vector: Copy;
    /// Whether there are registers for 24 vectors of sums. The others have room for about six.
    const WIDE: bool;
    unsafe fn load(from: *const f32) -> Self::Vector;
    unsafe fn store(to: *mut f32, v: Self::Vector);
    unsafe fn splat(word: f32) -> Self::Vector;
    unsafe fn add(a: Self::Vector, b: Self::Vector) -> Self::Vector;
    /// `sum` plus the products of the words of `a` and `b`.
    unsafe fn dot(sum: Self::Vector, a: Self::Vector, b: Self::Vector) -> Self::Vector;
    /// The first or the second bf16 number of each word, as f32.
    unsafe fn widen(pairs: Self::Vector, second: bool) -> Self::Vector;
}

/// Plain arrays, for the instructions that the compilation target guarantees.
pub(super) struct Portable;

impl Simd for Portable {
    type Vector = [f32; LANES];
    const WIDE: bool = false;

    #[inline(always)]
    unsafe fn load(from: *const f32) -> Self::Vector {
        // SAFETY: the trait's contract.
        unsafe { from.cast::<Self::Vector>().read() }
    }
    #[inline(always)]
    unsafe fn store(to: *mut f32, v: Self::Vector) {
        // SAFETY: the trait's contract.
        unsafe { to.cast::<Self::Vector>().write(v) }
    }
    #[inline(always)]
    unsafe fn splat(word: f32) -> Self::Vector {
        [word; LANES]
    }
    #[inline(always)]
    unsafe fn add(a: Self::Vector, b: Self::Vector) -> Self::Vector {
        std::array::from_fn(|l| a[l] + b[l])
    }
    #[inline(always)]
    unsafe fn dot(sum: Self::Vector, a: Self::Vector, b: Self::Vector) -> Self::Vector {
        std::array::from_fn(|l| fma::<{ super::BASELINE_FMA }>(a[l], b[l], sum[l]))
    }
    #[inline(always)]
    unsafe fn widen(pairs: Self::Vector, second: bool) -> Self::Vector {
        std::array::from_fn(|l| super::words::widen(pairs[l], second))
    }
}

/// What needs no probing.
#[cfg(not(target_arch = "aarch64"))]
pub(super) type Baseline = Portable;
#[cfg(target_arch = "aarch64")]
pub(super) type Baseline = Neon;

/// NEON, which every 64-bit ARM has: a vector takes four of its 32 registers.
#[cfg(target_arch = "aarch64")]
pub(super) struct Neon;

#[cfg(target_arch = "aarch64")]
impl Simd for Neon {
    type Vector = [float32x4_t; 4];
    const WIDE: bool = false;

    #[inline(always)]
    unsafe fn load(from: *const f32) -> Self::Vector {
        // SAFETY: the trait's contract.
        unsafe { [vld1q_f32(from), vld1q_f32(from.add(4)), vld1q_f32(from.add(8)), vld1q_f32(from.add(12))] }
    }
    #[inline(always)]
    unsafe fn store(to: *mut f32, v: Self::Vector) {
        // SAFETY: the trait's contract.
        unsafe { to.cast::<Self::Vector>().write_unaligned(v) }
    }
    #[inline(always)]
    unsafe fn splat(word: f32) -> Self::Vector {
        // SAFETY: the trait's contract.
        unsafe { [vdupq_n_f32(word); 4] }
    }
    #[inline(always)]
    unsafe fn add(a: Self::Vector, b: Self::Vector) -> Self::Vector {
        // SAFETY: the trait's contract.
        unsafe { std::array::from_fn(|q| vaddq_f32(a[q], b[q])) }
    }
    #[inline(always)]
    unsafe fn dot(sum: Self::Vector, a: Self::Vector, b: Self::Vector) -> Self::Vector {
        // SAFETY: the trait's contract.
        unsafe { std::array::from_fn(|q| vfmaq_f32(sum[q], a[q], b[q])) }
    }
    #[inline(always)]
    unsafe fn widen(pairs: Self::Vector, second: bool) -> Self::Vector {
        // SAFETY: the trait's contract.
        unsafe {
            std::array::from_fn(|q| {
                let bits = vreinterpretq_u32_f32(pairs[q]);
                let upper = vandq_u32(bits, vdupq_n_u32(!0 << 16));
                vreinterpretq_f32_u32(if second { upper } else { vshlq_n_u32::<16>(bits) })
            })
        }
    }
}

/// AVX2 with FMA: a vector takes two registers.
#[cfg(target_arch = "x86_64")]
pub(super) struct Avx2;

#[cfg(target_arch = "x86_64")]
impl Simd for Avx2 {
    type Vector = [__m256; 2];
    const WIDE: bool = false;

    #[inline(always)]
    unsafe fn load(from: *const f32) -> Self::Vector {
        // SAFETY: the trait's contract.
        unsafe { [_mm256_loadu_ps(from), _mm256_loadu_ps(from.add(8))] }
    }
    #[inline(always)]
    unsafe fn store(to: *mut f32, v: Self::Vector) {
        // SAFETY: the trait's contract.
        unsafe {
            _mm256_storeu_ps(to, v[0]);
            _mm256_storeu_ps(to.add(8), v[1]);
        }
    }
    #[inline(always)]
    unsafe fn splat(word: f32) -> Self::Vector {
        // SAFETY: the trait's contract.
        unsafe { [_mm256_set1_ps(word); 2] }
    }
    #[inline(always)]
    unsafe fn add(a: Self::Vector, b: Self::Vector) -> Self::Vector {
        // SAFETY: the trait's contract.
        unsafe { [_mm256_add_ps(a[0], b[0]), _mm256_add_ps(a[1], b[1])] }
    }
    #[inline(always)]
    unsafe fn dot(sum: Self::Vector, a: Self::Vector, b: Self::Vector) -> Self::Vector {
        // SAFETY: the trait's contract.
        unsafe { [_mm256_fmadd_ps(a[0], b[0], sum[0]), _mm256_fmadd_ps(a[1], b[1], sum[1])] }
    }
    #[inline(always)]
    unsafe fn widen(mut pairs: Self::Vector, second: bool) -> Self::Vector {
        for half in &mut pairs {
            // SAFETY: the trait's contract.
            *half = unsafe {
                let bits = _mm256_castps_si256(*half);
                let upper = _mm256_and_si256(bits, _mm256_set1_epi32(-1 << 16));
                _mm256_castsi256_ps(if second { upper } else { _mm256_slli_epi32::<16>(bits) })
            };
        }
        pairs
    }
}

/// AVX-512. With `BF16` a word is a pair of bf16 numbers, and one instruction multiplies both.
#[cfg(target_arch = "x86_64")]
pub(super) struct Avx512<const BF16: bool>;

#[cfg(target_arch = "x86_64")]
impl<const BF16: bool> Simd for Avx512<BF16> {
    type Vector = __m512;
    const WIDE: bool = true;

    #[inline(always)]
    unsafe fn load(from: *const f32) -> __m512 {
        // SAFETY: the trait's contract.
        unsafe { _mm512_loadu_ps(from) }
    }
    #[inline(always)]
    unsafe fn store(to: *mut f32, v: __m512) {
        // SAFETY: the trait's contract.
        unsafe { _mm512_storeu_ps(to, v) }
    }
    #[inline(always)]
    unsafe fn splat(word: f32) -> __m512 {
        // SAFETY: the trait's contract.
        unsafe { _mm512_set1_ps(word) }
    }
    #[inline(always)]
    unsafe fn add(a: __m512, b: __m512) -> __m512 {
        // SAFETY: the trait's contract.
        unsafe { _mm512_add_ps(a, b) }
    }
    #[inline(always)]
    unsafe fn dot(sum: __m512, a: __m512, b: __m512) -> __m512 {
        use std::mem::transmute;
        // SAFETY: the trait's contract; both vector types are 512 bits of any value.
        unsafe {
            if BF16 {
                _mm512_dpbf16_ps(sum, transmute::<__m512, __m512bh>(a), transmute::<__m512, __m512bh>(b))
            } else {
                _mm512_fmadd_ps(a, b, sum)
            }
        }
    }
    #[inline(always)]
    unsafe fn widen(pairs: __m512, second: bool) -> __m512 {
        // SAFETY: the trait's contract.
        unsafe {
            let bits = _mm512_castps_si512(pairs);
            let upper = _mm512_and_si512(bits, _mm512_set1_epi32(-1 << 16));
            _mm512_castsi512_ps(if second { upper } else { _mm512_slli_epi32::<16>(bits) })
        }
    }
}

/// Asks for a cache line, which need not exist.
#[inline(always)]
pub(crate) fn prefetch<T>(at: *const T) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 has SSE, and a prefetch does not fault.
    unsafe {
        _mm_prefetch::<_MM_HINT_T1>(at.cast());
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: a prefetch does not fault, and changes no register. Its intrinsic is not stable yet.
    unsafe {
        std::arch::asm!("prfm pldl2keep, [{}]", in(reg) at, options(readonly, nostack, preserves_flags));
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = at;
}

/// Adds one word of the reduction to `R` rows of sums: word `r` of the left side is at `a + r · row_stride`.
///
/// # Safety
/// That of [`Simd`], for these `R` words.
#[inline(always)]
pub(super) unsafe fn add_step<S: Simd, const R: usize, const V: usize>(
    sums: &mut [[S::Vector; V]; R],
    (a, row_stride): (*const f32, usize),
    b: [S::Vector; V],
) {
    for (r, row) in sums.iter_mut().enumerate() {
        // SAFETY: this function's contract.
        unsafe {
            let a = S::splat(*a.add(r.wrapping_mul(row_stride)));
            for (sum, b) in row.iter_mut().zip(b) {
                *sum = S::dot(*sum, a, b);
            }
        }
    }
}

/// Defines `unsafe fn $name(arithmetic, …)`, which runs `$body::<impl Simd>` with the CPU's best instructions for it.
macro_rules! product_fn {
    ($(#[$meta:meta])* $vis:vis unsafe fn $name:ident($($arg:ident: $ty:ty),* $(,)?) = $body:ident) => {
        $(#[$meta])*
        #[inline]
        $vis unsafe fn $name(arithmetic: $crate::kernels::Arithmetic, $($arg: $ty),*) {
            #[cfg(target_arch = "x86_64")]
            {
                use $crate::kernels::simd::{Avx2, Avx512};
                use $crate::kernels::{Arithmetic, SimdLevel};
                #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx512bf16")]
                unsafe fn bf16($($arg: $ty),*) {
                    // SAFETY: the caller's contract.
                    unsafe { $body::<Avx512<true>>($($arg),*) }
                }
                #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl")]
                unsafe fn avx512($($arg: $ty),*) {
                    // SAFETY: the caller's contract.
                    unsafe { $body::<Avx512<false>>($($arg),*) }
                }
                #[target_feature(enable = "avx2,fma")]
                unsafe fn avx2($($arg: $ty),*) {
                    // SAFETY: the caller's contract.
                    unsafe { $body::<Avx2>($($arg),*) }
                }
                // SAFETY: the caller's contract; the level and the arithmetic are proofs of the CPU's features.
                unsafe {
                    match (arithmetic, $crate::kernels::simd_level()) {
                        (Arithmetic::Bf16(_), _) => return bf16($($arg),*),
                        (_, SimdLevel::Avx512) => return avx512($($arg),*),
                        (_, SimdLevel::Avx2) => return avx2($($arg),*),
                        (_, SimdLevel::Baseline) => {}
                    }
                }
            }
            debug_assert_eq!(arithmetic, $crate::kernels::Arithmetic::F32);
            // SAFETY: the caller's contract.
            unsafe { $body::<$crate::kernels::simd::Baseline>($($arg),*) }
        }
    };
}
pub(super) use product_fn;
