//! What the `config.json` of any causal language model says of its shape, whether or not the built-in engine knows it.

use serde_json::Value;

use crate::config::LlamaConfig;
use crate::error::CheckpointError;
use crate::int4;

/// The shape of a model's language model. Wrappers such as Qwen3.5's have it under `text_config`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelShape {
    /// `model_type` of the whole model.
    pub model_type: String,
    pub vocab_size: usize,
    /// Tokens of the longest sequence.
    pub context_len: usize,
    pub hidden_size: usize,
    pub layers: usize,
    pub attention_heads: usize,
    pub kv_heads: usize,
    /// The values of a token's queries in one layer.
    pub query_size: usize,
    /// The inner size of a layer's MLP, summed over the experts that a token passes.
    pub mlp_size: usize,
    pub linear_attention_layers: usize,
    /// The values of the recurrent state that one such layer keeps for a sequence.
    pub state_size: usize,
    /// The key heads of linear attention; 0 without it.
    pub linear_attention_heads: usize,
    /// Those of the language model, as far as the usual keys tell; norms and biases are left out.
    pub parameters: u64,
    /// Those of them that are in the embeddings and the output layer.
    pub embedding_parameters: u64,
    /// Keys and values that a token leaves in the KV cache, in all layers that have one.
    pub cached_values_per_token: usize,
    /// Whether the language model is a part of a model that also takes images or sound.
    pub is_wrapped: bool,
    /// Whether some layers have linear attention, a state-space model or a convolution in place of attention.
    pub is_hybrid: bool,
    /// Whether it is a mixture of experts.
    pub has_experts: bool,
    /// Whether the decoder's linear layers have 4-bit weights.
    pub is_int4: bool,
}

impl ModelShape {
    /// Reads a `config.json`.
    ///
    /// # Errors
    /// `Json`, or `Field` naming a key that is missing, or a quantization that no engine takes.
    pub fn from_json(json: &[u8]) -> Result<Self, CheckpointError> {
        let whole: Value =
            serde_json::from_slice(json).map_err(|source| CheckpointError::Json { file: "config.json", source })?;
        let is_wrapped = whole["text_config"].is_object();
        let text = if is_wrapped { &whole["text_config"] } else { &whole };
        // Older architectures, such as GPT-2, have other names for the same numbers.
        let find = |keys: &[&str]| {
            let numbers = keys.iter().flat_map(|key| [&text[key], &whole[key]]).filter_map(Value::as_u64);
            numbers.filter_map(|n| u32::try_from(n).ok()).find(|n| *n > 0).map(|n| n as usize)
        };
        let need = |keys: &[&'static str]| {
            let (expected, got) = ("a whole number above 0".into(), text[keys[0]].to_string());
            find(keys).ok_or(CheckpointError::Field { field: keys[0], expected, got })
        };
        let (hidden_size, layers) = (need(&["hidden_size", "n_embd"])?, need(&["num_hidden_layers", "n_layer"])?);
        let heads = find(&["num_attention_heads", "n_head"]).unwrap_or(1);
        let (kv_heads, head_dim) =
            (find(&["num_key_value_heads"]).unwrap_or(heads), find(&["head_dim"]).unwrap_or(hidden_size / heads));
        let kinds = text["layer_types"].as_array().into_iter().flatten();
        let is_attention =
            |kind: &Value| kind.as_str().is_some_and(|it| it.ends_with("attention") && it != "linear_attention");
        let has_state_space = ["mamba_d_state", "ssm_state_size"].iter().any(|key| text.get(key).is_some());
        let is_hybrid = has_state_space || !kinds.clone().all(is_attention);
        let without_cache = kinds.filter(|kind| *kind == "linear_attention").count();
        let vocab_size = need(&["vocab_size"])?;
        // transformers has a default for each architecture, and `LlamaConfig` knows those of its own.
        let default =
            |missing| LlamaConfig::from_json(json).map(|config| config.max_position_embeddings).or(Err(missing));
        let context_len = need(&["max_position_embeddings", "n_positions"]).or_else(default)?;
        // Products of four 32-bit numbers, which a peer chooses, are added up in floating point.
        let size = |keys: &[&str]| find(keys).unwrap_or(0) as f64;
        let (hidden, experts) = (hidden_size as f64, size(&["num_experts", "num_local_experts", "n_routed_experts"]));
        let dense = find(&["intermediate_size", "ffn_dim"]).map_or(8.0 * hidden / 3.0, |width| width as f64);
        let expert = find(&["moe_intermediate_size"]).map_or(dense, |width| width as f64);
        let shared = size(&["shared_expert_intermediate_size"]);
        let mlp = 3.0 * hidden * if experts > 1.0 { experts * expert + shared } else { dense };
        let attention = 2.0 * hidden * (heads + kv_heads) as f64 * head_dim as f64;
        let keys = size(&["linear_num_key_heads"]) * size(&["linear_key_head_dim"]);
        let linear = hidden * (2.0 * keys + 3.0 * size(&["linear_num_value_heads"]) * size(&["linear_value_head_dim"]));
        let (all, cached) = (layers as f64, layers.saturating_sub(without_cache));
        let is_tied = [text, &whole].iter().find_map(|config| config["tie_word_embeddings"].as_bool()) == Some(true);
        let of_layers = size(&["vocab_size_per_layer_input"]) * size(&["hidden_size_per_layer_input"]) * all;
        let embeddings = vocab_size as f64 * hidden * if is_tied { 1.0 } else { 2.0 } + of_layers;
        let parameters = embeddings + all * mlp + cached as f64 * attention + (all - cached as f64) * linear;
        let active = if experts > 1.0 { size(&["num_experts_per_tok"]) * expert + shared } else { dense };
        let state =
            size(&["linear_num_value_heads"]) * size(&["linear_key_head_dim"]) * size(&["linear_value_head_dim"]);
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
        let [mlp_size, state_size] = [active, state].map(|count| count as usize);
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
        let [parameters, embedding_parameters] = [parameters, embeddings].map(|count| count as u64);
        Ok(Self {
            model_type: whole["model_type"].as_str().unwrap_or_default().to_owned(),
            vocab_size,
            context_len,
            hidden_size,
            layers,
            attention_heads: heads,
            kv_heads,
            query_size: heads * head_dim,
            mlp_size,
            linear_attention_layers: layers - cached,
            state_size,
            linear_attention_heads: find(&["linear_num_key_heads"]).unwrap_or(0),
            parameters,
            embedding_parameters,
            cached_values_per_token: (kv_heads * head_dim).saturating_mul(2 * cached),
            is_wrapped,
            is_hybrid,
            has_experts: experts > 1.0,
            is_int4: int4::is_declared(&whole[int4::KEY])?,
        })
    }

    /// # Errors
    /// `Field` if the model cannot become a 4-bit base.
    pub fn check_quantizable(&self) -> Result<(), CheckpointError> {
        let (expected, got) = ("a dense model for 4 bits".into(), "a mixture of experts; use it unquantized".into());
        if self.has_experts { Err(CheckpointError::Field { field: "num_experts", expected, got }) } else { Ok(()) }
    }

    /// The bytes of the decoder's linear layers in 4 bits.
    #[must_use]
    pub fn int4_bytes(&self) -> u64 {
        self.parameters.saturating_sub(self.embedding_parameters) / int4::GROUP as u64 * int4::GROUP_BYTES as u64
    }

    /// The length that files of `len_bytes` with `bits` for each value would have after quantization.
    #[must_use]
    pub fn quantized_len_bytes(&self, len_bytes: u64, bits: usize) -> u64 {
        let layers = self.parameters.saturating_sub(self.embedding_parameters).saturating_mul(bits as u64 / 8);
        len_bytes.saturating_sub(layers).saturating_add(self.int4_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_layers_without_attention_make_a_model_hybrid() {
        for (key, value, is_hybrid) in [
            ("layer_types", json!(["sliding_attention", "full_attention"]), false),
            ("layer_types", json!(["linear_attention", "full_attention"]), true),
            ("layer_types", json!(["conv", "full_attention"]), true),
            ("mamba_d_state", json!(128), true),
        ] {
            let config = json!({ "vocab_size": 9, "n_embd": 8, "n_layer": 2, "n_positions": 9, key: value });
            assert_eq!(ModelShape::from_json(config.to_string().as_bytes()).unwrap().is_hybrid, is_hybrid, "{config}");
        }
    }

    #[test]
    fn a_wrapper_has_its_shape_under_text_config_and_linear_attention_has_no_cache() {
        let text = json!({
            "vocab_size": 512, "hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4,
            "num_key_value_heads": 2, "max_position_embeddings": 100,
            "layer_types": ["linear_attention", "full_attention"],
        });
        let read = |config: Value| ModelShape::from_json(config.to_string().as_bytes());
        let shape = read(json!({ "model_type": "qwen3_5", "text_config": text })).unwrap();
        assert_eq!((shape.vocab_size, shape.context_len, shape.cached_values_per_token), (512, 100, 2 * 2 * 16));
        assert!(shape.is_wrapped && !shape.has_experts && shape.model_type == "qwen3_5");
        let error = read(json!({ "hidden_size": "wide" })).unwrap_err().to_string();
        assert_eq!(error, "config field `hidden_size`: expected a whole number above 0, got \"wide\"");
    }

    /// The counts are those of the published checkpoints.
    #[test]
    fn the_parameters_of_dense_models_and_of_experts_follow_from_the_configuration() {
        let qwen3 = json!({
            "vocab_size": 151_936, "num_attention_heads": 32, "head_dim": 128, "max_position_embeddings": 40_960,
        });
        let dense = json!({
            "hidden_size": 2560, "intermediate_size": 9728, "num_hidden_layers": 36, "num_key_value_heads": 8,
            "tie_word_embeddings": true,
        });
        let experts = json!({
            "hidden_size": 2048, "intermediate_size": 6144, "num_hidden_layers": 48, "num_key_value_heads": 4,
            "num_experts": 128, "moe_intermediate_size": 768,
        });
        for (mut config, published) in [(dense, 4_022_468_096), (experts, 30_532_122_624)] {
            config.as_object_mut().unwrap().extend(qwen3.as_object().unwrap().clone());
            let counted = ModelShape::from_json(config.to_string().as_bytes()).unwrap().parameters;
            assert!(counted.abs_diff(published) < published / 1000, "{counted}");
        }
    }
}
