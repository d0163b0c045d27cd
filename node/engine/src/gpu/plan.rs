//! How much of a GPU's memory a model takes: weights, the optimizer, one pass, and keys and values with the rest.

use starling_checkpoint::LlamaConfig;
use starling_compute::GpuError;
use starling_compute::memory::usual_lora;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::LoraSpec;

use super::generate::{self, ROWS_MAX};
use super::layer::roomy;
use super::ops::place_words;
use super::vulkan::Vulkan;
use super::{Gpu as _, train};
use crate::infer::kv::Room;
use crate::kernels::attention::BLOCK;
use crate::params::attention_shape;
use crate::train::lora::LoraLayout;

/// Part of the free memory that stays free, for the desktop that the GPU shows among others, and its least bytes.
const SPARE_SHARE: u64 = 10;
const SPARE_BYTES_MIN: u64 = 512 << 20;
/// Passes of fewer tokens compute too slowly to be worth it.
const TOKENS_MIN: usize = 64;
/// A GPU without room for sequences of so many tokens is of no use to agents.
const SEQUENCE_TOKENS_MIN: usize = 4096;
/// The longest training pass for which room is kept.
const PASS_TOKENS_MAX: usize = 8192;

/// Numbers of the model, each a word if they are in f32.
pub(crate) fn weights(cfg: &LlamaConfig) -> usize {
    usize::try_from(cfg.parameter_count()).unwrap_or(usize::MAX)
}

/// Words for each parameter of adapters beside the base, which is the sampler's: the trainer's and the sampler's copies
/// and the gradients, with the zeros between the blocks of fused matrices.
const ADAPTER_WORDS: usize = 6;

/// Words of gradients and moments of all weights.
pub(crate) fn optimizer(cfg: &LlamaConfig) -> usize {
    weights(cfg).saturating_mul(3)
}

/// Words that a trainer takes beside a pass of `tokens` tokens.
pub(crate) fn trainer(cfg: &LlamaConfig, trained: Trained, tokens: usize) -> usize {
    let weights = weights(cfg);
    match trained {
        Trained::Adapters { parameters } => ADAPTER_WORDS * parameters,
        Trained::Weights => {
            // While a sampler has the old weights, an update needs room for new ones, in place of a pass's activations.
            let copy = weights.saturating_sub(trains(cfg, tokens, tokens));
            weights.saturating_add(optimizer(cfg)).saturating_add(copy)
        }
    }
}

/// Bytes that a trainer keeps on the host wherever it computes, without a pass.
fn host_bytes(cfg: &LlamaConfig, trained: Trained) -> u64 {
    4 * match trained {
        Trained::Weights => 5 * cfg.parameter_count(),
        Trained::Adapters { parameters } => (ADAPTER_WORDS * parameters) as u64,
    }
}

/// Bytes of main memory that a GPU takes to serve and train a model: the served weights, and the adapters or else the
/// trained weights with their gradients and moments. A GPU with memory of its own takes none.
pub(crate) fn main_memory_bytes(gpu: &Vulkan, cfg: &LlamaConfig, trained: Trained) -> u64 {
    if !gpu.uses_main_memory() {
        return 0;
    }
    let state = if trained == Trained::Weights { weights(cfg) + optimizer(cfg) } else { trainer(cfg, trained, 0) };
    // What exceeds the GPU's heap stays on the host, where it is counted already.
    (4 * (weights(cfg) + state) as u64).min(gpu.memory().total)
}

/// Bytes of a block of keys and values in all layers.
pub(crate) fn block_bytes(cfg: &LlamaConfig, kv: WeightDtype) -> u64 {
    4 * (cfg.num_hidden_layers * BLOCK * place_words(attention_shape(cfg), kv)) as u64
}

/// Words of a layer's activations for `rows` tokens.
fn activations(cfg: &LlamaConfig, rows: usize) -> [usize; 7] {
    let shape = attention_shape(cfg);
    let (inner, queries) = (cfg.intermediate_size, shape.q_len());
    // The normed input, projections, queries, attention's output, its logarithms, and the feed-forward part's.
    [cfg.hidden_size, shape.qkv_len(), queries, queries, shape.heads, 2 * inner, inner].map(|width| rows * width)
}

/// Words of one generating pass of `rows` tokens, after `wanted` of which it draws.
pub(crate) fn generates(cfg: &LlamaConfig, rows: usize, wanted: usize) -> usize {
    let wanted = wanted.min((generate::LOGITS_MAX / cfg.vocab_size).max(1));
    let stream = [rows, wanted].map(|rows| rows * cfg.hidden_size);
    activations(cfg, rows).into_iter().chain(stream).chain([wanted * cfg.vocab_size]).map(roomy).sum()
}

/// Words of one training pass of `rows` tokens, of which `picked` are predicted: the residual stream before each layer,
/// one layer's activations with their gradients, and the output layer for some rows at a time.
pub(crate) fn trains(cfg: &LlamaConfig, rows: usize, picked: usize) -> usize {
    let shape = attention_shape(cfg);
    let (hidden, pairs) = (cfg.hidden_size, 2 * shape.kv_len());
    let stream = std::iter::repeat_n(rows * hidden, cfg.num_hidden_layers + 2);
    let at_once = picked.min((train::LOGITS_MAX / cfg.vocab_size).max(1));
    let head = [at_once * hidden, at_once * hidden, at_once * cfg.vocab_size];
    let most = rows.max(picked) * hidden;
    let back = [rows * hidden, picked * hidden, most, most.max(rows * shape.qkv_len()), rows * pairs, rows * pairs];
    // The gradients of activations are as wide as these, but for the normed input.
    let gradients = activations(cfg, rows).into_iter().skip(1);
    let words = activations(cfg, rows).into_iter().chain(gradients).chain(stream).chain(head).chain(back);
    words.map(roomy).sum()
}

/// Refuses a training pass of `tokens` tokens that does not fit now beside `more` words: new copies of weights,
/// gradients, moments.
///
/// # Errors
/// `OutOfMemory`.
pub(crate) fn check(gpu: &Vulkan, cfg: &LlamaConfig, more: usize, tokens: usize) -> Result<(), GpuError> {
    let (asked_bytes, usable) = (asked_bytes(cfg, more, tokens), Usable::now(gpu).beside(0));
    if asked_bytes > usable { Err(GpuError::OutOfMemory { asked_bytes }) } else { Ok(()) }
}

/// Most tokens of a training pass now beside `more` words. What never fits is left to [`check`] before each pass.
pub(crate) fn tokens(gpu: &Vulkan, cfg: &LlamaConfig, more: usize, wanted: usize) -> usize {
    fitting(cfg, Usable::now(gpu).beside(0), more, wanted).unwrap_or(wanted)
}

/// `wanted` tokens, or a half of them, a quarter and so on. The pass takes at most half of the memory beside `more`
/// words, as keys and values take theirs only when sequences grow.
pub(super) fn fitting(cfg: &LlamaConfig, usable_bytes: u64, more: usize, wanted: usize) -> Option<usize> {
    let half = usable_bytes.saturating_sub(4 * more as u64) / 2;
    let mut halves = std::iter::successors(Some(wanted), |tokens| Some(tokens / 2)).take_while(|t| *t >= TOKENS_MIN);
    halves.find(|tokens| asked_bytes(cfg, 0, *tokens) <= half)
}

fn asked_bytes(cfg: &LlamaConfig, more: usize, tokens: usize) -> u64 {
    4 * more.saturating_add(trains(cfg, tokens, tokens)) as u64
}

/// Free memory that may be used.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usable {
    /// Of the GPU's budget.
    pub(super) gpu_bytes: u64,
    /// Of main memory, if the GPU allocates from it. Its budget does not count what programs use there.
    pub(super) main_bytes: Option<u64>,
}

impl Usable {
    /// A driver that does not report its memory has no known limit.
    fn now(gpu: &Vulkan) -> Self {
        // Staging buffers and dropped buffers count as used until then.
        gpu.trim();
        let memory = gpu.memory();
        Self {
            gpu_bytes: if memory.total == 0 { u64::MAX } else { without_spare(memory.free) },
            main_bytes: gpu.uses_main_memory().then(|| without_spare(starling_machine::memory().free_bytes)),
        }
    }

    /// Bytes for the GPU once the host has taken `host_bytes` more.
    fn beside(self, host_bytes: u64) -> u64 {
        self.main_bytes.map_or(self.gpu_bytes, |main| main.saturating_sub(host_bytes).min(self.gpu_bytes))
    }
}

/// Free bytes without those that stay free.
fn without_spare(free: u64) -> u64 {
    free.saturating_sub((free / SPARE_SHARE).max(SPARE_BYTES_MIN))
}

/// What a job trains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trained {
    Weights,
    Adapters { parameters: usize },
}

impl Trained {
    pub(crate) fn of(cfg: &LlamaConfig, lora: Option<&LoraSpec>) -> Self {
        let count = |spec| usize::try_from(LoraLayout::new(cfg, spec).parameter_count()).unwrap_or(usize::MAX);
        lora.map_or(Self::Weights, |spec| Self::Adapters { parameters: count(spec) })
    }
}

/// What fits on a GPU beside a model's weights. It shows as words for people.
#[derive(Clone, Copy, Debug)]
pub struct GpuPlan {
    /// The most that can be trained, for which room is kept.
    pub(crate) trained: Option<Trained>,
    pub(crate) room: Room,
    /// Tokens of the longest sequence, which may be fewer than the model's context.
    pub(crate) sequence_tokens: usize,
}

impl GpuPlan {
    /// The plan for the memory that is free now, with up to the `wanted` keys and values. `coming_bytes` are weights
    /// that are not there yet.
    ///
    /// # Errors
    /// `OutOfMemory` if not even short sequences fit.
    pub(crate) fn new(
        gpu: &Vulkan,
        cfg: &LlamaConfig,
        kv: WeightDtype,
        wanted: Room,
        coming_bytes: u64,
    ) -> Result<Self, GpuError> {
        Self::within(cfg, kv, Usable::now(gpu), gpu.longest(), wanted, coming_bytes)
    }

    /// The plan for so many bytes, in buffers of at most `buffer_words`.
    pub(super) fn within(
        cfg: &LlamaConfig,
        kv: WeightDtype,
        usable: Usable,
        buffer_words: usize,
        wanted: Room,
        coming_bytes: u64,
    ) -> Result<Self, GpuError> {
        let block_bytes = block_bytes(cfg, kv);
        let context = cfg.max_position_embeddings;
        let serves = coming_bytes + 4 * generates(cfg, ROWS_MAX, ROWS_MAX) as u64;
        // The longest sequence leaves half of the room to others.
        let least = 2 * context.min(SEQUENCE_TOKENS_MIN).div_ceil(BLOCK) as u64 * block_bytes;
        if serves + least > usable.beside(0) {
            return Err(GpuError::OutOfMemory { asked_bytes: serves + least });
        }
        let (trained, left) = [Trained::Weights, Trained::of(cfg, Some(&usual_lora()))]
            .into_iter()
            .find_map(|trained| {
                let free = usable.beside(host_bytes(cfg, trained)).checked_sub(serves)?;
                let tokens = fitting(cfg, free, trainer(cfg, trained, PASS_TOKENS_MAX), PASS_TOKENS_MAX)?;
                let left = free.checked_sub(asked_bytes(cfg, trainer(cfg, trained, tokens), tokens))?;
                (left >= least).then_some((Some(trained), left))
            })
            .unwrap_or((None, usable.beside(0) - serves));
        let layer = BLOCK * place_words(attention_shape(cfg), kv);
        let all = usize::try_from(left / block_bytes).unwrap_or(usize::MAX).min(buffer_words / layer.max(1));
        let longest = context.div_ceil(BLOCK).min(all / 2);
        Ok(Self {
            trained,
            room: Room { blocks: wanted.blocks.min(all) },
            sequence_tokens: context.min(longest * BLOCK),
        })
    }
}

impl std::fmt::Display for GpuPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let trains = match self.trained {
            Some(Trained::Weights) => "and for training all weights",
            Some(Trained::Adapters { .. }) => "and for training adapters, but not all weights",
            None => "but not for training",
        };
        let (longest, all) = (self.sequence_tokens, self.room.blocks * BLOCK);
        write!(f, "the GPU has capacity for sequences of {longest} tokens, {all} tokens at once, {trains}")
    }
}
