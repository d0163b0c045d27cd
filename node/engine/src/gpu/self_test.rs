//! The test that a GPU passes before a model runs on it. Drivers are part of the machine, and some compute wrongly.

use starling_compute::GpuError;
use starling_protocol::job::WeightDtype;

use super::Gpu;
use super::cases::Case;
use super::cases_back::BackCase;
use super::ops::Layout;
use crate::kernels::attention::AttentionShape;
use crate::packing::Segment;

/// Largest difference from the processor, as a part of the largest value. Operators that are right differ by some 1e-6,
/// and drivers may compute exponentials a little less exactly.
const DIFFERENCE_MAX: f32 = 1e-4;

/// Operators with few rows and with many.
fn cases(rows: usize) -> [Case; 15] {
    let shape = AttentionShape { heads: 6, kv_heads: 2, head_dim: 64 };
    let sequences = [(0, 21), (300, 1), (40, 9)];
    // Only products of more than 128 rows are computed in tiles.
    let tiled = if rows > 1 { 130 } else { 1 };
    let (layout, kv) = (Layout::F32, WeightDtype::F32);
    [
        Case::Rows { rows, width: 64, table: 100, layout: Layout::F32 },
        Case::Rows { rows, width: 64, table: 100, layout: Layout::Q8 },
        Case::Norm { rows, width: 576 },
        Case::Product { rows: tiled, inner: 576, columns: 200, layout, bias: true, add: false },
        Case::Product { rows: tiled, inner: 1536, columns: 64, layout, bias: false, add: true },
        Case::Product { rows: tiled, inner: 576, columns: 64, layout: Layout::Bf16, bias: false, add: false },
        Case::Product { rows: tiled, inner: 576, columns: 64, layout: Layout::Q8, bias: false, add: false },
        Case::Heads { rows, shape, norms: true, kv },
        Case::Heads { rows, shape, norms: false, kv: WeightDtype::Bf16 },
        Case::Attend { sequences: sequences[..rows.min(3)].to_vec(), shape, kv },
        // One row is decoded, and many are a prompt, which has a shader of its own.
        Case::Attend { sequences: vec![(300, rows)], shape, kv },
        Case::Attend { sequences: vec![(300, rows)], shape, kv: WeightDtype::Bf16 },
        Case::Swiglu { rows, inner: 100 },
        Case::Logprob { rows, vocab: 1000 },
        Case::Draw { rows, vocab: 1000 },
    ]
}

/// What training adds.
fn back_cases() -> [BackCase; 14] {
    let shape = AttentionShape { heads: 6, kv_heads: 2, head_dim: 64 };
    let trunk = Segment { prefix: Vec::new(), rows: 0..20 };
    let fork = Segment { prefix: std::iter::once(0..9).collect(), rows: 20..40 };
    let (rows, layout) = (40, Layout::F32);
    [
        BackCase::Inputs { rows, inner: 576, columns: 200, layout, beside: 0, add: true },
        BackCase::Inputs { rows, inner: 64, columns: 200, layout: Layout::Bf16, beside: 0, add: false },
        BackCase::Weights { rows, inner: 576, columns: 64, beside: 0, layout: Layout::F32 },
        BackCase::Norm { rows, width: 576 },
        BackCase::Attend { segments: vec![trunk.clone(), fork.clone()], shape, kv: WeightDtype::F32 },
        BackCase::Attend { segments: vec![trunk, fork], shape, kv: WeightDtype::Bf16 },
        BackCase::Heads { rows, shape, norms: true },
        BackCase::Swiglu { rows, inner: 100 },
        BackCase::Logprob { rows, vocab: 1000 },
        BackCase::Columns { rows, width: 100 },
        BackCase::Gather { rows, width: 100, layout: Layout::F32 },
        BackCase::Squares { words: 20_000 },
        BackCase::Round { words: 1000, halves: true },
        BackCase::AdamW { words: 1000 },
    ]
}

/// What the self-test found out about a GPU that computes correctly.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Numerics {
    /// A hash of all bits that generation depends on.
    pub(crate) fingerprint: u32,
    /// Whether a row has the same bits alone and in a batch. Our shaders add in one order, but Vulkan lets a driver
    /// reorder and fuse operations differently in each shader.
    pub(crate) batch_invariant: bool,
}

/// The result of an operator that agrees with the processor's.
fn compared<G: Gpu>(gpu: &G, case: &Case) -> Result<Vec<f32>, GpuError> {
    let out = case.run(gpu, &case.load(gpu)?)?;
    let difference = case.difference(&out)?;
    if difference.is_nan() || difference > DIFFERENCE_MAX {
        let what = format!("its results differ by {difference:.1e} of the largest value");
        return Err(GpuError::Wrong { operator: case.name().into(), what });
    }
    Ok(out)
}

/// Compares each operator with the processor's kernel, and the bits of a row alone with those among others.
pub(crate) fn run<G: Gpu>(gpu: &G) -> Result<Numerics, GpuError> {
    let (mut fingerprint, mut batch_invariant) = (0x811c_9dc5, true);
    for (many, alone) in cases(40).into_iter().zip(cases(1)) {
        let (out, first) = (compared(gpu, &many)?, compared(gpu, &alone)?);
        batch_invariant &= first[..alone.row_len()].iter().zip(&out).all(|(a, b)| a.to_bits() == b.to_bits());
        // FNV-1a.
        fingerprint = out
            .iter()
            .flat_map(|v| v.to_bits().to_le_bytes())
            .fold(fingerprint, |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    }
    back_cases().into_iter().try_for_each(|case| compared(gpu, &Case::Back(case)).map(drop))?;
    Ok(Numerics { fingerprint, batch_invariant })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::ops::Range;

    use super::super::ops::Op;
    use super::super::reference::{HostMemory, Reference};
    use super::*;

    /// The CPU's kernels, except that products of a single row are off by a factor.
    struct Skewed {
        factor: f32,
        applies: Cell<bool>,
    }

    impl Gpu for Skewed {
        type Memory = HostMemory;

        fn longest(&self) -> usize {
            Reference.longest()
        }

        fn alloc(&self, words: usize) -> Result<HostMemory, GpuError> {
            Reference.alloc(words)
        }

        fn write(&self, to: &HostMemory, at: usize, words: &[u32]) -> Result<(), GpuError> {
            Reference.write(to, at, words)
        }

        fn clear(&self, memory: &HostMemory) -> Result<(), GpuError> {
            Reference.clear(memory)
        }

        fn copy(&self, from: &HostMemory, to: &HostMemory) -> Result<(), GpuError> {
            Reference.copy(from, to)
        }

        fn run(&self, ops: &[Op<'_, HostMemory>]) -> Result<(), GpuError> {
            self.applies.set(matches!(ops, [Op::Product { rows: 1, .. }]));
            Reference.run(ops)
        }

        fn give_up(&self, _why: &GpuError) {}

        fn read(&self, from: &HostMemory, words: Range<usize>) -> Result<Vec<u32>, GpuError> {
            let factor = if self.applies.get() { self.factor } else { 1.0 };
            Ok(Reference.read(from, words)?.into_iter().map(|w| (f32::from_bits(w) * factor).to_bits()).collect())
        }
    }

    #[test]
    fn a_gpu_that_rounds_single_rows_differently_passes_and_one_that_gets_them_wrong_fails() {
        let skewed = |factor| run(&Skewed { factor, applies: Cell::new(false) });
        assert!(skewed(1.0).unwrap().batch_invariant);
        assert!(!skewed(1.0 + f32::EPSILON).unwrap().batch_invariant);
        assert!(matches!(skewed(1.01), Err(GpuError::Wrong { operator, .. }) if operator == "product"));
    }
}
