//! Settings, and a trainer whose step hashes the previous weights with the seed.

use starling_fixtures::{job, task_set};
use starling_protocol::job::{EvaluateSpec, JobSpec, TaskSetSpec};
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::manifest::{DeltaManifest, Manifest};
use starling_protocol::run::Weights;
use starling_protocol::{ModelName, NodeId};

pub(super) const NODE: NodeId = NodeId([1; 32]);
pub(super) const NAMES: [&str; 2] = ["sums", "words"];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Method {
    #[default]
    Full,
    /// Full fine-tuning that needs the run's first weights.
    KlPenalty,
    Lora,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Settings {
    pub(super) name: &'static str,
    pub(super) seed: u64,
    pub(super) method: Method,
    pub(super) heldout: Manifest,
    pub(super) evaluate_every: u64,
    pub(super) keep_every: Option<u64>,
}

impl Default for Settings {
    fn default() -> Self {
        let (method, heldout) = (Method::Full, file("held-out tasks"));
        Self { name: NAMES[0], seed: 0, method, heldout, evaluate_every: 1, keep_every: None }
    }
}

impl Settings {
    pub(super) fn spec(&self, model: ModelName, steps: u64) -> JobSpec {
        let mut spec = JobSpec {
            name: self.name.into(),
            seed: self.seed,
            steps,
            tasks: vec![TaskSetSpec { heldout: Some(self.heldout.clone()), ..task_set("set", file("tasks")) }],
            evaluate: EvaluateSpec { at_start: true, every: self.evaluate_every, samples: 1, ..Default::default() },
            keep_every: self.keep_every,
            submitted_by: Some(NODE),
            ..job(model)
        };
        let lora = LoraSpec { rank: 2, alpha: 4.0, targets: LoraTarget::ALL.to_vec() };
        spec.trainer.lora = (self.method == Method::Lora).then_some(lora);
        spec.trainer.algorithm.kl.coefficient = if self.method == Method::KlPenalty { 0.1 } else { 0.0 };
        spec
    }
}

pub(super) fn file(content: &str) -> Manifest {
    Manifest::of(content.as_bytes())
}

pub(super) fn source() -> Manifest {
    file("source")
}

/// The weights with their adapters merged into them.
pub(super) fn merged(weights: &Weights) -> Manifest {
    if weights.adapters.is_some() { Manifest::of(&weights.weights.hash.0) } else { weights.weights.clone() }
}

/// `reference` is the reference policy, or the base of the adapters.
pub(super) fn trained(before: &Weights, seed: u64, reference: Option<&Manifest>, has_adapters: bool) -> Weights {
    let of_reference = reference.map_or([0; 32], |reference| reference.hash.0);
    let new = Manifest::of(
        &[&before.weights.hash.0[..], &seed.to_le_bytes(), &of_reference, &[has_adapters.into()]].concat(),
    );
    match reference.filter(|_| has_adapters) {
        Some(base) => {
            let adapters = DeltaManifest { base: base.clone(), patch: new };
            Weights { weights: adapters.adapted(), adapters: Some(adapters) }
        }
        None => new.into(),
    }
}

/// There are only four scores, so that ties are common.
pub(super) fn score(weights: &Weights, heldout: &Manifest) -> u8 {
    (weights.weights.hash.0[0] ^ heldout.hash.0[0]) % 4
}
