//! Devices for tests of leaders.

use super::*;
use starling_compute::SmallFiles;
use std::sync::atomic::AtomicUsize;

/// A device whose engine serves nobody and whose steps take their time.
#[derive(Debug)]
struct TestCompute {
    node: NodeId,
    /// Duration of a step.
    takes: Duration,
    /// Whether steps are really computed; else the weights name the node that made them.
    real: bool,
    /// Number of steps that fail first.
    failures: Arc<AtomicU32>,
    memory: TrainingMemory,
}

const ROOMY: TrainingMemory = TrainingMemory { needed_bytes: 1, free_bytes: Some(2) };

pub(super) fn device(node: u8, takes: Duration) -> Arc<dyn Compute> {
    failing_device(node, takes, Arc::default())
}

pub(super) fn failing_device(node: u8, takes: Duration, failures: Arc<AtomicU32>) -> Arc<dyn Compute> {
    Arc::new(TestCompute { node: id(node), takes, real: false, failures, memory: ROOMY })
}

/// Too small for everything but adapters.
pub(super) fn small_device(node: u8) -> Arc<dyn Compute> {
    let memory = TrainingMemory { needed_bytes: 3, free_bytes: Some(2) };
    Arc::new(TestCompute { node: id(node), takes: SECOND, real: false, failures: Arc::default(), memory })
}

struct Mute;

impl Engine for Mute {
    fn generate(&self, _: GenerateRequest, _: Box<dyn TokenSink>) -> Result<(), EngineError> {
        Err(EngineError::Stopped)
    }
    fn swap_weights(&self, _: &ModelWeights, _: PolicyVersion) -> Result<(), ComputeError> {
        Ok(())
    }
    fn queue(&self) -> usize {
        0
    }
}

impl Compute for TestCompute {
    fn start_engine(
        &self,
        _: &SmallFiles,
        _: &ModelWeights,
        _: PolicyVersion,
        _: starling_compute::Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        Ok(Arc::new(Mute))
    }
    fn start_trainer(
        &self,
        config: &[u8],
        start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        if !self.real {
            let (node, takes, failures) = (self.node, self.takes, self.failures.clone());
            return Ok(Box::new(FakeTrainer {
                node,
                takes,
                failures,
                weights: Arc::new(Mutex::new(start.weights.base.first().to_vec())),
            }));
        }
        let config = LlamaConfig::from_json(config).map_err(|e| ComputeError::External(e.into()))?;
        let weights = Weights::from_files(&config, &start.weights.base.files).unwrap();
        let (lora, seed, betas) = (spec.lora.clone(), start.seed, spec.betas);
        let options = TrainerConfig {
            learning_rate: 0.01,
            betas,
            threads: 1,
            lora,
            adapter_dtype: WeightDtype::Bf16,
            seed,
            ..TrainerConfig::default()
        };
        let mut trainer =
            Trainer::new(config, &weights, options, Device::Cpu).map_err(|e| ComputeError::External(e.into()))?;
        if let Some(state) = start.optimizer_state {
            trainer.load_optimizer_state(state.first()).map_err(|e| ComputeError::External(e.into()))?;
        }
        if let Some(adapters) = start.weights.adapters {
            trainer.load_adapters(&adapters).map_err(|e| ComputeError::External(e.into()))?;
        }
        if let Some(reference) = start.reference {
            trainer.set_reference(&Weights::from_files(&tiny(), &reference.files).unwrap()).unwrap();
        }
        Ok(Box::new(RealTrainer(Mutex::new(trainer))))
    }
    fn training_memory(&self, _: ModelSize<'_>, spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        // Adapters fit anywhere.
        Ok(if spec.lora.is_some() { ROOMY } else { self.memory })
    }
}

struct RealTrainer(Mutex<Trainer>);

impl StepTrainer for RealTrainer {
    fn step(&self, input: StepInput) -> oneshot::Receiver<Result<Stepped, ComputeError>> {
        let (answer, done) = oneshot::channel();
        let mut trainer = self.0.lock();
        let report =
            if input.samples.is_empty() { StepReport::default() } else { trainer.step(&input.samples).unwrap() };
        let adapters = trainer.published_adapters().unwrap();
        let _gone = answer.send(Ok(Stepped { adapters, report }));
        done
    }

    fn save(&self, part: Saved, mut writer: FilesWriter) -> oneshot::Receiver<Result<FilesWriter, ComputeError>> {
        match part {
            Saved::Weights => self.0.lock().write_weights(&mut writer).unwrap(),
            Saved::OptimizerState => self.0.lock().write_optimizer_state(&mut writer).unwrap(),
        }
        saved(writer)
    }
}

struct FakeTrainer {
    node: NodeId,
    takes: Duration,
    failures: Arc<AtomicU32>,
    weights: Arc<Mutex<Vec<u8>>>,
}

impl StepTrainer for FakeTrainer {
    fn step(&self, input: StepInput) -> oneshot::Receiver<Result<Stepped, ComputeError>> {
        let (answer, done) = oneshot::channel();
        let (node, takes, weights) = (self.node, self.takes, self.weights.clone());
        let fewer = |left: u32| left.checked_sub(u32::from(!input.samples.is_empty()));
        let fails = self.failures.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fewer).is_ok_and(|left| left > 0);
        drop(spawn(async move {
            sleep(takes).await;
            if !input.samples.is_empty() && fails {
                let _gone = answer.send(Err(ComputeError::External("step: it is broken".into())));
                return;
            }
            let mut weights = weights.lock();
            if !input.samples.is_empty() {
                *weights = Hash::of(&[&node.0[..], &weights[..]].concat()).0.repeat(64);
            }
            let report = StepReport { changed: !input.samples.is_empty(), ..StepReport::default() };
            let _gone = answer.send(Ok(Stepped { adapters: None, report }));
        }));
        done
    }

    fn save(&self, part: Saved, mut writer: FilesWriter) -> oneshot::Receiver<Result<FilesWriter, ComputeError>> {
        let bytes = if part == Saved::Weights { self.weights.lock().clone() } else { b"moments".to_vec() };
        writer.begin("model.safetensors", bytes.len() as u64).unwrap();
        writer.append(&bytes).unwrap();
        saved(writer)
    }
}

fn saved(writer: FilesWriter) -> oneshot::Receiver<Result<FilesWriter, ComputeError>> {
    let (answer, done) = oneshot::channel();
    answer.send(Ok(writer)).unwrap();
    done
}

pub(super) fn real_device(node: u8) -> Arc<dyn Compute> {
    Arc::new(TestCompute { node: id(node), takes: SECOND, real: true, failures: Arc::default(), memory: ROOMY })
}

/// A device that is taken for 40 s from the start of each trainer, so that the next one takes long to load.
pub(super) struct SlowToFree(pub(super) Arc<dyn Compute>);

impl Compute for SlowToFree {
    fn start_engine(
        &self,
        config: &SmallFiles,
        weights: &ModelWeights,
        version: PolicyVersion,
        outlook: starling_compute::Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        self.0.start_engine(config, weights, version, outlook)
    }
    fn start_trainer(
        &self,
        config: &[u8],
        start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        let place = start.place.clone();
        drop(spawn(async move {
            sleep(40 * SECOND).await;
            drop(place);
        }));
        self.0.start_trainer(config, start, spec)
    }
    fn training_memory(&self, model: ModelSize<'_>, spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        self.0.training_memory(model, spec)
    }
}

/// A device with memory for so many copies of the weights, which counts those that its engines hold.
#[derive(Clone)]
pub(super) struct Bounded {
    inner: Arc<dyn Compute>,
    capacity: u64,
    /// Each engine has a clone.
    engines: Arc<()>,
    most_engines: Arc<AtomicUsize>,
    pub(super) most_copies: Arc<AtomicUsize>,
}

impl Bounded {
    pub(super) fn new(inner: Arc<dyn Compute>, capacity: u64) -> Arc<Self> {
        let (engines, most_engines, most_copies) = Default::default();
        Arc::new(Self { inner, capacity, engines, most_engines, most_copies })
    }

    fn load_one_more(&self) {
        self.most_copies.fetch_max(Arc::strong_count(&self.engines), Ordering::Relaxed);
    }
}

impl Engine for Bounded {
    fn generate(&self, _: GenerateRequest, _: Box<dyn TokenSink>) -> Result<(), EngineError> {
        Err(EngineError::Stopped)
    }
    fn swap_weights(&self, _: &ModelWeights, _: PolicyVersion) -> Result<(), ComputeError> {
        self.load_one_more();
        Ok(())
    }
    fn weights_bytes(&self) -> u64 {
        1
    }
    fn queue(&self) -> usize {
        0
    }
}

impl Compute for Bounded {
    fn start_engine(
        &self,
        _: &SmallFiles,
        _: &ModelWeights,
        _: PolicyVersion,
        _: starling_compute::Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        // The maximum is checked, so that a later attempt cannot hide the fault.
        self.most_engines.fetch_max(Arc::strong_count(&self.engines), Ordering::Relaxed);
        let most = self.most_engines.load(Ordering::Relaxed) as u64;
        assert!(most <= self.capacity, "an engine has started before its predecessor had freed its memory");
        self.load_one_more();
        Ok(Arc::new(self.clone()))
    }
    fn start_trainer(
        &self,
        config: &[u8],
        start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        self.inner.start_trainer(config, start, spec)
    }
    fn training_memory(&self, model: ModelSize<'_>, spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        self.inner.training_memory(model, spec)
    }
    fn check_fit(&self, model: ModelSize<'_>, _: Option<&TrainerSpec>) -> Result<(), ComputeError> {
        if model.others_bytes < self.capacity { Ok(()) } else { Err(ComputeError::External("no memory".into())) }
    }
}
