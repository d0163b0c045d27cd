//! Repositories of the Hugging Face Hub, read with its own client into its usual cache. Only the command that submits a
//! job runs this code, so the user's token reaches no node.

use crate::http_client::explain;
use anyhow::{Context, anyhow, bail, ensure};
use futures::TryStreamExt;
use hf_hub::progress::{DownloadEvent, ProgressEvent, ProgressHandler};
use hf_hub::repository::{RepoTreeEntry, RepoType, RepoTypeDataset, RepoTypeModel};
use hf_hub::{HFClient, HFError, HFRepository};
use starling_api::progress::Progress;
use starling_api::units::show_bytes;
use starling_protocol::words::and_time_left;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The beginning of a path that can only mean the Hub.
const SCHEME: &str = "hf://";
/// Endings by which `tasks/train.csv` is a file that is missing, and no repository.
const FILE_ENDINGS: [&str; 9] = ["jsonl", "json", "csv", "tsv", "parquet", "txt", "gz", "gguf", "safetensors"];
const CONNECT_TIME_MAX: Duration = Duration::from_secs(30);
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// `owner/name`, perhaps with `@revision`: a branch, a tag or a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HubName {
    owner: String,
    name: String,
    revision: Option<String>,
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
        is_name.then(|| Self { owner: owner.into(), name: name.into(), revision: revision.map(Into::into) })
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
        self.revision.as_ref().map_or(Ok(()), |revision| write!(f, "@{revision}"))
    }
}

/// A repository at one commit.
#[derive(Debug)]
pub(crate) struct Snapshot<T: RepoType> {
    repository: HFRepository<T>,
    pub(crate) name: HubName,
    pub(crate) commit: String,
    /// Whether it is gated or private, or the Hub could not be asked.
    pub(crate) is_gated: bool,
    /// The length of each file by its path.
    pub(crate) files: BTreeMap<String, u64>,
    /// Its directory in the cache, which has the files that were downloaded.
    pub(crate) dir: PathBuf,
}

impl Snapshot<RepoTypeModel> {
    /// Lists a model's files. While the Hub is out of reach, these are the ones that the cache has.
    pub(crate) async fn of_model(name: &HubName) -> anyhow::Result<Self> {
        let repository = client()?.model(&name.owner, &name.name);
        let asked = match is_offline() {
            true => None,
            false => Some(repository.info().revision(name.revision()).send().await),
        };
        let unreachable = match asked {
            Some(Ok(info)) => {
                let is_gated = info.private == Some(true) || info.gated.is_some_and(|gated| gated != false);
                return Self::list(repository, name, info.sha, is_gated).await;
            }
            Some(Err(error @ HFError::Request { .. })) => explained(error, name, "model"),
            Some(Err(error)) => return Err(explained(error, name, "model")),
            None => anyhow!("{name} is not in the cache, and HF_HUB_OFFLINE is set"),
        };
        let cached = repository.snapshot_download().revision(name.revision()).local_files_only(true).send().await;
        let Ok(dir) = cached else { return Err(unreachable) };
        let file = |entry: std::fs::DirEntry| {
            Some((entry.file_name().into_string().ok()?, entry.path().metadata().ok()?.len()))
        };
        let files = std::fs::read_dir(&dir)?.flatten().filter_map(file).collect();
        let commit = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        tracing::warn!("the Hub was not reached, so {name} is taken from the cache, at commit {commit}");
        Ok(Self { repository, name: name.clone(), commit, is_gated: true, files, dir })
    }
}

impl Snapshot<RepoTypeDataset> {
    /// Lists a dataset's files. The cache alone would not tell whether it has all parts of a split.
    pub(crate) async fn of_dataset(name: &HubName) -> anyhow::Result<Self> {
        ensure!(!is_offline(), "HF_HUB_OFFLINE is set: name the dataset's directory instead");
        let repository = client()?.dataset(&name.owner, &name.name);
        let info = repository.info().revision(name.revision()).send().await;
        Self::list(repository, name, info.map_err(|e| explained(e, name, "dataset"))?.sha, false).await
    }
}

impl<T: RepoType> Snapshot<T> {
    async fn list(
        repository: HFRepository<T>,
        name: &HubName,
        commit: Option<String>,
        is_gated: bool,
    ) -> anyhow::Result<Self> {
        let kind = T::default();
        let is_commit = |commit: &String| commit.len() == 40 && commit.bytes().all(|byte| byte.is_ascii_hexdigit());
        let commit = commit.filter(is_commit).with_context(|| format!("the Hub names no commit of {name}"))?;
        let listed = async { repository.list_tree().revision(&commit).recursive(true).send()?.try_collect().await };
        let entries: Vec<_> = listed.await.map_err(|e| explained(e, name, kind.singular()))?;
        let stays_inside = |path: &str| Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
        let file = |entry| match entry {
            RepoTreeEntry::File { path, size, .. } if stays_inside(&path) => Some((path, size)),
            _ => None,
        };
        let cached = hf_hub::resolve_cache_dir().join(format!("{}--{}--{}", kind.plural(), name.owner, name.name));
        let (dir, files) = (cached.join("snapshots").join(&commit), entries.into_iter().filter_map(file).collect());
        // The client notes a branch's commit only when it downloads by the branch's name, which may move meanwhile.
        if name.revision() != commit {
            let reference = cached.join("refs").join(name.revision());
            let noted = std::fs::create_dir_all(reference.parent().unwrap_or(&cached));
            // A shared cache may be read-only, and complete.
            drop(noted.and_then(|()| std::fs::write(reference, &commit)));
        }
        Ok(Self { repository, name: name.clone(), commit, is_gated, files, dir })
    }

    /// `owner/name@commit`.
    pub(crate) fn pinned(&self) -> String {
        format!("{}@{}", self.name.repository(), self.commit)
    }

    /// Downloads those of `files` that the cache lacks. Standard error shows the progress.
    pub(crate) async fn download(&self, files: &[String]) -> anyhow::Result<()> {
        let len_of =
            |file: &String| self.files.get(file).copied().with_context(|| format!("{} has no {file}", self.name));
        let lens = files.iter().map(len_of).collect::<anyhow::Result<Vec<u64>>>()?;
        let is_cached = |file: &String, len: u64| self.dir.join(file).metadata().is_ok_and(|found| found.len() == len);
        let missing: Vec<_> = files.iter().zip(lens).filter(|(file, len)| !is_cached(file, *len)).collect();
        let (progress, since) = (Arc::<Mutex<Progress>>::default(), Instant::now());
        let (mut done_bytes, of_bytes) = (0, missing.iter().map(|(_, len)| len).sum());
        for (file, len) in missing {
            let shown = Shown { progress: progress.clone(), name: self.name.repository(), done_bytes, of_bytes, since };
            let download = self.repository.download_file().filename(file).revision(&self.commit);
            let download = download.force_download(self.dir.join(file).exists()).progress(shown).send().await;
            download.map_err(|e| explained(e, &self.name, T::default().singular())).with_context(|| file.clone())?;
            // The client stores the body of a failed request as the file.
            if !is_cached(file, len) {
                let link = self.dir.join(file);
                drop(link.canonicalize().and_then(std::fs::remove_file).and_then(|()| std::fs::remove_file(link)));
                bail!("{file} of {}: expected {len} bytes from the Hub, got others: try again", self.name);
            }
            done_bytes += len;
        }
        Ok(())
    }
}

/// The progress of one file among several.
struct Shown {
    progress: Arc<Mutex<Progress>>,
    name: String,
    /// Of the files before this one.
    done_bytes: u64,
    of_bytes: u64,
    since: Instant,
}

impl ProgressHandler for Shown {
    fn on_progress(&self, event: &ProgressEvent) {
        let of_file = match event {
            ProgressEvent::Download(DownloadEvent::Progress { files }) => {
                files.iter().map(|it| it.bytes_completed).sum()
            }
            ProgressEvent::Download(DownloadEvent::AggregateProgress { bytes_completed, .. }) => *bytes_completed,
            _ => return,
        };
        let done = self.done_bytes + of_file;
        let left = and_time_left(done, self.of_bytes, self.since.elapsed());
        if let Ok(mut progress) = self.progress.lock() {
            progress.say(&format!(
                "downloading {}: {} of {}{left}",
                self.name,
                show_bytes(done),
                show_bytes(self.of_bytes)
            ));
        }
    }
}

fn is_offline() -> bool {
    std::env::var("HF_HUB_OFFLINE").is_ok_and(|value| ["1", "true", "yes", "on"].contains(&&*value.to_lowercase()))
}

fn client() -> anyhow::Result<HFClient> {
    let http = reqwest::Client::builder().connect_timeout(CONNECT_TIME_MAX).read_timeout(SILENCE_MAX);
    let http = http.user_agent(concat!("starling/", env!("CARGO_PKG_VERSION"))).build();
    let http = http.context("expected CA certificates for the Hub, found none: install the package ca-certificates")?;
    HFClient::builder().client(http).build().context("HF_ENDPOINT")
}

/// The client's errors quote signed URLs, so those are left out.
fn explained(error: HFError, name: &HubName, kind: &str) -> anyhow::Error {
    const LOG_IN: &str = "log in with `hf auth login`, or set HF_TOKEN";
    match error {
        HFError::AuthRequired { context } | HFError::Forbidden { context }
            if context.error_code.as_deref() == Some("GatedRepo") =>
        {
            anyhow!("the {kind} {name} is gated: accept its terms on its page of the Hugging Face Hub, and {LOG_IN}")
        }
        // The Hub does not tell a private repository from a missing one.
        HFError::AuthRequired { .. }
        | HFError::Forbidden { .. }
        | HFError::RepoNotFound { .. }
        | HFError::RevisionNotFound { .. } => anyhow!(
            "{name} is neither a path on this machine nor a {kind} of the Hugging Face Hub; if it is private or gated, {LOG_IN}"
        ),
        HFError::Request { source, .. } => anyhow!("cannot get {name} from the Hugging Face Hub: {}", explain(source)),
        HFError::Http { context } | HFError::RateLimited { context, .. } => {
            anyhow!("cannot get {name} from the Hugging Face Hub, which responds with {}", context.status)
        }
        other => anyhow!("cannot get {name} from the Hugging Face Hub: {other}"),
    }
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
