//! The files of a vision-language model's processor, which turns images into tensors and placeholders into tokens.

use crate::CheckpointError;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

const COMBINED: &str = "processor_config.json";
const OF_IMAGES: &str = "preprocessor_config.json";
pub const FILES: [&str; 3] = [COMBINED, OF_IMAGES, "video_preprocessor_config.json"];
/// The families whose images the trainer computes as vLLM does. Qwen3-VL, for one, adds further features in later layers.
const MODEL_TYPES: [&str; 4] = ["idefics3", "qwen3_5", "qwen3_5_moe", "gemma4"];

/// The id of an image's placeholder, if a model with this `config.json` and these files takes images.
pub fn image_token<'a>(config: &[u8], mut files: impl Iterator<Item = &'a String>) -> Option<u32> {
    files.find(|name| [COMBINED, OF_IMAGES].contains(&name.as_str()))?;
    let config: Value = serde_json::from_slice(config).ok()?;
    let has_tower =
        config["vision_config"].is_object() && MODEL_TYPES.iter().any(|known| config["model_type"] == *known);
    config["image_token_id"].as_u64().filter(|_| has_tower)?.try_into().ok()
}

/// Replaces settings of the image processor among a model's `files`. Returns whether any was different.
///
/// # Errors
/// `Field` for a setting that the files do not have with this type; `Json`.
pub fn configure(
    files: &mut BTreeMap<String, Vec<u8>>,
    settings: &Map<String, Value>,
) -> Result<bool, CheckpointError> {
    let (mut is_changed, mut known) = (false, Map::new());
    for (file, pointer) in [(OF_IMAGES, ""), (COMBINED, "/image_processor")] {
        let Some(bytes) = files.get_mut(file).filter(|_| !settings.is_empty()) else { continue };
        let mut whole: Value =
            serde_json::from_slice(bytes).map_err(|source| CheckpointError::Json { file, source })?;
        let Some(own) = whole.pointer_mut(pointer).and_then(Value::as_object_mut) else { continue };
        known.clone_from(own);
        for (key, value) in settings {
            match (own.get_mut(key), value) {
                (Some(Value::Object(table)), Value::Object(entries)) => table.extend(entries.clone()),
                _ => drop(own.insert(key.clone(), value.clone())),
            }
        }
        is_changed |= *own != known;
        *bytes = format!("{whole:#}\n").into_bytes();
    }
    let Some((key, value)) = settings.iter().find(|(key, value)| !replaces(known.get(*key), value)) else {
        return Ok(is_changed);
    };
    let expected = match known.get(key) {
        Some(own) => format!("a value like {own}"),
        None if known.is_empty() => "a model with an image processor".into(),
        None => format!("one of {}", known.keys().cloned().collect::<Vec<_>>().join(", ")),
    };
    Err(CheckpointError::Field { field: "image_processor", expected, got: format!("{key} = {value}") })
}

fn replaces(old: Option<&Value>, new: &Value) -> bool {
    match (old, new) {
        (Some(Value::Object(old)), Value::Object(new)) => new.iter().all(|(key, value)| replaces(old.get(key), value)),
        _ => old.is_some_and(|old| old.is_null() || std::mem::discriminant(old) == std::mem::discriminant(new)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn settings_replace_those_of_either_file_and_unknown_ones_are_refused() {
        let own = |longest| json!({ "size": { "longest_edge": longest, "shortest_edge": 4 } });
        for (name, wrap) in
            [(OF_IMAGES, (|it| it) as fn(Value) -> Value), (COMBINED, |it| json!({ "image_processor": it }))]
        {
            let mut files = BTreeMap::from([(name.to_owned(), wrap(own(9)).to_string().into_bytes())]);
            let smaller = json!({ "size": { "longest_edge": 5 } });
            assert_eq!([(); 2].map(|()| configure(&mut files, smaller.as_object().unwrap()).unwrap()), [true, false]);
            assert_eq!(serde_json::from_slice::<Value>(&files[name]).unwrap(), wrap(own(5)));
            for wrong in [json!({ "sise": 1 }), json!({ "size": 5 }), json!({ "size": { "edge": 5 } })] {
                assert!(configure(&mut files.clone(), wrong.as_object().unwrap()).is_err(), "{wrong}");
            }
        }
    }
}
