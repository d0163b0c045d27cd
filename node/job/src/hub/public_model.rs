//! Parts of a public model's files, for a node that was told of the model by a peer.
//!
//! No token is sent, and the cache is read only once the Hub has said that the repository is public and ungated.
//! Otherwise a peer could have the node fetch its operator's private weights, and pass them on.

use super::client::{Failure, HubClient, Retries};
use super::snapshot::{cache_of, revision_of};
use super::{HubName, RepositoryKind, is_hex};
use anyhow::{Context, anyhow, ensure};
use bytes::{Buf, Bytes};
use reqwest::{Response, StatusCode};
use std::io::SeekFrom;
use std::ops::Range;
use std::path::PathBuf;
use tokio::io::{AsyncReadExt, AsyncSeekExt};

/// Seven seconds in all, since peers have the files too.
const RETRIES: u32 = 3;
/// A gap up to this length is read and dropped, since the Hub limits the rate of requests.
const SKIPPED_LEN_BYTES_MAX: u64 = 16 << 20;

/// A public and ungated model at one commit.
#[derive(Debug)]
pub struct PublicModel {
    name: HubName,
    cached: PathBuf,
    download: Option<Download>,
}

#[derive(Debug)]
struct Download {
    file: String,
    response: Response,
    /// The bytes that came and were not read yet, and their offset in the file.
    unread: Bytes,
    offset: u64,
}

impl PublicModel {
    /// Asks the Hub about `repository`.
    ///
    /// # Errors
    /// If it is gated, private or missing, or the Hub cannot be asked.
    pub async fn find(repository: &str, commit: &str) -> anyhow::Result<Self> {
        let name = HubName::parse(&format!("{repository}@{commit}")).filter(|it| is_hex(it.revision(), 40));
        let name =
            name.with_context(|| format!("expected OWNER/NAME and a commit, got {repository:?} and {commit:?}"))?;
        let (client, mut retries) = (HubClient::anonymous(RepositoryKind::Model, &name)?, Retries::up_to(RETRIES));
        let revision = loop {
            match revision_of(&client, &name).await {
                Ok(revision) => break revision,
                Err(failure) => retries.wait(failure.without_rate_limit_wait()).await?,
            }
        };
        ensure!(!revision.is_gated(), "{repository} is gated or private");
        let cached = cache_of(RepositoryKind::Model, &name).join("snapshots").join(name.revision());
        Ok(Self { name, cached, download: None })
    }

    /// Reads a part of `file`, a name without a path, from the cache or else from the Hub. Nothing is added to the cache.
    ///
    /// # Errors
    /// If the file is missing or shorter, or its download keeps breaking off.
    pub async fn read(&mut self, file: &str, range: Range<u64>) -> anyhow::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(range.end - range.start)?];
        if let Ok(mut cached) = tokio::fs::File::open(self.cached.join(file)).await
            && cached.seek(SeekFrom::Start(range.start)).await.is_ok()
            && cached.read_exact(&mut bytes).await.is_ok()
        {
            return Ok(bytes);
        }
        let mut retries = Retries::up_to(RETRIES);
        while let Err(failure) = self.download(file, range.start, &mut bytes).await {
            retries.wait(failure.without_rate_limit_wait()).await.with_context(|| file.to_owned())?;
        }
        Ok(bytes)
    }

    async fn download(&mut self, file: &str, start: u64, mut out: &mut [u8]) -> Result<(), Failure> {
        let is_near =
            |it: &Download| it.file == file && (it.offset..=it.offset + SKIPPED_LEN_BYTES_MAX).contains(&start);
        let mut download = match self.download.take().filter(is_near) {
            Some(download) => download,
            None => {
                let client = HubClient::anonymous(RepositoryKind::Model, &self.name).map_err(Failure::Permanent)?;
                let response = client.get(client.file_url(self.name.revision(), file), start).await?;
                let offset = if response.status() == StatusCode::PARTIAL_CONTENT { start } else { 0 };
                Download { file: file.to_owned(), response, unread: Bytes::new(), offset }
            }
        };
        while !out.is_empty() {
            if download.unread.is_empty() {
                let next = download.response.chunk().await.map_err(|error| Failure::broken(&self.name, error))?;
                download.unread = next.ok_or_else(|| Failure::Transient(anyhow!("the Hub's file ends too early")))?;
            }
            let gap = usize::try_from(start.saturating_sub(download.offset)).unwrap_or(usize::MAX);
            let len = download.unread.len().min(if gap > 0 { gap } else { out.len() });
            if gap == 0 {
                let (filled, rest) = out.split_at_mut(len);
                filled.copy_from_slice(&download.unread[..len]);
                out = rest;
            }
            download.unread.advance(len);
            download.offset += len as u64;
        }
        self.download = Some(download);
        Ok(())
    }
}
