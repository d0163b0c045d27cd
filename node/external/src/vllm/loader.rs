//! Changes of what vLLM has loaded: adapters, whole weights, sleeping and waking. A probe follows each, and no request
//! gets the new weights before it has passed.
//!
//! Several models may share the base. A change that fails for one of them ends only that one, if another's probe shows
//! that vLLM is intact.

use super::adapters::{Adapters, Layout, Shapes, shapes};
use super::client::Generate;
use super::draw::Params;
use super::launch::BASE_MODEL;
use super::requests::read_scores;
use super::server::{Route, Server};
use super::tenant::{State, Tenant};
use super::{SamplerError, SamplerOptions, SamplerWeights};
use crate::{ModelDir, Probe};
use serde_json::{Value, json};
use starling_checkpoint::lora::PeftAdapter;
use starling_protocol::job::WeightDtype;
use starling_protocol::wire::Delay;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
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
/// vLLM aborts the requests of an unloaded adapter only in its own time, and may read its directory until then.
const UNLOADED_KEPT_FOR: Duration = Duration::from_secs(60);
/// Layouts that are remembered as checked, each of some 20 KiB.
const LAYOUTS_MAX: usize = 16;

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

/// What vLLM has loaded for one model.
#[derive(Debug)]
struct Model {
    tenant: Arc<Tenant>,
    adapters: Option<Arc<[u8]>>,
    version: u64,
    current: Option<Loaded>,
    /// Its completions may still run.
    previous: Option<Loaded>,
    /// The last swap that came during sleep.
    deferred: Option<(Checked, u64)>,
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
    base: Arc<ModelDir>,
    base_version: String,
    models: Vec<Model>,
    /// Adapters whose directories stay for a while, each with the time at which it was unloaded.
    unloaded: Vec<(Instant, Registered)>,
    /// The layouts of adapters that vLLM was seen to apply, the newest first.
    layouts: Vec<Layout>,
    /// Names that were given out. None is used twice, as the prefix cache knows adapters by name.
    names: u64,
    is_asleep: bool,
}

impl Loader {
    /// Takes over a vLLM that has just started on the base of `first`.
    pub(super) fn start(
        server: Arc<Server>,
        runtime: Handle,
        options: SamplerOptions,
        call_limit: Duration,
        directory: PathBuf,
        first: &Checked,
    ) -> Result<Self, SamplerError> {
        let mut loader = Self {
            server,
            runtime,
            options,
            call_limit,
            directory,
            shapes: first.shapes.clone(),
            config: first.config.clone(),
            base: first.weights.base.clone(),
            base_version: String::new(),
            models: Vec::new(),
            unloaded: Vec::new(),
            layouts: Vec::new(),
            names: 0,
            is_asleep: false,
        };
        loader.or_fail(Self::name_base)?;
        Ok(loader)
    }

    /// Gives `tenant` its first weights, or its next ones.
    pub(super) fn swap(&mut self, tenant: &Arc<Tenant>, next: Checked, version: u64) -> Result<(), SamplerError> {
        if let Some(failure) = tenant.failure() {
            return Err(SamplerError::Failed(failure));
        }
        self.check_fit(&next).map_err(|error| tenant.fail(error))?;
        if !self.is_asleep {
            self.or_fail(Self::remove_departed)?;
        }
        let known = self.models.iter().position(|model| Arc::ptr_eq(&model.tenant, tenant));
        let index = known.unwrap_or(self.models.len());
        if known.is_none() {
            let tenant = tenant.clone();
            self.models.push(Model { tenant, adapters: None, version, current: None, previous: None, deferred: None });
        }
        if self.is_asleep {
            self.models[index].deferred = Some((next, version));
            return Ok(());
        }
        let loaded = self.load_or_evict(index, &next, version);
        self.serve();
        loaded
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
            loader.remove_departed()?;
            (0..loader.models.len()).try_for_each(|index| loader.probe_again(index, "before it slept"))?;
            for index in 0..loader.models.len() {
                if let Some((next, version)) = loader.models[index].deferred.take()
                    && let Err(error) = loader.load_or_evict(index, &next, version)
                    && loader.server.failure().is_some()
                {
                    return Err(error);
                }
            }
            loader.serve();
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

    /// Unloads the adapters of the models that have left.
    fn remove_departed(&mut self) -> Result<(), SamplerError> {
        self.unloaded.retain(|(since, _)| since.elapsed() < UNLOADED_KEPT_FOR);
        let departed: Vec<_> = self.models.extract_if(.., |model| model.tenant.stopped.is_cancelled()).collect();
        departed.into_iter().flat_map(|model| [model.current, model.previous]).try_for_each(|it| self.unload(it))
    }

    /// Ends the model if its load fails, and vLLM too unless that still serves another model as before.
    fn load_or_evict(&mut self, index: usize, next: &Checked, version: u64) -> Result<(), SamplerError> {
        let Err(error) = self.load(index, next, version) else { return Ok(()) };
        let error = self.models[index].tenant.fail(error);
        let is_served = |model: &Model| model.current.is_some() && !model.tenant.stopped.is_cancelled();
        match self.models.iter().position(is_served) {
            Some(other) => self.or_fail(|loader| loader.probe_again(other, "before another model's load failed"))?,
            None => return Err(self.server.fail(error)),
        }
        Err(error)
    }

    fn load(&mut self, index: usize, next: &Checked, version: u64) -> Result<(), SamplerError> {
        let is_new_base = !Arc::ptr_eq(&self.base, &next.weights.base);
        let model = &mut self.models[index];
        let tenant = model.tenant.clone();
        if is_new_base && tenant.has_neighbours() {
            return Err(SamplerError::refused("weights", "the base that it shares with other models", "another"));
        }
        if is_new_base || model.adapters != next.weights.adapters || model.current.is_none() {
            let previous = model.previous.take();
            self.unload(previous)?;
            let new_layout = next.adapters.as_ref().map(|it| &it.layout).filter(|new| !self.layouts.contains(new));
            if is_new_base || new_layout.is_some() {
                self.or_fail(|loader| loader.empty(index, is_new_base.then_some(&next.weights.base)))?;
            }
            new_layout.map_or(Ok(()), |layout| self.check_layout(&tenant, layout))?;
            let loaded = self.register(&tenant, next.adapters.as_ref().map(|adapters| &adapters.files))?;
            // The trainer may compute in bf16, whatever this sampler does.
            let agrees =
                next.probe().map(|it| compare(&loaded.probe, &it.logprobs, WeightDtype::Bf16, "in the trainer"));
            if let Some(Err(error)) = agrees {
                return self.unload(Some(loaded)).and(Err(error));
            }
            let model = &mut self.models[index];
            model.previous = model.current.replace(loaded);
        }
        self.models[index].adapters.clone_from(&next.weights.adapters);
        self.models[index].version = version;
        Ok(())
    }

    /// Checks that a model's probe is as it was when its weights were loaded.
    fn probe_again(&mut self, index: usize, since: &str) -> Result<(), SamplerError> {
        let cache_salt = self.name("probe");
        let Model { tenant, current: Some(current), .. } = &self.models[index] else { return Ok(()) };
        let route = self.route(tenant, current.adapter.as_ref(), cache_salt);
        compare(&self.probe(&route)?, &current.probe, self.options.placement.dtype, since)
    }

    /// Takes all requests and one model's adapter out of vLLM, empties its prefix cache, and gives it `base` if there is
    /// one. The requests of other models continue afterwards with the tokens that they have.
    fn empty(&mut self, index: usize, base: Option<&Arc<ModelDir>>) -> Result<(), SamplerError> {
        self.hold(Delay::Loading);
        self.post("/pause?mode=abort&clear_cache=true", Value::Null)?;
        let current = self.models[index].current.take();
        self.unload(current)?;
        if let Some(base) = base {
            let kwargs = json!({ "weights_path": base.path().to_string_lossy() });
            self.post("/collective_rpc", json!({ "method": "reload_weights", "kwargs": kwargs }))?;
            self.base = base.clone();
            self.name_base()?;
        }
        self.post("/resume", Value::Null)
    }

    /// vLLM loads adapters whose names match none of its layers without a word, and young adapters move the probe less
    /// than rounding does. So each kind of layer must show once that a strong adapter moves it.
    fn check_layout(&mut self, tenant: &Tenant, layout: &Layout) -> Result<(), SamplerError> {
        let mut probe = |strong: Option<&str>| {
            let loaded = self.register(tenant, Some(&layout.trial(strong)?))?;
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
        self.layouts.insert(0, layout.clone());
        self.layouts.truncate(LAYOUTS_MAX);
        Ok(())
    }

    /// Loads an adapter, or none, and probes it.
    fn register(&mut self, tenant: &Tenant, files: Option<&PeftAdapter>) -> Result<Loaded, SamplerError> {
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
        let cache_salt = self.name("load");
        let route = self.route(tenant, adapter.as_ref(), cache_salt);
        match self.probe(&route) {
            Ok(probe) => Ok(Loaded { probe, adapter, route }),
            Err(error) => {
                // If this fails too, the probe's error still says more.
                let _unloaded = self.unload(Some(Loaded { probe: Vec::new(), adapter, route }));
                Err(error)
            }
        }
    }

    fn unload(&mut self, loaded: Option<Loaded>) -> Result<(), SamplerError> {
        let Some(Loaded { adapter, route, .. }) = loaded else { return Ok(()) };
        route.closed.cancel();
        let Some(adapter) = adapter else { return Ok(()) };
        self.post("/v1/unload_lora_adapter", json!({ "lora_name": adapter.name }))?;
        self.unloaded.push((Instant::now(), adapter));
        Ok(())
    }

    /// Scores the probe's tokens as the first request of a route.
    fn probe(&self, route: &Route) -> Result<Vec<f32>, SamplerError> {
        let mut tokens = Probe::tokens(self.base.shape().vocab_size);
        tokens.truncate(self.options.context_len);
        let request = Generate { priority: -1, ..route.request(&tokens, Params::probing()) };
        let _slot = self.runtime.block_on(self.server.slot_for(route));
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

    fn route(&self, tenant: &Tenant, adapter: Option<&Registered>, cache_salt: String) -> Arc<Route> {
        Arc::new(Route {
            model: adapter.map_or(BASE_MODEL, |adapter| &adapter.name).to_owned(),
            cache_salt,
            base_version: self.base_version.clone(),
            closed: tenant.stopped.child_token(),
            slot: adapter.map(|_| Default::default()),
        })
    }

    /// Makes all requests hang up and wait.
    fn hold(&self, why: Delay) {
        for model in &self.models {
            model.tenant.state.send_replace(State::Held(why));
            model.current.iter().chain(&model.previous).for_each(|loaded| loaded.route.closed.cancel());
        }
    }

    /// Lets the requests of all models run, on new routes if they were held.
    fn serve(&mut self) {
        let mut models = std::mem::take(&mut self.models);
        for Model { tenant, current, version, .. } in &mut models {
            let Some(current) = current else { continue };
            if current.route.closed.is_cancelled() {
                let cache_salt = self.name("load");
                current.route = self.route(tenant, current.adapter.as_ref(), cache_salt);
            }
            tenant.state.send_replace(State::Serving { route: current.route.clone(), version: *version });
        }
        self.models = models;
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
