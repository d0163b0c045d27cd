//! Repositories of the Hugging Face Hub, read into the cache of its own libraries. Only the command that submits a job
//! uses the user's token. A node reads nothing but a [`PublicModel`].
//!
//! The `hf-hub` crate is not used, because it neither resumes downloads, nor waits out rate limits, nor checks hashes.

mod client;
mod download;
mod public_model;
mod snapshot;

pub use public_model::PublicModel;
pub(crate) use snapshot::Snapshot;

use anyhow::Context;
use std::fmt;
use std::path::{Path, PathBuf};

/// The beginning of a path that can only mean the Hub.
const SCHEME: &str = "hf://";
/// Endings by which `tasks/train.csv` is a file that is missing, and no repository.
const FILE_ENDINGS: [&str; 9] = ["jsonl", "json", "csv", "tsv", "parquet", "txt", "gz", "gguf", "safetensors"];

/// `owner/name`, perhaps with `@revision`: a branch, a tag or a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HubName {
    owner: String,
    name: String,
    revision: Option<String>,
    /// The quantization or the name of one of its GGUF files.
    pub(crate) gguf: Option<String>,
}

impl HubName {
    /// The name that `text` is, if it has that form.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (repository, revision) = text.split_once('@').map_or((text, None), |(name, at)| (name, Some(at)));
        let (owner, name) = repository.split_once('/')?;
        let is_word = |part: &str| {
            let is_plain = part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
            is_plain && part.len() <= 96 && part.starts_with(|c: char| c != '.' && c != '-') && !part.contains("..")
        };
        let is_name = is_word(owner) && is_word(name) && revision.is_none_or(|it| it.split('/').all(is_word));
        is_name.then(|| Self { owner: owner.into(), name: name.into(), revision: revision.map(Into::into), gguf: None })
    }

    /// A model's name as [`Self::parse`], Ollama or llama.cpp take it, or the address of its page or of a GGUF file.
    #[must_use]
    pub fn of_model(text: &str) -> Option<Self> {
        let rest = without_host(text).unwrap_or(text).split(['?', '#']).next()?.trim_end_matches('/');
        let (path, tag) = rest.split_once(':').map_or((rest, None), |(path, tag)| (path, Some(tag)));
        let (name, file) = match path.splitn(5, '/').collect::<Vec<_>>()[..] {
            [_, name, ..] if name.contains('@') && !path.ends_with(".gguf") => (path.to_owned(), None),
            [owner, name] | [owner, name, "tree", "main"] => (format!("{owner}/{name}"), None),
            [owner, name, "tree", revision] => (format!("{owner}/{name}@{revision}"), None),
            [owner, name, "blob" | "resolve", revision, file] => (format!("{owner}/{name}@{revision}"), Some(file)),
            [owner, name, file] => (format!("{owner}/{name}"), Some(file)),
            _ => return None,
        };
        let name = Self::parse(&name).filter(|_| file.is_none_or(|file| file.ends_with(".gguf")))?;
        Some(Self { gguf: file.or(tag).map(str::to_owned), ..name })
    }

    /// As [`Self::in_path`], for the names of [`Self::of_model`].
    ///
    /// # Errors
    /// As there.
    pub fn of_model_in_path(path: &Path, base: &Path) -> anyhow::Result<Option<Self>> {
        let text = path.to_string_lossy();
        let is_meant =
            |name: &Self| without_host(&text).is_some() || name.gguf.is_some() && !base.join(&name.owner).exists();
        match Self::of_model(&text).filter(|name| is_meant(name) && !base.join(path).exists()) {
            Some(name) => Ok(Some(name)),
            None => Self::in_path(path, base),
        }
    }

    /// The repository that a job's `path` means, if it means none of the files below `base`.
    ///
    /// # Errors
    /// For a path that begins with `hf://` and is no name.
    pub fn in_path(path: &Path, base: &Path) -> anyhow::Result<Option<Self>> {
        let text = path.to_string_lossy();
        if let Some(rest) = text.strip_prefix(SCHEME) {
            let name = Self::parse(rest.strip_prefix("datasets/").unwrap_or(rest));
            return name.map(Some).with_context(|| format!("expected {SCHEME}OWNER/NAME[@REVISION], got {text}"));
        }
        let is_file =
            path.extension().is_some_and(|ending| FILE_ENDINGS.iter().any(|it| ending.eq_ignore_ascii_case(it)));
        Ok(Self::parse(&text).filter(|name| !is_file && !base.join(&name.owner).exists()))
    }

    /// `owner/name`.
    #[must_use]
    pub fn repository(&self) -> String {
        format!("{}/{}", self.owner, self.name)
    }

    fn revision(&self) -> &str {
        self.revision.as_deref().unwrap_or("main")
    }
}

impl fmt::Display for HubName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.repository())?;
        self.revision.as_ref().map_or(Ok(()), |revision| write!(f, "@{revision}"))?;
        self.gguf.as_ref().map_or(Ok(()), |gguf| write!(f, ":{gguf}"))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepositoryKind {
    Model,
    Dataset,
}

impl fmt::Display for RepositoryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Model => "model",
            Self::Dataset => "dataset",
        })
    }
}

/// The rest of `text` if it begins with a name of the Hub itself.
fn without_host(text: &str) -> Option<&str> {
    let text = text.strip_prefix("https://").unwrap_or(text);
    [SCHEME, "hf.co/", "huggingface.co/"].iter().find_map(|host| text.strip_prefix(host))
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn is_set(name: &str) -> bool {
    variable(name).is_some_and(|value| ["1", "true", "yes", "on"].contains(&&*value.to_lowercase()))
}

/// The path in the first of the `variables` that is set, or else `name` in Hugging Face's home directory.
fn configured_path(variables: &[&str], name: &str) -> PathBuf {
    let caches = || variable("XDG_CACHE_HOME").unwrap_or_else(|| "~/.cache".into());
    let home = || variable("HF_HOME").unwrap_or_else(|| format!("{}/huggingface", caches()));
    let path = variables.iter().copied().find_map(variable).unwrap_or_else(|| format!("{}/{name}", home()));
    let path = path
        .strip_prefix("~/")
        .zip(std::env::home_dir())
        .map_or_else(|| PathBuf::from(&path), |(rest, home)| home.join(rest));
    // The node, which reads the files, has another working directory.
    std::path::absolute(&path).unwrap_or(path)
}

fn is_hex(text: &str, len: usize) -> bool {
    text.len() == len && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_means_the_hub_only_if_it_can_mean_nothing_here() {
        let base = tempfile::tempdir().unwrap();
        std::fs::create_dir(base.path().join("data")).unwrap();
        let meant = |path: &str| HubName::in_path(Path::new(path), base.path()).unwrap().map(|name| name.to_string());
        for name in ["openai/gsm8k", "Qwen/Qwen2.5-0.5B", "a/b@refs/pr/1", "a/b@v1.0"] {
            assert_eq!(meant(name).as_deref(), Some(name));
        }
        for path in ["data/missing", "tasks/train.JSONL", "./a", "../a", "/a/b", "a", "a/b/c", "a/b@../c", "~/a"] {
            assert_eq!(meant(path), None, "{path}");
        }
        assert_eq!(meant("hf://datasets/data/set").as_deref(), Some("data/set"));
        assert!(HubName::in_path(Path::new("hf://a"), base.path()).is_err());
    }
}
