//! The node's own device, through `starling-engine`. Optimizer steps run on a thread of their own, never on the async
//! runtime.

use super::{Compute, ComputeError, Engine, StepInput, StepTrainer, Stepped, TrainerStart, TrainingMemory};
use starling_engine::device::UnusedGpu;
use starling_engine::{
    ComputeDevice, Device, EngineError, GenerateRequest, InferenceEngine, InferenceOptions, InferenceStats,
    LlamaConfig, ScoreRequest, ScoreSink, StepReport, TokenSink, Trainer, TrainerConfig, Weights, lora,
};
use starling_protocol::PolicyVersion;
use starling_protocol::job::{TrainerSpec, WeightDtype};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc as std_mpsc};
use tokio::sync::oneshot;

/// Computes with `starling-engine`.
#[derive(Clone, Debug)]
pub struct LocalCompute {
    /// The device for engines and trainers.
    pub device: ComputeDevice,
    pub inference: InferenceOptions,
    pub trainer: TrainerOptions,
    /// Memory of the device that was free when the node started, in bytes; `None` when it is not known.
    pub memory_free_bytes: Option<u64>,
}

/// Threads and memory of the trainer.
#[derive(Clone, Debug)]
pub struct TrainerOptions {
    /// Threads of its own pool.
    pub threads: usize,
    /// Niceness of those threads, so that heartbeats come first.
    pub nice: i32,
    /// Tokens of one forward and backward pass: bounds memory.
    pub micro_batch_tokens: usize,
}

impl TrainerOptions {
    /// The trainer's configuration for a job on this node.
    fn with(&self, spec: &TrainerSpec) -> TrainerConfig {
        TrainerConfig {
            learning_rate: spec.learning_rate,
            betas: spec.betas,
            eps: 1e-8,
            weight_decay: spec.weight_decay,
            max_grad_norm: spec.max_grad_norm,
            algorithm: spec.algorithm.clone(),
            minibatches: spec.minibatches as usize,
            micro_batch_tokens: self.micro_batch_tokens,
            activation_bytes: None,
            threads: self.threads,
            nice: self.nice,
            lora: spec.lora.clone(),
            // Half the bytes of each step; what rounding takes away stays in the optimizer's state.
            adapter_dtype: WeightDtype::Bf16,
            seed: 0,
            gradient_checkpointing: spec.gradient_checkpointing,
            dtype: spec.dtype,
            share_prefixes: true,
        }
    }
}

impl Compute for LocalCompute {
    fn start_engine(
        &self,
        config: &[u8],
        weights: &[u8],
        version: PolicyVersion,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        let config = LlamaConfig::from_json(config).map_err(ComputeError::checkpoint("config.json"))?;
        let device = self.device.tensors();
        let weights =
            Weights::from_safetensors(&config, weights, device).map_err(ComputeError::checkpoint("weights"))?;
        let spawn = |config, weights, device| {
            InferenceEngine::spawn(config, weights, version.0, self.inference.clone(), device)
        };
        let engine = match spawn(config.clone(), weights.clone(), self.device.clone()) {
            Err(EngineError::Gpu(why)) => {
                tracing::warn!(%why, "the GPU cannot run the model, the processor does");
                spawn(config, weights, self.device.without_gpu(&why))
            }
            other => other,
        };
        Ok(Arc::new(LocalEngine { engine: engine?, device: device.clone() }))
    }

    fn start_trainer(
        &self,
        config: &[u8],
        start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        let config = LlamaConfig::from_json(config).map_err(ComputeError::checkpoint("config.json"))?;
        let thread = TrainerThread::spawn(config, start, self.trainer.with(spec), self.device.clone())?;
        Ok(Box::new(thread))
    }

    fn training_memory(&self, config: &[u8], spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        let config = LlamaConfig::from_json(config).map_err(ComputeError::checkpoint("config.json"))?;
        let served_bytes = 4 * config.parameter_count();
        let gpu_bytes = self.device.gpu_main_memory_bytes(&config, spec.lora.is_some());
        let needed_bytes =
            self.trainer.with(spec).memory_bytes(&config, self.device.tensors()) + served_bytes + gpu_bytes;
        Ok(TrainingMemory { needed_bytes, free_bytes: self.memory_free_bytes })
    }

    fn unused_gpu(&self) -> Option<UnusedGpu> {
        self.device.unused_gpu()
    }
}

struct LocalEngine {
    engine: InferenceEngine,
    device: Device,
}

impl Engine for LocalEngine {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        self.engine.generate(request, sink)
    }
    fn score(&self, request: ScoreRequest, sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        self.engine.score(request, sink)
    }
    fn swap_weights(&self, weights: &[u8], version: PolicyVersion) -> Result<(), ComputeError> {
        let weights = Weights::from_safetensors(self.engine.config(), weights, &self.device);
        Ok(self.engine.swap_weights(weights.map_err(ComputeError::checkpoint("weights"))?, version.0)?)
    }
    fn has_failed(&self) -> bool {
        self.engine.has_failed()
    }
    fn numeric_class(&self) -> &str {
        self.engine.numeric_class()
    }
    fn queue(&self) -> usize {
        let stats = self.engine.stats();
        stats.running + stats.waiting
    }
    fn stats(&self) -> InferenceStats {
        self.engine.stats()
    }
}

struct Work {
    input: StepInput,
    answer: oneshot::Sender<Result<Stepped, ComputeError>>,
}

/// Handle of the thread, which ends when the handle drops.
struct TrainerThread {
    work: std_mpsc::SyncSender<Work>,
    stop: Arc<AtomicBool>,
}

impl Drop for TrainerThread {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl TrainerThread {
    /// Loads the model on the new thread; errors come with the first step.
    fn spawn(
        config: LlamaConfig,
        mut start: TrainerStart,
        tc: TrainerConfig,
        device: ComputeDevice,
    ) -> Result<Self, ComputeError> {
        let tc = TrainerConfig { seed: start.seed, ..tc };
        let stop = Arc::<AtomicBool>::default();
        let stops = stop.clone();
        let (work, queue) = std_mpsc::sync_channel::<Work>(1);
        std::thread::Builder::new()
            .name("starling-trainer".into())
            .spawn(move || {
                // Declared first, so dropped last: the place is free only when the trainer's memory is.
                let _place = start.place.take();
                let mut trainer = build(&config, &start, tc, device).map_err(Arc::new);
                if let Ok(trainer) = &mut trainer {
                    trainer.stop_when(stops);
                }
                drop(start);
                while let Ok(w) = queue.recv() {
                    let out = match &mut trainer {
                        Ok(t) => step(t, &w.input),
                        Err(e) => Err(ComputeError::NotBuilt(e.clone())),
                    };
                    let _ = w.answer.send(out);
                }
            })
            .map_err(ComputeError::Thread)?;
        Ok(Self { work, stop })
    }
}

impl StepTrainer for TrainerThread {
    fn step(&self, input: StepInput) -> oneshot::Receiver<Result<Stepped, ComputeError>> {
        let (answer, done) = oneshot::channel();
        if let Err(e) = self.work.try_send(Work { input, answer }) {
            let (std_mpsc::TrySendError::Full(w) | std_mpsc::TrySendError::Disconnected(w)) = e;
            let _ = w.answer.send(Err(ComputeError::TrainerBusy));
        }
        done
    }
}

fn build(
    config: &LlamaConfig,
    start: &TrainerStart,
    tc: TrainerConfig,
    device: ComputeDevice,
) -> Result<Trainer, ComputeError> {
    let weights = |part: &'static str, bytes: &[u8]| {
        Weights::from_safetensors(config, bytes, device.tensors()).map_err(ComputeError::checkpoint(part))
    };
    let has_adapters = tc.lora.is_some();
    let needs_reference = tc.algorithm.needs_reference();
    let first = if has_adapters { start.reference.as_ref() } else { None };
    let current = weights("weights", first.unwrap_or(&start.weights))?;
    let mut trainer = Trainer::new(config.clone(), &current, tc, &device).map_err(ComputeError::train("trainer"))?;
    drop(current);
    match &start.optimizer_state {
        Some(state) if !has_adapters && lora::has_adapters(state) => {
            tracing::info!("optimizer starts without moments: those at hand belong to a former job's adapters");
        }
        Some(state) => trainer.load_optimizer_state(state).map_err(ComputeError::train("optimizer state"))?,
        None => {}
    }
    if let Some(adapters) = &start.adapters {
        trainer.load_adapters(adapters).map_err(ComputeError::train("adapters"))?;
    }
    if let Some(bytes) = start.reference.as_ref().filter(|_| needs_reference) {
        let reference = weights("reference weights", bytes)?;
        trainer.set_reference(&reference).map_err(ComputeError::train("reference weights"))?;
    }
    trainer.measure_peak().map_err(ComputeError::train("trainer"))?;
    Ok(trainer)
}

fn step(trainer: &mut Trainer, input: &StepInput) -> Result<Stepped, ComputeError> {
    trainer.set_learning_rate(input.learning_rate);
    // A batch whose groups all have equal rewards has no gradient: it is consumed, and the weights stay as they are.
    let report = if input.samples.is_empty() {
        StepReport::default()
    } else {
        trainer.step(&input.samples).map_err(ComputeError::train("step"))?
    };
    let weights = trainer.published().map_err(ComputeError::train("weights"))?;
    let adapters = trainer.published_adapters().map_err(ComputeError::train("adapters"))?;
    let optimizer_state = if input.with_optimizer_state {
        Some(trainer.optimizer_state().map_err(ComputeError::train("optimizer state"))?)
    } else {
        None
    };
    Ok(Stepped { weights, adapters, optimizer_state, report })
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_engine::{DeviceChoice, Sample};

    const CONFIG: &[u8] = br#"{"model_type": "llama", "vocab_size": 64, "hidden_size": 64, "intermediate_size": 128,
        "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 512,
        "rms_norm_eps": 1e-5, "rope_theta": 10000.0, "tie_word_embeddings": true}"#;

    /// A software driver allocates from main memory, as an integrated GPU does.
    #[test]
    fn training_memory_includes_what_a_gpu_takes_from_main_memory() {
        if std::env::var_os("VK_DRIVER_FILES").is_none() {
            return starling_fixtures::skip("no software Vulkan driver: scripts/vulkan.sh brings one");
        }
        let needed_bytes = |choice: DeviceChoice| {
            let trainer = TrainerOptions { threads: 1, nice: 0, micro_batch_tokens: 512 };
            let (device, inference) = (choice.open().unwrap(), InferenceOptions::default());
            let compute = LocalCompute { device, inference, trainer, memory_free_bytes: None };
            compute.training_memory(CONFIG, &TrainerSpec::default()).unwrap().needed_bytes
        };
        let parameters = LlamaConfig::from_json(CONFIG).unwrap().parameter_count();
        assert_eq!(needed_bytes(DeviceChoice::Vulkan(0)), needed_bytes(DeviceChoice::Cpu) + 20 * parameters);
    }

    /// As when another node leads: the step that nobody waits for gives the device to whoever is next.
    #[test]
    fn a_trainer_that_is_let_go_leaves_its_step_and_then_its_place() {
        let config = LlamaConfig::from_json(CONFIG).unwrap();
        let weights = Weights::random(&config, &Device::Cpu, 1).unwrap().to_safetensors().unwrap();
        let place: super::super::DevicePermit = Arc::new(());
        let start = TrainerStart { weights, place: Some(place.clone()), ..TrainerStart::default() };
        let options = TrainerConfig { threads: 1, ..TrainerConfig::default() };
        let trainer = TrainerThread::spawn(config, start, options, Device::Cpu.into()).unwrap();
        let sample = |i: u32| Sample {
            tokens: (0..256).map(|t| (t * i) % 64).collect(),
            loss_mask: (0..256).map(|t| t > 0).collect(),
            behaviour_logprobs: vec![-4.0; 256],
            advantage: 1.0,
            ..Sample::default()
        };
        // A minute's work, from which it is taken at its beginning.
        let samples = (0..20_000).map(sample).collect();
        let done = trainer.step(StepInput { samples, learning_rate: 1e-3, with_optimizer_state: false });
        drop(trainer);
        assert_eq!(done.blocking_recv().unwrap().unwrap_err().to_string(), "step: the step was stopped");
        while Arc::strong_count(&place) > 1 {
            std::thread::yield_now();
        }
    }
}
