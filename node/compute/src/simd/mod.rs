//! Loops that are compiled for several instruction sets, and those among them that every engine needs for its logits.

pub mod logprob;
pub mod math;

/// The instruction sets that kernels are compiled for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SimdLevel {
    /// The instructions that the compilation target guarantees.
    Baseline,
    /// AVX2 with fused multiply-add.
    #[cfg(target_arch = "x86_64")]
    Avx2,
    /// AVX-512 F, BW, DQ, VL.
    #[cfg(target_arch = "x86_64")]
    Avx512,
}

impl SimdLevel {
    /// The level's part of a numeric class.
    pub fn name(self) -> &'static str {
        match self {
            Self::Baseline if cfg!(target_arch = "x86_64") => "sse2",
            Self::Baseline => std::env::consts::ARCH,
            #[cfg(target_arch = "x86_64")]
            Self::Avx2 => "avx2",
            #[cfg(target_arch = "x86_64")]
            Self::Avx512 => "avx512",
        }
    }
}

thread_local! {
    /// A lower level that a test sets for its own thread.
    static FORCED: std::cell::Cell<Option<SimdLevel>> = const { std::cell::Cell::new(None) };
}

/// Runs `f` once for every instruction set that this processor has.
pub fn at_every_level(mut f: impl FnMut(SimdLevel)) {
    let best = simd_level();
    #[cfg_attr(not(target_arch = "x86_64"), allow(unused_mut, reason = "there is only one"))]
    let mut levels = vec![SimdLevel::Baseline];
    #[cfg(target_arch = "x86_64")]
    levels.extend([SimdLevel::Avx2, SimdLevel::Avx512].into_iter().filter(|l| *l == best || best == SimdLevel::Avx512));
    for level in levels {
        FORCED.with(|c| c.set(Some(level)));
        f(level);
    }
    FORCED.with(|c| c.set(None));
    assert_eq!(simd_level(), best);
}

/// The best instruction set of this processor, probed once.
#[inline]
pub fn simd_level() -> SimdLevel {
    if let Some(level) = FORCED.with(std::cell::Cell::get) {
        return level;
    }
    #[cfg(target_arch = "x86_64")]
    {
        static LEVEL: std::sync::OnceLock<SimdLevel> = std::sync::OnceLock::new();
        *LEVEL.get_or_init(|| {
            let fma = std::is_x86_feature_detected!("avx2") && std::is_x86_feature_detected!("fma");
            let v4 = std::is_x86_feature_detected!("avx512f")
                && std::is_x86_feature_detected!("avx512bw")
                && std::is_x86_feature_detected!("avx512dq")
                && std::is_x86_feature_detected!("avx512vl");
            match (fma, v4) {
                (true, true) => SimdLevel::Avx512,
                (true, false) => SimdLevel::Avx2,
                (false, _) => SimdLevel::Baseline,
            }
        })
    }
    #[cfg(not(target_arch = "x86_64"))]
    {
        SimdLevel::Baseline
    }
}

/// Whether the compilation target has a fused multiply-add without any probing.
pub const BASELINE_FMA: bool = cfg!(target_arch = "aarch64") || cfg!(target_feature = "fma");

/// Compiles the generic body `$body::<FMA>` for each instruction set and picks one at run time.
#[macro_export]
macro_rules! simd_fn {
    ($(#[$meta:meta])* $vis:vis fn $name:ident($($arg:ident: $ty:ty),* $(,)?) $(-> $ret:ty)? = $body:ident) => {
        $(#[$meta])*
        #[inline]
        #[expect(clippy::allow_attributes_without_reason, clippy::allow_attributes, reason = "generated code")]
        #[allow(clippy::too_many_arguments)]
        $vis fn $name($($arg: $ty),*) $(-> $ret)? {
            #[cfg(target_arch = "x86_64")]
            {
                #[allow(clippy::too_many_arguments)]
                #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma")]
                fn avx512($($arg: $ty),*) $(-> $ret)? { $body::<true>($($arg),*) }
                #[allow(clippy::too_many_arguments)]
                #[target_feature(enable = "avx2,fma")]
                fn avx2($($arg: $ty),*) $(-> $ret)? { $body::<true>($($arg),*) }
                match $crate::simd::simd_level() {
                    // SAFETY: simd_level returns Avx512 only where the processor has every feature named above.
                    $crate::simd::SimdLevel::Avx512 => return unsafe { avx512($($arg),*) },
                    // SAFETY: simd_level returns Avx2 only where the processor has AVX2 and FMA.
                    $crate::simd::SimdLevel::Avx2 => return unsafe { avx2($($arg),*) },
                    $crate::simd::SimdLevel::Baseline => {}
                }
            }
            $body::<{ $crate::simd::BASELINE_FMA }>($($arg),*)
        }
    };
}
