//! The weights and files that untrusted nodes may read: those of models whose job trusts or checks them.

use parking_lot::Mutex;
use starling_protocol::ModelName;
use starling_protocol::control::ModelState;
use starling_protocol::manifest::Manifest;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Versions that stay readable: a node with a slow link still fetches one when the next ones are committed. The
/// manifest of a single file takes 32 bytes for each MiB.
const VERSIONS: usize = 16;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Published(Mutex<BTreeMap<ModelName, PublishedModel>>);

#[derive(Debug)]
struct PublishedModel {
    state: Arc<ModelState>,
    /// The weights and deltas of the versions before it, oldest first.
    earlier: VecDeque<Vec<Manifest>>,
}

fn weights_of(state: &ModelState) -> impl Iterator<Item = &Manifest> {
    state.weights.iter().chain(state.weights_delta.iter().flat_map(|delta| [&delta.patch, &delta.base]))
}

impl Published {
    /// Notes the newest state of `model`; `None` once untrusted nodes may not work for it.
    pub(crate) fn set(&self, model: &ModelName, state: Option<Arc<ModelState>>) {
        let mut models = self.0.lock();
        let (before, Some(state)) = (models.remove(model), state) else { return };
        let mut earlier = VecDeque::new();
        if let Some(before) = before {
            earlier = before.earlier;
            if before.state.weights != state.weights {
                earlier.push_back(weights_of(&before.state).cloned().collect());
            }
            earlier.drain(..earlier.len().saturating_sub(VERSIONS));
        }
        models.insert(model.clone(), PublishedModel { state, earlier });
    }

    /// Whether `model` is published, or any.
    pub(crate) fn has(&self, model: Option<&ModelName>) -> bool {
        let models = self.0.lock();
        model.map_or(!models.is_empty(), |model| models.contains_key(model))
    }

    /// Whether a server or an agent needs a manifest that `is_meant` accepts, for a model that `may_work` accepts.
    /// Optimizer states and task sets are never among these.
    pub(crate) fn has_manifest(
        &self,
        is_meant: impl Fn(&Manifest) -> bool,
        may_work: impl Fn(&ModelName) -> bool,
    ) -> bool {
        let has = |PublishedModel { state, earlier }: &PublishedModel| {
            let agents = state.agents.manifests().filter(|_| state.strangers().are_trusted());
            let current = weights_of(state).chain(state.files.values()).chain(agents);
            current.chain(earlier.iter().flatten()).any(&is_meant)
        };
        let models: Vec<_> = self.0.lock().iter().filter(|(_, m)| has(m)).map(|(model, _)| model.clone()).collect();
        models.iter().any(may_work)
    }

    /// The newest state of each published model, and the manifests of its earlier versions.
    pub(crate) fn models(&self) -> Vec<(ModelName, Arc<ModelState>, Vec<Manifest>)> {
        let earlier = |m: &PublishedModel| m.earlier.iter().flatten().cloned().collect();
        self.0.lock().iter().map(|(model, m)| (model.clone(), m.state.clone(), earlier(m))).collect()
    }
}
