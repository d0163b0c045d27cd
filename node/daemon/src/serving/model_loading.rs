//! Models of `--model` on their way from this machine's disk to the mesh, and the status shown until they are there.

use starling_api::types::status::Loading;
use starling_api::units::show_bytes;
use starling_core::NodeCore;
use starling_protocol::control::ModelState;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::Role;
use starling_protocol::words::Quotes;
use starling_protocol::words::{and_time_left, time_left};
use starling_protocol::{Hash, ModelName};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// How long a request waits for a model that is on its way before it gets the model's status as an error: the models
/// that people begin with are read by then, and no proxy gives up sooner.
const REQUEST_WAIT: Duration = Duration::from_secs(30);

/// Progress of a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The node reads another model first.
    Queued,
    /// Its files are read, checked and written into this node's store.
    Reading,
    /// Its weights go to a second node, and its servers elect their first leader.
    Founding,
}

#[derive(Clone, Debug)]
struct Arrival {
    stage: Stage,
    len_bytes: u64,
    /// What was read so far.
    read_bytes: Arc<AtomicU64>,
    since: Instant,
}

impl Arrival {
    fn new(path: &Path) -> Self {
        Self { stage: Stage::Queued, len_bytes: weights_len(path), read_bytes: Arc::default(), since: Instant::now() }
    }
}

impl std::fmt::Display for Arrival {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (read, elapsed) = (self.read_bytes.load(Ordering::Relaxed), self.since.elapsed());
        match (self.stage, elapsed.as_secs()) {
            (Stage::Reading, _) if (1..self.len_bytes).contains(&read) => {
                f.write_str(&part_of(read, self.len_bytes, elapsed))
            }
            (Stage::Queued, _) | (_, 0) => f.write_str(&show_bytes(self.len_bytes)),
            (_, seconds) => write!(f, "{}, for {seconds} s", show_bytes(self.len_bytes)),
        }
    }
}

/// `1.5 GiB of 3.0 GiB, about 20 s left`.
pub(crate) fn part_of(done_bytes: u64, of_bytes: u64, elapsed: Duration) -> String {
    let left = and_time_left(done_bytes, of_bytes, elapsed);
    format!("{} of {}{left}", show_bytes(done_bytes), show_bytes(of_bytes))
}

pub(crate) fn progress(text: String, done: u64, of: u64, elapsed: Duration) -> Loading {
    let left = time_left(done, of, elapsed);
    Loading { text, left_ms: left.and_then(|left| left.as_millis().try_into().ok()) }
}

/// The models that are on their way. Clones share them.
#[derive(Clone, Debug)]
pub struct Arrivals(watch::Sender<BTreeMap<ModelName, Arrival>>);

impl Arrivals {
    /// The models of `--model`, none of which is read yet.
    #[must_use]
    pub fn new(models: &[(ModelName, PathBuf)]) -> Self {
        Self(watch::Sender::new(models.iter().map(|(model, path)| (model.clone(), Arrival::new(path))).collect()))
    }

    /// Notes that `model` is read from `path` from now on, until the value is dropped.
    pub(crate) fn begin(&self, model: &ModelName, path: &Path) -> Read {
        self.0.send_modify(|all| drop(all.insert(model.clone(), Arrival::new(path))));
        self.enter(model, Stage::Reading);
        Read(self.clone(), model.clone())
    }

    /// `model` has reached `stage`.
    pub(crate) fn enter(&self, model: &ModelName, stage: Stage) {
        self.0.send_modify(|all| {
            if let Some(arrival) = all.get_mut(model) {
                (arrival.stage, arrival.since) = (stage, Instant::now());
                tracing::info!("{}", message(model, arrival));
            }
        });
    }

    /// Where the bytes of `model` are counted, from 0 to `len_bytes`.
    pub(crate) fn count(&self, model: &ModelName, len_bytes: u64) -> Arc<AtomicU64> {
        let count = Arc::<AtomicU64>::default();
        self.0.send_modify(|all| {
            if let Some(arrival) = all.get_mut(model) {
                (arrival.len_bytes, arrival.read_bytes) = (len_bytes, count.clone());
            }
        });
        count
    }

    /// `model` is on the mesh.
    pub(crate) fn end(&self, model: &ModelName) {
        self.0.send_modify(|all| {
            all.remove(model);
        });
    }

    /// The models that are on their way.
    #[must_use]
    pub fn models(&self) -> Vec<ModelName> {
        self.0.borrow().keys().cloned().collect()
    }

    /// The progress of each of them.
    #[must_use]
    pub fn loading(&self) -> Vec<Loading> {
        let of = |(model, arrival): (&ModelName, &Arrival)| {
            let read = if arrival.stage == Stage::Reading { arrival.read_bytes.load(Ordering::Relaxed) } else { 0 };
            progress(message(model, arrival), read, arrival.len_bytes, arrival.since.elapsed())
        };
        self.0.borrow().iter().map(of).collect()
    }

    /// Why `model` cannot answer yet, if it is on its way.
    #[must_use]
    pub fn why_not_yet(&self, model: &ModelName) -> Option<String> {
        let all = self.0.borrow();
        all.get(model).map(|arrival| format!("model {model} is not there yet: {}", message(model, arrival)))
    }

    /// Waits until `model` is on the mesh; returns at once for a model that is not on its way.
    pub async fn wait(&self, model: &ModelName) {
        // `wait_for` fails when the sender is gone, and `self` is a sender.
        drop(self.0.subscribe().wait_for(|all| !all.contains_key(model)).await);
    }

    /// [`Self::wait`] for a request, which gets an error after `REQUEST_WAIT`.
    ///
    /// # Errors
    /// [`Arrivals::why_not_yet`].
    pub async fn wait_a_while(&self, model: &ModelName) -> Result<(), String> {
        if timeout(REQUEST_WAIT, self.wait(model)).await.is_ok() {
            return Ok(());
        }
        self.why_not_yet(model).map_or(Ok(()), Err)
    }
}

/// A model that is being read. See [`Arrivals::begin`].
pub(crate) struct Read(Arrivals, ModelName);

impl Drop for Read {
    fn drop(&mut self) {
        self.0.end(&self.1);
    }
}

fn message(model: &ModelName, arrival: &Arrival) -> String {
    match arrival.stage {
        Stage::Queued => format!("{model} is read next: {arrival}"),
        Stage::Reading => format!("reading {model}: {arrival}"),
        Stage::Founding => format!("putting {model} on the mesh: {arrival}"),
    }
}

/// Length of the files that are read for the weights: a file, or those of a folder.
fn weights_len(path: &Path) -> u64 {
    let len = |path: &Path| path.metadata().map_or(0, |found| found.len());
    if path.is_file() {
        return len(path);
    }
    let files = std::fs::read_dir(path).into_iter().flatten().flatten().map(|file| file.path());
    files.filter(|file| file.extension().is_some_and(|kind| kind == "safetensors")).map(|file| len(&file)).sum()
}

/// Fetches that take at least this long are worth a word where the model answers meanwhile.
const LONG: Duration = Duration::from_secs(3);

/// What this node fetches from others, and the models that it is to serve and has not in memory yet, in words.
pub(crate) fn loading(core: &NodeCore) -> Vec<Loading> {
    let (served, fetched) = (core.hosting().list(), core.blobs().fetched());
    let serves = core.has(Role::Server) && core.paused().is_none();
    let mut message = Vec::new();
    for model in core.models().list().into_iter().map(|known| known.model) {
        let Some(state) = core.groups().state(&model).map(|state| state.get()) else { continue };
        if core.hosting().why_unfit(&model).is_some() {
            continue;
        }
        let waits = serves && core.hosting().is_admitted(&model) && !served.iter().any(|hosted| hosted.model == model);
        let mut is_fetched = false;
        for f in fetched.iter().filter(|f| waits || f.elapsed >= LONG) {
            let Some(part) = part_of_model(&state, f.hash) else { continue };
            is_fetched |= part == Part::Weights;
            let text = format!("fetching {} of {model}: {}", part.name(), part_of(f.done_bytes, f.of_bytes, f.elapsed));
            message.push(progress(text, f.done_bytes, f.of_bytes, f.elapsed));
        }
        if let Some(weights) = state.weights.as_ref().filter(|_| waits && !is_fetched) {
            message.push(Loading {
                text: format!("loading {model} into memory: {}", show_bytes(weights.len_bytes)),
                left_ms: None,
            });
        }
    }
    message
}

/// The reasons why this node does not serve models that it is to serve.
pub(crate) fn obstacles(core: &NodeCore, quotes: Quotes) -> Vec<String> {
    let unserved = core.hosting().unserved().into_iter().map(|it| (it.model, it.reason));
    // The last lines of an engine or a trainer may quote an agent.
    let shown =
        |why: &str| if quotes == Quotes::Shown { why } else { why.lines().next().unwrap_or_default() }.to_owned();
    unserved.map(|(model, why)| format!("{model}: {}", shown(&why))).collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Weights,
    OptimizerState,
    File,
}

impl Part {
    fn name(self) -> &'static str {
        match self {
            Self::Weights => "the weights",
            Self::OptimizerState => "the optimizer's state",
            Self::File => "a file",
        }
    }
}

/// What the model has under this hash.
fn part_of_model(state: &ModelState, hash: Hash) -> Option<Part> {
    let is = |manifest: &Manifest| manifest.hash == hash;
    // Weights come whole, or by what leads to them from others.
    let patch = state.weights_delta.iter().flat_map(|delta| [&delta.patch, &delta.base]);
    if state.weights.iter().chain(patch).any(is) {
        return Some(Part::Weights);
    }
    if state.optimizer_state.iter().any(|(_, manifest)| is(manifest)) {
        return Some(Part::OptimizerState);
    }
    state.needed_manifests().any(is).then_some(Part::File)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_model_is_spoken_of_until_it_is_there() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("model-1.safetensors"), vec![0_u8; 3 << 10]).unwrap();
        std::fs::write(dir.path().join("README.md"), "not read").unwrap();
        let [smol, next, other] = ["smol", "next", "other"].map(|name| ModelName::new(name).unwrap());
        let path = dir.path().to_owned();
        let arrivals = Arrivals::new(&[(smol.clone(), path.clone()), (next.clone(), path)]);
        arrivals.enter(&smol, Stage::Reading);
        tokio::time::advance(Duration::from_secs(12)).await;
        assert_eq!(
            arrivals.loading().iter().map(|loading| &loading.text).collect::<Vec<_>>(),
            ["next is read next: 3.0 KiB", "reading smol: 3.0 KiB, for 12 s"]
        );
        assert_eq!(arrivals.wait_a_while(&other).await, Ok(()), "nobody brings it");

        let count = arrivals.count(&smol, 3 << 10);
        count.fetch_add(1 << 10, Ordering::Relaxed);
        let text = "reading smol: 1.0 KiB of 3.0 KiB, about 24 s left".into();
        assert_eq!(arrivals.loading()[1], Loading { text, left_ms: Some(24_000) });
        count.fetch_add(2 << 10, Ordering::Relaxed);

        let reported = arrivals.wait_a_while(&smol).await.unwrap_err();
        assert_eq!(reported, "model smol is not there yet: reading smol: 3.0 KiB, for 42 s");
        let later = arrivals.clone();
        let (waited, ()) = tokio::join!(arrivals.wait_a_while(&smol), async { later.end(&smol) });
        assert_eq!((waited, arrivals.why_not_yet(&smol)), (Ok(()), None));
        assert_eq!(arrivals.models(), [next]);
    }
}
