//! Weights for tests, and the files in which nodes store them.

use crate::repository;
use starling_engine::{Checkpoint, Device, SaveDtype, Weights};
use starling_protocol::manifest::{FileList, Manifest};
use std::path::{Path, PathBuf};

/// Writes a model of 14 million parameters that knows nothing yet.
///
/// # Errors
/// When the directory cannot be written.
pub fn write_model(directory: &Path) -> anyhow::Result<()> {
    write_model_with(1536, directory)
}

/// As [`write_model`], with this width of the feed-forward layers. Each 1,000 of it take 25 MB.
///
/// # Errors
/// When the directory cannot be written.
pub fn write_model_with(intermediate_size: usize, directory: &Path) -> anyhow::Result<()> {
    let mut model = Checkpoint::load(&repository().join("node/embedded"), &Device::Cpu)?;
    model.config.hidden_size = 512;
    model.config.head_dim = 128;
    model.config.intermediate_size = intermediate_size;
    model.weights = Weights::random(&model.config, &Device::Cpu, 1)?;
    Ok(model.save(directory, SaveDtype::F32)?)
}

/// The hash by which a log names the weights in the `model.safetensors` of a directory.
///
/// # Errors
/// When the file cannot be read.
pub fn hash_in_log(directory: &Path) -> anyhow::Result<String> {
    let name = "model.safetensors";
    let files = [(name.to_owned(), Manifest::of(&std::fs::read(directory.join(name))?))].into();
    Ok(FileList { files }.encode().1.hash.to_string())
}

/// The files in the store of a node's data directory with their lengths, unfinished ones included.
#[must_use]
pub fn stored_files(data: &Path) -> Vec<(PathBuf, u64)> {
    let entries = std::fs::read_dir(data.join("store/files")).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?.len()))).collect()
}
