//! Products of two thin matrices added to a large one, with the same bits on every processor.
//!
//! Nodes merge adapters for themselves and must get equal weights, so nothing here may depend on
//! the instruction set: each element is a sum in one order, without fused multiply-add.

/// Columns whose sums stay in registers.
const TILE: usize = 32;

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn add_rows_avx2(out: &mut [f32], a: &[f32], b: &[f32], rank: usize, scale: f32) {
    add_rows(out, a, b, rank, scale);
}

#[inline(always)]
fn add_rows(out: &mut [f32], a: &[f32], b: &[f32], rank: usize, scale: f32) {
    let columns = a.len() / rank;
    for (out, b) in out.chunks_exact_mut(columns).zip(b.chunks_exact(rank)) {
        let whole = columns - columns % TILE;
        for at in (0..whole).step_by(TILE) {
            let mut sums = [0f32; TILE];
            for (b, a) in b.iter().zip(a.chunks_exact(columns)) {
                let factor = scale * b;
                for (sum, a) in sums.iter_mut().zip(&a[at..at + TILE]) {
                    *sum += factor * a;
                }
            }
            for (out, sum) in out[at..at + TILE].iter_mut().zip(sums) {
                *out += sum;
            }
        }
        for (at, out) in out.iter_mut().enumerate().skip(whole) {
            let products = b.iter().zip(a.chunks_exact(columns)).map(|(b, a)| scale * b * a[at]);
            *out += products.fold(0f32, |sum, product| sum + product);
        }
    }
}

/// `out += scale · b · a` for `out [rows, columns]`, `b [rows, rank]` and `a [rank, columns]`.
pub fn add_low_rank(out: &mut [f32], a: &[f32], b: &[f32], rank: usize, scale: f32) {
    let columns = a.len() / rank.max(1);
    if columns == 0 {
        return;
    }
    #[cfg(target_arch = "x86_64")]
    if std::is_x86_feature_detected!("avx2") {
        // SAFETY: the CPU has AVX2.
        return unsafe { add_rows_avx2(out, a, b, rank, scale) };
    }
    add_rows(out, a, b, rank, scale);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The definition, element by element.
    fn expected(out: &[f32], a: &[f32], b: &[f32], rank: usize, scale: f32) -> Vec<f32> {
        let columns = a.len() / rank;
        let element = |(i, out): (usize, &f32)| {
            let (row, column) = (i / columns, i % columns);
            let mut sum = 0f32;
            for r in 0..rank {
                let factor = std::hint::black_box(scale * b[row * rank + r]);
                sum += std::hint::black_box(factor * a[r * columns + column]);
            }
            out + sum
        };
        out.iter().enumerate().map(element).collect()
    }

    #[test]
    fn every_instruction_set_gives_the_same_bits() {
        let values = |n: u16, step: f32| (0..n).map(|i| (f32::from(i) * step).sin()).collect::<Vec<f32>>();
        for (rows, columns, rank) in [(5, 70, 3), (64, 32, 16), (1, 7, 1), (33, 129, 5)] {
            let (out, a, b) = (values(rows * columns, 0.7), values(rank * columns, 0.37), values(rows * rank, 1.3));
            let want = expected(&out, &a, &b, usize::from(rank), 0.3);
            for add in [add_rows, add_low_rank] {
                let mut got = out.clone();
                add(&mut got, &a, &b, usize::from(rank), 0.3);
                assert!(got == want, "{rows} x {columns}, rank {rank}");
            }
        }
    }
}
