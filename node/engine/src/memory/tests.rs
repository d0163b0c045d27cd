use candle_core::Device;
use starling_compute::memory::Remedy;
use starling_protocol::lora::{LoraSpec, LoraTarget};

use super::*;
use crate::kernels::Arithmetic;

const GIB: u64 = 1 << 30;

fn qwen3_4b() -> LlamaConfig {
    let config = br#"{"model_type": "qwen3", "vocab_size": 151936, "hidden_size": 2560, "intermediate_size": 9728,
        "num_hidden_layers": 36, "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128,
        "max_position_embeddings": 40960, "rms_norm_eps": 1e-6, "rope_theta": 1e6, "tie_word_embeddings": true}"#;
    LlamaConfig::from_json(config).unwrap()
}

#[test]
fn four_billion_parameters_train_adapters_on_2048_tokens_in_12_gib() {
    let (model, device, free_bytes) = (qwen3_4b(), Device::Cpu.into(), 12 * GIB - (100 << 20));
    let plan = MemoryPlan { model: &model, stored_bytes: 2, device: &device, inference: &InferenceOptions::default() };
    let inference = InferenceOptions { cache_bytes: plan.default_cache_bytes(free_bytes), ..plan.inference.clone() };
    let plan = MemoryPlan { inference: &inference, ..plan };
    let lora = LoraSpec { rank: 16, alpha: 32.0, targets: LoraTarget::ALL.into() };
    let lora = TrainerConfig { lora: Some(lora), ..TrainerConfig::default() };
    assert_eq!((plan.check_serving(free_bytes), plan.check_training(&lora, free_bytes)), (Ok(()), Ok(())));
    assert!(plan.longest_sample(&lora, free_bytes) >= 2048, "{}", plan.longest_sample(&lora, free_bytes));
    let full = plan.check_training(&TrainerConfig::default(), free_bytes).unwrap_err();
    assert_eq!(full.remedies, [Remedy::Lora]);
}

#[test]
fn a_model_that_cannot_be_served_gets_both_numbers_and_what_would_help() {
    let (model, device) = (qwen3_4b(), Device::Cpu.into());
    let plan = MemoryPlan { model: &model, stored_bytes: 2, device: &device, inference: &InferenceOptions::default() };
    assert_eq!(plan.check_serving(6 * GIB).unwrap_err().help(), "it fits with --weight-format q8_0");
    // Some CPUs then hold keys and values in bf16.
    let quantized = if Arithmetic::of(WeightDtype::Bf16) == Arithmetic::F32 { "4.4" } else { "4.3" };
    assert_eq!(
        plan.check_serving(4 * GIB).unwrap_err().to_string(),
        format!(
            "takes 7.7 GiB of main memory (weights 7.5 GiB, KV cache 144.0 MiB, inference buffers 88.1 MiB), and 4.0 \
             GiB are free; it would take {quantized} GiB with --weight-format q8_0"
        )
    );
}

#[test]
fn the_kv_cache_is_not_as_large_as_a_long_context_unless_one_sequence_is() {
    let (model, device) = (qwen3_4b(), Device::Cpu.into());
    let inference = InferenceOptions { cache_bytes: GIB, ..InferenceOptions::default() };
    let plan = MemoryPlan { model: &model, stored_bytes: 2, device: &device, inference: &inference };
    let long = Load { sequences: 1, tokens: 32_768 };
    assert_eq!([Load::FULL, long].map(|load| plan.serving(load).kv_cache), [GIB, 9 * GIB]);
}
