//! CPU kernels over plain `f32` slices: the arithmetic of the fused operators, of decoding and of the optimizer.
//!
//! Every kernel is written once as a portable loop and compiled for three instruction sets; the best one
//! the processor offers is taken at run time. A result for one row never depends on which other rows are
//! computed along with it, so a sequence gets the same bits in any batch.

#[cfg(test)]
pub(crate) use starling_compute::simd::at_every_level;
pub(crate) use starling_compute::simd::{BASELINE_FMA, SimdLevel, logprob, math, simd_level};
pub(crate) use starling_compute::simd_fn;
use starling_protocol::job::WeightDtype;

pub(crate) mod attention;
pub(crate) mod elementwise;
#[cfg(test)]
mod gradient_tests;
pub(crate) mod matmul;
pub(crate) mod norm;
pub(crate) mod rope;
pub(crate) mod rounded;
pub(crate) mod simd;
pub(crate) mod words;

/// The number format of the factors of products, and of keys and values. Sums are f32 in each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Arithmetic {
    #[default]
    F32,
    Bf16(HasBf16),
}

/// Whether this CPU computes faster in a job with `trainer.dtype = "bf16"`.
#[must_use]
pub fn is_bf16_faster() -> bool {
    !matches!(Arithmetic::of(WeightDtype::Bf16), Arithmetic::F32)
}

/// Proof that the CPU has AVX-512 BF16.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HasBf16(());

impl Arithmetic {
    /// Those that this CPU has.
    #[cfg_attr(not(target_arch = "x86_64"), allow(dead_code, reason = "only tests ask where there is no choice"))]
    pub(crate) fn available() -> impl Iterator<Item = Self> {
        #[cfg(target_arch = "x86_64")]
        let has_bf16 = simd_level() == SimdLevel::Avx512 && std::is_x86_feature_detected!("avx512bf16");
        #[cfg(not(target_arch = "x86_64"))]
        let has_bf16 = false;
        std::iter::once(Self::F32).chain(has_bf16.then_some(Self::Bf16(HasBf16(()))))
    }

    /// The fastest one that `dtype` allows. Intel's server CPUs have the BF16 instructions too, but compute with them at
    /// about half the speed of f32 (libxsmm/tpp-mlir, pull request 1025).
    pub(crate) fn of(dtype: WeightDtype) -> Self {
        #[cfg(target_arch = "x86_64")]
        {
            static IS_AMD: std::sync::LazyLock<bool> =
                std::sync::LazyLock::new(|| std::arch::x86_64::__cpuid(0).ebx.to_le_bytes() == *b"Auth");
            if dtype == WeightDtype::Bf16 && *IS_AMD {
                return Self::available().last().unwrap_or_default();
            }
        }
        let _ = dtype;
        Self::F32
    }
}
