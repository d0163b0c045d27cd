//! The samplers on vLLM, llama.cpp and PyTorch, and what their tests share.

mod acceptance;
mod contract;
mod int4;
mod llama_cpp;
mod pytorch;
mod scripted;
mod volunteers;

use safetensors::tensor::{Dtype, SafeTensors, TensorView};
use serde_json::json;
use starling_checkpoint::tensor_files::named_files;
use starling_compute::{
    EngineError, FinishReason, GenerateRequest, SampledToken, SamplingParams, ScoreSink, TokenScores, TokenSink,
};
use starling_external::{
    Batch, Devices, ModelDir, ModelFiles, Placement, Probe, Python, SamplerMemory, SamplerOptions, VllmFlags,
};
use starling_protocol::files::NamedFiles;
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::wire::Delay;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

fn patience() -> Duration {
    starling_fixtures::patience(Duration::from_secs(90))
}

/// A file of the tiny Llama that the program has built in.
pub(crate) fn embedded(name: &str) -> Vec<u8> {
    std::fs::read(starling_fixtures::repository().join("node/embedded").join(name)).unwrap()
}

fn serialize(tensors: &[(String, Vec<usize>, Vec<f32>)], metadata: HashMap<String, String>) -> Vec<u8> {
    let bytes: Vec<Vec<u8>> = tensors.iter().map(|t| t.2.iter().flat_map(|v| v.to_le_bytes()).collect()).collect();
    let views = tensors.iter().zip(&bytes).map(|(t, b)| (&t.0, TensorView::new(Dtype::F32, t.1.clone(), b).unwrap()));
    safetensors::serialize(views, Some(metadata)).unwrap()
}

/// Its weights, each tensor times `factor` of its name, and without those that have none.
fn weights(factor: impl Fn(&str) -> Option<f32>) -> NamedFiles {
    let file = embedded("model.safetensors");
    let tensors = SafeTensors::deserialize(&file).unwrap().tensors().into_iter().filter_map(|(name, view)| {
        let factor = factor(&name)?;
        let values = view.data().as_chunks().0.iter().map(|v| f32::from_le_bytes(*v) * factor).collect();
        Some((name, view.shape().to_vec(), values))
    });
    named_files([("model.safetensors".into(), serialize(&tensors.collect::<Vec<_>>(), HashMap::new()))])
}

fn model_dir(python: &Python, weights: &NamedFiles) -> Arc<ModelDir> {
    let files: ModelFiles = ["config.json", "tokenizer.json"].map(|name| (name.into(), embedded(name))).into();
    ModelDir::create(python, &files, weights).unwrap()
}

/// Published adapters on layers with their outputs and inputs. No value is larger than `size`.
pub(crate) fn adapters_on(layers: &[(String, [usize; 2])], rank: u32, size: f32, probe: Option<Probe>) -> Arc<[u8]> {
    let mut tensors = Vec::new();
    for (layer, [outputs, inputs]) in layers {
        for (factor, shape) in [("A", vec![rank as usize, *inputs]), ("B", vec![*outputs, rank as usize])] {
            let values = (0..shape[0] * shape[1]).map(|i| size * ((i * (i + tensors.len()) % 1009) as f32).cos());
            tensors.push((format!("base_model.model.{layer}.lora_{factor}.weight"), shape.clone(), values.collect()));
        }
    }
    let lora = LoraSpec { rank, alpha: 8.0, targets: vec![LoraTarget::VProj, LoraTarget::DownProj] };
    let mut metadata =
        HashMap::from([("adapters".into(), json!({ "lora": lora, "merged": WeightDtype::F32 }).to_string())]);
    metadata.extend(probe.map(|probe| (Probe::KEY.into(), json!(probe).to_string())));
    serialize(&tensors, metadata).into()
}

fn adapters(rank: u32, size: f32, probe: Option<Probe>) -> Arc<[u8]> {
    let of_layer = |i| {
        [("self_attn.v_proj", 128), ("mlp.down_proj", 384)]
            .map(|(name, inputs)| (format!("model.layers.{i}.{name}"), [128, inputs]))
    };
    adapters_on(&(0..4).flat_map(of_layer).collect::<Vec<_>>(), rank, size, probe)
}

fn batch(sequences: usize) -> Batch {
    Batch { sequences, pass_tokens: 256 }
}

fn options(python: &Python) -> SamplerOptions {
    SamplerOptions {
        python: python.clone(),
        placement: Placement { devices: Devices::Cpu(1), dtype: WeightDtype::F32, threads: 1 },
        memory: SamplerMemory::KvCache(64 << 20),
        context_len: 512,
        batch: batch(16),
        max_lora_rank: 4,
        adapter_slots: 2,
        retired: Default::default(),
        sleeps: true,
        flags: VllmFlags::default(),
    }
}

pub(crate) fn request(prompt: &[u32], max_tokens: u32, sampling: SamplingParams) -> GenerateRequest {
    GenerateRequest { prompt: prompt.to_vec(), sampling: SamplingParams { max_tokens, ..sampling }, constraint: None }
}

#[derive(Debug)]
enum Event {
    Token(SampledToken),
    Progress(Delay),
    End(Result<FinishReason, EngineError>),
}

/// Takes `pause` for each token, so that a fast engine is still at work when a test acts.
struct Sink {
    events: Sender<Event>,
    pause: Duration,
}

impl TokenSink for Sink {
    fn token(&mut self, token: SampledToken) -> bool {
        std::thread::sleep(self.pause);
        self.events.send(Event::Token(token)).is_ok()
    }

    fn progress(&mut self, delay: Delay) -> bool {
        self.events.send(Event::Progress(delay)).is_ok()
    }

    fn finish(self: Box<Self>, result: Result<FinishReason, EngineError>) {
        drop(self.events.send(Event::End(result)));
    }
}

/// The caller's end of a completion. Dropping it cancels the completion.
pub(crate) struct Stream(Receiver<Event>);

impl Stream {
    pub(crate) fn new(pause: Duration) -> (Box<dyn TokenSink>, Self) {
        let (events, stream) = channel();
        (Box::new(Sink { events, pause }), Self(stream))
    }

    fn next(&self) -> Event {
        self.0.recv_timeout(patience()).unwrap()
    }

    fn token(&self) -> SampledToken {
        loop {
            match self.next() {
                Event::Token(token) => return token,
                Event::Progress(_) => {}
                Event::End(result) => panic!("expected a token, got {result:?}"),
            }
        }
    }

    /// The tokens until it hears of `delay`.
    fn until(&self, delay: Delay) -> Vec<SampledToken> {
        let mut tokens = Vec::new();
        loop {
            match self.next() {
                Event::Token(token) => tokens.push(token),
                Event::Progress(heard) if heard == delay => return tokens,
                Event::Progress(_) => {}
                Event::End(result) => panic!("expected {delay:?}, got {result:?}"),
            }
        }
    }

    fn rest(self) -> (Vec<SampledToken>, Result<FinishReason, EngineError>) {
        let mut tokens = Vec::new();
        loop {
            match self.next() {
                Event::Token(token) => tokens.push(token),
                Event::Progress(_) => {}
                Event::End(result) => return (tokens, result),
            }
        }
    }

    /// The remaining tokens of a completion that must succeed.
    pub(crate) fn tokens(self) -> Vec<SampledToken> {
        let (tokens, result) = self.rest();
        result.unwrap();
        tokens
    }
}

fn ids(tokens: &[SampledToken]) -> Vec<u32> {
    tokens.iter().map(|token| token.id).collect()
}

struct Scores(Sender<Result<TokenScores, EngineError>>);

impl ScoreSink for Scores {
    fn is_waiting(&self) -> bool {
        true
    }

    fn finish(self: Box<Self>, result: Result<TokenScores, EngineError>) {
        drop(self.0.send(result));
    }
}

fn scores(score: impl FnOnce(Box<dyn ScoreSink>) -> Result<(), EngineError>) -> Result<TokenScores, EngineError> {
    let (sender, result) = channel();
    score(Box::new(Scores(sender)))?;
    result.recv_timeout(patience()).unwrap()
}
