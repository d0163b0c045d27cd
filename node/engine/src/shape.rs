//! What the `config.json` of any causal language model says of its shape, whether or not the built-in engine knows it.

use serde_json::Value;

use crate::error::CheckpointError;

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
    /// Keys and values that a token leaves in the KV cache, in all layers that have one.
    pub cached_values_per_token: usize,
    /// Whether the language model is a part of a model that also takes images or sound.
    pub is_wrapped: bool,
    /// Whether it is a mixture of experts.
    pub has_experts: bool,
}

impl ModelShape {
    /// Reads a `config.json`.
    ///
    /// # Errors
    /// `Json`, or `Field` naming a key that is missing.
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
        let width =
            find(&["num_key_value_heads"]).unwrap_or(heads) * find(&["head_dim"]).unwrap_or(hidden_size / heads);
        let kinds = text["layer_types"].as_array().into_iter().flatten();
        let without_cache = kinds.filter(|kind| *kind == "linear_attention").count();
        Ok(Self {
            model_type: whole["model_type"].as_str().unwrap_or_default().to_owned(),
            vocab_size: need(&["vocab_size"])?,
            context_len: need(&["max_position_embeddings", "n_positions"])?,
            hidden_size,
            layers,
            cached_values_per_token: width.saturating_mul(2 * layers.saturating_sub(without_cache)),
            is_wrapped,
            has_experts: find(&["num_experts", "num_local_experts", "n_routed_experts"]).is_some_and(|n| n > 1),
        })
    }

    /// The parameters of a dense transformer of this shape, to within a factor of two.
    #[must_use]
    pub fn parameter_estimate(&self) -> u64 {
        let (hidden, layers) = (self.hidden_size as u64, self.layers as u64);
        hidden.saturating_mul((12 * hidden).saturating_mul(layers).saturating_add(self.vocab_size as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
}
