//! The families that llama.cpp gets, with its names for their tensors and its order of their rows.

use serde_json::Value;

use super::file::Source;
use crate::config::{Architecture, LlamaConfig};
use crate::error::CheckpointError;
use crate::gguf::stored_name;
use crate::int4::{GROUP, is_beside_decoder};
use crate::shape::ModelShape;
use crate::tensor_files::{EMBEDDINGS, OUTPUT, StoredTensor, TensorFiles};

/// The names that differ from Llama's, after `model.` or `model.layers.N.` and before `.weight`.
const NAMES: [(&str, &str); 19] = [
    ("post_attention_layernorm", "post_attention_norm.weight"),
    ("linear_attn.in_proj_qkv", "attn_qkv.weight"),
    ("linear_attn.in_proj_z", "attn_gate.weight"),
    ("linear_attn.in_proj_a", "ssm_alpha.weight"),
    ("linear_attn.in_proj_b", "ssm_beta.weight"),
    ("linear_attn.conv1d", "ssm_conv1d.weight"),
    ("linear_attn.dt_bias", "ssm_dt.bias"),
    ("linear_attn.A_log", "ssm_a"),
    ("linear_attn.norm", "ssm_norm.weight"),
    ("linear_attn.out_proj", "ssm_out.weight"),
    ("pre_feedforward_layernorm", "ffn_norm.weight"),
    ("post_feedforward_layernorm", "post_ffw_norm.weight"),
    ("layer_scalar", "layer_output_scale.weight"),
    ("per_layer_input_gate", "inp_gate.weight"),
    ("per_layer_projection", "proj.weight"),
    ("post_per_layer_input_norm", "post_norm.weight"),
    ("embed_tokens_per_layer", "per_layer_token_embd.weight"),
    ("per_layer_model_projection", "per_layer_model_proj.weight"),
    ("per_layer_projection_norm", "per_layer_proj_norm.weight"),
];

#[derive(Clone, Debug)]
pub(super) enum Kind {
    /// Also Qwen2 and Qwen3.
    Llama(LlamaConfig),
    Qwen35,
    Gemma4,
}

/// A model's configuration, if its family can be written as GGUF.
#[derive(Clone, Debug)]
pub struct GgufFamily {
    pub shape: ModelShape,
    pub(super) kind: Kind,
    /// That of the language model.
    pub(super) config: Value,
}

impl GgufFamily {
    /// # Errors
    /// `Field` naming another family, or a feature that would be lost.
    pub fn of(config_json: &[u8]) -> Result<Self, CheckpointError> {
        let shape = ModelShape::from_json(config_json)?;
        let kind = match (shape.model_type.as_str(), shape.has_experts) {
            ("llama" | "qwen2" | "qwen3", false) => Kind::Llama(LlamaConfig::from_json(config_json)?),
            ("qwen3_5" | "qwen3_5_text", false) => Kind::Qwen35,
            ("gemma4" | "gemma4_text", false) => Kind::Gemma4,
            (other, _) => {
                let expected = "a dense Llama, Qwen2, Qwen3, Qwen3.5 or Gemma 4 for llama.cpp and GGUF".into();
                let got = format!("{:.80}, which vLLM serves and safetensors export", other.escape_debug().to_string());
                return Err(CheckpointError::Field { field: "model_type", expected, got });
            }
        };
        let mut whole: Value = serde_json::from_slice(config_json).unwrap_or_default();
        let family = Self { kind, config: if shape.is_wrapped { whole["text_config"].take() } else { whole }, shape };
        super::hyperparameters::check(&family).map(|()| family)
    }

    pub(super) fn name(&self) -> &'static str {
        match &self.kind {
            Kind::Llama(config) => config.architecture.name(),
            Kind::Qwen35 => "qwen35",
            Kind::Gemma4 => "gemma4",
        }
    }

    pub(super) fn size(&self, field: &'static str) -> Result<usize, CheckpointError> {
        let size =
            self.config[field].as_u64().and_then(|n| usize::try_from(n).ok()).filter(|n| (1..=1 << 20).contains(n));
        size.ok_or_else(|| self.refused(field, "a whole number from 1 to 2^20"))
    }

    pub(super) fn refused(&self, field: &'static str, expected: &str) -> CheckpointError {
        let (expected, got) = (format!("{expected} for llama.cpp"), format!("{:.200}", self.config[field].to_string()));
        CheckpointError::Field { field, expected, got }
    }

    /// The language model's tensors under llama.cpp's names.
    pub(super) fn tensors(&self, files: &TensorFiles) -> Result<Vec<(String, Source)>, CheckpointError> {
        let source = |stored: StoredTensor| Source { stored, rows: None, columns: None, map: None };
        if let Kind::Llama(config) = &self.kind {
            let config = config.clone().for_tensors(files)?;
            let convert = |((name, shape), stored): ((String, Vec<usize>), _)| {
                // Rotary positions pair neighbours there, and the halves of a head here.
                let (is_rotated, head) = (name.contains(".q_proj.") || name.contains(".k_proj."), config.head_dim);
                let rows = (0..shape[0]).map(|row| row / head * head + row % head / 2 + row % 2 * (head / 2));
                let rows = (is_rotated && config.architecture == Architecture::Llama).then(|| rows.collect());
                (stored_name(&name), Source { rows, ..source(stored) })
            };
            return Ok(config.tensor_shapes().into_iter().zip(files.model_tensors(&config)?).map(convert).collect());
        }
        let is_copy = files.get(EMBEDDINGS).is_some() && !files.has_own_output()?;
        let own = files.iter().filter(|tensor| !(is_beside_decoder(&tensor.name) || is_copy && tensor.name == OUTPUT));
        let convert = |stored: &StoredTensor| {
            let name = renamed(&stored.name.replace("model.language_model.", "model.")).filter(|_| stored.count() > 0);
            let name = name.ok_or_else(|| CheckpointError::UnexpectedTensor { name: stored.name.clone() })?;
            let source = source(stored.clone());
            Ok((name, if matches!(self.kind, Kind::Qwen35) { self.of_qwen35(source)? } else { source }))
        };
        own.map(convert).collect()
    }

    fn of_qwen35(&self, mut source: Source) -> Result<Source, CheckpointError> {
        let StoredTensor { name, shape, .. } = &source.stored;
        let Some((_, part)) = name.trim_end_matches(".weight").split_once(".linear_attn.") else {
            // These norms multiply by one plus their weight.
            source.map = name.ends_with("norm.weight").then_some(|weight| weight + 1.0);
            return Ok(source);
        };
        let (keys, values) = (self.size("linear_num_key_heads")?, self.size("linear_num_value_heads")?);
        let head = self.size("linear_value_head_dim")?;
        if !values.is_multiple_of(keys) || !head.is_multiple_of(GROUP) {
            return Err(
                self.refused("linear_value_head_dim", "a multiple of 32, and as many value heads for each key head,")
            );
        }
        // The value heads of a key head are neighbours here, and `keys` apart there.
        let order = |axis: usize, start: usize, width: usize| {
            let len = start + values * width;
            if shape.get(axis) != Some(&len) {
                return Err(CheckpointError::Shape { name: name.clone(), expected: vec![len], got: shape.clone() });
            }
            let firsts = (0..values).map(|at| start + (at % keys * (values / keys) + at / keys) * width);
            Ok(Some((0..start).chain(firsts.flat_map(|first| first..first + width)).collect()))
        };
        match part {
            "in_proj_qkv" | "conv1d" => source.rows = order(0, 2 * keys * head, head)?,
            "in_proj_z" => source.rows = order(0, 0, head)?,
            "in_proj_a" | "in_proj_b" | "dt_bias" => source.rows = order(0, 0, 1)?,
            "A_log" => {
                source.rows = order(0, 0, 1)?;
                source.map = Some(|logarithm| -logarithm.exp());
            }
            "out_proj" if shape.len() == 2 => source.columns = order(1, 0, head)?,
            _ => {}
        }
        Ok(source)
    }
}

/// A peer chooses the names, so only known ones reach llama.cpp.
fn renamed(name: &str) -> Option<String> {
    let (prefix, rest) = match name.strip_prefix("model.layers.").and_then(|rest| rest.split_once('.')) {
        Some((layer, rest)) => (format!("blk.{}.", layer.parse::<u8>().ok()?), rest),
        None => (String::new(), name.trim_start_matches("model.")),
    };
    let own = NAMES.iter().find(|(known, _)| *known == rest.trim_end_matches(".weight"));
    own.map(|(_, new)| prefix + new).or_else(|| Some(stored_name(name)).filter(|new| new != name && new.len() < 48))
}
