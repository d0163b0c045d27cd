//! Attention over a forest of several chunks against its definition in f64.

use super::*;
use crate::kernels::at_every_level;
use crate::kernels::rope::rotate;
use crate::packing::Segment;
use crate::par;

fn wave(len: usize, step: f32) -> Vec<f32> {
    (0..=u16::MAX).cycle().take(len).map(|i| (f32::from(i) * step).sin() * 1.5).collect()
}

/// A trunk of more than two chunks, forks inside and at the end of a chunk, a fork of a fork, and a short sequence.
#[expect(clippy::single_range_in_vec_init, reason = "the trunk is a path of one range")]
fn forest() -> Vec<Segment> {
    let paths = [vec![0..290], vec![0..270, 290..297], vec![0..256, 297..330], vec![0..256, 297..300, 330..331]];
    let segment = |mut prefix: Vec<Range<usize>>| Segment { rows: prefix.pop().unwrap(), prefix };
    paths.into_iter().map(segment).chain([Segment { prefix: Vec::new(), rows: 331..340 }]).collect()
}

/// The result and `dqkv`, one query after the other.
fn definition(attention: Attention<'_>, qkv: &[f32], segments: &[Segment], g: &[f32]) -> [Vec<f32>; 2] {
    let Attention { shape, rope, .. } = attention;
    let (d, width, scale) = (shape.head_dim, shape.qkv_len(), f64::from(shape.scale()));
    let turn = |rows: &mut [f32], back: bool| {
        for (row, position) in segments.iter().flat_map(|s| s.rows.clone().zip(s.start()..)) {
            let (cos, sin) = rope.row(position);
            rotate(&mut rows[row * width..][..shape.q_len() + shape.kv_len()], d, cos, sin, back);
        }
    };
    let mut x = qkv.to_vec();
    turn(&mut x, false);
    let (x, g): (Vec<f64>, Vec<f64>) =
        (x.into_iter().map(f64::from).collect(), g.iter().map(|g| (*g).into()).collect());
    let dot = |a: &[f64], b: &[f64]| a[..d].iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    let (mut out, mut dx) = (vec![0f64; g.len()], vec![0f64; x.len()]);
    for s in segments {
        for ((row, position), head) in
            s.rows.clone().zip(s.start()..).flat_map(|t| (0..shape.heads).map(move |h| (t, h)))
        {
            let (q, o) = (row * width + head * d, (row * shape.heads + head) * d);
            let key = |row| row * width + shape.q_len() + head / shape.group() * d;
            let keys: Vec<usize> = s.path().take(position + 1).map(key).collect();
            let weights: Vec<f64> = keys.iter().map(|k| (dot(&x[q..], &x[*k..]) * scale).exp()).collect();
            let sum: f64 = weights.iter().sum();
            for (k, w) in keys.iter().zip(&weights) {
                (0..d).for_each(|i| out[o + i] += w / sum * x[k + shape.kv_len() + i]);
            }
            for (k, w) in keys.iter().zip(&weights) {
                let v = k + shape.kv_len();
                let d_score = w / sum * (dot(&g[o..], &x[v..]) - dot(&g[o..], &out[o..])) * scale;
                for i in 0..d {
                    dx[q + i] += d_score * x[k + i];
                    dx[k + i] += d_score * x[q + i];
                    dx[v + i] += w / sum * g[o + i];
                }
            }
        }
    }
    #[expect(clippy::cast_possible_truncation, reason = "compared with f32")]
    let [out, mut dx] = [out, dx].map(|values| values.into_iter().map(|v| v as f32).collect::<Vec<_>>());
    turn(&mut dx, true);
    [out, dx]
}

fn computed(attention: Attention<'_>, qkv: &[f32], segments: &[Segment], g: &[f32]) -> [Vec<f32>; 2] {
    let packed = PackedAttention { attention, qkv, segments };
    let (mut out, mut dqkv) = (vec![f32::NAN; g.len()], vec![f32::NAN; qkv.len()]);
    let mut log_sums = vec![f32::NAN; g.len() / attention.shape.head_dim];
    packed.forward(&mut out, &mut log_sums);
    packed.backward((&out, &log_sums), g, &mut dqkv);
    [out, dqkv]
}

#[test]
fn results_and_gradients_match_the_definition_and_no_bit_depends_on_threads_or_neighbours() {
    let (segments, pool) = (forest(), par::pool(3, 0, "test").unwrap());
    for (heads, kv_heads, head_dim) in [(4, 2, 6), (3, 1, 64), (2, 2, 112), (7, 1, 24)] {
        let (shape, rope) = (AttentionShape { heads, kv_heads, head_dim }, RopeTable::new(head_dim, 1e4, None, 300));
        let (qkv, g) = (wave(340 * shape.qkv_len(), 0.731), wave(340 * shape.q_len(), 0.377));
        let of = |arithmetic| Attention { shape, rope: &rope, arithmetic };
        let want = definition(of(Arithmetic::F32), &qkv, &segments, &g);
        at_every_level(|level| {
            for arithmetic in Arithmetic::available() {
                for (got, want) in computed(of(arithmetic), &qkv, &segments, &g).iter().zip(&want) {
                    let error: f32 = got.iter().zip(want).map(|(a, b)| (a - b).powi(2)).sum();
                    let relative = (error / want.iter().map(|v| v * v).sum::<f32>()).sqrt();
                    let allowed = if arithmetic == Arithmetic::F32 { 5e-6 } else { 2e-2 };
                    assert!(relative < allowed, "{level:?} {arithmetic:?} {shape:?}: {relative}");
                }
            }
        });
        for attention in Arithmetic::available().map(of) {
            let together = computed(attention, &qkv, &segments, &g);
            assert!(pool.install(|| computed(attention, &qkv, &segments, &g)) == together, "{shape:?}");
            let path = |x: &[f32], width| segments[3].path().flat_map(|r| x[r * width..][..width].to_vec()).collect();
            let [qkv, g, want]: [Vec<f32>; 3] =
                [path(&qkv, shape.qkv_len()), path(&g, shape.q_len()), path(&together[0], shape.q_len())];
            assert!(computed(attention, &qkv, &[Segment { prefix: Vec::new(), rows: 0..260 }], &g)[0] == want);
        }
    }
}

#[test]
fn neighbours_read_a_shared_chunk_once() {
    let (shape, rope) = (AttentionShape { heads: 2, kv_heads: 1, head_dim: 2 }, RopeTable::new(2, 1e4, None, 1));
    let (attention, segments) = (Attention { shape, rope: &rope, arithmetic: Arithmetic::F32 }, forest());
    let (packed, mut reads) = (PackedAttention { attention, qkv: &[], segments: &segments }, Vec::new());
    attention.each_chunk(&packed.runs(), &packed, |_, positions, vectors| reads.push((positions, vectors.len() / 2)));
    assert_eq!(reads[..3], [(0..128, 331), (0..9, 9), (128..256, 331)]);
    assert_eq!(reads[3..], [(256..290, 290), (256..277, 7), (256..289, 33), (256..260, 1)]);
}
