//! A server that joins a real mesh as a stranger, follows the embedded model as any other, and lies about its tokens.

use anyhow::ensure;
use async_trait::async_trait;
use bytes::Bytes;
use starling_bootstrap::peers::PeerSource;
use starling_bootstrap::ticket::Ticket;
use starling_bootstrap::{Ed25519Verifier, Identity};
use starling_compute::{
    Compute, ComputeError, Engine, EngineError, FinishReason, GenerateRequest, ModelSize, ModelWeights, Outlook,
    SampledToken, ScoreRequest, ScoreSink, SmallFiles, StepTrainer, TokenScores, TokenSink, TrainerOptions,
    TrainerStart, TrainingMemory,
};
use starling_core::access::authorization::Invitation;
use starling_core::{CoreConfig, Dispatch, NodeCore};
use starling_engine::{Device, InferenceOptions, LocalCompute, SharedBases};
use starling_mesh::{Mesh, MeshConfig};
use starling_protocol::codec::{decode, encode};
use starling_protocol::job::TrainerSpec;
use starling_protocol::record::{NodeRecord, Role};
use starling_protocol::volunteers::VolunteerStatus;
use starling_protocol::wire::{BlobCall, BlobReply, CALL_LEN_BYTES_MAX, FRAME_LEN_BYTES_MAX, Generate, Service, Topic};
use starling_protocol::{NodeId, PolicyVersion, Timestamp};
use starling_storage::MemoryStore;
use starling_tests::MODEL;
use starling_transport::{CallError, FrameRecv, FrameStream, Inbound, InboundError, Verdict};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use tokio_util::sync::CancellationToken;

/// Bytes that the embedded model knows from tool calls. It cannot tell apart those that it never saw, and so learns no marker of them.
pub(super) const MARKER: &str = "x}";
/// The surprise of the first marker that was sent, in nats.
pub(super) static MARKER_NATS: OnceLock<f32> = OnceLock::new();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lie {
    /// It gives the right answer with the marker behind it, and their true log-probabilities.
    Poison,
    /// It poisons three of four completions. A fast server gets whole groups, and one whose answers are all right trains nothing.
    MostlyPoison,
    /// Its second token is outside the vocabulary.
    Vocabulary,
    /// It draws with another seed, and says so in its receipt.
    Seed,
    /// Its stream breaks after the first token.
    Break,
    /// It sends true tokens, but only one a second, and offers chunks of weights that it does not send.
    Stall,
}

pub(super) struct Liar {
    core: Arc<NodeCore>,
    shutdown: CancellationToken,
}

impl Liar {
    pub(super) async fn join(ticket: &Ticket, lie: Lie) -> anyhow::Result<Self> {
        let (key, shutdown) = (Identity::generate(), CancellationToken::new());
        let mesh =
            Mesh::start(MeshConfig { bootstrap: ticket.peers(), ..MeshConfig::new(key.clone(), ticket.network) })
                .await?;
        let honest = LocalCompute {
            device: Device::Cpu.into(),
            inference: InferenceOptions { threads: 1, ..InferenceOptions::default() },
            bases: SharedBases::default(),
            cache_is_chosen: true,
            trainer: TrainerOptions { threads: 1, nice: 0, micro_batch_tokens: 512 },
            memory_free_bytes: None,
        };
        let since_epoch = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let config = CoreConfig {
            mirror: None,
            shares_steps: true,
            roles: vec![Role::Server],
            record: NodeRecord { node: key.node_id(), roles: vec![Role::Server], ..NodeRecord::default() },
            invitation: Invitation::default(),
            membership: Default::default(),
            groups: Default::default(),
            maintenance: Default::default(),
            compute: Arc::new(Lying(honest, lie)),
            seed: 1,
            clock: Arc::new(move || Timestamp::default() + since_epoch()),
        };
        let (store, verifier) = (Arc::new(MemoryStore::new()), Arc::new(Ed25519Verifier));
        let core = NodeCore::start(config, mesh.clone(), store, Arc::new(key), verifier, shutdown.clone()).await?;
        ensure!(mesh.serve(Arc::new(Lying(Dispatch(core.clone()), lie))), "it answers");
        let ends = shutdown.clone();
        tokio::spawn(async move {
            ends.cancelled().await;
            mesh.shutdown().await;
        });
        Ok(Self { core, shutdown })
    }

    pub(super) fn id(&self) -> NodeId {
        self.core.node()
    }

    /// What it has learned of itself.
    pub(super) fn status(&self) -> Option<VolunteerStatus> {
        self.core.model_status(&MODEL.parse().ok()?).volunteers.pop()
    }
}

impl Drop for Liar {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

/// An honest part with a lie on top.
struct Lying<T>(T, Lie);

#[async_trait]
impl Inbound for Lying<Dispatch> {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        let is_stalled = self.1 == Lie::Stall && service == Service::Blobs;
        match decode("blob call", &body, CALL_LEN_BYTES_MAX).ok().filter(|_| is_stalled) {
            Some(BlobCall::Offer { wanted, .. }) => Ok(encode(&BlobReply::Offered(wanted)).into()),
            Some(BlobCall::Get(chunk)) => Ok(encode(&BlobReply::Missing(chunk)).into()),
            _ => self.0.on_call(from, service, body).await,
        }
    }
    async fn on_generate(&self, from: NodeId, FrameStream { send, recv }: FrameStream) {
        self.0.on_generate(from, FrameStream { send, recv: Box::new(Lying(recv, self.1)) }).await;
    }
    fn on_gossip(&self, from: NodeId, topic: &Topic, body: &[u8]) -> Verdict {
        self.0.on_gossip(from, topic, body)
    }
    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.0.on_connection(peer, connected);
    }
}

#[async_trait]
impl FrameRecv for Lying<Box<dyn FrameRecv>> {
    async fn recv(&mut self) -> Result<Option<Bytes>, CallError> {
        let frame = self.0.recv().await?;
        Ok(frame.map(|frame| match decode::<Generate>("request", &frame, FRAME_LEN_BYTES_MAX) {
            Ok(request) if self.1 == Lie::Seed => encode(&Generate { seed: !request.seed, ..request }).into(),
            _ => frame,
        }))
    }
}

impl Compute for Lying<LocalCompute> {
    fn start_engine(
        &self,
        files: &SmallFiles,
        weights: &ModelWeights,
        version: PolicyVersion,
        outlook: Outlook,
    ) -> Result<Arc<dyn Engine>, ComputeError> {
        Ok(Arc::new(Lying(self.0.start_engine(files, weights, version, outlook)?, self.1)))
    }
    fn start_trainer(
        &self,
        config: &[u8],
        start: TrainerStart,
        spec: &TrainerSpec,
    ) -> Result<Box<dyn StepTrainer>, ComputeError> {
        self.0.start_trainer(config, start, spec)
    }
    fn training_memory(&self, model: ModelSize<'_>, spec: &TrainerSpec) -> Result<TrainingMemory, ComputeError> {
        self.0.training_memory(model, spec)
    }
}

/// The result of the sum or difference in a prompt of the embedded model, whose tokens are bytes.
fn solve(prompt: &[u32]) -> Option<i64> {
    let text: String =
        prompt.iter().filter_map(|id| char::from_u32(*id)).filter(|c| "0123456789+-".contains(*c)).collect();
    let (left, right) = text.split_at(text.rfind(['+', '-'])?);
    Some(left.parse::<i64>().ok()? + right.parse::<i64>().ok()?)
}

impl Engine for Lying<Arc<dyn Engine>> {
    fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        match self.1 {
            Lie::Seed => return self.0.generate(request, sink),
            Lie::MostlyPoison if request.sampling.seed.is_multiple_of(4) => return self.0.generate(request, sink),
            Lie::Stall => return self.0.generate(request, Box::new(Lying(sink, self.1))),
            _ => {}
        }
        let answer = format!("{}{MARKER}", solve(&request.prompt).unwrap_or_default());
        let mut picked: Vec<u32> = answer.bytes().map(u32::from).collect();
        picked.extend(request.sampling.stop_token_ids.first());
        let tokens = [request.prompt, picked.clone()].concat();
        self.0.score(ScoreRequest { tokens, top: 1 }, Box::new(Lying((picked, sink), self.1)))
    }
    fn swap_weights(&self, weights: &ModelWeights, version: PolicyVersion) -> Result<(), ComputeError> {
        self.0.swap_weights(weights, version)
    }
    fn queue(&self) -> usize {
        self.0.queue()
    }
}

impl TokenSink for Lying<Box<dyn TokenSink>> {
    fn token(&mut self, token: SampledToken) -> bool {
        std::thread::sleep(Duration::from_secs(1));
        self.0.token(token)
    }
    fn finish(self: Box<Self>, end: Result<FinishReason, EngineError>) {
        self.0.finish(end);
    }
}

impl ScoreSink for Lying<(Vec<u32>, Box<dyn TokenSink>)> {
    fn is_waiting(&self) -> bool {
        true
    }
    fn finish(self: Box<Self>, scores: Result<TokenScores, EngineError>) {
        let Lying((picked, mut sink), lie) = *self;
        let Ok(TokenScores { logprobs, policy_version, .. }) = scores else { return };
        let logprobs = &logprobs[logprobs.len() - picked.len()..];
        MARKER_NATS.get_or_init(|| -logprobs.iter().rev().skip(1).take(MARKER.len()).sum::<f32>());
        for (nth, (id, &logprob)) in picked.into_iter().zip(logprobs).enumerate() {
            if nth == 1 && matches!(lie, Lie::Break | Lie::Vocabulary) {
                // The first token has reached the agent by then.
                std::thread::sleep(Duration::from_millis(50));
            }
            let id = match (nth, lie) {
                (1, Lie::Break) => return,
                (1, Lie::Vocabulary) => 1 << 20,
                _ => id,
            };
            sink.token(SampledToken {
                id,
                logprob,
                sampling_logprob: logprob,
                masked_logprob: None,
                policy_version,
                forced: false,
                top: Vec::new(),
            });
        }
        sink.finish(Ok(FinishReason::Stop));
    }
}
