//! The dispatches of operators at sizes that a software driver cannot compute in a test.

use starling_protocol::job::WeightDtype;

use super::calls::{Call, submissions};
use super::kernels::Kernel;
use crate::gpu::ops::{Layout, Memory, Op, Table, WIDE_VECTORS};
use crate::kernels::attention::AttentionShape;

struct Unused;

impl Memory for Unused {
    fn words(&self) -> usize {
        usize::MAX
    }
}

/// The heads of Qwen3-0.6B, in a tenth of a second at 1 TFLOP/s.
#[test]
fn no_submission_of_a_long_samples_attention_exceeds_the_limit() {
    let (shape, work_max) = (AttentionShape { heads: 16, kv_heads: 8, head_dim: 128 }, 50_000_000_000);
    for rows in [8192, 32_768] {
        let (m, longest, count) = (&Unused, rows, 2 * rows / WIDE_VECTORS);
        let (queries, cache, paths, tiles, log_sums) = (m, m, m, m, m);
        let kv = WeightDtype::F32;
        let forward = Op::Attend {
            queries,
            cache,
            kv,
            paths,
            block: 1,
            tiles,
            count,
            narrow: 0,
            longest,
            shape,
            rows,
            out: m,
            log_sums,
        };
        let backward = Op::AttendBack {
            queries,
            cache,
            kv,
            mixed: m,
            log_sums,
            g: m,
            paths,
            tiles,
            count,
            longest,
            seen: m,
            key_tiles: rows / WIDE_VECTORS,
            shape,
            rows,
            deltas: m,
            dqueries: m,
            dcache: m,
        };
        let mut calls = Vec::new();
        [forward, backward].iter().for_each(|op| Call::push(op, m, work_max, &mut calls));

        // Counted from the parameters that the shaders get. A tile has 32 rows here, and row r sees r + 1 keys.
        let pairs = |first: usize, end: usize| (first + 1..=end).sum::<usize>() * shape.q_len();
        let multiplications = |call: &Call<'_, Unused>| {
            let param = |i: usize| call.params[i] as usize;
            match call.kernel {
                Kernel::AttendWide { .. } => 2 * pairs(32 * param(0), 32 * (param(0) + param(1))),
                Kernel::QueriesBack { .. } => 3 * pairs(32 * param(0), 32 * (param(0) + param(1))),
                Kernel::KeysBack { .. } => 4 * pairs(param(0), param(1)),
                _ => 0,
            }
        };
        let mut total = 0;
        for (calls, _) in submissions(&calls, work_max) {
            let here: usize = calls.iter().map(multiplications).sum();
            assert!(here <= work_max / 4, "{rows} tokens: {here} multiplications in one submission");
            total += here;
        }
        assert_eq!(total, 9 * pairs(0, rows));
    }
}

#[test]
fn a_join_is_submitted_with_the_parts_that_it_reads() {
    let (m, shape) = (&Unused, AttentionShape { heads: 16, kv_heads: 8, head_dim: 128 });
    let (queries, cache, paths, tiles, out, log_sums) = (m, m, m, m, m, m);
    let (kv, block, count, narrow, longest, rows) = (WeightDtype::F32, 16, 64, 64, 32_768, 64);
    let op = Op::Attend { queries, cache, kv, paths, block, tiles, count, narrow, longest, shape, rows, out, log_sums };
    let mut calls = Vec::new();
    Call::push(&op, m, 1, &mut calls);
    let kernels: Vec<Vec<_>> =
        submissions(&calls, 1).map(|(calls, _)| calls.iter().map(|c| c.kernel).collect()).collect();
    assert_eq!(kernels, vec![[Kernel::Attend { shape, halves: false }, Kernel::Join { shape }]; 64]);
}

/// The down projection and the output layer of Qwen2.5-0.5B.
#[test]
fn a_further_sequence_never_leaves_a_product_with_few_workgroups() {
    let groups = |rows, columns, width| {
        let (m, mut calls) = (&Unused, Vec::new());
        let weight = Table { data: m, first: 0, rows: columns, width, layout: Layout::Bf16 };
        Call::push(
            &Op::Product { x: m, weight, bias: None, rows, columns, add: false, out: m },
            m,
            1 << 40,
            &mut calls,
        );
        calls[0].groups
    };
    for rows in 17..=128 {
        assert!(groups(rows, 896, 4864) > groups(16, 896, 4864), "{rows} rows");
        // Tiles read a large matrix once for 64 rows, and there are enough of them.
        assert_eq!(groups(rows, 151_936, 896), 2374 * rows.div_ceil(64));
    }
}
