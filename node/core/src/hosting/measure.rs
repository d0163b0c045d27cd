//! The training speed of a device: one short step over a batch that is the same on every node, so that the numbers
//! compare.

use crate::runtime::blocking;
use starling_compute::{
    Compute, ComputeError, DevicePermit, ModelSize, Sample, StandIn, StepInput, TrainerStart, TrainingMemory,
    WeightFiles,
};
use starling_protocol::job::TrainerSpec;
use starling_protocol::record::Fitness;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Sequences of the batch.
const SEQUENCES: u32 = 8;
/// Tokens of each sequence: 256 in all are a tenth of a second on a small model and some seconds where a step takes
/// minutes.
const TOKENS: u32 = 32;
/// A device that takes longer for so few tokens is of no use as a trainer: 2 tokens a second.
const LIMIT: Duration = Duration::from_secs(120);

/// The batch. Half of its sequences have a positive advantage and half a negative one, so that there is a gradient.
fn batch() -> Vec<Sample> {
    let sequence = |i: u32| Sample {
        // Every vocabulary has the ids 0 and 1.
        tokens: (0..TOKENS).map(|t| (t + i) % 2).collect(),
        loss_mask: (0..TOKENS).map(|t| t > 0).collect(),
        behaviour_logprobs: vec![-1.0; TOKENS as usize],
        advantage: if i.is_multiple_of(2) { 1.0 } else { -1.0 },
        ..Sample::default()
    };
    (0..SEQUENCES).map(sequence).collect()
}

/// The fitness of the device for training the model as `wanted`. Holds a trainer for the time of two steps; the first
/// one loads and warms up, the second one counts. A large model is measured by a small one, and its size.
pub(crate) async fn measure(
    compute: &Arc<dyn Compute>,
    size: ModelSize<'_>,
    weights: Arc<WeightFiles>,
    wanted: &TrainerSpec,
    place: Option<DevicePermit>,
) -> Fitness {
    // Every device with enough memory does the same work, so that the numbers compare.
    let usual = TrainerSpec::default();
    let least = TrainerSpec {
        lora: wanted.lora.clone(),
        gradient_checkpointing: wanted.gradient_checkpointing,
        ..usual.clone()
    };
    let config = size.config;
    let room = |spec: &TrainerSpec| compute.training_memory(size, spec).map(TrainingMemory::fits);
    let spec = match (room(wanted), room(&usual)) {
        (Ok(false), _) => return Fitness::TooSmall,
        (Ok(true), Ok(true)) => usual,
        (Ok(true), _) => least,
        (Err(reason), _) => {
            tracing::warn!(reason = reason.to_string(), "what a trainer takes is not known");
            return Fitness::Unknown;
        }
    };
    if let Some(tokens_per_s) = compute.rating(size) {
        return Fitness::Trains { tokens_per_s };
    }
    // The adapters of former jobs need not fit this trainer.
    let bare = weights.adapters.as_ref().map(|_| WeightFiles::new(weights.manifest.clone(), weights.files.clone()));
    let weights = bare.unwrap_or(weights);
    let (maker, whole) = (compute.clone(), config.to_vec());
    let made = blocking(move || maker.stand_in(&whole)).await.ok().flatten();
    let StandIn { config, weights, share } =
        made.unwrap_or_else(|| StandIn { config: config.to_vec(), weights: weights.into(), share: 1.0 });
    let start = TrainerStart {
        model: None,
        weights,
        optimizer_state: None,
        reference: None,
        seed: 0,
        others_bytes: 0,
        place,
        processor_files: Default::default(),
    };
    match timeout(LIMIT, time_step(&**compute, &config, start, &spec)).await {
        Ok(Ok(took)) => {
            let tokens_per_s = share * f64::from(SEQUENCES * TOKENS) / took.as_secs_f64().max(1e-6);
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a cast of floats saturates")]
            let tokens_per_s = (tokens_per_s.round() as u32).max(1);
            Fitness::Trains { tokens_per_s }
        }
        Ok(Err(reason)) => {
            tracing::warn!(reason = reason.to_string(), "the device's speed in training could not be measured");
            Fitness::Unknown
        }
        Err(_elapsed) => {
            tracing::warn!(limit = ?LIMIT, "the device takes too long for a step of {} tokens", SEQUENCES * TOKENS);
            Fitness::Unknown
        }
    }
}

async fn time_step(
    compute: &dyn Compute,
    config: &[u8],
    start: TrainerStart,
    spec: &TrainerSpec,
) -> Result<Duration, ComputeError> {
    let trainer = compute.start_trainer(config, start, spec)?;
    let input = || StepInput { samples: batch(), learning_rate: spec.learning_rate, ..StepInput::default() };
    trainer.step(input()).await.map_err(|_dropped| ComputeError::TrainerEnded)??;
    let begun = Instant::now();
    trainer.step(input()).await.map_err(|_dropped| ComputeError::TrainerEnded)??;
    Ok(begun.elapsed())
}
