//! Which of several GGUF files a name means, as Ollama and llama.cpp choose it.

use anyhow::bail;
use std::path::{Path, PathBuf};

/// The quantization that both programs take if none is named.
const DEFAULT: &str = "Q4_K_M";

/// Whether `file` is a GGUF file with a language model. Repositories also have vision projectors and importance matrices.
pub(crate) fn is_model(file: &str) -> bool {
    let file = file.to_lowercase();
    file.ends_with(".gguf") && !file.contains("mmproj") && !file.contains("imatrix.")
}

/// The one of `files` that has the `wanted` quantization or name.
pub(crate) fn choose<'a>(files: impl Iterator<Item = &'a str>, wanted: Option<&str>) -> anyhow::Result<&'a str> {
    let models: Vec<&str> = files.filter(|file| is_model(file)).collect();
    let wanted = wanted.filter(|tag| *tag != "latest");
    let tag = wanted.unwrap_or(DEFAULT).to_lowercase();
    let is_meant = |file: &&str| {
        let file = file.to_lowercase();
        let stem = file.trim_end_matches(".gguf");
        let stem = stem.split_once("-00001-of-").map_or(stem, |(first, _)| first);
        file == tag
            || stem.strip_suffix(&tag).is_some_and(|rest| rest.is_empty() || rest.ends_with(['-', '.', '_', '/']))
    };
    let only = models.first().copied().filter(|_| wanted.is_none() && models.len() == 1);
    match models.iter().copied().filter(is_meant).min_by_key(|file| file.len()).or(only) {
        Some(file) if file.contains("-of-0") => {
            bail!("expected a single GGUF file, got the part {file}: join the parts with `llama-gguf-split --merge`")
        }
        Some(file) => Ok(file),
        None => bail!("expected a GGUF file for {}, got {models:?}", wanted.unwrap_or(DEFAULT)),
    }
}

/// The only GGUF model in the directory `path` if that has no safetensors, and otherwise `path` itself.
#[must_use]
pub fn file_in_directory(path: &Path) -> PathBuf {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    let models: Vec<&String> = names.iter().filter(|name| is_model(name)).collect();
    match models[..] {
        [only] if !names.iter().any(|name| name.ends_with(".safetensors")) => path.join(only),
        _ => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_names_exactly_one_quantization() {
        let files = [
            "m-BF16.gguf",
            "m.f16.gguf",
            "mmproj-F16.gguf",
            "m-Q4_K_M.gguf",
            "m-Q6_K_L.gguf",
            "Q8_0/m-Q8_0-00001-of-00002.gguf",
        ];
        let chosen = |tag| choose(files.into_iter(), tag).map_or_else(|error| error.to_string(), str::to_owned);
        assert_eq!([None, Some("latest"), Some("q4_k_m")].map(chosen), ["m-Q4_K_M.gguf"; 3]);
        assert_eq!([Some("F16"), Some("m.f16.gguf")].map(chosen), ["m.f16.gguf"; 2]);
        assert!(chosen(Some("Q6_K")).starts_with("expected a GGUF file for Q6_K, got [\"m-BF16.gguf\""));
        assert!(chosen(Some("Q8_0")).contains("--merge"));
    }
}
