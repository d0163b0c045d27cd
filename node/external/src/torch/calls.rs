//! What the node and the worker say to each other. `worker/coordinator.py` has a method for each call.

use super::prefix_tree::TreeShape;
use serde::{Deserialize, Serialize};
use starling_checkpoint::optimizer_state::StatePart;
use starling_protocol::Hash;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::LoraSpec;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::Path;

/// A payload has f32 values unless its call says otherwise.
#[derive(Debug, Serialize)]
#[serde(tag = "call", rename_all = "snake_case")]
pub(super) enum Call<'a> {
    /// The first call. Answered with [`Loaded`].
    Load {
        path: &'a Path,
        reference: Option<&'a Path>,
        /// The precision of passes.
        dtype: WeightDtype,
        /// The precision in which the trained tensors are published, and to which they are rounded for passes.
        published: WeightDtype,
        lora: Option<Lora<'a>>,
        /// Tokens on which the worker checks its output layer and measures activations.
        probe: &'a [u32],
        /// The most that each rank's allocator may take of its GPU.
        memory_bytes: Option<u64>,
        /// Whether the directory has a processor for images.
        takes_images: bool,
    },
    /// Compares packed samples of these tokens with separate ones. Answered with [`Packing`].
    ChoosePacking { probe: &'a [u32] },
    /// The payload is an image's file, whose features the worker keeps. Answered with [`Encoded`].
    EncodeImage { name: Hash, pixels_max: usize },
    /// Drops the features of all other images, and takes the vision tower off the GPU.
    KeepImages { names: Vec<Hash> },
    /// One pass for each of the first ranks. The reply's payload has the log-probability, the entropy and the margin of
    /// each target. `age` is that of kept weights, from 1; 0 stands for the current ones.
    Logprobs { passes: &'a [PassSamples<'a>], of_reference: bool, age: usize },
    /// As `Logprobs`, and the worker keeps the graph; with `offloading`, the inputs of its layers in main memory.
    Forward { passes: &'a [PassSamples<'a>], checkpointing: Vec<bool>, offloading: bool },
    /// The payload has the loss's derivatives by the last `Forward`'s log-probabilities and entropies. Adds to the gradient.
    Backward,
    /// Copies the current weights to host memory as those of age 1, and keeps at most `versions` such copies.
    Keep { versions: usize },
    /// Drops the gradient and the graph.
    Clear,
    /// Answered with the gradient's norm, unless that is not finite.
    Norm,
    /// Answered with `false` if the update would overflow. The scalars are f32 values, which JSON has exactly as f64.
    Update { of_vectors: [f64; 7], of_matrices: [f64; 7], may_overflow: bool },
    /// The reply's payload has a part of the trained tensor with this index, in `dtype`.
    Read { tensor: usize, part: Part, dtype: WeightDtype },
    /// The payload replaces a part of the trained tensor with this index.
    Write { tensor: usize, part: Part },
    /// Moves everything to host memory, until a call computes again. Only for a single rank.
    Offload,
    /// Drops the gradient, frees the GPU's cache, and replaces the `memory_bytes` of `Load`.
    Limit { memory_bytes: Option<u64> },
}

#[derive(Debug, Serialize)]
pub(super) struct Lora<'a> {
    #[serde(flatten)]
    pub(super) spec: &'a LoraSpec,
    /// Whether targets also match layers such as `qkv_proj`.
    pub(super) matches_fused: bool,
}

/// [`StatePart`] in a message.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Part {
    FirstMoment,
    SecondMoment,
    Master,
    /// Adapters that make the reference policy, in place of none.
    Reference,
    /// The sum of the passes since the last `Clear`.
    Gradient,
}

impl From<StatePart> for Part {
    fn from(part: StatePart) -> Self {
        match part {
            StatePart::FirstMoment => Self::FirstMoment,
            StatePart::SecondMoment => Self::SecondMoment,
            StatePart::Master => Self::Master,
        }
    }
}

/// The samples of one pass.
#[derive(Debug, Default, Serialize)]
pub(super) struct PassSamples<'a> {
    /// The tokens that are computed. The worker pads each row to the longest one.
    pub(super) rows: Vec<Cow<'a, [u32]>>,
    /// Set if there is one row, with several samples in it.
    pub(super) tree: Option<TreeShape>,
    /// For each target, the index of the token that predicts it among the padded rows.
    pub(super) places: Vec<usize>,
    pub(super) targets: Vec<u32>,
    pub(super) temperatures: Vec<f32>,
    /// For each target that is checked, the key of its noise.
    pub(super) keys: Vec<Option<u32>>,
    /// The distinct masks of the targets, each as [`starling_compute::TokenMask::words`].
    pub(super) masks: Vec<&'a [u32]>,
    /// For each target that has a mask, its index in `masks`.
    pub(super) mask_indexes: Vec<Option<usize>>,
    /// Images by the index of their first token among the padded rows.
    pub(super) images: BTreeMap<usize, Hash>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Encoded {
    /// Those into which the processor expands the placeholder.
    Tokens(Vec<u32>),
    Refused(String),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reply<T> {
    Done(T),
    /// Only a single rank replies so. It goes on, and its gradient may have a part of the pass.
    OutOfMemory(String),
    Unsupported(String),
}

#[derive(Debug, Deserialize)]
pub(super) struct Loaded {
    /// PyTorch's, without the patch number.
    pub(super) version: String,
    /// Such as `cpu`, `cuda`, `rocm` or `mps`.
    pub(super) device: String,
    pub(super) parameters: u64,
    /// The trained tensors in the order of their indexes. With adapters, the matrices that have one: the factors of
    /// matrix `i` have the indexes `2i` and `2i + 1`.
    pub(super) trained: Vec<CheckpointTensor>,
    pub(super) activations: Activations,
    /// What the fullest GPU has left for passes.
    pub(super) free_bytes: Option<u64>,
    /// Whether the tokens of images have the positions and the causal attention of text, and so can be in a packed row.
    pub(super) packs_images: bool,
}

/// How the worker computes samples that share a row.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Packing {
    /// With FlexAttention, which skips what a token does not see.
    Sparse,
    /// With SDPA, which computes every pair of the row's tokens and needs so much memory for its masks.
    /// On a GPU there is a reason for that.
    Dense { pair_bytes: u64, why_not_flex: Option<String> },
    /// Not at all, for this reason.
    Refused(String),
}

#[derive(Debug, Deserialize)]
pub(super) struct CheckpointTensor {
    /// The first one is its name in optimizer state. A tied tensor has more, not all of which the checkpoint has.
    pub(super) names: Vec<String>,
    pub(super) shape: Vec<usize>,
}

/// The memory of a pass, as the worker estimates it from a short one.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(super) struct Activations {
    pub(super) token_bytes: u64,
    /// At the peak of a checkpointed pass, by which its logits are freed.
    pub(super) checkpointed_token_bytes: u64,
    /// What a checkpointed pass holds while it computes the logits.
    pub(super) held_token_bytes: u64,
    /// The part of both that can wait in main memory.
    pub(super) offloaded_token_bytes: u64,
    /// The largest matrix of a 4-bit base, which is expanded during its product.
    pub(super) expanded_bytes: u64,
    /// For each pair of a row's tokens, where attention needs a mask or keeps its scores.
    pub(super) pair_bytes: u64,
    pub(super) logits_token_bytes: u64,
    /// The output layer is computed in chunks of this size.
    pub(super) logits_bytes_max: u64,
}
