//! LoRA adapters as PEFT saves them, read into the form in which steps publish theirs.

use std::collections::HashMap;
use std::path::Path;

use safetensors::SafeTensors;
use serde_json::{Value, json};
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};

use super::published::{ADAPTERS, Published, refused};
use crate::error::CheckpointError;
use crate::folder;

/// Keys with which an adapter is more than `W + scale · B · A` with one scale, unless they are unset.
const UNSUPPORTED: [&str; 12] = [
    "use_dora",
    "use_qalora",
    "rank_pattern",
    "alpha_pattern",
    "modules_to_save",
    "lora_bias",
    "fan_in_fan_out",
    "layer_replication",
    "trainable_token_indices",
    "target_parameters",
    "alora_invocation_tokens",
    "arrow_config",
];
const MERGE_FIRST: &str = "merge such an adapter with PEFT's `merge_and_unload()` first";

/// The adapters in the directory `dir`, for [`crate::convert::merge_files`]; the merged weights get the type `merged`.
///
/// # Errors
/// `Adapters` with the key or the tensor that is not plain LoRA; `Io` for a file that cannot be read.
pub fn read_peft(dir: &Path, merged: WeightDtype) -> Result<Vec<u8>, CheckpointError> {
    let config = serde_json::from_slice(&folder::read_json(&dir.join("adapter_config.json"))?);
    let lora = spec_of(&config.map_err(|e| refused("adapter_config.json", "JSON", e.to_string()))?)?;
    let weights = folder::read(&dir.join("adapter_model.safetensors"))?;
    let metadata = HashMap::from([(ADAPTERS.to_owned(), json!({ "lora": lora, "merged": merged }).to_string())]);
    let published = safetensors::serialize(SafeTensors::deserialize(&weights)?.tensors(), Some(metadata))?;
    Published::read(&published)?;
    Ok(published)
}

fn spec_of(config: &Value) -> Result<LoraSpec, CheckpointError> {
    let wrong = |key: &str, expected: &str| refused(key, expected, config[key].to_string());
    if config["peft_type"] != "LORA" {
        return Err(wrong("peft_type", &format!("\"LORA\" ({MERGE_FIRST})")));
    }
    let is_unset = |value: &Value| [Value::Null, json!(false), json!([]), json!({}), json!("none")].contains(value);
    if let Some(key) = UNSUPPORTED.into_iter().chain(["bias"]).find(|key| !is_unset(&config[*key])) {
        return Err(wrong(key, &format!("none ({MERGE_FIRST})")));
    }
    // PiSSA, OLoRA, CorDA and LoftQ take their first adapters out of the base weights.
    if config["init_lora_weights"].as_str().is_some_and(|how| !["gaussian", "eva", "orthogonal"].contains(&how)) {
        return Err(wrong(
            "init_lora_weights",
            &format!("one that leaves the base weights as they are ({MERGE_FIRST})"),
        ));
    }
    let rank = config["r"].as_u64().and_then(|rank| u32::try_from(rank).ok()).filter(|rank| (1..=512).contains(rank));
    let rank = rank.ok_or_else(|| wrong("r", "1 to 512"))?;
    let alpha = config["lora_alpha"].as_f64().filter(|alpha| *alpha > 0.0);
    let alpha = alpha.ok_or_else(|| wrong("lora_alpha", "a number above 0"))?;
    // Rank-stabilized LoRA divides by the root of the rank.
    let alpha = if config["use_rslora"] == true { alpha * f64::from(rank).sqrt() } else { alpha };
    Ok(LoraSpec { rank, alpha, targets: vec![LoraTarget::AllLinear] })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_and_rank_stabilized_lora_is_taken() {
        let with = |key: &str, value: Value| {
            let mut config =
                json!({ "peft_type": "LORA", "r": 16, "lora_alpha": 8, "bias": "none", "rank_pattern": {} });
            config[key] = value;
            spec_of(&config).map(|spec| spec.scale()).map_err(|e| e.to_string())
        };
        assert_eq!(with("init_lora_weights", json!(true)), Ok(0.5));
        assert_eq!(with("use_rslora", json!(true)), Ok(2.0));
        for (key, value) in [
            ("peft_type", json!("IA3")),
            ("use_dora", json!(true)),
            ("bias", json!("all")),
            ("alpha_pattern", json!({ "q_proj": 4 })),
            ("modules_to_save", json!(["lm_head"])),
            ("init_lora_weights", json!("pissa")),
            ("r", json!(0)),
        ] {
            let error = with(key, value.clone()).unwrap_err();
            assert!(error.contains(&format!("`{key}`")) && error.ends_with(&format!("got {value}")), "{error}");
        }
    }
}
