//! Special tokens of a GGUF, and those among them that end an answer, where the file does not say.
//!
//! Few files name more than one end, and some call the tokens around turns normal text. llama.cpp then goes by their
//! names, and so does this module.

use super::tokenizer::{CONTROL, NORMAL, USER_DEFINED};

/// Tokens at which llama.cpp ends an answer whatever the file says, as far as vocabularies of byte-level BPE have them.
/// The tokens of gpt-oss's format are left out: in other models `<|call|>` opens a call.
const ENDS: [&str; 26] = [
    "<|im_end|>",
    "<|endoftext|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|end_of_text|>",
    "<|end|>",
    "<end_of_turn>",
    "<end_of_utterance>",
    "<｜end▁of▁sentence｜>",
    "</s>",
    "<eos>",
    "<EOT>",
    "_<EOT>",
    "[EOT]",
    "[EOS]",
    // Padding, and separators between the files of a repository.
    "<|fim_pad|>",
    "<fim_pad>",
    "<fim-pad>",
    "<PAD>",
    "[PAD]",
    "<|repo_name|>",
    "<|fim_repo|>",
    "<fim-repo>",
    "<REPO>",
    "<reponame>",
    "<|file_sep|>",
];

/// Whether an answer ends with the token of this text.
pub(super) fn ends_answers(text: &str) -> bool {
    ENDS.contains(&text)
}

/// Whether a text has the form of `<|im_start|>`, `<think>` or `[INST]`.
fn is_mark(text: &str) -> bool {
    let within = |open, close| text.strip_prefix(open).and_then(|t: &str| t.strip_suffix(close));
    let inner = within('<', '>').or_else(|| within('[', ']'));
    inner.is_some_and(|inner| inner.contains(|c: char| c.is_ascii_alphanumeric()))
}

/// Corrects kinds of tokens that the file has wrong, and returns the texts of those that it called normal.
///
/// A mark is special if the file names it, if its template prints it, or if it has bars. Others may be text: Qwen's
/// vocabulary has a `<s>` without a meaning, and people write about HTML.
pub(super) fn correct_kinds<'a>(tokens: &[&'a str], kinds: &mut [u64], named: &[u32], template: &str) -> Vec<&'a str> {
    let mut corrected = Vec::new();
    for (id, (text, kind)) in tokens.iter().zip(kinds).enumerate() {
        if *kind == USER_DEFINED && ends_answers(text) {
            *kind = CONTROL;
        }
        if *kind != NORMAL || !is_mark(text) {
            continue;
        }
        let is_named = named.iter().any(|named| *named as usize == id);
        let has_bars = text.starts_with("<|") || text.starts_with("<｜");
        if is_named || has_bars || template.contains(text) {
            *kind = if is_named || has_bars || ends_answers(text) { CONTROL } else { USER_DEFINED };
            corrected.push(*text);
        }
    }
    corrected
}
