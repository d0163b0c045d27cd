//! The list of a repository's files, from the Hub or else from the cache.

use super::client::{Failure, HubClient, Retries, header};
use super::{HubName, RepositoryKind, configured_path, is_hex};
use anyhow::anyhow;
use reqwest::Url;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Component, Path, PathBuf};

/// The directory of a cached repository with the list of each commit. Without it the cache would not tell whether it has
/// all files of a split.
const LISTS: &str = ".starling-files";
/// Seven seconds in all, because a mistyped path on a machine without a network ends up here too.
const RETRIES: u32 = 3;

/// A repository at one commit.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(super) kind: RepositoryKind,
    pub(crate) name: HubName,
    pub(crate) commit: String,
    /// Whether it is gated or private, or the Hub could not be asked.
    pub(crate) is_gated: bool,
    pub(crate) files: Files,
    /// The repository's directory in the cache.
    pub(super) cache: PathBuf,
    /// The commit's directory in the cache, which has the files that were downloaded.
    pub(crate) dir: PathBuf,
}

type Files = BTreeMap<String, HubFile>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HubFile {
    pub(crate) len_bytes: u64,
    /// The SHA-256 of a file in Git LFS, or else Git's id of the blob. Gated repositories mask it.
    pub(super) hash: String,
}

#[derive(Deserialize)]
pub(super) struct Revision {
    sha: String,
    private: Option<bool>,
    /// `false`, or the kind of approval.
    gated: Option<Value>,
}

impl Revision {
    /// Whether the repository is gated or private.
    pub(super) fn is_gated(&self) -> bool {
        self.private == Some(true) || self.gated.as_ref().is_some_and(|gated| *gated != false)
    }
}

#[derive(Deserialize)]
struct TreeEntry {
    #[serde(rename = "type")]
    kind: String,
    path: String,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    oid: String,
    lfs: Option<Lfs>,
}

#[derive(Deserialize)]
struct Lfs {
    oid: String,
}

impl Snapshot {
    /// Lists a repository. After any failure, a commit that the cache has for this name is used at once.
    pub(crate) async fn of(kind: RepositoryKind, name: &HubName) -> anyhow::Result<Self> {
        let cache = cache_of(kind, name);
        let (client, mut retries) = (HubClient::new(kind, name)?, Retries::up_to(RETRIES));
        let (commit, is_gated, files) = loop {
            match list(&client, name).await {
                Ok((revision, files)) => {
                    // A shared cache may be read-only, and complete.
                    drop(remember(&cache, name, &revision.sha, &files));
                    break (revision.sha.clone(), revision.is_gated(), files);
                }
                Err(failure) => match cached(&cache, kind, name) {
                    Some((commit, files)) => {
                        tracing::warn!("{name} is taken from the cache, at commit {commit}: {}", failure.error());
                        break (commit, true, files);
                    }
                    None => retries.wait(failure).await?,
                },
            }
        };
        let dir = cache.join("snapshots").join(&commit);
        Ok(Self { kind, name: name.clone(), commit, is_gated, files, cache, dir })
    }

    /// `owner/name@commit`.
    pub(crate) fn pinned(&self) -> String {
        format!("{}@{}", self.name.repository(), self.commit)
    }
}

/// The directory of a repository in the cache.
pub(super) fn cache_of(kind: RepositoryKind, name: &HubName) -> PathBuf {
    let cache = configured_path(&["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"], "hub");
    cache.join(format!("{kind}s--{}--{}", name.owner, name.name))
}

pub(super) async fn revision_of(client: &HubClient<'_>, name: &HubName) -> Result<Revision, Failure> {
    let response = client.get(client.api_url("revision", name.revision()), 0).await?;
    response.json().await.map_err(|error| client.broken(error))
}

async fn list(client: &HubClient<'_>, name: &HubName) -> Result<(Revision, Files), Failure> {
    let revision = revision_of(client, name).await?;
    if !is_hex(&revision.sha, 40) {
        return Err(Failure::Permanent(anyhow!("the Hub names no commit of {name}")));
    }
    let (mut files, mut page) = (Files::new(), Some("recursive=true".to_owned()));
    while let Some(query) = page {
        let mut url = client.api_url("tree", &revision.sha);
        url.set_query(Some(&query));
        let response = client.get(url, 0).await?;
        page = header(response.headers(), "link").and_then(|links| next_page(response.url(), links));
        for entry in response.json::<Vec<TreeEntry>>().await.map_err(|error| client.broken(error))? {
            let stays_inside = Path::new(&entry.path).components().all(|part| matches!(part, Component::Normal(_)));
            if entry.kind == "file" && stays_inside {
                let hash = entry.lfs.map_or(entry.oid, |lfs| lfs.oid);
                files.insert(entry.path, HubFile { len_bytes: entry.size, hash });
            }
        }
    }
    Ok((revision, files))
}

/// The query of the next page. The link's host is not used: a mirror's links name the Hub itself.
fn next_page(url: &Url, links: &str) -> Option<String> {
    let (target, _) = links.split('<').find(|link| link.contains("rel=\"next\""))?.split_once('>')?;
    url.join(target).ok()?.query().map(str::to_owned)
}

fn remember(cache: &Path, name: &HubName, commit: &str, files: &Files) -> anyhow::Result<()> {
    let write = |path: PathBuf, content: &[u8]| {
        std::fs::create_dir_all(path.parent().unwrap_or(cache))?;
        // Other programs may read it meanwhile, also those of other users.
        let mut file = tempfile::Builder::new().make_in(cache, |path| std::fs::File::create_new(path))?;
        file.write_all(content)?;
        file.persist(path)?;
        anyhow::Ok(())
    };
    write(cache.join(LISTS).join(commit), &serde_json::to_vec(files)?)?;
    if name.revision() == commit { Ok(()) } else { write(cache.join("refs").join(name.revision()), commit.as_bytes()) }
}

/// The cache's commit for `name`, with its files.
fn cached(cache: &Path, kind: RepositoryKind, name: &HubName) -> Option<(String, Files)> {
    let noted = std::fs::read_to_string(cache.join("refs").join(name.revision()));
    let commit = Some(noted.as_deref().unwrap_or(name.revision()).trim()).filter(|it| is_hex(it, 40))?.to_owned();
    if let Ok(list) = std::fs::read(cache.join(LISTS).join(&commit)) {
        return Some((commit, serde_json::from_slice(&list).ok()?));
    }
    // Another program has filled the cache. A model's index tells whether all of its weights are there.
    let file = |entry: std::fs::DirEntry| {
        let len_bytes = entry.path().metadata().ok()?.len();
        Some((entry.file_name().into_string().ok()?, HubFile { len_bytes, hash: String::new() }))
    };
    let files: Files =
        std::fs::read_dir(cache.join("snapshots").join(&commit)).ok()?.flatten().filter_map(file).collect();
    let has_weights = files.keys().any(|file| file.ends_with(".safetensors"));
    (kind == RepositoryKind::Model && has_weights).then_some((commit, files))
}
