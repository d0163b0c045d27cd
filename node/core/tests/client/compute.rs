//! Devices that sample at a steady pace, with tokens that follow from the request, and that fail as the test asks.

use parking_lot::Mutex;
use starling_compute::{
    Compute, ComputeError, Constraint, Engine, EngineError, FinishReason, GenerateRequest, ModelSize, ModelWeights,
    Outlook, SampledToken, SamplingParams, Saved, ScoreRequest, ScoreSink, SmallFiles, StepInput, StepTrainer, Stepped,
    TokenScores, TokenSink, TrainerStart, TrainingMemory,
};
use starling_core::runtime::spawn;
use starling_protocol::job::TrainerSpec;
use starling_protocol::wire::Delay;
use starling_protocol::{Hash, PolicyVersion};
use starling_storage::files::FilesWriter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::sleep;

/// Time of a token.
pub(crate) const STEP: Duration = Duration::from_millis(50);

/// A vocabulary of three letters, and the end as token 3.
pub(crate) const TOKENIZER: &str = r#"{
    "decoder": { "type": "ByteLevel" }, "model": { "vocab": { "a": 0, "b": 1, "c": 2 } },
    "added_tokens": [{ "id": 3, "content": "<end>", "special": true }]
}"#;

/// Faults that a test may cause on a node's devices.
#[derive(Debug, Default)]
pub(crate) struct Control {
    /// Sequences stand still.
    pub(crate) silent: AtomicBool,
    /// What the engine reports before the first token, one a second.
    pub(crate) delays: Mutex<Vec<Delay>>,
    /// The last token is not followed by the end.
    pub(crate) endless: AtomicBool,
    /// The engine that answers next loses its device, in the middle of the answer.
    pub(crate) loses_device: AtomicBool,
    /// Engines that were started.
    pub(crate) engines: AtomicUsize,
    /// Every request is refused, as by a full queue.
    pub(crate) busy: AtomicBool,
    /// Sequences whose caller went away.
    pub(crate) cancelled: AtomicUsize,
    pub(crate) begun: AtomicUsize,
    /// How far the node's wall clock was set back.
    pub(crate) behind_ms: AtomicU64,
}

/// The `n` tokens behind `prompt`: each follows from the seed, its place in the seed's stream and the context.
pub(crate) fn sampled(prompt: &[u32], seed: u64, drawn: u32, n: usize) -> Vec<u32> {
    let mut context = prompt.to_vec();
    for i in 0..n as u64 {
        let mut bytes: Vec<u8> = context.iter().flat_map(|t| t.to_le_bytes()).collect();
        bytes.extend(seed.to_le_bytes());
        bytes.extend((u64::from(drawn) + i).to_le_bytes());
        let h = Hash::of(&bytes).0;
        context.push(u32::from(u16::from_le_bytes([h[0], h[1]])));
    }
    context.split_off(prompt.len())
}

/// The rest of an answer under a grammar: each place in the seed's stream takes one of the allowed tokens.
fn bound(mut constraint: Constraint, seed: u64, drawn: u32, stops: &[u32]) -> Vec<u32> {
    let mut ids = Vec::new();
    while ids.last().is_none_or(|id| !stops.contains(id)) {
        let allowed = constraint.next().unwrap().to_list();
        let place = u64::from(drawn) + ids.len() as u64;
        let h = Hash::of(&[seed.to_le_bytes(), place.to_le_bytes()].concat()).0;
        ids.push(allowed[usize::from(h[0]) % allowed.len()]);
        constraint.advance(ids[ids.len() - 1]);
    }
    ids
}

#[derive(Debug, Default)]
pub(crate) struct FakeCompute(pub(crate) Arc<Control>);

impl Compute for FakeCompute {
    fn start_engine(
        &self,
        _: &SmallFiles,
        _: &ModelWeights,
        version: PolicyVersion,
        _: Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        self.0.engines.fetch_add(1, Ordering::Relaxed);
        let (control, version) = (self.0.clone(), AtomicU64::new(version.0));
        Ok(Arc::new(FakeEngine { control, version, failed: Arc::default() }))
    }
    fn start_trainer(&self, _: &[u8], _: TrainerStart, _: &TrainerSpec) -> Result<Box<dyn StepTrainer>, ComputeError> {
        Ok(Box::new(NoTrainer(Mutex::default())))
    }
    fn training_memory(&self, _: ModelSize<'_>, _: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        Err(ComputeError::External("no device in this test".into()))
    }
}

struct FakeEngine {
    control: Arc<Control>,
    version: AtomicU64,
    /// Whether its device is gone.
    failed: Arc<AtomicBool>,
}

impl Engine for FakeEngine {
    fn generate(&self, request: GenerateRequest, mut sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        let control = self.control.clone();
        if control.busy.load(Ordering::Relaxed) {
            return Err(EngineError::Busy { waiting: 16, limit: 16 });
        }
        control.begun.fetch_add(1, Ordering::Relaxed);
        let version = self.version.load(Ordering::Relaxed);
        let GenerateRequest { prompt, sampling, constraint } = request;
        let SamplingParams { seed, drawn, max_tokens, stop_token_ids, top_logprobs, .. } = sampling;
        let masked_logprob = constraint.is_some().then_some(-0.125);
        let ids = match constraint {
            None => sampled(&prompt, seed, drawn, max_tokens as usize),
            Some(constraint) => bound(constraint, seed, drawn, &stop_token_ids),
        };
        let failed = self.failed.clone();
        spawn(async move {
            let delays = control.delays.lock().clone();
            for delay in delays {
                sleep(Duration::from_secs(1)).await;
                if !sink.progress(delay) {
                    control.cancelled.fetch_add(1, Ordering::Relaxed);
                    return;
                }
            }
            for id in ids {
                sleep(STEP).await;
                if control.loses_device.swap(false, Ordering::Relaxed) {
                    failed.store(true, Ordering::Relaxed);
                    return sink.finish(Err(EngineError::Internal { what: "the GPU was lost".into() }));
                }
                while control.silent.load(Ordering::Relaxed) {
                    sleep(STEP).await;
                }
                let top = (0..u32::from(top_logprobs)).map(|i| (id + i, -0.5)).collect();
                let token = SampledToken {
                    id,
                    logprob: -0.5,
                    sampling_logprob: -0.25,
                    masked_logprob,
                    policy_version: version,
                    forced: false,
                    top,
                };
                if !sink.token(token) {
                    control.cancelled.fetch_add(1, Ordering::Relaxed);
                    return;
                }
                if stop_token_ids.contains(&id) {
                    return sink.finish(Ok(FinishReason::Stop));
                }
            }
            if control.endless.load(Ordering::Relaxed) {
                return std::future::pending().await;
            }
            sink.finish(Ok(FinishReason::Length));
        });
        Ok(())
    }
    fn score(&self, request: ScoreRequest, sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        let control = self.control.clone();
        if control.busy.load(Ordering::Relaxed) {
            return Err(EngineError::Busy { waiting: 16, limit: 16 });
        }
        control.begun.fetch_add(1, Ordering::Relaxed);
        let policy_version = self.version.load(Ordering::Relaxed);
        spawn(async move {
            sleep(STEP).await;
            // The token at a place determines its logprob.
            let logprobs: Vec<f32> =
                request.tokens.iter().map(|t| -f32::from(u8::try_from(t % 100).unwrap())).collect();
            let top = request.tokens.iter().flat_map(|t| vec![(*t, -0.5); usize::from(request.top)]).collect();
            let next = vec![(0, -0.5); usize::from(request.top)];
            sink.finish(Ok(TokenScores { logprobs, top, next, policy_version }));
        });
        Ok(())
    }
    fn swap_weights(&self, _: &ModelWeights, version: PolicyVersion) -> Result<(), ComputeError> {
        self.version.store(version.0, Ordering::Relaxed);
        Ok(())
    }
    fn failure(&self) -> Option<String> {
        self.failed.load(Ordering::Relaxed).then(|| "the device is gone".into())
    }
    fn queue(&self) -> usize {
        0
    }
}

/// Takes steps and never ends them.
struct NoTrainer(Mutex<Vec<oneshot::Sender<Result<Stepped, ComputeError>>>>);

impl StepTrainer for NoTrainer {
    fn step(&self, _: StepInput) -> oneshot::Receiver<Result<Stepped, ComputeError>> {
        let (answer, done) = oneshot::channel();
        self.0.lock().push(answer);
        done
    }

    fn save(&self, _: Saved, _: FilesWriter) -> oneshot::Receiver<Result<FilesWriter, ComputeError>> {
        unreachable!("no step ends")
    }
}
