//! The replicas of vLLM for one base, and a model on them as one of the node's engines. If one fails, all are restarted.

use super::card::{Booking, Member};
use super::routing::Router;
use super::turns::Sleeper;
use crate::{ModelDir, Python, SamplerError, SamplerOptions, SamplerWeights, VllmProcess, VllmSampler};
use parking_lot::Mutex;
use starling_compute::{
    ComputeError, Engine, EngineError, GenerateRequest, InferenceStats, ModelWeights, PromptImages, ScoreRequest,
    ScoreSink, SmallFiles, TokenSink, Vision,
};
use starling_protocol::image::Image;
use starling_protocol::{Hash, PolicyVersion};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Each start takes minutes.
const REDUCTIONS_MAX: usize = 3;
/// A plan with fewer sequences gives up the vision tower before any of them.
const SEQUENCES_TO_SPARE: usize = 16;

#[derive(Debug)]
pub(super) struct Replicas {
    pub(super) booking: Arc<Booking>,
    /// At least one.
    processes: Vec<Arc<VllmProcess>>,
    python: Python,
    files: SmallFiles,
    /// The served base by its hash: adapters on it are swapped without a reload.
    base: Mutex<(Hash, Arc<ModelDir>)>,
}

#[derive(Debug)]
pub(super) struct Sampler {
    pub(super) shared: Arc<Replicas>,
    member: Arc<Member>,
    /// The model in each of the processes.
    replicas: Vec<VllmSampler>,
    router: Router,
}

/// Calls `work` for all `items` at the same time: a start or a reload takes minutes.
fn for_all<I: Sync, T: Send>(items: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

/// Starts the replicas, and tries again with less for as long as that may help.
fn start_fitting(
    planned: &[SamplerOptions],
    first: &SamplerWeights,
    version: PolicyVersion,
) -> Result<Vec<VllmSampler>, SamplerError> {
    let (mut replicas, mut reductions) = (planned.to_vec(), 0..REDUCTIONS_MAX);
    loop {
        let started = for_all(&replicas, |options| VllmSampler::start(options.clone(), first, version.0));
        let why = match started.into_iter().collect::<Result<Vec<_>, _>>() {
            Ok(started) => return Ok(started),
            Err(why) if planned[0].retired.is_cancelled() => return Err(why),
            Err(why) => why,
        };
        let takes_images = replicas[0].image_token(&first.base).is_some();
        // Most jobs have only text, and must not be left with one or two sequences for the sake of images.
        let has_room = reductions.start == 0 && replicas[0].batch.sequences >= SEQUENCES_TO_SPARE;
        if takes_images && !(has_room && why.is_lack_of_memory()) {
            let remedy =
                if why.is_lack_of_memory() { " (a smaller size in `model.image_processor` may fit)" } else { "" };
            tracing::warn!("vLLM is started once more, and takes no images then{remedy}: {why}");
            (replicas, reductions) = (planned.to_vec(), 0..REDUCTIONS_MAX);
            replicas.iter_mut().for_each(|options| options.flags.add_text_only());
        } else if why.is_lack_of_memory() {
            let smaller = replicas.iter().map(|options| options.smaller(&why)).collect::<Option<_>>();
            let Some(smaller) = reductions.next().and(smaller) else { return Err(why) };
            replicas = smaller;
            let (sequences, context_len) = (replicas[0].batch.sequences, replicas[0].context_len);
            tracing::warn!(
                sequences,
                context_len,
                "vLLM lacks memory for its plan, and is started with a smaller one: {why}"
            );
        } else if first.adapters.is_none() && replicas[0].max_lora_rank > 0 {
            // vLLM has no adapters for some architectures and precisions, which can still be trained in full.
            tracing::warn!("vLLM is started once more, without room for adapters: {why}");
            replicas.iter_mut().for_each(|options| options.max_lora_rank = 0);
        } else {
            return Err(why);
        }
    }
}

impl Sampler {
    pub(super) fn start(
        replicas: &[SamplerOptions],
        files: &SmallFiles,
        weights: &ModelWeights,
        version: PolicyVersion,
        member: Arc<Member>,
    ) -> Result<Self, ComputeError> {
        let python = replicas[0].python.clone();
        let base = ModelDir::create(&python, files, &weights.base.files).map_err(ComputeError::external)?;
        let first = SamplerWeights { base: base.clone(), adapters: weights.adapters.clone() };
        let replicas = start_fitting(replicas, &first, version).map_err(ComputeError::external)?;
        tracing::info!("vLLM serves contexts of up to {} tokens", replicas[0].context_len());
        let base = Mutex::new((weights.base.files_hash, base));
        let processes = replicas.iter().map(|vllm| vllm.process().clone()).collect();
        let shared = Replicas { booking: member.booking.clone(), processes, python, files: files.clone(), base };
        Ok(Self { shared: Arc::new(shared), member, replicas, router: Router::new() })
    }

    /// Serves a model in processes that have its base already.
    pub(super) fn join(
        shared: Arc<Replicas>,
        weights: &ModelWeights,
        version: PolicyVersion,
        member: Arc<Member>,
    ) -> Result<Self, ComputeError> {
        let (hash, base) = shared.base.lock().clone();
        if hash != weights.base.files_hash {
            return Err(ComputeError::External("the vLLM that it shares has not loaded its base yet".into()));
        }
        let first = SamplerWeights { base, adapters: weights.adapters.clone() };
        let added = for_all(&shared.processes, |process| process.add(&first, version.0));
        let replicas = added.into_iter().collect::<Result<_, _>>().map_err(ComputeError::external)?;
        Ok(Self { shared, member, replicas, router: Router::new() })
    }

    fn queues(&self) -> impl Iterator<Item = usize> {
        self.replicas.iter().map(VllmSampler::stats).map(|stats| stats.running + stats.waiting)
    }

    fn replica_for(&self, tokens: &[u32]) -> &VllmSampler {
        match &self.replicas[..] {
            [only] => only,
            all => &all[self.router.choose(tokens, &self.queues().collect::<Vec<_>>())],
        }
    }
}

impl Engine for Sampler {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        self.replica_for(&request.prompt).generate(request, sink)
    }

    fn score(&self, request: ScoreRequest, sink: Box<dyn ScoreSink>) -> Result<(), EngineError> {
        self.replica_for(&request.tokens).score(request, sink)
    }

    fn vision(&self) -> Option<&dyn Vision> {
        self.replicas[0].takes_images().then_some(self)
    }

    fn swap_weights(&self, weights: &ModelWeights, version: PolicyVersion) -> Result<(), ComputeError> {
        let (mut served, hash) = (self.shared.base.lock(), weights.base.files_hash);
        let base = match served.0 == hash {
            true => served.1.clone(),
            false => ModelDir::create(&self.shared.python, &self.shared.files, &weights.base.files)
                .map_err(ComputeError::external)?,
        };
        let next = SamplerWeights { base, adapters: weights.adapters.clone() };
        for_all(&self.replicas, |vllm| vllm.swap_weights(&next, version.0))
            .into_iter()
            .try_for_each(|done| done.map_err(ComputeError::external))?;
        *served = (hash, next.base);
        Ok(())
    }

    fn shares_device_with_trainer(&self) -> bool {
        self.member.booking.plan.gpu_share.is_none()
    }

    fn is_outdated(&self) -> bool {
        self.member.outdated.is_cancelled()
    }

    fn shares_queue(&self) -> bool {
        self.replicas[0].shares_process()
    }

    fn failure(&self) -> Option<String> {
        self.replicas.iter().find_map(VllmSampler::failure)
    }

    fn name(&self) -> &str {
        self.replicas[0].name()
    }

    fn numeric_class(&self) -> &str {
        self.replicas[0].numeric_class()
    }

    fn weights_bytes(&self) -> u64 {
        self.member.booking.plan.device_bytes()
    }

    fn queue(&self) -> usize {
        self.queues().sum()
    }

    fn stats(&self) -> InferenceStats {
        let add = |a: InferenceStats, b: InferenceStats| InferenceStats {
            running: a.running + b.running,
            waiting: a.waiting + b.waiting,
            generated_tokens: a.generated_tokens + b.generated_tokens,
            prompt_tokens: a.prompt_tokens + b.prompt_tokens,
            cached_tokens: a.cached_tokens + b.cached_tokens,
            cache_used: a.cache_used.max(b.cache_used),
            policy_version: a.policy_version.min(b.policy_version),
        };
        self.replicas.iter().map(VllmSampler::stats).reduce(add).unwrap_or_default()
    }
}

impl Vision for Sampler {
    fn expand(&self, image: Arc<Image>) -> oneshot::Receiver<Result<Vec<u32>, EngineError>> {
        self.replica_for(&[]).expand(image)
    }

    fn generate_with(
        &self,
        request: GenerateRequest,
        images: PromptImages,
        sink: Box<dyn TokenSink>,
    ) -> Result<(), EngineError> {
        // Prompts with different images have equal tokens, and share nothing from there on.
        let mut keyed = request.prompt.clone();
        for (span, _) in &images {
            keyed[span.tokens()].iter_mut().zip(span.image.hash.0).for_each(|(token, byte)| *token = byte.into());
        }
        self.replica_for(&keyed).generate_with(request, images, sink)
    }
}

impl Replicas {
    pub(super) fn are_running(&self) -> bool {
        !self.processes.iter().any(|process| process.has_ended())
    }
}

/// A sampler that cannot sleep or wake reports a failure, and is restarted.
impl Sleeper for Replicas {
    fn sleep(&self) {
        for_all(&self.processes, |process| process.sleep());
    }

    fn wake(&self) {
        for_all(&self.processes, |process| process.wake());
    }
}
