//! The flags that keep vLLM from choosing kernels which this machine cannot run.

use crate::{CudaVersion, Gpu};
use starling_protocol::job::WeightDtype;

/// The CUDA that vLLM's wheel was built with, which driver 595 brings. Older drivers run the wheel's machine code, but
/// cannot compile its PTX.
pub const WHEEL_CUDA: CudaVersion = CudaVersion { major: 13, minor: 2 };

pub(super) const FLOAT16: &str = "--dtype=float16";

/// The flags for a vLLM on `gpus`, whose driver supports the CUDA version `driver`.
pub(super) fn flags(gpus: &[&Gpu], driver: CudaVersion, dtype: WeightDtype, is_int4: bool) -> Vec<&'static str> {
    let has_major = |majors: std::ops::Range<u16>| gpus.iter().any(|gpu| majors.contains(&gpu.compute_capability.0));
    let lacks_ptx = driver < WHEEL_CUDA;
    let is_turing = has_major(0..8);
    let mut flags = Vec::new();
    if is_turing && dtype == WeightDtype::Bf16 {
        flags.push(FLOAT16);
    }
    // At 7.5 and 10.x vLLM would take FlashInfer, which needs a CUDA toolkit. FlashAttention 2 has only PTX beyond 8.x.
    if is_turing || has_major(10..11) || lacks_ptx && has_major(10..u16::MAX) {
        flags.extend(["--attention-backend=TRITON_ATTN", "--mm-encoder-attn-backend=TORCH_SDPA"]);
    }
    // Marlin repacks 4-bit weights with a kernel that has only PTX beyond 8.x.
    if is_int4 && lacks_ptx && has_major(9..u16::MAX) {
        flags.push("--linear-backend=triton");
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_card_gets_kernels_that_its_driver_can_load() {
        for (compute_capability, minor, expected) in [
            ((7, 5), 2, "float16 TRITON_ATTN TORCH_SDPA"),
            ((8, 6), 0, ""),
            ((8, 9), 0, ""),
            ((9, 0), 0, "triton"),
            ((9, 0), 2, ""),
            ((10, 0), 2, "TRITON_ATTN TORCH_SDPA"),
            ((12, 0), 1, "TRITON_ATTN TORCH_SDPA triton"),
            ((12, 0), 2, ""),
        ] {
            let gpu =
                Gpu { index: 0, name: String::new(), uuid: None, compute_capability, total_bytes: 0, free_bytes: 0 };
            let flags = flags(&[&gpu], CudaVersion { major: 13, minor }, WeightDtype::Bf16, true);
            let values: Vec<_> = flags.iter().map(|flag| flag.split_once('=').unwrap().1).collect();
            assert_eq!(values.join(" "), expected, "{compute_capability:?} with CUDA 13.{minor}");
        }
    }
}
