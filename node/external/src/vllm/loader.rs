//! Changes of what vLLM has loaded: adapters, whole weights, sleeping and waking. A probe follows each, and no request
//! gets the new weights before it has passed.

use super::adapters::{Adapters, Layout, Shapes, shapes};
use super::client::Generate;
use super::draw::Params;
use super::launch::BASE_MODEL;
use super::requests::read_scores;
use super::server::{Route, Server, State};
use super::{SamplerError, SamplerOptions, SamplerWeights};
use crate::{ModelDir, Probe};
use serde_json::{Value, json};
use starling_checkpoint::lora::PeftAdapter;
use starling_protocol::job::WeightDtype;
use starling_protocol::wire::Delay;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::Handle;

/// The mean difference between two probes, in nats a token, that rounding may cause.
fn tolerance(dtype: WeightDtype) -> f32 {
    match dtype {
        WeightDtype::F32 => 0.01,
        WeightDtype::Bf16 => Probe::TOLERANCE,
    }
}

/// An adapter that vLLM ignores changes no bit of a probe that runs alone.
const MOVED_MIN: f32 = 1e-4;

/// An adapter that vLLM knows. vLLM reads the directory again if it has dropped the adapter from its memory.
#[derive(Debug)]
struct Registered {
    name: String,
    _directory: TempDir,
}

#[derive(Debug)]
struct Loaded {
    adapter: Option<Registered>,
    route: Arc<Route>,
    /// What the probe gave when it was loaded.
    probe: Vec<f32>,
}

/// Weights that have been read and checked.
#[derive(Debug)]
pub(super) struct Checked {
    weights: SamplerWeights,
    adapters: Option<Adapters>,
    pub(super) shapes: Shapes,
    config: Vec<u8>,
}

impl Checked {
    pub(super) fn new(weights: &SamplerWeights) -> Result<Self, SamplerError> {
        let shapes = shapes(&weights.base)?;
        let adapters = weights.adapters.as_ref().map(|published| Adapters::read(published, &shapes)).transpose()?;
        let config = std::fs::read(weights.base.path().join("config.json"))?;
        Ok(Self { weights: weights.clone(), adapters, shapes, config })
    }

    pub(super) fn rank(&self) -> u32 {
        self.adapters.as_ref().map_or(0, |adapters| adapters.rank)
    }

    /// The trainer's probe of these weights.
    fn probe(&self) -> Option<Probe> {
        match &self.adapters {
            Some(adapters) => adapters.probe.clone(),
            None => self.weights.base.weights().values().find_map(|file| Probe::of_file(file.bytes())),
        }
    }
}

#[derive(Debug)]
pub(super) struct Loader {
    server: Arc<Server>,
    runtime: Handle,
    options: SamplerOptions,
    call_limit: Duration,
    directory: PathBuf,
    /// The tensors and the configuration that vLLM was started with.
    shapes: Shapes,
    config: Vec<u8>,
    weights: SamplerWeights,
    version: u64,
    base_version: String,
    current: Option<Loaded>,
    /// Its completions may still run.
    previous: Option<Loaded>,
    /// Unloaded adapters, whose directories stay until the next swap, as vLLM aborts their requests only in its own time.
    unloaded: Vec<Registered>,
    /// The last layout of adapters that vLLM was seen to apply.
    layout: Layout,
    /// Names that were given out. None is used twice, as the prefix cache knows adapters by name.
    names: u64,
    is_asleep: bool,
    /// The last swap that came during sleep.
    deferred: Option<(Checked, u64)>,
}

impl Loader {
    /// Takes over a vLLM that has just started on the base of `first`.
    pub(super) fn start(
        server: Arc<Server>,
        runtime: Handle,
        options: SamplerOptions,
        call_limit: Duration,
        directory: PathBuf,
        (first, version): (Checked, u64),
    ) -> Result<Self, SamplerError> {
        let mut loader = Self {
            server,
            runtime,
            options,
            call_limit,
            directory,
            shapes: first.shapes.clone(),
            config: first.config.clone(),
            weights: first.weights.clone(),
            version,
            base_version: String::new(),
            current: None,
            previous: None,
            unloaded: Vec::new(),
            layout: Layout::default(),
            names: 0,
            is_asleep: false,
            deferred: None,
        };
        loader.or_fail(|loader| loader.name_base().and_then(|()| loader.load(&first, version)))?;
        Ok(loader)
    }

    pub(super) fn swap(&mut self, next: Checked, version: u64) -> Result<(), SamplerError> {
        self.or_fail(|loader| {
            loader.check_fit(&next)?;
            if loader.is_asleep {
                loader.deferred = Some((next, version));
                return Ok(());
            }
            loader.load(&next, version)
        })
    }

    pub(super) fn sleep(&mut self) -> Result<(), SamplerError> {
        if !self.options.sleeps {
            return Err(SamplerError::refused("sleeps", "a sampler that was started to sleep", "one that was not"));
        }
        self.or_fail(|loader| {
            if std::mem::replace(&mut loader.is_asleep, true) {
                return Ok(());
            }
            loader.hold(Delay::Training);
            // Level 2 would drop the weights.
            loader.post("/sleep?level=1", Value::Null)
        })
    }

    pub(super) fn wake(&mut self) -> Result<(), SamplerError> {
        self.or_fail(|loader| {
            if !std::mem::take(&mut loader.is_asleep) {
                return Ok(());
            }
            loader.hold(Delay::Loading);
            loader.post("/wake_up", Value::Null)?;
            if let Some(mut current) = loader.current.take() {
                current.route = loader.route(current.adapter.as_ref());
                compare(
                    &loader.probe(&current.route)?,
                    &current.probe,
                    loader.options.placement.dtype,
                    "before it slept",
                )?;
                loader.current = Some(current);
            }
            match loader.deferred.take() {
                Some((next, version)) => loader.load(&next, version)?,
                None => loader.serve(),
            }
            Ok(())
        })
    }

    /// Nobody knows what vLLM has loaded after a change that failed, so that ends it.
    fn or_fail(&mut self, change: impl FnOnce(&mut Self) -> Result<(), SamplerError>) -> Result<(), SamplerError> {
        match self.server.failure() {
            Some(failure) => Err(SamplerError::Failed(failure)),
            None => change(self).map_err(|error| self.server.fail(error)),
        }
    }

    /// Refuses what only a new vLLM can load. This one would take weights that lack a layer, and keep the old layer.
    fn check_fit(&self, next: &Checked) -> Result<(), SamplerError> {
        let shape = |shapes: &Shapes, name: &str| shapes.get(name).map_or_else(|| "none".into(), |s| format!("{s:?}"));
        let mut names = self.shapes.keys().chain(next.shapes.keys());
        if let Some(name) = names.find(|name| self.shapes.get(*name) != next.shapes.get(*name)) {
            let expected = format!("{} as in the weights that vLLM started with", shape(&self.shapes, name));
            return Err(SamplerError::refused(format_args!("tensor {name}"), expected, shape(&next.shapes, name)));
        }
        if next.config != self.config {
            return Err(SamplerError::refused("config.json", "the one that vLLM started with", "another"));
        }
        if next.rank() > self.options.max_lora_rank {
            let expected = format!("at most {}, which vLLM started with", self.options.max_lora_rank);
            return Err(SamplerError::refused("the rank of the adapters", expected, next.rank()));
        }
        Ok(())
    }

    fn load(&mut self, next: &Checked, version: u64) -> Result<(), SamplerError> {
        let is_new_base = !Arc::ptr_eq(&self.weights.base, &next.weights.base);
        if is_new_base || self.weights.adapters != next.weights.adapters || self.current.is_none() {
            self.unloaded.clear();
            let previous = self.previous.take();
            self.unload(previous)?;
            let new_layout = next.adapters.as_ref().map(|adapters| &adapters.layout).filter(|new| **new != self.layout);
            if is_new_base || new_layout.is_some() {
                self.empty(is_new_base.then_some(&next.weights.base))?;
            }
            new_layout.map_or(Ok(()), |layout| self.check_layout(layout))?;
            let loaded = self.register(next.adapters.as_ref().map(|adapters| &adapters.files))?;
            if let Some(Probe { logprobs }) = next.probe() {
                // The trainer may compute in bf16, whatever this sampler does.
                compare(&loaded.probe, &logprobs, WeightDtype::Bf16, "in the trainer")?;
            }
            self.previous = self.current.replace(loaded);
        }
        (self.weights, self.version) = (next.weights.clone(), version);
        self.serve();
        Ok(())
    }

    /// Takes all requests and adapters out of vLLM, empties its prefix cache, and gives it `base` if there is one.
    fn empty(&mut self, base: Option<&Arc<ModelDir>>) -> Result<(), SamplerError> {
        self.hold(Delay::Loading);
        self.post("/pause?mode=abort&clear_cache=true", Value::Null)?;
        let current = self.current.take();
        self.unload(current)?;
        if let Some(base) = base {
            let kwargs = json!({ "weights_path": base.path().to_string_lossy() });
            self.post("/collective_rpc", json!({ "method": "reload_weights", "kwargs": kwargs }))?;
            self.name_base()?;
        }
        self.post("/resume", Value::Null)
    }

    /// vLLM loads adapters whose names match none of its layers without a word, and young adapters move the probe less
    /// than rounding does. So each kind of layer must show once that a strong adapter moves it.
    fn check_layout(&mut self, layout: &Layout) -> Result<(), SamplerError> {
        let mut probe = |strong: Option<&str>| {
            let loaded = self.register(Some(&layout.trial(strong)?))?;
            let probe = loaded.probe.clone();
            self.unload(Some(loaded)).map(|()| probe)
        };
        let unmoved = probe(None)?;
        for kind in layout.kinds() {
            if Probe::distance(&probe(Some(&kind))?, &unmoved) < MOVED_MIN {
                return Err(SamplerError::Probe(format!(
                    "vLLM ignores adapters on {kind}; name other layers in trainer.lora.targets"
                )));
            }
        }
        self.layout = layout.clone();
        Ok(())
    }

    /// Loads an adapter, or none, and probes it.
    fn register(&mut self, files: Option<&PeftAdapter>) -> Result<Loaded, SamplerError> {
        let mut adapter = None;
        if let Some(files) = files {
            let name = self.name("adapter");
            let directory = tempfile::Builder::new().prefix(&name).tempdir_in(&self.directory)?;
            std::fs::write(directory.path().join("adapter_model.safetensors"), &files.weights)?;
            std::fs::write(directory.path().join("adapter_config.json"), &files.config)?;
            let body = json!({ "lora_name": name, "lora_path": directory.path().to_string_lossy() });
            self.post("/v1/load_lora_adapter", body)?;
            adapter = Some(Registered { name, _directory: directory });
        }
        let route = self.route(adapter.as_ref());
        Ok(Loaded { probe: self.probe(&route)?, adapter, route })
    }

    fn unload(&mut self, loaded: Option<Loaded>) -> Result<(), SamplerError> {
        let Some(Loaded { adapter, route, .. }) = loaded else { return Ok(()) };
        route.closed.cancel();
        let Some(adapter) = adapter else { return Ok(()) };
        self.post("/v1/unload_lora_adapter", json!({ "lora_name": adapter.name }))?;
        self.unloaded.push(adapter);
        Ok(())
    }

    /// Scores the probe's tokens as the first request of a route.
    fn probe(&self, route: &Route) -> Result<Vec<f32>, SamplerError> {
        let mut tokens = Probe::tokens(self.weights.base.shape().vocab_size);
        tokens.truncate(self.options.context_len);
        let request = Generate { priority: -1, ..route.request(&tokens, Params::probing()) };
        let output = self.call("probe", self.server.client.generate(&request))?;
        let cached = output.usage.as_ref().and_then(|usage| usage.prompt_tokens_details.as_ref()?.cached_tokens);
        if let Some(cached @ 1..) = cached {
            return Err(SamplerError::Probe(format!("{cached} tokens came from the prefix cache of other weights")));
        }
        let scores = read_scores(&self.server, route, &tokens, 1, &output)?;
        let scores = scores.ok_or_else(|| SamplerError::Probe("the logits are NaN or infinite".into()))?;
        Ok(scores.logprobs[1..].to_vec())
    }

    fn name(&mut self, what: &str) -> String {
        self.names += 1;
        format!("{what}-{}", self.names)
    }

    fn name_base(&mut self) -> Result<(), SamplerError> {
        self.base_version = self.name("base");
        self.post("/update_weight_version", json!({ "new_version": self.base_version }))
    }

    fn route(&mut self, adapter: Option<&Registered>) -> Arc<Route> {
        Arc::new(Route {
            model: adapter.map_or(BASE_MODEL, |adapter| &adapter.name).to_owned(),
            cache_salt: self.name("load"),
            base_version: self.base_version.clone(),
            closed: self.server.stopped.child_token(),
        })
    }

    /// Makes all requests hang up and wait.
    fn hold(&self, why: Delay) {
        self.server.state.send_replace(State::Held(why));
        self.current.iter().chain(&self.previous).for_each(|loaded| loaded.route.closed.cancel());
    }

    fn serve(&self) {
        if let Some(Loaded { route, .. }) = &self.current {
            self.server.state.send_replace(State::Serving { route: route.clone(), version: self.version });
        }
    }

    fn post(&self, route: &'static str, body: Value) -> Result<(), SamplerError> {
        self.call(route, self.server.client.post(route, body))
    }

    fn call<T>(
        &self,
        route: &'static str,
        call: impl Future<Output = Result<T, SamplerError>>,
    ) -> Result<T, SamplerError> {
        let limit = self.call_limit;
        let result = self.runtime.block_on(async { tokio::time::timeout(limit, call).await });
        result.unwrap_or_else(|_elapsed| Err(SamplerError::Call { route, what: format!("no response in {limit:?}") }))
    }
}

fn compare(got: &[f32], expected: &[f32], dtype: WeightDtype, source: &str) -> Result<(), SamplerError> {
    let (distance, limit) = (Probe::distance(got, expected), tolerance(dtype));
    tracing::debug!(distance, "vLLM's probe against that {source}");
    if distance <= limit {
        return Ok(());
    }
    Err(SamplerError::Probe(format!(
        "vLLM's log-probabilities differ from those {source} by {distance:.3} nats a token, and rounding explains {limit}"
    )))
}
