//! A model's tokenizer, with the same tokens as in `transformers`.

use super::{FormatError, ModelFiles, SPECIAL_TOKENS};
use serde_json::Value;
use std::collections::BTreeMap;
use tokenizers::{AddedToken, Tokenizer};

const FILE: &str = "tokenizer.json";

/// Reads `tokenizer.json`; `about` is `tokenizer_config.json`.
///
/// # Errors
/// [`FormatError::File`] when it is no tokenizer, or has ids without an embedding in the model.
pub(super) fn read(files: &ModelFiles<'_>, about: &Value, config: &Value) -> Result<Tokenizer, FormatError> {
    let wrong = |e: tokenizers::Error| FormatError::File { file: FILE, reason: e.to_string() };
    let mut tokenizer = Tokenizer::from_bytes(files.tokenizer).map_err(wrong)?;
    // The longest length was saved by training, for its batches, and must not cut prompts.
    tokenizer.with_truncation(None).map_err(wrong)?;
    tokenizer.with_padding(None);
    check_vocabulary(&tokenizer, config)?;
    let cut: Vec<_> = special(about).into_iter().filter(|token| is_cut(&tokenizer, &token.content)).collect();
    if !cut.is_empty() {
        tokenizer.add_tokens(cut).map_err(wrong)?;
    }
    Ok(tokenizer)
}

/// The texts of the added tokens that are `wanted`, by their ids.
pub(super) fn added_tokens(tokenizer: &Tokenizer, wanted: fn(&AddedToken) -> bool) -> BTreeMap<u32, String> {
    let added = tokenizer.get_added_tokens_decoder().into_iter();
    added.filter(|(_, token)| wanted(token)).map(|(id, token)| (id, token.content)).collect()
}

/// The tokens that `tokenizer_config.json` calls special or added, even if `tokenizer.json` does not.
fn special(about: &Value) -> Vec<AddedToken> {
    let lists = ["additional_special_tokens", "extra_special_tokens"].map(|key| &about[key]);
    let values = |v: &'_ Value| -> Vec<Value> {
        match v {
            Value::Array(list) => list.clone(),
            Value::Object(named) => named.values().cloned().collect(),
            _ => Vec::new(),
        }
    };
    let named = SPECIAL_TOKENS.iter().map(|name| about[name].clone()).chain(lists.into_iter().flat_map(values));
    let named = named.map(|token| (token, true));
    let added = values(&about["added_tokens_decoder"]).into_iter().map(|token| {
        let special = token["special"] == true;
        (token, special)
    });
    let token = |(token, special): (Value, bool)| {
        let text = token.as_str().or_else(|| token["content"].as_str())?;
        let is = |key: &str| token[key] == true;
        let added = AddedToken::from(text, special).normalized(is("normalized"));
        Some(added.lstrip(is("lstrip")).rstrip(is("rstrip")).single_word(is("single_word")))
    };
    // A token of both lists is special, as the last one counts.
    added.chain(named).filter_map(token).collect()
}

/// Whether no prompt can contain `text` as a token, since it is cut into others.
fn is_cut(tokenizer: &Tokenizer, text: &str) -> bool {
    let Some(id) = tokenizer.token_to_id(text) else { return false };
    tokenizer.encode_fast(text, false).is_ok_and(|encoding| encoding.get_ids() != [id])
}

/// Refuses a tokenizer with ids without an embedding in the model.
fn check_vocabulary(tokenizer: &Tokenizer, config: &Value) -> Result<(), FormatError> {
    let size = [config, &config["text_config"]].into_iter().find_map(|c| c["vocab_size"].as_u64());
    let Some(size) = size else { return Ok(()) };
    match tokenizer.get_vocab(true).into_iter().max_by_key(|(_, id)| *id) {
        Some((text, id)) if u64::from(id) >= size => Err(FormatError::File {
            file: FILE,
            reason: format!("expected ids below {size}, the vocab_size of config.json, got {id} for {text:?}"),
        }),
        _ => Ok(()),
    }
}
