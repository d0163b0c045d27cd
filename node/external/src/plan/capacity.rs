//! The largest models that a GPU holds.

use super::{Plan, PlanInput, USEFUL_TOKENS, usual_trainer};
use crate::{Gpu, Parallelism};
use starling_checkpoint::ModelShape;
use starling_protocol::job::{TrainerSpec, WeightDtype};
use std::fmt;

/// Sizes are counted in steps of so many parameters.
const STEP: u64 = 100_000_000;
const STEPS_MAX: u64 = 4000;

/// Parameters of the largest dense models, with proportions like Qwen3's, that one GPU handles with sequences of 4,096
/// tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    pub served: u64,
    /// Served, and trained with LoRA.
    pub lora: u64,
    /// Served, and fully fine-tuned.
    pub full: u64,
}

impl Capacity {
    #[must_use]
    pub fn of(gpu: &Gpu, host_free_bytes: u64, dtype: WeightDtype) -> Self {
        let largest = |trainer: Option<&TrainerSpec>| {
            let fits = |parameters: &u64| {
                let plan = Plan::without_remedies(PlanInput {
                    shape: &typical_shape(*parameters),
                    weights_len_bytes: 2 * parameters,
                    stored_dtype: None,
                    dtype,
                    trainer,
                    may_train: trainer.is_some(),
                    gpus: std::slice::from_ref(gpu),
                    parallelism: Parallelism::default(),
                    host_free_bytes,
                    others_bytes: 0,
                    cache_bytes: None,
                });
                plan.is_ok_and(|plan| {
                    plan.context_len >= USEFUL_TOKENS && (trainer.is_none() || plan.longest_sample >= USEFUL_TOKENS)
                })
            };
            (1..=STEPS_MAX).rev().map(|steps| steps * STEP).find(fits).unwrap_or(0)
        };
        // vLLM has no adapters in f32.
        let lora = if dtype == WeightDtype::F32 { 0 } else { largest(Some(&usual_trainer())) };
        Self { served: largest(None), lora, full: largest(Some(&TrainerSpec::default())) }
    }
}

/// A layer has about 13 times the square of the hidden size in parameters.
fn typical_shape(parameters: u64) -> ModelShape {
    let layers = match parameters / STEP {
        ..30 => 28,
        30..120 => 36,
        120..250 => 40,
        _ => 64,
    };
    let hidden_size = usize::try_from((parameters / 13 / layers as u64).isqrt()).unwrap_or(usize::MAX);
    ModelShape {
        model_type: String::new(),
        vocab_size: 151_936,
        context_len: 40_960,
        hidden_size,
        query_size: hidden_size,
        mlp_size: hidden_size * 7 / 2,
        linear_attention_layers: 0,
        state_size: 0,
        layers,
        attention_heads: 32,
        kv_heads: 8,
        linear_attention_heads: 0,
        parameters,
        // They count only for several ranks.
        embedding_parameters: 0,
        cached_values_per_token: 2 * 1024 * layers,
        is_wrapped: false,
        is_hybrid: false,
        has_experts: false,
        is_int4: false,
    }
}

impl fmt::Display for Capacity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [served, lora, full] = [self.served, self.lora, self.full].map(|parameters| match parameters / STEP {
            0 => "no model".into(),
            steps => format!("about {}.{}B parameters", steps / 10, steps % 10),
        });
        write!(f, "can serve {served}, train {lora} with LoRA, and fully fine-tune {full}")
    }
}
