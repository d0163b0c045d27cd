//! Products of every format against sums in f64 over the operands as that format rounds them.

use half::bf16;
use starling_checkpoint::bf16::round_to_bf16;

use super::*;
use crate::kernels::at_every_level;
use crate::kernels::rounded::{BLOCK, Code, Rounded};

/// `(m, k, n)`: every tile height, odd reductions, partial panels, both ways to divide among threads, several blocks.
const SHAPES: [(usize, usize, usize); 11] = [
    (1, 1, 1),
    (3, 7, 33),
    (8, 16, 32),
    (17, 5, 70),
    (13, 129, 31),
    (15, 64, 48),
    (2, 1024, 264),
    (300, 96, 140),
    (2, 20_000, 3),
    (12, 2500, 200),
    (290, 41, 17),
];

fn wave(len: usize, f: f32) -> Vec<f32> {
    (0..=u16::MAX).cycle().take(len).map(|i| (f32::from(i) * f).sin()).collect()
}

fn transposed(x: &[f32], columns: usize) -> Vec<f32> {
    (0..columns).flat_map(|c| x[c..].iter().step_by(columns).copied()).collect()
}

fn rounded(x: &[f32], arithmetic: Arithmetic) -> Vec<f32> {
    x.iter().map(|v| if arithmetic == Arithmetic::F32 { *v } else { round_to_bf16(*v) }).collect()
}

fn unpacked<C: Code>(packed: &Rounded<C>, n: usize, k: usize) -> Vec<f32> {
    let mut w = vec![0f32; n * k];
    w.chunks_exact_mut(k).enumerate().for_each(|(i, row)| packed.row(i, row));
    w
}

/// Checks `b` against `a [m, k] · w [n, k]ᵀ`, and that no bit depends on other rows or on threads. Returns the product.
fn check(b: Panels<'_>, lhs: Lhs<'_>, a: &[f32], w: &[f32]) -> Vec<f32> {
    let (m, k, n) = (a.len() / b.k, b.k, b.n);
    let (mut plain, mut added, mut threaded) = (vec![f32::NAN; m * n], vec![0.3; m * n], vec![0.3; m * n]);
    b.mul(lhs, &mut plain, false);
    b.mul(lhs, &mut added, true);
    for (i, (plain, added)) in plain.iter().zip(&added).enumerate() {
        let terms = a[i / n * k..][..k].iter().zip(&w[i % n * k..]).map(|(a, w)| f64::from(*a) * f64::from(*w));
        let (want, size) = terms.fold((0.0, 1.0), |(sum, size), term| (sum + term, size + term.abs()));
        let error = (f64::from(*plain) - want).abs().max((f64::from(*added) - 0.3 - want).abs());
        assert!(error < 1e-6 * size, "{m} {k} {n}: expected {want}, got {plain} and {added}");
    }
    for r in [0, m / 2, m - 1] {
        let mut alone = vec![0.3; n];
        b.mul(Lhs { data: &lhs.data[r * lhs.row_stride..], ..lhs }, &mut alone, true);
        assert_eq!(alone, added[r * n..][..n], "{m} {k} {n}: row {r}");
    }
    // A forced level holds for the test's own thread only.
    let pool = par::pool(3, 0, "test").unwrap();
    if pool.install(crate::kernels::simd_level) == crate::kernels::simd_level() {
        pool.install(|| b.mul(lhs, &mut threaded, true));
        assert!(threaded == added, "{m} {k} {n}: three threads");
    }
    plain
}

#[test]
fn products_of_activations_match_the_definition_in_both_orientations() {
    at_every_level(|_| {
        for (arithmetic, (m, k, n)) in Arithmetic::available().flat_map(|a| SHAPES.map(|shape| (a, shape))) {
            let (a, w) = (wave(m * k, 0.37), wave(n * k, 0.11));
            let mut b = Packed::from_weight(&wave(64 * 50, 1.0), 64, 50);
            b.repack_rows(arithmetic, &transposed(&w, k), k, n);
            let (exact_a, exact_w) = (rounded(&a, arithmetic), rounded(&w, arithmetic));
            let by_rows = check(b.operand(), Lhs::rows(&a, k), &exact_a, &exact_w);
            b.repack_weight(arithmetic, &w, n, k);
            assert!(check(b.operand(), Lhs::transposed(&transposed(&a, k), m), &exact_a, &exact_w) == by_rows);
        }
    });
}

#[test]
fn bf16_weights_in_f32_arithmetic_give_the_bits_of_f32_weights() {
    at_every_level(|level| {
        for (m, k, n) in SHAPES {
            let (a, w) = (wave(m * k, 0.37), wave(n * k, 0.11));
            let packed = Rounded::<bf16>::from_weight(&w, n, k);
            let w: Vec<f32> = w.into_iter().map(round_to_bf16).collect();
            assert!(unpacked(&packed, n, k) == w);
            let want = check(Packed::from_weight(&w, n, k).operand(), Lhs::rows(&a, k), &a, &w);
            assert!(check(packed.operand(Arithmetic::F32), Lhs::rows(&a, k), &a, &w) == want, "{level:?} {m} {k} {n}");
        }
    });
}

#[test]
fn bf16_weights_multiply_forward_and_transposed_in_each_arithmetic() {
    at_every_level(|_| {
        for (arithmetic, (m, k, n)) in Arithmetic::available().flat_map(|a| SHAPES.map(|shape| (a, shape))) {
            let (a, w) = (wave(m * k, 0.37), wave(n * k, 0.11));
            let packed = Rounded::<bf16>::from_weight(&w, n, k);
            let w = unpacked(&packed, n, k);
            check(packed.operand(arithmetic), Lhs::rows(&a, k), &rounded(&a, arithmetic), &w);
            let (first, mut back) = (n / 64 * 32, Packed::default());
            let g = wave(m * (n - first), 0.53);
            let exact = Packed::from_weight(&w, n, k);
            for (weight, arithmetic) in [(packed.operand(arithmetic), arithmetic), (exact.operand(), Arithmetic::F32)] {
                back.repack_transposed(weight, (first, n - first));
                let (exact_g, exact_w) = (rounded(&g, arithmetic), transposed(&w[first * k..], k));
                check(back.operand(), Lhs::rows(&g, n - first), &exact_g, &exact_w);
            }
        }
    });
}

#[test]
fn integer_products_are_those_of_both_sides_quantized_with_every_instruction_set() {
    for (m, k, n) in SHAPES {
        let (a, w) = (wave(m * k, 0.37), wave(n * k, 0.11));
        let packed = Rounded::<i8>::from_weight(&w, n, k);
        let quantized = |block: &[f32]| {
            let largest = block.iter().fold(1e-30f32, |largest, v| largest.max(v.abs()));
            block.iter().map(|v| (v * (127.0 / largest)).round_ties_even() * (largest / 127.0)).collect::<Vec<_>>()
        };
        let exact: Vec<f32> = a.chunks(k).flat_map(|row| row.chunks(BLOCK).flat_map(quantized)).collect();
        let product =
            |instructions| check(packed.operand_with(instructions), Lhs::rows(&a, k), &exact, &unpacked(&packed, n, k));
        let products: Vec<_> = Instructions::available().map(product).collect();
        // The last one is the portable loop, which may have no fused multiply-add.
        assert!(products[..products.len() - 1].iter().all(|p| *p == products[0]), "{m} {k} {n}");
    }
}

#[test]
fn a_broken_activation_breaks_its_own_row_in_every_format() {
    let (k, n) = (40, 33);
    let w = wave(n * k, 0.11);
    let (halves, quants) = (Rounded::<bf16>::from_weight(&w, n, k), Rounded::<i8>::from_weight(&w, n, k));
    let integer = Instructions::available().map(|instructions| quants.operand_with(instructions));
    for b in Arithmetic::available().map(|arithmetic| halves.operand(arithmetic)).chain(integer) {
        for broken in [f32::NAN, f32::from_bits(u32::MAX), f32::INFINITY] {
            let (mut a, mut out) = (wave(2 * k, 0.37), vec![0f32; 2 * n]);
            a[35] = broken;
            b.mul(Lhs::rows(&a, k), &mut out, false);
            assert!(out[..n].iter().all(|v| !v.is_finite()) && out[n..].iter().all(|v| v.is_finite()), "{broken}");
        }
    }
}
