//! Which engines can train a job's model, and what its owner should know about them.

use crate::config::torch;
use crate::error::AdminError;
use crate::node::Node;
use starling_api::units::show_bytes;
use starling_checkpoint::{LlamaConfig, ModelShape};
use starling_protocol::ModelName;
use starling_protocol::job::{JobSpec, WeightDtype};
use starling_protocol::record::{NodeRecord, Role};

/// For smaller models, bf16 would save little.
const LARGE_PARAMETERS: u64 = 50_000_000;

pub(super) enum Architecture {
    /// Every engine knows it.
    Builtin(LlamaConfig),
    /// Only PyTorch and vLLM may know it.
    External(ModelShape),
}

impl Architecture {
    /// Refuses a model that no engine would take.
    pub(super) fn of(model: &ModelName, config: &[u8]) -> Result<Self, AdminError> {
        let external = |_| starling_external::check_config(config).map(Self::External);
        let refused = |e| AdminError::bad(format!("model.name: {model} can be neither served nor trained: {e}"));
        LlamaConfig::from_json(config).map(Self::Builtin).or_else(external).map_err(refused)
    }

    pub(super) fn parameters(&self) -> u64 {
        match self {
            Self::Builtin(config) => config.parameter_count(),
            Self::External(shape) => shape.parameters,
        }
    }

    /// Whether some layers have no softmax attention, and so lack the names of Llama's projections.
    pub(super) fn is_hybrid(&self) -> bool {
        matches!(self, Self::External(shape) if shape.is_hybrid)
    }

    /// What a new job in f32 would gain by bf16, if that is much.
    pub(super) fn advice_on_precision(&self, node: &Node, spec: &JobSpec) -> Option<String> {
        let is_new_in_f32 = spec.steps > 0 && spec.resumes.is_none() && spec.trainer.dtype == WeightDtype::F32;
        if !is_new_in_f32 || self.parameters() < LARGE_PARAMETERS {
            return None;
        }
        let of_disk = spec.trainer.lora.is_none().then(|| {
            format!("halve the {} of weights that each step writes to the disk", show_bytes(4 * self.parameters()))
        });
        let core = &node.core;
        let is_builtin = matches!(self, Self::Builtin(_)) && !core.hosting().capabilities().has_sampler_mismatch;
        let is_faster =
            is_builtin && core.has(Role::Server) && core.device().is_cpu() && starling_engine::is_bf16_faster();
        let gains: Vec<_> =
            of_disk.into_iter().chain(is_faster.then(|| "make the steps faster on this CPU".into())).collect();
        (!gains.is_empty()).then(|| format!("`trainer.dtype = \"bf16\"` would {}", gains.join(", and ")))
    }

    pub(super) fn warnings(&self, node: &Node, spec: &JobSpec) -> Vec<String> {
        let core = &node.core;
        let serves = |record: &NodeRecord| record.models.iter().any(|it| it.model == spec.model && it.is_external());
        let (own, has_external) = (core.hosting().capabilities(), core.membership().live_records().iter().any(serves));
        let mut warnings = Vec::new();
        if let Self::External(shape) = self {
            let kind = &shape.model_type;
            warnings.extend((!has_external && !own.takes_other_architectures).then(|| {
                let remedy = node.engine.without_torch.as_deref().unwrap_or(torch::ADVICE);
                format!(
                    "the built-in engine cannot train this {kind} model: the job waits for a server with PyTorch. To train \
                     it here, install that and restart the node: {remedy}"
                )
            }));
            warnings.extend(shape.has_experts.then(|| {
                "mixtures of experts are experimental: sampler and trainer may route a token differently, so watch the \
                 mismatch KL"
                    .to_owned()
            }));
        }
        if (has_external || own.has_sampler_mismatch || matches!(self, Self::External(_)))
            && !spec.supervised
            && spec.trainer.algorithm.ignores_sampler()
        {
            warnings.push(
                "the algorithm ignores the sampler's probabilities, which differ from the trainer's with vLLM: set \
                 `algorithm.correction`"
                    .to_owned(),
            );
        }
        warnings
    }
}
