//! Weights in fewer bits than f32: bf16, or ggml's Q8_0 (blocks of 32 values along the reduction, one scale each).
//!
//! A word holds the codes of neighbours in the reduction, as the CPU's dot-product instructions take them.

mod words;

use std::marker::PhantomData;

use half::bf16;

use super::Arithmetic;
use super::matmul::{Format, Instructions, PANEL, Panels};
use super::words::{Strided, Words, round_all, transpose};
use crate::par;

/// Number of values that share a scale.
pub(crate) const BLOCK: usize = 32;

/// The stored form of a weight.
pub(crate) trait Code: Send + Sync + 'static {
    /// Whether the weight is the code times its block's scale.
    const SCALED: bool;
    const PER_WORD: usize;
    /// Words for a row of `k` weights.
    fn words(k: usize) -> usize;
    /// Rounds up to 32 rows to rows of words, and fills their `scales [blocks][32]`.
    fn round(rows: Strided<'_>, words: &mut [f32], scales: &mut [f32]);
    /// The code in the lowest bits as a number, without the scale.
    fn value(bits: u32) -> f32;
}

/// The quants of Q8_0.
impl Code for i8 {
    const SCALED: bool = true;
    const PER_WORD: usize = 4;

    fn words(k: usize) -> usize {
        k.next_multiple_of(BLOCK) / 4
    }

    fn round(rows: Strided<'_>, words: &mut [f32], scales: &mut [f32]) {
        let mut blocks = bytemuck::cast_slice_mut::<f32, [i8; BLOCK]>(words).iter_mut();
        for r in 0..rows.rows {
            for (b, (values, quants)) in rows.row(r).chunks(BLOCK).zip(&mut blocks).enumerate() {
                (scales[b * PANEL + r], *quants) = quantized(values);
            }
        }
    }

    fn value(bits: u32) -> f32 {
        f32::from(bits.to_le_bytes()[0].cast_signed())
    }
}

/// Rounds a block as `quantize_row_q8_0_ref` of ggml does: the scale is the largest magnitude / 127, in f16; the quants
/// are taken before it is rounded.
#[expect(clippy::cast_possible_truncation, reason = "within -127 to 127")]
fn quantized(block: &[f32]) -> (f32, [i8; BLOCK]) {
    let scale = block.iter().fold(0f32, |m, v| m.max(v.abs())) / 127.0;
    let inverse = if scale > 0.0 { 1.0 / scale } else { 0.0 };
    let quants = std::array::from_fn(|i| block.get(i).map_or(0, |v| (v * inverse).round() as i8));
    (half::f16::from_f32(scale).to_f32(), quants)
}

/// The upper half of an f32's bits.
impl Code for bf16 {
    const SCALED: bool = false;
    const PER_WORD: usize = 2;

    fn words(k: usize) -> usize {
        k.div_ceil(2)
    }

    fn round(rows: Strided<'_>, words: &mut [f32], _scales: &mut [f32]) {
        for (r, words) in words.chunks_exact_mut(Self::words(rows.columns)).take(rows.rows).enumerate() {
            round_all(rows.row(r), bytemuck::cast_slice_mut(words));
        }
    }

    fn value(bits: u32) -> f32 {
        f32::from_bits(bits << 16)
    }
}

/// `B = W^T [k, n]` in column panels: codes `[ceil(n/32)][words][32]`, and scales `[ceil(n/32)][ceil(k/32)][32]` if the
/// code has them.
#[derive(Debug, PartialEq)]
pub(crate) struct Rounded<C> {
    k: usize,
    n: usize,
    words: Words,
    scales: Words,
    code: PhantomData<C>,
}

impl<C: Code> Rounded<C> {
    fn zeros(n: usize, k: usize) -> Self {
        let columns = n.next_multiple_of(PANEL);
        let scales = Words::zeros(if C::SCALED { columns * k.div_ceil(BLOCK) } else { 0 });
        Self { k, n, words: Words::zeros(columns * C::words(k)), scales, code: PhantomData }
    }

    /// Rounds and packs a row-major `W [n, k]` (a Hugging Face linear weight).
    pub(crate) fn from_weight(w: &[f32], n: usize, k: usize) -> Self {
        assert_eq!(w.len(), n * k, "weight length");
        Self::from_reader(n, k, |start, out| out.copy_from_slice(&w[start..start + out.len()]))
    }

    /// [`Rounded::from_weight`] for a weight of which `read` gives the values from an index on, a panel at a time.
    pub(crate) fn from_reader(n: usize, k: usize, read: impl Fn(usize, &mut [f32]) + Sync) -> Self {
        let (mut packed, words) = (Self::zeros(n, k), C::words(k));
        let mut scales = packed.scales.chunks_mut((k.div_ceil(BLOCK) * PANEL).max(1));
        let panels = packed.words.chunks_mut((words * PANEL).max(1));
        let mut panels: Vec<_> = panels.map(|panel| (panel, scales.next().unwrap_or_default())).collect();
        let each = par::rows_per_chunk(panels.len());
        par::chunks_mut(&mut panels, each, |task, panels| {
            let (mut values, mut rounded) = (vec![0f32; PANEL * k], vec![0f32; PANEL * words]);
            for (i, (panel, scales)) in (task * each..).zip(panels) {
                let rows = PANEL.min(n - i * PANEL);
                read(i * PANEL * k, &mut values[..rows * k]);
                C::round(Strided::whole(&values[..rows * k], k), &mut rounded, scales);
                transpose(Strided::whole(&rounded[..rows * words], words), panel, PANEL);
            }
        });
        packed
    }

    /// The word that holds `W[row][p]`, and the position of the code's lowest bit in it.
    fn place(&self, row: usize, p: usize) -> (usize, usize) {
        let word = (row / PANEL * C::words(self.k) + p / C::PER_WORD) * PANEL + row % PANEL;
        (word, p % C::PER_WORD * (32 / C::PER_WORD))
    }

    /// Row `row` of `W`, rounded, into `out [k]`.
    pub(crate) fn row(&self, row: usize, out: &mut [f32]) {
        let first_scale = row / PANEL * self.k.div_ceil(BLOCK) * PANEL + row % PANEL;
        let (words, scales) = (&*self.words, &*self.scales);
        for (p, out) in out.iter_mut().enumerate() {
            let (word, shift) = self.place(row, p);
            let value = C::value(words[word].to_bits() >> shift);
            *out = if C::SCALED { value * scales[first_scale + p / BLOCK * PANEL] } else { value };
        }
    }
}

impl Rounded<bf16> {
    /// The matrix as an operand. In f32 arithmetic its products have the bits of those with the same weights in f32.
    pub(crate) fn operand(&self, arithmetic: Arithmetic) -> Panels<'_> {
        let format = if arithmetic == Arithmetic::F32 { Format::Widened } else { Format::Words(arithmetic) };
        Panels { words: &self.words, k: self.k, n: self.n, format }
    }
}

impl Rounded<i8> {
    /// The matrix as an operand of integer products.
    pub(crate) fn operand(&self) -> Panels<'_> {
        self.operand_with(Instructions::best())
    }

    pub(super) fn operand_with(&self, instructions: Instructions) -> Panels<'_> {
        Panels { words: &self.words, k: self.k, n: self.n, format: Format::Int8(&self.scales, instructions) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_rounded_as_ggml_does_it() {
        // gguf 0.19.0: quantize([i * 0.37 - 5.5 for i in range(32)], Q8_0), scale and quants.
        let block: Vec<f32> = (0u16..32).map(|i| f32::from(i) * 0.37 - 5.5).collect();
        let (scale, quants) = quantized(&block);
        assert_eq!(
            (scale.to_bits(), quants),
            (
                0x3d40_8000,
                [
                    -117, -109, -101, -93, -86, -78, -70, -62, -54, -46, -38, -30, -23, -15, -7, 1, 9, 17, 25, 33, 40,
                    48, 56, 64, 72, 80, 88, 96, 103, 111, 119, 127
                ]
            )
        );
        assert_eq!(quantized(&[0.0; BLOCK]), (0.0, [0; BLOCK]));
    }
}
