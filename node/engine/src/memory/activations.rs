//! The memory of one training pass, from the buffers of `cpu/forward.rs`, `cpu/backward.rs` and
//! `kernels/attention`, or from what candle's autograd keeps.

use candle_core::Device;
use starling_checkpoint::{Architecture, LlamaConfig};
use starling_compute::TrainerConfig;

use crate::cpu::forward::{LOGITS_KEPT_MAX, logit_rows};
use crate::kernels::matmul::reduction_blocks;
use crate::params::attention_shape;

/// One forward and backward pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pass {
    /// Tokens that go through the layers, shared ones once.
    pub tokens: usize,
    /// Tokens whose log-probability is computed.
    pub trained_tokens: usize,
    /// Whether the backward pass computes each layer's activations again.
    pub checkpointing: bool,
}

/// The passes of one trainer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Activations<'a> {
    model: &'a LlamaConfig,
    threads: usize,
    /// Rank of the adapters; 0 without them.
    rank: usize,
    by_autograd: bool,
}

impl<'a> Activations<'a> {
    /// `tensors` is the device that the trainer's tensors live on.
    pub(crate) fn new(model: &'a LlamaConfig, trainer: &TrainerConfig, tensors: &Device) -> Self {
        let rank = trainer.lora.as_ref().map_or(0, |lora| lora.rank as usize);
        Self { model, threads: trainer.threads, rank, by_autograd: !tensors.is_cpu() }
    }

    /// The peak of a pass in bytes. It grows with both numbers of tokens.
    pub(crate) fn bytes(&self, pass: Pass) -> u64 {
        let (tokens, trained) = (pass.tokens as u64, pass.trained_tokens as u64);
        if self.by_autograd {
            return tokens * self.autograd_token_bytes() + (tokens * tokens).saturating_mul(self.autograd_pair_bytes());
        }
        let (hidden, vocab) = (self.model.hidden_size as u64, self.model.vocab_size as u64);
        // Trained rows before and after the last norm, and their gradients.
        let rows = trained * 3 * hidden;
        let at_once = logit_rows(self.model.vocab_size) as u64 * vocab;
        let logits = match trained * vocab {
            all if all <= LOGITS_KEPT_MAX as u64 => all,
            // A smaller pass before this one may have kept its logits.
            all => at_once + (LOGITS_KEPT_MAX as u64).max(all.min(self.threads as u64 * at_once)),
        };
        4 * (tokens * self.token_floats(pass.checkpointing) as u64 + rows + logits + self.packed_floats() as u64)
    }

    /// Most tokens of a pass within `bytes`, with checkpointing and if all of them train.
    pub(crate) fn most_tokens(&self, bytes: u64) -> usize {
        let fits = |tokens| self.bytes(Pass { tokens, trained_tokens: tokens, checkpointing: true }) <= bytes;
        (0..28).rev().map(|bit| 1 << bit).fold(0, |most, more| if fits(most + more) { most + more } else { most })
    }

    /// Floats that the CPU's kernels hold for each token.
    fn token_floats(&self, checkpointing: bool) -> usize {
        let (model, shape) = (self.model, attention_shape(self.model));
        let (hidden, inner, layers) = (model.hidden_size, model.intermediate_size, model.num_hidden_layers);
        let (queries, projected) = (shape.q_len(), shape.qkv_len());
        let normed_heads = if model.architecture == Architecture::Qwen3 { projected } else { 0 };
        let layer = projected + queries + shape.heads + hidden + 2 * inner;
        let kept = (layers + 1) * hidden + if checkpointing { layer } else { layers * layer };
        let forward = hidden + normed_heads + inner;
        // The last summand is the packed input of the widest matrix.
        let backward = 3 * hidden + 4 * inner + queries + projected + normed_heads + inner.max(queries).max(hidden);
        // Two tasks of each thread hold gradients for the keys and values of one head.
        let attention = self.threads * 4 * shape.head_dim;
        kept + forward + backward + attention + 5 * self.rank
    }

    /// Floats of the largest matrix, or block of one, that the backward pass packs.
    fn packed_floats(&self) -> usize {
        let (model, shape) = (self.model, attention_shape(self.model));
        let (hidden, inner) = (model.hidden_size, model.intermediate_size);
        let matrices = [(shape.qkv_len(), hidden), (2 * inner, hidden), (hidden, inner), (model.vocab_size, hidden)];
        let block = |(rows, columns)| reduction_blocks(rows).next().map_or(0, |(_, len)| len * columns);
        matrices.into_iter().map(block).max().unwrap_or(0)
    }

    /// Bytes that autograd keeps for each token: in each layer its input, the normed input, queries, keys, values,
    /// attention's output and three rows of the feed-forward's width; and the logits twice.
    pub(crate) fn autograd_token_bytes(&self) -> u64 {
        let model = self.model;
        let layer = 6 * model.hidden_size + 3 * model.intermediate_size;
        4 * (model.num_hidden_layers * layer + 2 * model.vocab_size) as u64
    }

    /// Bytes that autograd keeps of attention for each pair of a sequence's tokens: six tensors of `[heads, length,
    /// length]` a layer.
    pub(crate) fn autograd_pair_bytes(&self) -> u64 {
        4 * 6 * (self.model.num_hidden_layers * self.model.num_attention_heads) as u64
    }
}
