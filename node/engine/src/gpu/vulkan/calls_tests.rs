//! The cuts of attention at lengths that a software driver cannot compute in a test.

use super::calls::{Call, submissions};
use super::kernels::Kernel;
use crate::gpu::ops::{Memory, Op, TILE_VECTORS};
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
        let (m, longest, count) = (&Unused, rows, 2 * rows / TILE_VECTORS);
        let (queries, cache, paths, tiles, log_sums) = (m, m, m, m, m);
        let forward =
            Op::Attend { queries, cache, paths, block: 1, tiles, count, longest, shape, rows, out: m, log_sums };
        let backward = Op::AttendBack {
            queries,
            cache,
            mixed: m,
            log_sums,
            g: m,
            paths,
            tiles,
            count,
            longest,
            seen: m,
            key_tiles: rows / 16,
            shape,
            rows,
            deltas: m,
            dqueries: m,
            dcache: m,
        };
        let mut calls = Vec::new();
        [forward, backward].iter().for_each(|op| Call::push(op, m, work_max, &mut calls));

        // Counted from the parameters that the shaders get. A tile has four rows here, and row r sees r + 1 keys.
        let pairs = |first: usize, end: usize| (first + 1..=end).sum::<usize>() * shape.q_len();
        let multiplications = |call: &Call<'_, Unused>| {
            let param = |i: usize| call.params[i] as usize;
            match call.kernel {
                Kernel::Attend { .. } => 2 * pairs(4 * param(0), 4 * (param(0) + param(1))),
                Kernel::QueriesBack { .. } => 3 * pairs(4 * param(0), 4 * (param(0) + param(1))),
                Kernel::KeysBack { .. } => 4 * pairs(param(0), param(1)),
                _ => 0,
            }
        };
        let mut total = 0;
        for (calls, _) in submissions(&calls, work_max) {
            assert!(!matches!(calls[0].kernel, Kernel::Join { .. }), "a join is separated from its parts");
            let here: usize = calls.iter().map(multiplications).sum();
            assert!(here <= work_max / 8, "{rows} tokens: {here} multiplications in one submission");
            total += here;
        }
        assert_eq!(total, 9 * pairs(0, rows));
    }
}
