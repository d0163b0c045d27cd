//! The byte-level model that the binary carries, made by `starling pretrain`.

use std::collections::BTreeMap;

/// Its `model.safetensors`. It is in f32, as every release stores it.
pub const WEIGHTS: &[u8] = include_bytes!("../../../embedded/model.safetensors");

/// The other files of its Hugging Face folder, by name.
#[must_use]
pub fn small_files() -> BTreeMap<String, Vec<u8>> {
    let files: [(&str, &[u8]); 5] = [
        ("config.json", include_bytes!("../../../embedded/config.json")),
        ("tokenizer.json", include_bytes!("../../../embedded/tokenizer.json")),
        ("tokenizer_config.json", include_bytes!("../../../embedded/tokenizer_config.json")),
        ("chat_template.jinja", include_bytes!("../../../embedded/chat_template.jinja")),
        ("generation_config.json", include_bytes!("../../../embedded/generation_config.json")),
    ];
    files.into_iter().map(|(n, b)| (n.to_owned(), b.to_vec())).collect()
}
