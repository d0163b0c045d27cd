//! Downloads, verifies and unpacks the makers' release of llama.cpp. It needs no other program.

use crate::BUILD;
use anyhow::{Context, anyhow, bail, ensure};
use flate2::CrcReader;
use flate2::read::{DeflateDecoder, GzDecoder};
use reqwest::Client;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use starling_machine::{Os, c_runtime};
use std::fs::{self, File};
use std::io::{self, Cursor, Read};
use std::path::Path;
use std::time::Duration;

/// A variable with the URL of a server that has the paths of both github.com and its API.
const MIRROR: &str = "STARLING_GITHUB_MIRROR";
const SILENCE_MAX: Duration = Duration::from_secs(60);
const ATTEMPTS: u32 = 3;
/// The archives have less than a tenth of this.
const ARCHIVE_BYTES_MAX: usize = 1 << 30;

#[derive(Deserialize)]
struct Release {
    assets: Vec<Asset>,
}

#[derive(Deserialize)]
struct Asset {
    name: String,
    /// Such as `sha256:` and hexadecimal digits.
    digest: Option<String>,
}

/// The name of the archive for a system, if its libraries can run there.
fn archive_name(
    os: Os,
    architecture: &str,
    glibc: Option<(u32, u32)>,
    lacks_visual_cpp: bool,
) -> anyhow::Result<String> {
    let (system, glibc_minor_min) = match (os, architecture) {
        (Os::Linux, "x86_64") => ("ubuntu-vulkan-x64.tar.gz", 34),
        (Os::Linux, "aarch64") => ("ubuntu-vulkan-arm64.tar.gz", 38),
        (Os::Windows, "x86_64") => ("win-vulkan-x64.zip", 0),
        (Os::MacOs, "aarch64") => ("macos-arm64.tar.gz", 0),
        _ => bail!("there is no build for {os} on {architecture}"),
    };
    if let Some((major, minor)) = glibc.filter(|found| *found < (2, glibc_minor_min)) {
        bail!(
            "expected glibc 2.{glibc_minor_min} or newer, got {major}.{minor}; conda-forge's build needs micromamba, and runs on older systems"
        );
    }
    ensure!(!lacks_visual_cpp, "expected Microsoft's Visual C++ runtime, got none; {}", c_runtime::remedy(os));
    Ok(format!("llama-b{BUILD}-bin-{system}"))
}

/// Unpacks this system's release into `directory`. Blocks.
pub(crate) fn fetch(directory: &Path) -> anyhow::Result<()> {
    let name =
        archive_name(Os::CURRENT, std::env::consts::ARCH, c_runtime::glibc_version(), c_runtime::lacks_visual_cpp())?;
    // The caller's thread may belong to a runtime already.
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(download(&name));
    let archive =
        std::thread::scope(|scope| scope.spawn(run).join()).map_err(|_panic| anyhow!("the download failed"))??;
    fs::create_dir_all(directory)?;
    let unpacked = match Os::CURRENT {
        Os::Windows => unzip(&archive, directory),
        Os::Linux | Os::MacOs => tar::Archive::new(GzDecoder::new(&archive[..])).unpack(directory).map_err(Into::into),
    };
    unpacked.with_context(|| format!("cannot unpack {name}"))
}

async fn download(name: &str) -> anyhow::Result<Vec<u8>> {
    let mirror = std::env::var(MIRROR).ok().filter(|url| !url.is_empty());
    let host = |default: &str| mirror.as_deref().unwrap_or(default).trim_end_matches('/').to_owned();
    let client =
        Client::builder().https_only(mirror.is_none()).connect_timeout(SILENCE_MAX / 2).read_timeout(SILENCE_MAX);
    let client = client.user_agent(concat!("starling/", env!("CARGO_PKG_VERSION"))).build();
    let client = client.context("expected CA certificates, found none: install the package ca-certificates")?;

    let url = format!("{}/repos/ggml-org/llama.cpp/releases/tags/b{BUILD}", host("https://api.github.com"));
    let expected = published_digest(&client, &url, name).await.with_context(|| {
        format!(
            "expected the hash of {name}, got none, and nothing is installed without it; GitHub answers an address only 60 \
             times an hour, so try again later, or use `--from conda-forge`"
        )
    })?;
    let url = format!("{}/ggml-org/llama.cpp/releases/download/b{BUILD}/{name}", host("https://github.com"));
    tracing::info!("downloading {name}");
    let mut attempt = 1;
    let archive = loop {
        match read(&client, &url).await {
            Err(error) if attempt < ATTEMPTS => tracing::warn!("{error:#}; trying again"),
            outcome => break outcome?,
        }
        tokio::time::sleep(Duration::from_secs(attempt.into())).await;
        attempt += 1;
    };
    let got = format!("sha256:{}", hex::encode(Sha256::digest(&archive)));
    ensure!(expected == got, "{name}: expected the hash {expected}, got {got}");
    Ok(archive)
}

async fn read(client: &Client, url: &str) -> anyhow::Result<Vec<u8>> {
    let mut response = client.get(url).send().await?.error_for_status()?;
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        ensure!(bytes.len() < ARCHIVE_BYTES_MAX, "expected at most {ARCHIVE_BYTES_MAX} bytes, got more");
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

async fn published_digest(client: &Client, url: &str, name: &str) -> anyhow::Result<String> {
    let release: Release = client.get(url).send().await?.error_for_status()?.json().await?;
    release
        .assets
        .into_iter()
        .find(|asset| asset.name == name)
        .and_then(|asset| asset.digest)
        .context("the release lists none")
}

/// The workspace builds `zip` without its decompressors.
fn unzip(archive: &[u8], directory: &Path) -> anyhow::Result<()> {
    let mut archive = zip::ZipArchive::new(Cursor::new(archive))?;
    for index in 0..archive.len() {
        let entry = archive.by_index_raw(index)?;
        let path = directory.join(entry.enclosed_name().context("a file lies outside the archive's directory")?);
        if entry.is_dir() {
            continue;
        }
        let expected = entry.crc32();
        let is_stored = entry.compression() == zip::CompressionMethod::Stored;
        let content: Box<dyn Read> = if is_stored { Box::new(entry) } else { Box::new(DeflateDecoder::new(entry)) };
        let mut content = CrcReader::new(content);
        fs::create_dir_all(path.with_file_name(""))?;
        io::copy(&mut content, &mut File::create(&path)?)?;
        ensure!(content.crc().sum() == expected, "{} has a wrong checksum", path.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_system_that_cannot_run_the_release_is_told_what_it_lacks() {
        let outcome = |os, architecture, glibc, lacks| {
            archive_name(os, architecture, glibc, lacks).unwrap_or_else(|error| error.to_string())
        };
        assert!(outcome(Os::Linux, "x86_64", Some((2, 34)), false).ends_with("x64.tar.gz"));
        assert!(
            outcome(Os::Linux, "x86_64", Some((2, 28)), false).starts_with("expected glibc 2.34 or newer, got 2.28")
        );
        assert!(outcome(Os::Linux, "aarch64", Some((2, 36)), false).starts_with("expected glibc 2.38"));
        let on_windows = outcome(Os::Windows, "x86_64", None, true);
        assert!(on_windows.contains("VCRedist") && on_windows.contains("4551") && !on_windows.contains("libgomp"));
        assert!(outcome(Os::MacOs, "aarch64", None, false).ends_with("macos-arm64.tar.gz"));
    }

    #[test]
    fn a_zip_file_of_another_program_is_unpacked() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("llama.dll"), [7; 1000]).unwrap();
        let words = ["-m", "zipfile", "--create", "release.zip", "llama.dll"];
        assert!(std::process::Command::new("python3").args(words).current_dir(&directory).status().unwrap().success());
        let archive = fs::read(directory.path().join("release.zip")).unwrap();
        unzip(&archive, &directory.path().join("out")).unwrap();
        assert!(archive.len() < 500 && fs::read(directory.path().join("out/llama.dll")).unwrap() == [7; 1000]);
    }
}
