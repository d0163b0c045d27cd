//! The memory plan against what serving and training allocate. A program of its own, as it counts all allocations.
#![expect(clippy::unwrap_used, reason = "a test's helper fails its test by panicking")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc;

use parking_lot::Mutex;
use starling_checkpoint::LlamaConfig;
use starling_checkpoint::tensor_files::named_files;
use starling_compute::{
    EngineError, FinishReason, GenerateRequest, Sample, SampledToken, SamplingParams, TokenSink, TrainerConfig,
    WeightFormat,
};
use starling_engine::memory::{Load, MemoryPlan, MemoryUse, Pass};
use starling_engine::{ComputeDevice, Device, InferenceEngine, InferenceOptions, Trainer, Weights};
use starling_protocol::files::NamedFiles;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};

struct Counting;

static LIVE: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);
/// The counters are those of the whole process.
static ALONE: Mutex<()> = Mutex::new(());

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call is passed on to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        PEAK.fetch_max(LIVE.fetch_add(layout.size(), Relaxed) + layout.size(), Relaxed);
        // SAFETY: the caller's contract is the same.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        LIVE.fetch_sub(layout.size(), Relaxed);
        // SAFETY: the caller's contract is the same.
        unsafe { System.dealloc(ptr, layout) }
    }
}

/// The result of `work`, and the most bytes that it had allocated at a time.
fn peak_of<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let before = LIVE.load(Relaxed);
    PEAK.store(before, Relaxed);
    let result = work();
    (result, (PEAK.load(Relaxed) - before) as u64)
}

/// A model in Qwen3's proportions, with its weights as a file in bf16.
struct Model {
    config: LlamaConfig,
    files: NamedFiles,
    device: ComputeDevice,
    inference: InferenceOptions,
}

impl Model {
    fn new() -> Self {
        let config = br#"{"model_type": "qwen3", "vocab_size": 4096, "hidden_size": 128, "intermediate_size": 384,
            "num_hidden_layers": 6, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 32,
            "max_position_embeddings": 2048, "rms_norm_eps": 1e-6, "rope_theta": 1e6, "tie_word_embeddings": true}"#;
        let config = LlamaConfig::from_json(config).unwrap();
        let weights = Weights::random(&config, &Device::Cpu, 1).unwrap();
        let in_bf16 = TrainerConfig { dtype: WeightDtype::Bf16, ..TrainerConfig::default() };
        let mut files = BTreeMap::new();
        Trainer::new(config.clone(), &weights, in_bf16, Device::Cpu).unwrap().write_weights(&mut files).unwrap();
        Self { config, files: named_files(files), device: Device::Cpu.into(), inference: InferenceOptions::default() }
    }

    fn plan(&self) -> MemoryPlan<'_> {
        MemoryPlan { model: &self.config, stored_bytes: 2, device: &self.device, inference: &self.inference }
    }

    fn weights(&self) -> Weights {
        Weights::from_files(&self.config, &self.files).unwrap()
    }

    fn engine(&self, weights: &Weights) -> InferenceEngine {
        InferenceEngine::spawn(self.config.clone(), weights.clone(), 0, self.inference.clone(), Device::Cpu).unwrap()
    }

    fn trainer(&self, weights: &Weights, options: &TrainerConfig) -> Trainer {
        Trainer::new(self.config.clone(), weights, options.clone(), Device::Cpu).unwrap()
    }
}

/// Ends an engine and waits until its thread has freed all but a few bytes above `before`.
fn end(engine: InferenceEngine, before: usize) {
    drop(engine);
    while LIVE.load(Relaxed) > before + (256 << 10) {
        std::thread::yield_now();
    }
}

fn assert_near(case: &str, predicted: MemoryUse, measured: u64) {
    eprintln!("{case}: {} % of {measured} bytes: {predicted}", 100 * predicted.total() / measured);
    assert!(predicted.total().abs_diff(measured) <= measured / 4, "{case}: {predicted} for {measured} bytes");
}

/// A sample whose last `trained` tokens train.
fn sample(tokens: Vec<u32>, trained: usize) -> Sample {
    Sample { loss_mask: (0..tokens.len()).map(|t| t >= tokens.len() - trained).collect(), tokens, ..Sample::default() }
}

fn lora() -> TrainerConfig {
    let lora = LoraSpec { rank: 16, alpha: 32.0, targets: LoraTarget::ALL.into() };
    TrainerConfig { lora: Some(lora), adapter_dtype: WeightDtype::Bf16, ..TrainerConfig::default() }
}

struct Done(mpsc::SyncSender<Result<FinishReason, EngineError>>);

impl TokenSink for Done {
    fn token(&mut self, _: SampledToken) -> bool {
        true
    }

    fn finish(self: Box<Self>, result: Result<FinishReason, EngineError>) {
        self.0.send(result).unwrap();
    }
}

#[test]
fn serving_takes_what_is_predicted() {
    let _alone = ALONE.lock();
    let mut model = Model::new();
    for (format, tokens) in [(WeightFormat::F32, 16), (WeightFormat::Q8_0, 16), (WeightFormat::F32, 1000)] {
        model.inference.weight_format = format;
        let before = LIVE.load(Relaxed);
        let (engine, measured) = peak_of(|| {
            let (engine, (done, result)) = (model.engine(&model.weights()), mpsc::sync_channel(1));
            let sampling = SamplingParams { max_tokens: 1, ..SamplingParams::default() };
            let request = GenerateRequest { prompt: (0..).take(tokens).collect(), sampling, constraint: None };
            engine.generate(request, Box::new(Done(done))).unwrap();
            result.recv().unwrap().unwrap();
            engine
        });
        assert_near(&format!("{format}, {tokens}"), model.plan().serving(Load { sequences: 1, tokens }), measured);
        end(engine, before);
    }
}

#[test]
fn training_takes_what_is_predicted() {
    let _alone = ALONE.lock();
    let model = Model::new();
    let full = TrainerConfig { dtype: WeightDtype::Bf16, ..TrainerConfig::default() };
    for (case, options, tokens, trained_tokens) in [
        ("LoRA", lora(), 16, 8),
        ("LoRA, long", lora(), 1024, 256),
        ("LoRA, long, checkpointing", TrainerConfig { gradient_checkpointing: true, ..lora() }, 1024, 256),
        ("full", full.clone(), 16, 8),
        ("full, f32", TrainerConfig::default(), 16, 8),
        ("full, two updates", TrainerConfig { minibatches: 2, ..full.clone() }, 16, 8),
        ("full, long", full.clone(), 768, 768),
        ("full, long, checkpointing", TrainerConfig { gradient_checkpointing: true, ..full }, 768, 768),
    ] {
        let batch = vec![sample((0..).take(tokens + 1).collect(), trained_tokens); options.minibatches];
        let before = LIVE.load(Relaxed);
        let (engine, measured) = peak_of(|| {
            let weights = model.weights();
            let engine = model.engine(&weights);
            assert!(model.trainer(&weights, &options).supervised_step(&batch).unwrap().changed);
            engine
        });
        let pass = Pass { tokens, trained_tokens, checkpointing: options.gradient_checkpointing };
        assert_near(case, model.plan().training(Load::IDLE, &options, pass), measured);
        end(engine, before);
    }
}

/// Sixty turns branch from a prompt of 1,000 tokens. What each adds to the prompt's gradient would be 30 MB together.
#[test]
fn a_tree_stays_within_the_budget_of_its_tokens_and_gives_the_memory_back() {
    let _alone = ALONE.lock();
    let model = Model::new();
    let turn = |n: u32| sample((0..1000).chain([2000 + n, 7, 8]).collect(), 2);
    let batch: Vec<Sample> = (0..60).map(turn).collect();
    let pass = Pass { tokens: 1120, trained_tokens: 1120, checkpointing: true };
    let budget = model.plan().training(Load::IDLE, &lora(), pass).activations;
    let mut trainer = model.trainer(&model.weights(), &TrainerConfig { activation_bytes: Some(budget), ..lora() });
    // The first step packs the base.
    trainer.supervised_step(&[sample(vec![1, 2], 1)]).unwrap();
    let before = LIVE.load(Relaxed);
    let (report, measured) = peak_of(|| trainer.supervised_step(&batch).unwrap());
    assert_eq!((report.tokens_shared, report.left_out), (59 * 1000, None));
    assert!(measured <= budget, "{measured} of {budget} bytes");
    // Each of the two threads keeps the buffers of a task, whose size does not follow the batch.
    let kept = LIVE.load(Relaxed).saturating_sub(before);
    assert!(kept <= 3 << 20, "{kept} bytes");
}
