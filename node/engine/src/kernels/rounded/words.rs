//! Rounded weights as GPUs hold them: the codes of all panels `[k][32]`, the first in a word's lowest bits, and then the
//! scales. There a word holds neighbouring columns.

use super::{Code, PANEL, Rounded};
use crate::kernels::matmul::Packed;

impl<C: Code> Rounded<C> {
    /// Calls `f(place in a GPU's words, place in these)` for each code; a place is a word and a shift.
    fn each_code(&self, mut f: impl FnMut((usize, usize), (usize, usize))) {
        for (line, (first, p)) in (0..self.n).step_by(PANEL).flat_map(|i| (0..self.k).map(move |p| (i, p))).enumerate()
        {
            let (word, shift) = self.place(first, p);
            for c in 0..PANEL {
                f(((line * PANEL + c) / C::PER_WORD, c % C::PER_WORD * (32 / C::PER_WORD)), (word + c, shift));
            }
        }
    }

    fn gpu_code_words(&self) -> usize {
        self.n.next_multiple_of(PANEL) * self.k / C::PER_WORD
    }

    pub(crate) fn to_words(&self) -> Vec<u32> {
        let (own, mask): (&[u32], _) = (bytemuck::cast_slice(&self.words), u32::MAX >> (32 - 32 / C::PER_WORD));
        let mut words = vec![0u32; self.gpu_code_words() + self.scales.len()];
        self.each_code(|to, from| words[to.0] |= (own[from.0] >> from.1 & mask) << to.1);
        words[self.gpu_code_words()..].copy_from_slice(bytemuck::cast_slice(&self.scales));
        words
    }

    /// Reads what [`Rounded::to_words`] gave for a weight `W [n, k]`.
    pub(crate) fn from_words(words: &[u32], n: usize, k: usize) -> Self {
        let mut packed = Self::zeros(n, k);
        let mut own = std::mem::take(&mut packed.words);
        let (bits, mask): (&mut [u32], _) = (bytemuck::cast_slice_mut(&mut own), u32::MAX >> (32 - 32 / C::PER_WORD));
        packed.each_code(|from, to| bits[to.0] |= (words[from.0] >> from.1 & mask) << to.1);
        let scales = &words[packed.gpu_code_words()..][..packed.scales.len()];
        packed.scales.copy_from_slice(bytemuck::cast_slice(scales));
        Self { words: own, ..packed }
    }

    /// The rounded weights in f32, which is how a GPU multiplies with them.
    pub(crate) fn widened(&self) -> Packed {
        Packed::from_reader(self.n, self.k, |start, out| {
            (start / self.k..).zip(out.chunks_exact_mut(self.k)).for_each(|(row, out)| self.row(row, out));
        })
    }
}
