//! Downloads into the cache, where a file is a blob named after its hash and a link to that in its commit's directory.

use super::client::{Failure, HubClient, Retries};
use super::snapshot::HubFile;
use super::{Snapshot, is_hex};
use anyhow::{Context, anyhow, bail, ensure};
use aws_lc_rs::digest;
use reqwest::{StatusCode, Url};
use starling_api::progress::Progress;
use starling_api::units::show_bytes;
use starling_machine::files::{available_space, rename, symlink, total_space};
use starling_machine::{Os, names};
use starling_protocol::words::and_time_left;
use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Two minutes without a new byte, which a router takes to restart.
const RETRIES: u32 = 7;
const LOCK_PAUSE: Duration = Duration::from_millis(200);

/// The progress of the downloads of one repository.
struct Shown {
    progress: Progress,
    name: String,
    done_bytes: u64,
    of_bytes: u64,
    since: Instant,
}

impl Shown {
    fn add(&mut self, len_bytes: u64) {
        self.done_bytes = self.of_bytes.min(self.done_bytes + len_bytes);
        let left = and_time_left(self.done_bytes, self.of_bytes, self.since.elapsed());
        let (done, of) = (show_bytes(self.done_bytes), show_bytes(self.of_bytes));
        self.progress.say(&format!("downloading {}: {done} of {of}{left}", self.name));
    }
}

impl Snapshot {
    /// Downloads those of `files` that the cache lacks, or has with other bytes. Standard error shows the progress.
    pub(crate) async fn download(&self, files: &[String]) -> anyhow::Result<()> {
        names::check_paths(Os::CURRENT, files.iter().map(String::as_str).collect::<BTreeSet<_>>())?;
        let (mut missing, mut of_bytes, mut progress) = (Vec::new(), 0_u64, Progress::default());
        for name in files {
            let file = self.files.get(name).with_context(|| format!("{} has no {name}", self.name))?;
            let link = self.dir.join(name);
            if !self.is_intact(&link, file, || progress.say(&format!("checking the cached {name} of {}", self.name))) {
                let blob = self.blob(file).filter(|_| !link.exists());
                let there = blob.and_then(|blob| len_of(&blob).or_else(|| len_of(&partial(&blob))));
                of_bytes = of_bytes.saturating_add(file.len_bytes.saturating_sub(there.unwrap_or(0)));
                missing.push((name, file));
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        self.check_room(of_bytes)?;
        let (client, name) = (HubClient::new(self.kind, &self.name)?, self.name.repository());
        let mut shown = Shown { progress, name, done_bytes: 0, of_bytes, since: Instant::now() };
        for (name, file) in missing {
            self.download_one(&client, name, file, &mut shown)
                .await
                .with_context(|| format!("{name} of {}", self.name))?;
        }
        Ok(())
    }

    fn blob(&self, file: &HubFile) -> Option<PathBuf> {
        (is_hex(&file.hash, 40) || is_hex(&file.hash, 64)).then(|| self.cache.join("blobs").join(&file.hash))
    }

    /// Whether `path` has the bytes of `file`. A program that saves a model into the cache overwrites its blobs. Only the
    /// length counts where the Hub's hash is not known.
    fn is_intact(&self, path: &Path, file: &HubFile, on_progress: impl FnMut()) -> bool {
        len_of(path) == Some(file.len_bytes)
            && (self.blob(file).is_none()
                || hash_of(path, file, on_progress).is_ok_and(|hash| hash.eq_ignore_ascii_case(&file.hash)))
    }

    fn check_room(&self, needed_bytes: u64) -> anyhow::Result<()> {
        let (blobs, cache) = (self.cache.join("blobs"), self.cache.display());
        std::fs::create_dir_all(&blobs)
            .with_context(|| format!("cannot write {cache}; HF_HUB_CACHE names another cache"))?;
        // Some network file systems report no size.
        let has_size = total_space(&blobs).is_ok_and(|bytes| bytes > 0);
        let free_bytes = available_space(&blobs).ok().filter(|_| has_size).unwrap_or(u64::MAX);
        let (name, needed, free) = (&self.name, show_bytes(needed_bytes), show_bytes(free_bytes));
        ensure!(
            needed_bytes <= free_bytes,
            "{name} needs {needed} in {cache}, and {free} are free; HF_HUB_CACHE names another cache"
        );
        Ok(())
    }

    async fn download_one(
        &self,
        client: &HubClient<'_>,
        name: &str,
        file: &HubFile,
        shown: &mut Shown,
    ) -> anyhow::Result<()> {
        let (url, link) = (client.file_url(&self.commit, name), self.dir.join(name));
        let Some(blob) = self.blob(file) else {
            // The refusal of a gated file says what to do.
            client.get(url, 0).await.map_err(|failure| anyhow!("{}", failure.error()))?;
            bail!("expected its hash from the Hub, got {:?}", file.hash);
        };
        let _lock = self.lock(file, shown).await?;
        if self.is_intact(&link, file, || shown.add(0)) {
            return Ok(());
        }
        if !self.is_intact(&blob, file, || shown.add(0)) {
            fetch_verified(client, &url, file, &partial(&blob), shown).await?;
            rename(&partial(&blob), &blob)?;
        }
        std::fs::create_dir_all(link.parent().unwrap_or(&self.dir))?;
        drop(std::fs::remove_file(&link));
        let target = format!("{}../blobs/{}", "../".repeat(Path::new(name).components().count()), file.hash);
        // Some file systems have no links.
        Ok(symlink(target, &link).or_else(|_| rename(&blob, &link))?)
    }

    /// Takes the lock that `huggingface_hub` takes for the same blob, where the file system has locks.
    async fn lock(&self, file: &HubFile, shown: &mut Shown) -> io::Result<File> {
        let dir = self.cache.with_file_name(".locks").join(self.cache.file_name().unwrap_or_default());
        std::fs::create_dir_all(&dir)?;
        let lock = File::create(dir.join(format!("{}.lock", file.hash)))?;
        while matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            shown.progress.say(&format!("waiting for another program that downloads {}", self.name));
            tokio::time::sleep(LOCK_PAUSE).await;
        }
        Ok(lock)
    }
}

/// Completes `path`. After a wrong hash it starts over once, because the part of an earlier run may have been damaged.
async fn fetch_verified(
    client: &HubClient<'_>,
    url: &Url,
    file: &HubFile,
    path: &Path,
    shown: &mut Shown,
) -> anyhow::Result<()> {
    let mut got = String::new();
    for _ in 0..2 {
        let mut out = File::options().append(true).create(true).open(path)?;
        let (mut retries, mut furthest) = (Retries::up_to(RETRIES), len_of(path));
        while let Err(failure) = fetch_rest(client, url, file.len_bytes, &mut out, shown).await {
            if len_of(path) > furthest {
                (retries, furthest) = (Retries::up_to(RETRIES), len_of(path));
            }
            retries.wait(failure).await?;
        }
        got = hash_of(path, file, || shown.add(0))?;
        if got.eq_ignore_ascii_case(&file.hash) {
            return Ok(out.sync_all()?);
        }
        std::fs::remove_file(path)?;
    }
    bail!("expected the hash {}, got {got}, also at the second download", file.hash)
}

async fn fetch_rest(
    client: &HubClient<'_>,
    url: &Url,
    len_bytes: u64,
    out: &mut File,
    shown: &mut Shown,
) -> Result<(), Failure> {
    let of_disk = |error: io::Error| Failure::Permanent(anyhow!("cannot write to the cache: {error}"));
    let mut have = out.metadata().map_err(of_disk)?.len();
    if have >= len_bytes {
        return Ok(());
    }
    let mut response = client.get(url.clone(), have).await?;
    if response.status() != StatusCode::PARTIAL_CONTENT {
        out.set_len(0).map_err(of_disk)?;
        have = 0;
    }
    while have < len_bytes {
        let chunk = response.chunk().await.map_err(|error| client.broken(error))?;
        let chunk =
            chunk.ok_or_else(|| Failure::Transient(anyhow!("expected {len_bytes} bytes from the Hub, got {have}")))?;
        out.write_all(&chunk).map_err(of_disk)?;
        have += chunk.len() as u64;
        shown.add(chunk.len() as u64);
    }
    Ok(())
}

/// The hash of `path`, of the kind that `file` has.
fn hash_of(path: &Path, file: &HubFile, mut on_progress: impl FnMut()) -> io::Result<String> {
    let mut hasher = digest::Context::new(&digest::SHA256);
    if is_hex(&file.hash, 40) {
        hasher = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
        hasher.update(format!("blob {}\0", file.len_bytes).as_bytes());
    }
    let (mut input, mut part) = (File::open(path)?, vec![0; 1 << 20]);
    while let len @ 1.. = input.read(&mut part)? {
        hasher.update(&part[..len]);
        on_progress();
    }
    Ok(hex::encode(hasher.finish()))
}

fn partial(blob: &Path) -> PathBuf {
    blob.with_extension("incomplete")
}

fn len_of(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|found| found.len())
}
