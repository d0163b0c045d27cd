//! What a model was imported from. A name in the mesh stands for one model, so a job that gives it to other weights
//! must not train these. The record travels as one of the model's small files, and has no whole path of any machine.

use serde::{Deserialize, Serialize};
use starling_api::types::jobs::{HubOrigin, SourcePart};
use starling_core::runtime::blocking;
use starling_protocol::Hash;
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) const FILE: &str = "starling_source.json";

/// The weights, and the adapter if one was merged into them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredSource(Vec<Part>);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Part {
    Hub { repository: String, revision: Option<String>, commit: Option<String> },
    Local { name: String, hash: Hash },
}

/// Whether two sources have the same model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Likeness {
    Same,
    Unknown,
    Different,
}

impl StoredSource {
    /// Whether the weights were downloaded from the Hub.
    pub(crate) fn is_of_hub(&self) -> bool {
        matches!(self.0.first(), Some(Part::Hub { .. }))
    }

    /// Hashes the local ones of `parts`. `None` without parts, or if one cannot be read.
    pub(crate) async fn of(parts: Vec<SourcePart>, origin: Option<HubOrigin>) -> Option<Self> {
        let part = move |part: SourcePart| match part {
            SourcePart::Hub(name) => {
                let (repository, revision) = name.split_once('@').map_or((&*name, None), |(it, at)| (it, Some(at)));
                let commit = origin.as_ref().filter(|it| it.repository == repository).map(|it| it.revision.clone());
                let revision = revision.filter(|revision| *revision != "main").map(Into::into);
                Some(Part::Hub { repository: repository.into(), revision, commit })
            }
            SourcePart::Path(path) => {
                let name: PathBuf = path.iter().skip(path.iter().count().saturating_sub(2)).collect();
                Some(Part::Local { name: name.display().to_string(), hash: hash_of(&path).ok()? })
            }
        };
        let parts: Vec<Part> = blocking(move || parts.into_iter().map(part).collect::<Option<_>>()).await.ok()??;
        (!parts.is_empty()).then_some(Self(parts))
    }

    pub(crate) fn compare(&self, asked: &Self) -> Likeness {
        let of_parts = self.0.iter().zip(&asked.0).map(|pair| match pair {
            (Part::Local { hash, .. }, Part::Local { hash: other, .. }) if hash == other => Likeness::Same,
            (Part::Hub { repository, revision, commit }, Part::Hub { repository: other, revision: at, .. })
                if repository.eq_ignore_ascii_case(other) =>
            {
                match at {
                    _ if at == revision => Likeness::Same,
                    Some(at) if at.len() >= 7 && commit.as_ref().is_some_and(|it| it.starts_with(at)) => Likeness::Same,
                    Some(_) => Likeness::Different,
                    None => Likeness::Unknown,
                }
            }
            (Part::Local { .. }, Part::Hub { .. }) | (Part::Hub { .. }, Part::Local { .. }) => Likeness::Unknown,
            _ => Likeness::Different,
        });
        of_parts.max().filter(|_| self.0.len() == asked.0.len()).unwrap_or(Likeness::Different)
    }

    pub(crate) fn add_to(&self, files: &mut BTreeMap<String, Vec<u8>>) {
        files.insert(FILE.into(), serde_json::to_vec(self).unwrap_or_default());
    }

    /// Takes it out of a model's files.
    pub(crate) fn take(files: &mut BTreeMap<String, Vec<u8>>) -> Option<Self> {
        serde_json::from_slice(&files.remove(FILE)?).ok()
    }
}

impl fmt::Display for StoredSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.0.iter().map(|part| match part {
            Part::Hub { repository, revision, commit } => revision
                .as_ref()
                .or(commit.as_ref())
                .map_or_else(|| repository.clone(), |at| format!("{repository}@{at}")),
            Part::Local { name, hash } => format!("{name} (hash {})", hash.short()),
        });
        f.write_str(&parts.collect::<Vec<_>>().join(" with the adapter "))
    }
}

/// The hash of a file, or of a directory's weights, configurations, tokenizer and chat template.
fn hash_of(path: &Path) -> io::Result<Hash> {
    let mut files = vec![path.to_owned()];
    if path.is_dir() {
        files = std::fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
        let endings = [".safetensors", "config.json", "tokenizer.json", ".jinja"];
        files.retain(|file| endings.iter().any(|ending| file.to_string_lossy().ends_with(ending)));
        files.sort_unstable();
    }
    let mut hasher = blake3::Hasher::new();
    for file in files.iter().filter(|file| file.is_file()) {
        hasher.update_reader(File::open(file)?)?;
    }
    Ok(Hash(*hasher.finalize().as_bytes()))
}
