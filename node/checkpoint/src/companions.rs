//! The small files that travel with a model: tokenizer, chat templates, processor, licence.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Map, Value, json};

use crate::error::CheckpointError;
use crate::{folder, processor};

/// Text files that are read, besides `config.json`.
const READ: [&str; 5] = ["tokenizer.json", "generation_config.json", ABOUT, SPECIAL, TEMPLATE];
/// Files that are copied unread.
const OTHERS: [&str; 9] = [
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "chat_template.json",
    "LICENSE",
    "LICENSE.md",
    "LICENSE.txt",
    "NOTICE",
    "README.md",
];
/// Largest companion file that is read; real tokenizers stay below 20 MB.
const COMPANION_MAX_BYTES: u64 = 64 << 20;
/// Folder in which `transformers` saves further chat templates of a model, besides the usual one.
const MORE_TEMPLATES: &str = "additional_chat_templates";
const TEMPLATE: &str = "chat_template.jinja";
const ABOUT: &str = "tokenizer_config.json";
const SPECIAL: &str = "special_tokens_map.json";

/// The files by name. `tokenizer_config.json` gets what `transformers` keeps in files beside it and reads as if it
/// stood there: special tokens of older versions, and named chat templates of newer ones.
///
/// # Errors
/// `Io` and `Text` with the path; `Json` for a file that does not parse.
pub(crate) fn read(dir: &Path) -> Result<BTreeMap<String, Vec<u8>>, CheckpointError> {
    let mut files = BTreeMap::new();
    for name in READ.into_iter().chain(processor::FILES).filter(|name| is_small_file(&dir.join(name))) {
        files.insert(name.to_owned(), folder::read_text(&dir.join(name))?.into_bytes());
    }
    for name in OTHERS.into_iter().filter(|name| is_small_file(&dir.join(name))) {
        files.insert(name.to_owned(), folder::read(&dir.join(name))?);
    }
    let object = |file: &'static str| -> Result<Map<String, Value>, CheckpointError> {
        let object = files.get(file).map_or(Ok(Map::new()), |bytes| serde_json::from_slice(bytes));
        object.map_err(|source| CheckpointError::Json { file, source })
    };
    let mut about = object(ABOUT)?;
    // Versions that write this key have the special tokens in this file, and do not read the other one.
    let special = if about.contains_key("added_tokens_decoder") { Map::new() } else { object(SPECIAL)? };
    let mut templates = named_templates(dir)?;
    if special.is_empty() && templates.is_empty() {
        return Ok(files);
    }
    about.extend(special);
    if !templates.is_empty() {
        let usual = match files.remove(TEMPLATE) {
            Some(text) => Value::from(String::from_utf8_lossy(&text)),
            None => about.remove("chat_template").unwrap_or_default(),
        };
        if usual.is_string() {
            templates.push(json!({ "name": "default", "template": usual }));
        }
        about.insert("chat_template".into(), templates.into());
    }
    files.insert(ABOUT.to_owned(), format!("{:#}\n", Value::Object(about)).into_bytes());
    Ok(files)
}

/// Replaces the tokenizer, the chat template and the generation settings among a base model's `files` with those that
/// the adapter in `dir` was saved with.
///
/// # Errors
/// `Io` and `Text` with the path; `Json` for a file that does not parse.
pub fn apply_adapter(files: &mut BTreeMap<String, Vec<u8>>, dir: &Path) -> Result<(), CheckpointError> {
    let mut own = read(dir)?;
    // The card and the licence stay those of the base.
    own.retain(|name, _| !name.starts_with(char::is_uppercase));
    let about = |files: &BTreeMap<String, Vec<u8>>| -> Map<String, Value> {
        files.get(ABOUT).and_then(|bytes| serde_json::from_slice(bytes).ok()).unwrap_or_default()
    };
    let (mut merged, mut own_about) = (about(files), about(&own));
    own_about.retain(|key, value| key != "chat_template" || !value.is_null());
    if own.contains_key(TEMPLATE) || own_about.contains_key("chat_template") {
        files.retain(|name, _| !name.starts_with("chat_template"));
        merged.shift_remove("chat_template");
    }
    merged.extend(own_about);
    files.extend(own);
    files.insert(ABOUT.to_owned(), format!("{:#}\n", Value::Object(merged)).into_bytes());
    Ok(())
}

/// The templates of that folder, in the form of `tokenizer_config.json`.
fn named_templates(dir: &Path) -> Result<Vec<Value>, CheckpointError> {
    let entries = std::fs::read_dir(dir.join(MORE_TEMPLATES)).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).filter(|path| is_small_file(path)).collect();
    paths.sort_unstable();
    let mut templates = Vec::new();
    for path in paths.into_iter().filter(|path| path.extension().is_some_and(|kind| kind == "jinja")) {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        templates.push(json!({ "name": name, "template": folder::read_text(&path)? }));
    }
    Ok(templates)
}

fn is_small_file(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|m| m.is_file() && m.len() <= COMPANION_MAX_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_fixtures::scratch_dir;

    #[test]
    fn templates_with_a_folder_of_their_own_are_found_with_the_usual_one() {
        let dir = scratch_dir("templates");
        std::fs::write(dir.join(TEMPLATE), "usual").unwrap();
        std::fs::write(dir.join(ABOUT), r#"{"eos_token": "</s>"}"#).unwrap();
        let plain = read(&dir).unwrap();
        assert_eq!(plain[TEMPLATE], b"usual");
        assert_eq!(plain[ABOUT], br#"{"eos_token": "</s>"}"#);
        std::fs::create_dir(dir.join(MORE_TEMPLATES)).unwrap();
        for (name, text) in
            [("tool_use.jinja", "with tools"), ("rag.jinja", "with texts"), ("notes.txt", "no template")]
        {
            std::fs::write(dir.join(MORE_TEMPLATES).join(name), text).unwrap();
        }
        let all = read(&dir).unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
        assert!(!all.contains_key(TEMPLATE), "it would go before the list");
        let about: Value = serde_json::from_slice(&all[ABOUT]).unwrap();
        let of = |name: &str, template: &str| json!({ "name": name, "template": template });
        let want = json!([of("rag", "with texts"), of("tool_use", "with tools"), of("default", "usual")]);
        assert_eq!((&about["chat_template"], &about["eos_token"]), (&want, &"</s>".into()));
    }

    #[test]
    fn special_tokens_are_found_where_older_versions_keep_them() {
        let dir = scratch_dir("special-tokens");
        std::fs::write(dir.join(SPECIAL), r#"{"bos_token": {"content": "<s>"}, "eos_token": "</s>"}"#).unwrap();
        let about = |written: &str| -> Value {
            std::fs::write(dir.join(ABOUT), written).unwrap();
            serde_json::from_slice(&read(&dir).unwrap()[ABOUT]).unwrap()
        };
        let want = json!({ "model_max_length": 8, "bos_token": { "content": "<s>" }, "eos_token": "</s>" });
        assert_eq!(about(r#"{"model_max_length": 8}"#), want);
        let newer = r#"{"added_tokens_decoder": {}, "eos_token": "<|im_end|>"}"#;
        assert_eq!(about(newer), serde_json::from_str::<Value>(newer).unwrap());
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
