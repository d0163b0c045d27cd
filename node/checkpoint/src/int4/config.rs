//! `quantization_config` in a model's `config.json`.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::GROUP;
use crate::error::CheckpointError;
use crate::{ModelShape, declared_dtype};

pub const KEY: &str = "quantization_config";

/// Whether the value of [`KEY`] says that the weights have Starling's 4-bit format, or one that converts without a loss.
///
/// # Errors
/// `Field` naming any other quantization.
pub fn is_declared(section: &Value) -> Result<bool, CheckpointError> {
    let Some(got) = is_set(section).then(|| other_format(section)) else { return Ok(false) };
    let Some(got) = got else { return Ok(true) };
    Err(CheckpointError::Field {
        field: KEY,
        expected: "none, or compressed-tensors with symmetric 4-bit integers in groups of 32, 64 or 128".into(),
        got: format!("{got:.80}; use the model's unquantized checkpoint with `model.quantize = \"int4\"`"),
    })
}

fn is_set(value: &Value) -> bool {
    !value.is_null() && *value != false && value.as_object().is_none_or(|map| !map.is_empty())
}

fn other_format(section: &Value) -> Option<String> {
    let name = |value: &Value| value.as_str().unwrap_or("unknown").to_uppercase().escape_debug().to_string();
    if section["load_in_4bit"] == true {
        return Some(format!("{} of bitsandbytes", name(&section["bnb_4bit_quant_type"])));
    }
    if section["quant_method"].is_null() && section["bits"].is_u64() {
        return Some(format!("MLX's {}-bit format", section["bits"]));
    }
    if section["quant_method"] != "compressed-tensors" {
        return Some(format!("the method {}", name(&section["quant_method"])));
    }
    let of_group = |group: &Value| {
        let weights = &group["weights"];
        let other = match weights["group_size"].as_u64() {
            _ if weights["type"] == "float" => return Some(format!("FP{}", weights["num_bits"])),
            _ if weights["num_bits"] != 4 => return Some(format!("INT{}", weights["num_bits"])),
            _ if weights["symmetric"] == false => "zero points",
            _ if [json!(true), json!("group"), json!("dynamic")].contains(&weights["actorder"]) => "reordered columns",
            _ if is_set(&group["input_activations"]) || is_set(&group["output_activations"]) => "quantized activations",
            Some(32 | 64 | 128) => return None,
            _ => return Some(format!("the group size {}", weights["group_size"])),
        };
        Some(other.to_owned())
    };
    // A sparsity of the format `dense` is only a statistic.
    let changes_weights = |key: &&str| is_set(&section[key]) && section[key]["format"] != "dense";
    let extra = ["kv_cache_scheme", "sparsity_config", "transform_config"].into_iter().find(changes_weights);
    let mut groups = section["config_groups"].as_object().into_iter().flat_map(Map::values);
    let format = (section["format"] != "pack-quantized").then(|| format!("the format {}", section["format"]));
    groups.find_map(of_group).or(extra.map(|key| format!("a `{key}`"))).or(format)
}

/// The value of [`KEY`] for a model whose `unquantized` tensors have these names and shapes. The names may be a peer's,
/// and the libraries also read patterns there, so only plain ones are listed.
pub fn section<'a>(unquantized: impl IntoIterator<Item = (&'a str, &'a [usize])>) -> Value {
    let matrices = unquantized.into_iter().filter(|(_, shape)| shape.len() == 2);
    let modules = matrices.filter_map(|(name, _)| name.strip_suffix(".weight")).chain(["lm_head"]);
    let ignore: BTreeSet<_> =
        modules.filter(|it| it.chars().all(|c| c.is_ascii_alphanumeric() || "._".contains(c))).collect();
    let weights = json!({ "num_bits": 4, "type": "int", "symmetric": true, "strategy": "group", "group_size": GROUP });
    json!({
        "quant_method": "compressed-tensors", "format": "pack-quantized", "quantization_status": "compressed",
        "config_groups": { "group_0": { "targets": ["Linear"], "weights": weights } }, "ignore": ignore,
    })
}

/// `config` with `section` as its [`KEY`]. What is no JSON object stays as it is, for its next reader to refuse.
#[must_use]
pub fn declare(config: &[u8], section: Value) -> Vec<u8> {
    changed(config, |object| object.insert(KEY.into(), section))
}

/// The configuration and the length that a model with files of `len_bytes` will have in 4 bits, for a memory plan.
///
/// # Errors
/// If it is no dense language model.
pub fn estimate(config: &[u8], len_bytes: u64) -> Result<(Vec<u8>, u64), CheckpointError> {
    let (shape, bits) = (ModelShape::from_json(config)?, declared_dtype(config).map_or(16, |dtype| dtype.bitsize()));
    shape.check_quantizable()?;
    Ok((
        declare(config, section([])),
        if shape.is_int4 { len_bytes } else { shape.quantized_len_bytes(len_bytes, bits) },
    ))
}

/// `config` without [`KEY`].
#[must_use]
pub fn undeclare(config: &[u8]) -> Vec<u8> {
    changed(config, |object| object.shift_remove(KEY))
}

fn changed(config: &[u8], change: impl FnOnce(&mut Map<String, Value>) -> Option<Value>) -> Vec<u8> {
    let Ok(mut object) = serde_json::from_slice(config) else { return config.to_vec() };
    change(&mut object);
    format!("{:#}\n", Value::Object(object)).into_bytes()
}
