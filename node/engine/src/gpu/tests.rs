//! Operators on this machine's first Vulkan device, which is a software one in CI, against the CPU's kernels.

use starling_compute::GpuError;
use starling_fixtures::skip;
use starling_protocol::job::WeightDtype::{Bf16, F32};

use super::Gpu;
use super::cases::Case;
use super::cases_back::BackCase;
use super::ops::{Layout, Table};
use super::reference::{Reference, rows_of};
use super::vulkan::{Vulkan, find};
use crate::kernels::attention::AttentionShape;
use crate::kernels::matmul::Packed;
use crate::packing::Segment;

/// The first device, or a note that the calling test was skipped.
pub(crate) fn device() -> Option<Vulkan> {
    let Some(found) = find().into_iter().next() else {
        skip("no Vulkan device: scripts/vulkan.sh brings one");
        return None;
    };
    Some(Vulkan::open(&found).unwrap())
}

const SHAPES: [AttentionShape; 4] = [
    AttentionShape { heads: 5, kv_heads: 1, head_dim: 6 },
    AttentionShape { heads: 4, kv_heads: 2, head_dim: 8 },
    AttentionShape { heads: 14, kv_heads: 2, head_dim: 64 },
    AttentionShape { heads: 3, kv_heads: 3, head_dim: 128 },
];

/// Odd and tiny shapes, each with a number of rows.
fn cases(rows: usize) -> Vec<Case> {
    let layout = Layout::F32;
    let mut cases = vec![
        Case::Rows { rows, width: 7, table: 45, layout: Layout::F32 },
        Case::Rows { rows, width: 7, table: 45, layout: Layout::Rows },
        Case::Rows { rows, width: 40, table: 45, layout: Layout::Bf16 },
        Case::Rows { rows, width: 40, table: 45, layout: Layout::Q8 },
        Case::Norm { rows, width: 5 },
        Case::Norm { rows, width: 331 },
        Case::Product { rows, inner: 3, columns: 5, layout, bias: false, add: false },
        Case::Product { rows, inner: 48, columns: 33, layout, bias: true, add: false },
        Case::Product { rows, inner: 1030, columns: 97, layout, bias: false, add: true },
        Case::Product { rows, inner: 576, columns: 64, layout, bias: true, add: true },
        Case::Product { rows, inner: 70, columns: 97, layout: Layout::Bf16, bias: true, add: true },
        Case::Product { rows, inner: 576, columns: 33, layout: Layout::Bf16, bias: false, add: false },
        Case::Product { rows, inner: 70, columns: 97, layout: Layout::Q8, bias: true, add: true },
        Case::Product { rows, inner: 576, columns: 33, layout: Layout::Q8, bias: false, add: false },
        Case::Swiglu { rows, inner: 37 },
        Case::Logprob { rows, vocab: 3 },
        Case::Logprob { rows, vocab: 1003 },
        Case::Draw { rows, vocab: 1003 },
        Case::Draw { rows, vocab: 3 },
    ];
    for shape in SHAPES {
        cases.push(Case::Heads { rows, shape, norms: false, kv: F32 });
        cases.push(Case::Heads { rows, shape, norms: false, kv: Bf16 });
        cases.push(Case::Heads { rows, shape, norms: true, kv: F32 });
        // Lengths around those of blocks and of attention's parts, prompts among them.
        let sequences = [(0, 17), (16, 1), (0, 70), (255, 1), (256, 1), (250, 9), (0, 1), (531, 1)];
        cases.push(Case::Attend { sequences: sequences[..rows.min(8)].to_vec(), shape, kv: F32 });
        // Few rows get narrow tiles and many get wide ones. The seventh row begins another part.
        cases.extend([F32, Bf16].map(|kv| Case::Attend { sequences: vec![(506, rows.min(40))], shape, kv }));
    }
    cases
}

/// Backward operators. The forest has a trunk, two forks from it, one of which ends within a block, and a fork from a
/// fork.
fn back_cases(rows: usize) -> Vec<Case> {
    let segment = |prefix: &[(usize, usize)], rows| Segment {
        prefix: prefix.iter().map(|(from, to)| *from..*to).collect(),
        rows,
    };
    let segments = vec![
        segment(&[], 0..37),
        segment(&[(0, 37)], 37..42),
        segment(&[(0, 21)], 42..61),
        segment(&[(0, 21), (42, 50)], 61..64),
        segment(&[], 64..65),
        segment(&[(0, 37)], 65..140),
        segment(&[(0, 37), (65, 135)], 140..143),
    ];
    let layout = Layout::F32;
    let mut cases = vec![
        BackCase::Inputs { rows, inner: 5, columns: 3, layout, beside: 0, add: false },
        BackCase::Inputs { rows, inner: 70, columns: 333, layout, beside: 7, add: true },
        BackCase::Inputs { rows, inner: 70, columns: 99, layout: Layout::Bf16, beside: 7, add: false },
        BackCase::Weights { rows, inner: 5, columns: 3, beside: 0, layout: Layout::Rows },
        BackCase::Weights { rows: 9 * rows, inner: 70, columns: 99, beside: 7, layout: Layout::Rows },
        BackCase::Weights { rows, inner: 35, columns: 99, beside: 7, layout: Layout::F32 },
        BackCase::Norm { rows, width: 5 },
        BackCase::Norm { rows, width: 331 },
        BackCase::Swiglu { rows, inner: 37 },
        BackCase::Logprob { rows, vocab: 3 },
        BackCase::Logprob { rows, vocab: 1003 },
        BackCase::Columns { rows, width: 5 },
        BackCase::Columns { rows, width: 99 },
        BackCase::Gather { rows, width: 35, layout: Layout::Rows },
        BackCase::Gather { rows, width: 35, layout: Layout::F32 },
        BackCase::Squares { words: 3 * rows },
        BackCase::Squares { words: 40_000 + rows },
        BackCase::Round { words: 2 * rows, halves: true },
        BackCase::Round { words: rows, halves: false },
        BackCase::AdamW { words: 7 * rows },
    ];
    for shape in SHAPES {
        cases.extend([F32, Bf16].map(|kv| BackCase::Attend { segments: segments.clone(), shape, kv }));
        cases.extend([true, false].map(|norms| BackCase::Heads { rows, shape, norms }));
    }
    cases.into_iter().map(Case::Back).collect()
}

#[test]
fn every_operator_agrees_with_the_processors_kernel() {
    let Some(gpu) = device() else { return };
    for case in [cases(3), cases(130), back_cases(3), back_cases(70)].into_iter().flatten() {
        let out = case.run(&gpu, &case.load(&gpu).unwrap()).unwrap();
        let difference = case.difference(&out).unwrap();
        assert!(difference < 1e-5, "{case:?} differs by {difference}");
    }
}

#[test]
fn a_row_has_the_same_bits_alone_and_among_others() {
    let Some(gpu) = device() else { return };
    let run = |case: &Case| case.run(&gpu, &case.load(&gpu).unwrap()).unwrap();
    let many = cases(130);
    let results: Vec<_> = many.iter().map(run).collect();
    for rows in [1, 2, 5, 17, 128] {
        for (few, (many, many_out)) in cases(rows).iter().zip(many.iter().zip(&results)) {
            let few_out = run(few);
            // Of two results the first is in rows.
            let rows =
                if let Case::Attend { sequences, .. } = few { sequences.iter().map(|s| s.1).sum() } else { rows };
            let len = rows * few.row_len();
            let same = few_out.iter().zip(many_out).take(len).all(|(a, b)| a.to_bits() == b.to_bits());
            assert!(same, "{few:?} has other bits than {many:?}");
        }
    }
}

#[test]
fn attention_over_8192_keys_agrees_with_the_processor_and_has_the_same_bits_in_a_prompt_and_decoded() {
    let Some(gpu) = device() else { return };
    for (head_dim, kv) in [(64, F32), (128, Bf16)] {
        let shape = AttentionShape { heads: 2, kv_heads: 1, head_dim };
        let [decoded, prompt] = [1, 32].map(|new| {
            let case = Case::Attend { sequences: vec![(8160, new)], shape, kv };
            let out = case.run(&gpu, &case.load(&gpu).unwrap()).unwrap();
            assert!(case.difference(&out).unwrap() < 1e-5, "{case:?}");
            out[..case.row_len()].to_vec()
        });
        assert_eq!(decoded, prompt);
    }
}

#[test]
fn a_rounded_weight_gives_the_bits_of_its_value_in_f32() {
    let Some(gpu) = device() else { return };
    let (inner, columns) = (70, 97);
    for (rows, layout) in [1, 5, 130].into_iter().flat_map(|rows| [(rows, Layout::Bf16), (rows, Layout::Q8)]) {
        let case = |layout| Case::Product { rows, inner, columns, layout, bias: false, add: false };
        let host = case(layout).load(&Reference).unwrap();
        let table = Table { data: &host[1], first: 0, rows: columns, width: inner, layout };
        let exact = Packed::from_weight(&rows_of(&table), columns, inner);
        let memory = case(Layout::F32).load(&gpu).unwrap();
        gpu.write(&memory[1], 0, bytemuck::cast_slice(exact.panels())).unwrap();
        let want = case(Layout::F32).run(&gpu, &memory).unwrap();
        let got = case(layout).run(&gpu, &case(layout).load(&gpu).unwrap()).unwrap();
        assert_eq!(got, want, "{rows} rows, {layout:?}");
    }
}

#[test]
fn a_broken_logit_makes_its_row_nan_and_no_other() {
    let Some(gpu) = device() else { return };
    let case = Case::Logprob { rows: 3, vocab: 300 };
    let memory = case.load(&gpu).unwrap();
    for broken in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
        gpu.write(&memory[0], 417, &[broken.to_bits()]).unwrap();
        let out = case.run(&gpu, &memory).unwrap();
        let is_nan: Vec<_> = out.chunks(3).map(|row| [row[0].is_nan(), row[1].is_nan()]).collect();
        assert_eq!(is_nan, [[false; 2], [true; 2], [false; 2]]);
    }
}

#[test]
fn operands_that_are_too_short_and_memory_that_is_not_there_are_refused() {
    let Some(gpu) = device() else { return };
    let case = Case::Norm { rows: 3, width: 5 };
    let mut memory = case.load(&gpu).unwrap();
    memory[0] = gpu.alloc(14).unwrap();
    let e = case.run(&gpu, &memory).unwrap_err();
    assert_eq!(e, GpuError::Operand { operator: "norm", operand: "x", expected: 15, got: 14 });
    assert!(matches!(gpu.alloc(1 << 45), Err(GpuError::TooLong { .. })));
    assert!(gpu.write(&memory[1], 3, &[0; 3]).is_err());
}
