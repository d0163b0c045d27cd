//! The KV cache as vLLM lays it out: in whole blocks, and with the recurrent states of linear attention.

use starling_checkpoint::ModelShape;

/// Tokens of a block, unless a recurrent state needs a larger one.
const GPU_BLOCK_TOKENS: u64 = 64;
const CPU_BLOCK_TOKENS: u64 = 128;
/// vLLM's check of a context counts each recurrent state so often, as the prefix cache keeps earlier ones.
const STATE_COPIES: u64 = 3;

/// The sizes of one process. A peer chooses the shape, so all arithmetic saturates.
#[derive(Clone, Copy)]
pub(super) struct Cache {
    token_bytes: u64,
    block_tokens: u64,
    /// Blocks that the recurrent states of one sequence fill.
    state_blocks: u64,
}

impl Cache {
    pub(super) fn new(shape: &ModelShape, value_bytes: u64, shards: u64, is_on_cpu: bool) -> Self {
        let bytes = (shape.cached_values_per_token.max(1) as u64).saturating_mul(value_bytes);
        // Where there are fewer key-value heads than processes, several keep the same one.
        let token_bytes = bytes.div_ceil(shards.min(shape.kv_heads as u64));
        let linear = shape.linear_attention_layers as u64;
        let others = (shape.layers as u64).saturating_sub(linear).max(1);
        // A state is in f32, beside the last inputs of a convolution. It must fit into what a block has for one layer.
        let state_bytes = (shape.state_size as u64).saturating_mul(33) / 8 / shards;
        let of_state = state_bytes.saturating_mul(others).div_ceil(token_bytes);
        let unit = if is_on_cpu { CPU_BLOCK_TOKENS } else { GPU_BLOCK_TOKENS };
        let block_tokens = of_state.div_ceil(unit).max(1).saturating_mul(unit);
        Self { token_bytes, block_tokens, state_blocks: linear.div_ceil(others) }
    }

    fn block_bytes(self) -> u64 {
        self.token_bytes.saturating_mul(self.block_tokens)
    }

    /// vLLM reserves one block.
    fn spare_blocks(self, sequences: u64) -> u64 {
        1 + STATE_COPIES * self.state_blocks * sequences
    }

    /// For `sequences` of `tokens` each. To score them all, vLLM needs room for one more.
    pub(super) fn bytes_for(self, sequences: u64, tokens: usize) -> u64 {
        let blocks = sequences * (tokens as u64 + 1).div_ceil(self.block_tokens) + self.spare_blocks(sequences);
        blocks.saturating_mul(self.block_bytes())
    }

    /// The tokens of the longest sequence.
    pub(super) fn tokens_in(self, bytes: u64) -> u64 {
        ((bytes / self.block_bytes()).saturating_sub(self.spare_blocks(1)) * self.block_tokens).saturating_sub(1)
    }

    /// The sequences whose recurrent states fit. vLLM refuses to start with more of them than it has blocks.
    pub(super) fn sequences_in(self, bytes: u64) -> u64 {
        (bytes / self.block_bytes()).checked_div(self.state_blocks).unwrap_or(u64::MAX)
    }
}
