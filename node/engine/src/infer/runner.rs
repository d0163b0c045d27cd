//! One forward pass over several sequences, on any device.

use std::ops::Deref;
use std::sync::Arc;

use starling_checkpoint::LlamaConfig;
use starling_compute::{EngineError, WeightFormat};
use starling_protocol::Hash;
use starling_protocol::job::WeightDtype;

use super::cpu::CpuRunner;
use super::device::{DeviceRunner, DeviceWeights};
use super::kv::{KnownScores, Room};
use crate::cpu::CpuModel;
use crate::device::{ComputeDevice, OpenGpu};
use crate::gpu::adapters::GpuAdapters;
use crate::gpu::generate::GpuRunner;
use crate::gpu::matrix::written;
use crate::gpu::model::GpuModel;
use crate::gpu::vulkan::{Vulkan, VulkanMemory};
use crate::gpu::{Gpu as _, known};
use crate::kernels::Arithmetic;
use crate::params::rope_table;
use crate::weights::Weights;
use starling_compute::draw::{Draw, PlainDraw};

/// The next tokens of one sequence.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Segment<'a> {
    /// The sequence's slot.
    pub(crate) slot: usize,
    /// Tokens to compute, at least one; they follow the sequence's computed tokens.
    pub(crate) tokens: &'a [u32],
    /// Whether the pass computes the logits after the last token.
    pub(crate) wanted: bool,
    /// The draw from these logits, where the device may do it.
    pub(crate) draw: Option<PlainDraw>,
}

/// What a pass finds for its wanted segments, in their order.
#[derive(Debug, Default)]
pub(crate) struct PassOutput {
    /// The tokens that the device drew; a runner that draws none leaves this empty.
    pub(crate) drawn: Vec<Option<Draw>>,
    /// The others' logits, `[segments, vocab]`.
    pub(crate) logits: Vec<f32>,
}

/// A base for a GPU, and the adapters that are there already.
pub(crate) struct OnGpu<B> {
    base: B,
    adapters: Box<GpuAdapters<VulkanMemory>>,
}

impl<M, B: Deref<Target = GpuModel<M>>> OnGpu<B> {
    fn new(gpu: &Vulkan, base: B, weights: &Weights) -> Result<Self, EngineError> {
        let adapters = GpuAdapters::new(gpu, &base, weights.adapters()).inspect_err(|why| gpu.give_up(why))?;
        Ok(Self { base, adapters: adapters.into() })
    }
}

/// Weights in the layout that a runner reads.
pub(crate) enum Prepared {
    Cpu(Arc<CpuModel>),
    Gpu(Arc<OpenGpu>, OnGpu<Arc<GpuModel<VulkanMemory>>>),
    /// For a GPU that has other weights of this model: they lie in main memory until they take the place of those. The
    /// hash is what others find them by.
    Words(Arc<OpenGpu>, OnGpu<Box<GpuModel<Vec<u32>>>>, Hash),
    Device(Arc<DeviceWeights>),
}

impl Prepared {
    /// Checks weights and copies them into the device's layout, on the calling thread. A base that someone has in this
    /// layout already is shared.
    pub(crate) fn new(
        cfg: &LlamaConfig,
        weights: &Weights,
        device: &ComputeDevice,
        format: WeightFormat,
        dtype: WeightDtype,
    ) -> Result<Self, EngineError> {
        if device.is_cpu() {
            return Ok(Self::Cpu(CpuModel::of(cfg, weights, (format.into(), Arithmetic::of(dtype)), || {
                rope_table(cfg)
            })?));
        }
        match device.gpu() {
            Some(gpu) => {
                let hash = known::hash(cfg, weights, format.into())?;
                let model = match known::find(&gpu.vulkan, &hash) {
                    Some(model) => model,
                    None => GpuModel::new(&*gpu.vulkan, cfg, &weights.params(cfg)?, format.into())
                        .inspect_err(|why| gpu.vulkan.give_up(why))?
                        .into(),
                };
                weights.check_files()?;
                known::offer(&gpu.vulkan, hash, &model);
                Ok(Self::Gpu(Arc::clone(gpu), OnGpu::new(&gpu.vulkan, model, weights)?))
            }
            None if format != WeightFormat::F32 => {
                let (field, expected) = ("weight_format", "f32 with CUDA");
                Err(EngineError::InvalidOption { field, expected, got: format.to_string() })
            }
            None => Ok(Self::Device(Arc::new(DeviceWeights::new(cfg, weights, device.tensors())?))),
        }
    }

    /// [`Prepared::new`] for a runner that has other weights of this model, whose memory they may take.
    pub(crate) fn next(
        cfg: &LlamaConfig,
        weights: &Weights,
        device: &ComputeDevice,
        format: WeightFormat,
        dtype: WeightDtype,
    ) -> Result<Self, EngineError> {
        let Some(gpu) = device.gpu() else { return Self::new(cfg, weights, device, format, dtype) };
        let hash = known::hash(cfg, weights, format.into())?;
        if let Some(model) = known::find(&gpu.vulkan, &hash) {
            return Ok(Self::Gpu(Arc::clone(gpu), OnGpu::new(&gpu.vulkan, model, weights)?));
        }
        let words = GpuModel::pack(gpu.vulkan.longest(), cfg, &weights.params(cfg)?, format.into())?;
        weights.check_files()?;
        Ok(Self::Words(Arc::clone(gpu), OnGpu::new(&gpu.vulkan, Box::new(words), weights)?, hash))
    }
}

/// The forward pass and the caches of all slots.
pub(crate) enum Runner {
    Cpu(CpuRunner),
    Gpu(Arc<OpenGpu>, Box<GpuRunner<Vulkan>>),
    Device(DeviceRunner),
}

impl Runner {
    /// A runner for at most `slots` sequences. `kv` is the format of keys and values on a Vulkan GPU.
    pub(crate) fn new(
        cfg: &LlamaConfig,
        prepared: Prepared,
        slots: usize,
        room: Room,
        kv: WeightDtype,
    ) -> Result<Self, EngineError> {
        Ok(match prepared {
            Prepared::Cpu(w) => Self::Cpu(CpuRunner::new(cfg, w, slots, room)),
            Prepared::Gpu(gpu, OnGpu { base, adapters }) => {
                let runner = GpuRunner::new(Arc::clone(&gpu.vulkan), base, slots, room, kv);
                let mut runner = runner.inspect_err(|why| gpu.vulkan.give_up(why))?;
                runner.adapters = *adapters;
                Self::Gpu(gpu, Box::new(runner))
            }
            Prepared::Device(w) => Self::Device(DeviceRunner::new(cfg, w, rope_table(cfg), slots)),
            Prepared::Words(gpu, OnGpu { base, adapters }, _) => {
                let base = base.with(|words| written(&*gpu.vulkan, words))?.into();
                return Self::new(cfg, Prepared::Gpu(gpu, OnGpu { base, adapters }), slots, room, kv);
            }
        })
    }

    /// Takes new weights between two steps.
    pub(crate) fn swap(&mut self, prepared: Prepared) {
        match (self, prepared) {
            (Self::Cpu(r), Prepared::Cpu(w)) => r.swap(w),
            (Self::Gpu(_, r), Prepared::Gpu(_, OnGpu { base, adapters })) => {
                r.adapters = *adapters;
                r.swap(base);
            }
            (Self::Gpu(gpu, r), Prepared::Words(_, OnGpu { base, adapters }, hash)) => {
                known::claim(&r.model);
                r.adapters = *adapters;
                match r.take(*base) {
                    Ok(()) => known::offer(&gpu.vulkan, hash, &r.model),
                    // The next pass tells of it.
                    Err(why) => gpu.vulkan.give_up(&why),
                }
            }
            (Self::Device(r), Prepared::Device(w)) => r.swap(w),
            // `Prepared::new` takes the engine's own device. Once a GPU has failed that is the processor, and this
            // engine ends.
            (Self::Cpu(_) | Self::Gpu(..) | Self::Device(_), _) => {
                tracing::warn!("weights were prepared for another device and ignored");
            }
        }
    }

    /// Opens a slot. Returns the number of prompt tokens that need no computing.
    pub(crate) fn open(&mut self, slot: usize, prompt: &[u32]) -> usize {
        match self {
            Self::Cpu(r) => r.slots.open(slot, prompt),
            Self::Gpu(_, r) => r.slots.open(slot, prompt),
            Self::Device(r) => r.open(slot),
        }
    }

    /// Number of prompt tokens that `open` would find.
    pub(crate) fn known(&self, prompt: &[u32]) -> usize {
        match self {
            Self::Cpu(r) => r.slots.known(prompt),
            Self::Gpu(_, r) => r.slots.known(prompt),
            Self::Device(_) => 0,
        }
    }

    /// Whether remembered prompts help later requests.
    pub(crate) fn shares_prefixes(&self) -> bool {
        !matches!(self, Self::Device(_))
    }

    /// Shares a computed prompt with later requests.
    pub(crate) fn remember(&mut self, slot: usize, prompt: &[u32]) {
        match self {
            Self::Cpu(r) => r.slots.remember(slot, prompt),
            Self::Gpu(_, r) => r.slots.remember(slot, prompt),
            Self::Device(_) => {}
        }
    }

    /// Opens a slot for tokens to score, each with `per_token` alternatives. Returns the scores that are known of the
    /// first ones.
    pub(crate) fn open_scored(&mut self, slot: usize, tokens: &[u32], per_token: usize) -> KnownScores {
        match self {
            Self::Cpu(r) => r.slots.open_scored(slot, tokens, per_token),
            Self::Gpu(_, r) => r.slots.open_scored(slot, tokens, per_token),
            Self::Device(r) => {
                r.open(slot);
                KnownScores { per_token, ..KnownScores::default() }
            }
        }
    }

    /// Number of tokens whose scores `open_scored` would find.
    pub(crate) fn known_scored(&self, tokens: &[u32], per_token: usize) -> usize {
        match self {
            Self::Cpu(r) => r.slots.known_scored(tokens, per_token),
            Self::Gpu(_, r) => r.slots.known_scored(tokens, per_token),
            Self::Device(_) => 0,
        }
    }

    /// Shares computed and scored tokens with later requests.
    pub(crate) fn remember_scored(&mut self, slot: usize, tokens: &[u32], known: &KnownScores) {
        match self {
            Self::Cpu(r) => r.slots.remember_scored(slot, tokens, known),
            Self::Gpu(_, r) => r.slots.remember_scored(slot, tokens, known),
            Self::Device(_) => {}
        }
    }

    pub(crate) fn close(&mut self, slot: usize) {
        match self {
            Self::Cpu(r) => r.slots.close(slot),
            Self::Gpu(_, r) => r.slots.close(slot),
            Self::Device(r) => r.close(slot),
        }
    }

    /// Whether it draws tokens itself, for segments that have a draw.
    pub(crate) fn draws(&self) -> bool {
        matches!(self, Self::Gpu(..))
    }

    /// Runs the segments.
    pub(crate) fn forward(&mut self, segments: &[Segment<'_>], found: &mut PassOutput) -> Result<(), EngineError> {
        found.drawn.clear();
        let logits = &mut found.logits;
        match self {
            Self::Cpu(r) => {
                r.forward(segments, logits);
                Ok(())
            }
            Self::Gpu(gpu, r) => Ok(r.forward(segments, found).inspect_err(|why| gpu.vulkan.give_up(why))?),
            Self::Device(r) => Ok(r.forward(segments, logits)?),
        }
    }

    /// Runs the segments; `out` receives the residual stream after the last layer, `[tokens, hidden]`.
    pub(crate) fn residual(&mut self, segments: &[Segment<'_>], out: &mut Vec<f32>) -> Result<(), EngineError> {
        match self {
            Self::Cpu(r) => {
                r.residual(segments, out);
                Ok(())
            }
            Self::Gpu(gpu, r) => Ok(r.residual(segments, out).inspect_err(|why| gpu.vulkan.give_up(why))?),
            Self::Device(r) => Ok(r.residual(segments, out)?),
        }
    }

    /// The logits `[rows, vocab]` of rows of the residual stream, with the same bits as those of `forward`.
    pub(crate) fn logits(&mut self, residual: &[f32], logits: &mut Vec<f32>) -> Result<(), EngineError> {
        match self {
            Self::Cpu(r) => {
                r.logits(residual, logits);
                Ok(())
            }
            Self::Gpu(gpu, r) => Ok(r.logits(residual, logits).inspect_err(|why| gpu.vulkan.give_up(why))?),
            Self::Device(r) => Ok(r.logits(residual, logits)?),
        }
    }
}
