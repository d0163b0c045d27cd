//! The tokens that a grammar allows at one position, and the softmax over them.

use std::collections::HashMap;
use std::sync::Arc;

use crate::simd::logprob::{logprob_entropy, logprob_entropy_grad};

/// Added to a logit, this makes its probability exactly 0. Minus infinity would make the entropy NaN.
const MASKED_BIAS: f32 = -1e9;

/// A set of token ids. Its clones share their memory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TokenMask(Arc<[u32]>);

impl TokenMask {
    /// Token `t` is allowed if bit `t % 32` of word `t / 32` is set. Tokens beyond the last word are not.
    #[must_use]
    pub fn new(words: &[u32]) -> Self {
        Self(words.into())
    }

    /// As [`TokenMask::new`] takes them.
    #[must_use]
    pub fn words(&self) -> &[u32] {
        &self.0
    }

    #[must_use]
    pub fn allows(&self, token: u32) -> bool {
        self.0.get(token as usize / 32).is_some_and(|word| word >> (token % 32) & 1 == 1)
    }

    /// The allowed tokens below `vocab_size`, ascending.
    fn tokens(&self, vocab_size: usize) -> Vec<usize> {
        let mut tokens = Vec::new();
        for (index, mut word) in self.0.iter().copied().enumerate() {
            while word != 0 {
                tokens.push(32 * index + word.trailing_zeros() as usize);
                word &= word - 1;
            }
        }
        tokens.truncate(tokens.partition_point(|token| *token < vocab_size));
        tokens
    }

    /// The row that masks logits when it is added to them.
    #[must_use]
    pub fn bias(&self, vocab_size: usize) -> Vec<f32> {
        let mut bias = vec![MASKED_BIAS; vocab_size];
        for token in self.tokens(vocab_size) {
            bias[token] = 0.0;
        }
        bias
    }

    /// The logits with [`TokenMask::bias`] added.
    #[must_use]
    pub fn apply(&self, logits: &[f32]) -> Vec<f32> {
        self.bias(logits.len()).into_iter().zip(logits).map(|(bias, logit)| bias + logit).collect()
    }

    /// [`logprob_entropy`] over the allowed tokens; NaN if `target` is not one of them.
    #[must_use]
    pub fn logprob_entropy(&self, logits: &[f32], target: usize, scale: f32) -> (f32, f32) {
        let tokens = self.tokens(logits.len());
        let allowed: Vec<f32> = tokens.iter().map(|token| logits[*token]).collect();
        tokens.binary_search(&target).map_or((f32::NAN, f32::NAN), |index| logprob_entropy(&allowed, index, scale))
    }

    /// [`logprob_entropy_grad`] over the allowed tokens, of which `target` must be one. With a bias, the others would get
    /// subnormal gradients from the CPU's saturating exponential, which slow down every product that reads them.
    pub fn logprob_entropy_grad(&self, logits: &mut [f32], target: usize, scale: f32, g: [f32; 2]) {
        let tokens = self.tokens(logits.len());
        let mut allowed: Vec<f32> = tokens.iter().map(|token| logits[*token]).collect();
        logprob_entropy_grad(&mut allowed, tokens.partition_point(|token| *token < target), scale, g);
        logits.fill(0.0);
        for (token, gradient) in tokens.into_iter().zip(allowed) {
            logits[token] = gradient;
        }
    }
}

/// The masks of some rows of logits, in the form in which a device gets them.
#[derive(Debug, Default)]
pub struct MaskTable<'a> {
    /// A mask and its clones stand here once.
    pub masks: Vec<&'a TokenMask>,
    /// For each row, the index of its mask.
    pub rows: Vec<Option<usize>>,
}

impl<'a> FromIterator<Option<&'a TokenMask>> for MaskTable<'a> {
    fn from_iter<I: IntoIterator<Item = Option<&'a TokenMask>>>(rows: I) -> Self {
        let mut masks = Vec::new();
        let mut indexes = HashMap::new();
        let mut index_of = |mask: &'a TokenMask| {
            *indexes.entry(mask.0.as_ptr()).or_insert_with(|| {
                masks.push(mask);
                masks.len() - 1
            })
        };
        let rows = rows.into_iter().map(|mask| mask.map(&mut index_of)).collect();
        Self { masks, rows }
    }
}
