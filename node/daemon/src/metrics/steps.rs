//! Committed steps of the models whose groups this node is in, added up as they are applied.

use crate::node::Node;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::histogram::Histogram;
use starling_core::runtime::blocking;
use starling_protocol::control::{StepCommitted, StepMetrics};
use starling_protocol::{ModelName, PolicyVersion};
use starling_storage::{StoreError, steps};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often new versions are looked for.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// A model's steps since this node knows them.
#[derive(Clone, Debug)]
pub(super) struct Totals {
    /// The newest step, perhaps of an earlier run of this node.
    pub(super) newest: Option<StepCommitted>,
    /// Figures of the newest step that trained. Other steps measure nothing, and their zeros would look like a collapse.
    pub(super) trained: Option<StepMetrics>,
    pub(super) steps: u64,
    pub(super) trained_tokens: u64,
    pub(super) saved_tokens: u64,
    pub(super) groups_uninformative: u64,
    pub(super) rollouts: u64,
    /// Seconds of each step's parts.
    pub(super) phases: [(&'static str, Histogram); 3],
}

impl Default for Totals {
    fn default() -> Self {
        let seconds = || Histogram::new([0.5, 2.0, 5.0, 15.0, 60.0, 180.0, 600.0, 1800.0, 7200.0]);
        Self {
            newest: None,
            trained: None,
            steps: 0,
            trained_tokens: 0,
            saved_tokens: 0,
            groups_uninformative: 0,
            rollouts: 0,
            phases: ["collect", "train", "replicate"].map(|phase| (phase, seconds())),
        }
    }
}

impl Totals {
    fn add(&mut self, step: StepCommitted) {
        if step.is_restart() {
            return self.show(step);
        }
        let m = &step.metrics;
        self.steps += 1;
        self.trained_tokens += m.trained_tokens;
        self.saved_tokens += m.tokens_saved;
        self.groups_uninformative += m.groups_uninformative;
        self.rollouts += step.consumed.len() as u64;
        for ((_, histogram), ms) in self.phases.iter().zip([m.collect_ms, m.train_ms, m.replicate_ms]) {
            histogram.observe(Duration::from_millis(ms).as_secs_f64());
        }
        self.show(step);
    }

    fn show(&mut self, step: StepCommitted) {
        if step.metrics.trained_tokens > 0 || step.is_restart() {
            self.trained = (!step.is_restart()).then(|| step.metrics.clone());
        }
        self.newest = Some(step);
    }
}

/// The totals of all models.
#[derive(Debug, Default)]
pub(crate) struct Steps(Mutex<BTreeMap<ModelName, Totals>>);

impl Steps {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<ModelName, Totals>> {
        self.0.lock()
    }

    pub(super) fn of(&self, model: &ModelName) -> Totals {
        self.lock().get(model).cloned().unwrap_or_default()
    }

    /// The version after the last one that was read.
    fn next(&self, model: &ModelName) -> PolicyVersion {
        let newest = self.lock().get(model).and_then(|totals| Some(totals.newest.as_ref()?.version));
        newest.map_or(PolicyVersion(0), |version| PolicyVersion(version.0 + 1))
    }
}

/// Adds steps up until `shutdown`. Reads only what is new.
pub(crate) async fn follow(node: Node, shutdown: CancellationToken) {
    // Counters begin with the process: of steps that the store has already, the newest is only shown.
    let mut is_first_look = true;
    loop {
        for model in node.core.groups().models() {
            if !is_first_look && node.core.groups().is_quiet(&model) {
                continue;
            }
            let Some(version) = node.core.groups().state(&model).map(|state| state.borrow().version) else { continue };
            if node.metrics.steps.next(&model) <= version {
                let (node, name) = (node.clone(), model.clone());
                match blocking(move || read(&node, &name, is_first_look)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => tracing::debug!(%model, %error, "committed steps cannot be read for the metrics"),
                    Err(_stopped) => return,
                }
            }
        }
        is_first_look = false;
        if shutdown.run_until_cancelled(tokio::time::sleep(LOOK_EVERY)).await.is_none() {
            return;
        }
    }
}

fn read(node: &Node, model: &ModelName, newest_only: bool) -> Result<(), StoreError> {
    let (store, all) = (&**node.core.store(), &node.metrics.steps);
    if newest_only {
        if let Some(step) = steps::newest(store, model)? {
            all.lock().entry(model.clone()).or_default().show(step);
        }
        return Ok(());
    }
    while let Some(step) = steps::first_from(store, model, all.next(model))? {
        all.lock().entry(model.clone()).or_default().add(step);
    }
    Ok(())
}
