//! Servers whose engines cannot take a model, or fail.

use super::*;
use starling_compute::{Capabilities, Outlook, SmallFiles};
use std::sync::atomic::AtomicBool;
use tokio::time::Instant;

/// External engines that fail on demand.
struct Faulty {
    inner: Arc<dyn Compute>,
    knows_the_model: bool,
    loses_trainers: AtomicBool,
    engines_are_dead: Arc<AtomicBool>,
    engine_starts: Mutex<Vec<Instant>>,
}

fn faulty(node: u8, knows_the_model: bool) -> Arc<Faulty> {
    let (loses_trainers, engines_are_dead, engine_starts) = Default::default();
    Arc::new(Faulty { inner: device(node, SECOND), knows_the_model, loses_trainers, engines_are_dead, engine_starts })
}

struct Mortal(Arc<AtomicBool>);

impl Engine for Mortal {
    fn generate(&self, _: GenerateRequest, _: Box<dyn TokenSink>) -> Result<(), EngineError> {
        Err(EngineError::Stopped)
    }
    fn swap_weights(&self, _: &ModelWeights, _: PolicyVersion) -> Result<(), ComputeError> {
        Ok(())
    }
    fn failure(&self) -> Option<String> {
        self.0.load(Ordering::Relaxed).then(|| "it was killed\nits last line".into())
    }
    fn queue(&self) -> usize {
        0
    }
}

struct Lost;

impl StepTrainer for Lost {
    fn step(&self, _: StepInput) -> oneshot::Receiver<Result<Stepped, ComputeError>> {
        let (answer, done) = oneshot::channel();
        drop(answer.send(Err(ComputeError::TrainerLost("out of memory".into()))));
        done
    }
    fn save(&self, _: Saved, _: FilesWriter) -> oneshot::Receiver<Result<FilesWriter, ComputeError>> {
        unreachable!("it makes no step")
    }
}

impl Compute for Faulty {
    fn start_engine(
        &self,
        _: &SmallFiles,
        _: &ModelWeights,
        _: PolicyVersion,
        _: Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        self.engine_starts.lock().push(Instant::now());
        match self.engines_are_dead.load(Ordering::Relaxed) {
            true => Err(ComputeError::External("it did not start\nits last line".into())),
            false => Ok(Arc::new(Mortal(self.engines_are_dead.clone()))),
        }
    }
    fn start_trainer(
        &self,
        config: &[u8],
        start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        assert!(self.knows_the_model);
        if self.loses_trainers.load(Ordering::Relaxed) {
            Ok(Box::new(Lost))
        } else {
            self.inner.start_trainer(config, start, spec)
        }
    }
    fn training_memory(&self, model: ModelSize<'_>, spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        self.inner.training_memory(model, spec)
    }
    fn check_fit(&self, _: ModelSize<'_>, _: Option<&TrainerSpec>) -> Result<(), ComputeError> {
        if self.knows_the_model { Ok(()) } else { Err(ComputeError::External("unknown architecture".into())) }
    }
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            reloads_in_place: true,
            needs_all_files: true,
            needs_supervision: true,
            ..Capabilities::default()
        }
    }
    fn rating(&self, _: ModelSize<'_>) -> Option<u32> {
        Some(256)
    }
}

fn record_at(w: &World, reader: u8, node: u8) -> NodeRecord {
    w.core(id(reader)).membership().record(id(node)).unwrap()
}

#[tokio::test(start_paused = true)]
async fn only_a_server_that_can_train_the_model_leads_and_all_know_why_the_others_cannot() {
    let mut w = world(vec![faulty(1, false), faulty(2, false)], 1, MaintenanceConfig::default()).await;
    let doing = |w: &World| leader(w).map(|l| w.core(l).leader(&model()).unwrap().activity().doing).unwrap_or_default();
    w.until("the wait has a reason", 30 * SECOND, |w| doing(w).ends_with("unknown architecture")).await;
    w.start_with(id(3), Role::Server, faulty(3, true)).await;
    w.until("the newcomer leads", 60 * SECOND, |w| leader(w) == Some(id(3))).await;
    run_group(&w).await;
    assert_eq!(leader(&w), Some(id(3)));
    let unserved = record_at(&w, 99, 1).unserved;
    assert!(!unserved[0].restarts && unserved[0].reason.ends_with("unknown architecture"), "{unserved:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lost_trainer_uses_up_no_batch_and_another_server_trains_it() {
    let broken = faulty(1, true);
    broken.loses_trainers.store(true, Ordering::Relaxed);
    let mut w = world(vec![broken], 1, MaintenanceConfig::default()).await;
    for (assignment, reward) in lease(&w, 2).await.iter().zip([0.0, 1.0]) {
        let sealed = seal(assignment, reward, Hash([0; 32]));
        w.as_node(id(99), w.core(id(99)).rollouts().replicate(&model(), JOB, sealed, 2)).await.unwrap();
    }
    sleep(60 * SECOND).await;
    assert_eq!(state(&w, id(1)).version, PolicyVersion(0));
    let why = |w: &World| record_at(w, 99, 1).models.first().and_then(|hosted| hosted.cannot_train.clone());
    w.until("all know", 30 * SECOND, |w| why(w).is_some_and(|why| why.ends_with("out of memory"))).await;
    let untrained = state(&w, id(1)).weights.clone();
    w.start_with(id(2), Role::Server, device(2, SECOND)).await;
    w.until("it is trained", 120 * SECOND, |w| state(w, id(1)).version == PolicyVersion(1)).await;
    let step = starling_storage::steps::step(&**w.core(id(1)).store(), &model(), PolicyVersion(1)).unwrap().unwrap();
    assert!(step.consumed.len() == 2 && state(&w, id(1)).weights != untrained, "{step:?}");
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_dies_unasked_is_restarted_with_growing_pauses() {
    let device = faulty(1, true);
    let w = world(vec![device.clone()], 1, MaintenanceConfig::default()).await;
    let hosting = w.core(id(1)).hosting().clone();
    w.until("it serves", 10 * SECOND, |_| hosting.list().len() == 1).await;
    device.engines_are_dead.store(true, Ordering::Relaxed);
    sleep(20 * SECOND).await;
    let pauses: Vec<_> = device.engine_starts.lock()[1..].windows(2).map(|two| (two[1] - two[0]).as_secs()).collect();
    assert_eq!(pauses, [1, 2, 4, 8]);
    assert!(hosting.list().is_empty() && hosting.unserved()[0].reason.ends_with("its last line"));
    let told = record_at(&w, 99, 1).unserved;
    assert!(told[0].restarts && told[0].reason.ends_with("it did not start"), "{told:?}");
    device.engines_are_dead.store(false, Ordering::Relaxed);
    w.until("it serves again", 20 * SECOND, |_| hosting.list().len() == 1 && hosting.unserved().is_empty()).await;
    run_group(&w).await;
}
