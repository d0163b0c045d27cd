//! Configurations of tiny models, for the tests of this crate and of engines.

use crate::config::{Architecture, Llama3Scaling, LlamaConfig};

/// A model small enough for finite differences.
pub fn tiny_config() -> LlamaConfig {
    LlamaConfig {
        architecture: Architecture::Llama,
        vocab_size: 64,
        hidden_size: 32,
        intermediate_size: 48,
        num_hidden_layers: 2,
        num_attention_heads: 4,
        num_key_value_heads: 2,
        head_dim: 8,
        rms_norm_eps: 1e-5,
        rope_theta: 10_000.0,
        rope_scaling: None,
        max_position_embeddings: 128,
        tie_word_embeddings: true,
        bos_token_id: Some(1),
        eos_token_ids: vec![2],
    }
}

/// [`tiny_config`] in every architecture, with and without tied embeddings; one with scaled rotary positions.
pub fn tiny_configs() -> Vec<LlamaConfig> {
    let mut out = Vec::new();
    for architecture in Architecture::ALL {
        for tie_word_embeddings in [true, false] {
            out.push(LlamaConfig { architecture, tie_word_embeddings, ..tiny_config() });
        }
    }
    let rope_scaling = Some(Llama3Scaling {
        factor: 8.0,
        low_freq_factor: 1.0,
        high_freq_factor: 4.0,
        original_max_position_embeddings: 32,
    });
    out.push(LlamaConfig { rope_scaling, ..tiny_config() });
    out
}
