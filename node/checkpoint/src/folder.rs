//! The files of a model among those of its folder, and refusals of folders that only look like a model.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;
use starling_protocol::text_file;

use crate::error::CheckpointError;
use crate::tensor_files::{INDEX_FILE as INDEX, SINGLE_FILE as WHOLE};

const ADAPTER: &str = "adapter_config.json";
/// Names that a message lists before "and others".
const LISTED: usize = 4;

/// The files with a model's weights.
#[derive(Debug, Default)]
pub(crate) struct WeightFiles {
    /// File names within the folder.
    pub(crate) names: BTreeSet<String>,
    /// The file of each tensor, if there is an index.
    pub(crate) places: BTreeMap<String, String>,
}

/// Finds the weights of the one model that is in `dir`.
///
/// `transformers` reads `model.safetensors` before an index, and leaves the former one there when it saves the other: a
/// folder with both may have old weights in either, so it is refused.
///
/// # Errors
/// `Folder` when there are no weights, those of two models, or only a part of them; `Io`, `Json` and `Field` for the
/// index.
pub(crate) fn weights(dir: &Path) -> Result<WeightFiles, CheckpointError> {
    let has = |name: &str| dir.join(name).is_file();
    let whole = WeightFiles { names: BTreeSet::from([WHOLE.to_owned()]), places: BTreeMap::new() };
    if !has(INDEX) {
        return if has(WHOLE) { Ok(whole) } else { shards_without_index(dir) };
    }
    let places = shard_places(read_text(&dir.join(INDEX))?.as_bytes())?;
    let names: BTreeSet<String> = places.values().cloned().collect();
    let (here, missing): (Vec<_>, Vec<_>) = names.iter().cloned().partition(|name| has(name));
    if has(WHOLE) && !names.contains(WHOLE) {
        if here.is_empty() {
            // The index was left behind by a model whose shards are gone.
            return Ok(whole);
        }
        let got = format!("two: {WHOLE}, and {} of {INDEX}; delete the one that is out of date", listed(&here));
        return Err(unfit(dir, "one model", got));
    }
    if !missing.is_empty() {
        let got = format!("no {}", listed(&missing));
        return Err(unfit(dir, format!("the {} files that {INDEX} names", names.len()), got));
    }
    Ok(WeightFiles { names, places })
}

/// The shards of a model whose index was not copied: all files of one numbering.
fn shards_without_index(dir: &Path) -> Result<WeightFiles, CheckpointError> {
    let names = names_in(dir);
    let number = |name: &str| {
        let (number, of) = name.strip_prefix("model-")?.strip_suffix(".safetensors")?.split_once("-of-")?;
        Some((number.parse::<usize>().ok()?, of.parse::<usize>().ok()?))
    };
    let shards: Vec<_> = names.iter().filter_map(|name| Some((number(name)?, name.clone()))).collect();
    let Some(((_, of), _)) = shards.first() else { return Err(without(dir, WHOLE)) };
    let complete = shards.iter().map(|(number, _)| *number).eq((1..=*of).map(|number| (number, *of)));
    let names: Vec<String> = shards.into_iter().map(|(_, name)| name).collect();
    if complete {
        return Ok(WeightFiles { names: names.into_iter().collect(), places: BTreeMap::new() });
    }
    Err(unfit(dir, format!("{WHOLE}, or all files of one {INDEX}"), format!("only {}", listed(&names))))
}

/// Refuses an adapter that lies beside the weights it belongs to: without it the node would serve another model than
/// the one that was trained.
///
/// # Errors
/// `Folder` with the adapter's name.
pub(crate) fn refuse_adapter(dir: &Path) -> Result<(), CheckpointError> {
    // mlx-lm writes the last name.
    let names = ["adapter_model.safetensors", "adapter_model.bin", "adapters.safetensors"];
    let weights = names.into_iter().find(|name| dir.join(name).is_file());
    let Some(weights) = weights.filter(|_| dir.join(ADAPTER).is_file()) else { return Ok(()) };
    let got = format!("a model and {weights}; merge the two, or delete {ADAPTER} if they are merged already");
    Err(unfit(dir, "a model without an adapter", got))
}

/// The error for a folder without `wanted`, by the files that it has instead.
pub(crate) fn without(dir: &Path, wanted: &str) -> CheckpointError {
    let expected = format!("a model with {wanted}");
    if let Ok(text) = read_text(&dir.join(ADAPTER)) {
        let about: Value = serde_json::from_str(&text).unwrap_or_default();
        // PEFT's key, and mlx-lm's.
        let base = ["base_model_name_or_path", "model"].into_iter().find_map(|key| about[key].as_str());
        let base = base.unwrap_or("a model that it does not name");
        let got = format!(
            "an adapter of {base}; merge it into that model first (PEFT's `merge_and_unload()` and `save_pretrained()`, or \
             `mlx_lm.fuse`)"
        );
        return unfit(dir, expected, got);
    }
    let names = names_in(dir);
    let ending = |ends: &[&str]| -> Vec<String> {
        let fits = |name: &str| ends.iter().any(|end| name.ends_with(end));
        // A link into a cache may point to a file that was deleted.
        names.iter().filter(|name| fits(name) && dir.join(name).is_file()).cloned().collect()
    };
    let ggufs = ending(&[".gguf"]);
    if !ggufs.is_empty() {
        return unfit(dir, expected, format!("GGUF files; name one of them: {}", listed(&ggufs)));
    }
    let models = models_below(dir);
    if !models.is_empty() {
        return unfit(dir, expected, format!("directories with models; name one of them: {}", listed(&models)));
    }
    let pickles = ending(&[".bin", ".pt", ".pth"]);
    if !pickles.is_empty() {
        let got = format!("{}; save it as safetensors, as `save_pretrained()` does", listed(&pickles));
        return unfit(dir, expected, got);
    }
    let others = ending(&[".safetensors"]);
    if !others.is_empty() {
        return unfit(dir, expected, listed(&others));
    }
    let path = dir.join(wanted);
    // Perhaps the folder itself cannot be read.
    let source = std::fs::metadata(&path).err().unwrap_or_else(|| std::io::ErrorKind::NotFound.into());
    CheckpointError::Io { path, source }
}

/// Folders in `dir` with a model: a trainer's checkpoints, or the snapshots in a cache of a hub.
fn models_below(dir: &Path) -> Vec<String> {
    let below = |folder: &str| -> Vec<String> {
        let names = names_in(&dir.join(folder)).into_iter().map(|name| format!("{folder}{name}"));
        names.filter(|name| dir.join(name).join("config.json").is_file()).collect()
    };
    [below(""), below("snapshots/")].concat()
}

/// Names in a folder, sorted; none if it cannot be read.
fn names_in(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort_unstable();
    names
}

fn listed(names: &[String]) -> String {
    let more = if names.len() > LISTED { " and others" } else { "" };
    names.iter().take(LISTED).cloned().collect::<Vec<_>>().join(", ") + more
}

fn unfit(dir: &Path, expected: impl Into<String>, got: impl Into<String>) -> CheckpointError {
    CheckpointError::Folder { path: dir.to_owned(), expected: expected.into(), got: got.into() }
}

/// The file of each tensor, by a shard index.
fn shard_places(index: &[u8]) -> Result<BTreeMap<String, String>, CheckpointError> {
    let root: Value = serde_json::from_slice(index).map_err(|source| CheckpointError::Json { file: INDEX, source })?;
    let wrong = |got: String| CheckpointError::Field {
        field: "weight_map",
        expected: "tensor names to file names".into(),
        got,
    };
    let map = root.get("weight_map").and_then(Value::as_object).ok_or_else(|| wrong("nothing".into()))?;
    map.iter()
        .map(|(tensor, file)| {
            let name = file.as_str().ok_or_else(|| wrong(file.to_string()))?;
            plain_name("weight_map", name)?;
            Ok((tensor.clone(), name.to_owned()))
        })
        .collect()
}

/// Refuses names that would leave the folder.
///
/// # Errors
/// `Field`.
pub fn plain_name(field: &'static str, name: &str) -> Result<(), CheckpointError> {
    if starling_machine::names::check_name(name).is_ok() && !name.contains('\\') {
        Ok(())
    } else {
        Err(CheckpointError::Field { field, expected: "a plain file name".into(), got: name.to_owned() })
    }
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, CheckpointError> {
    std::fs::read(path).map_err(|source| CheckpointError::Io { path: PathBuf::from(path), source })
}

/// Reads a text file, whichever program saved it: people edit `config.json` and templates on any system.
pub(crate) fn read_text(path: &Path) -> Result<String, CheckpointError> {
    text_file::read(read(path)?).map_err(|source| CheckpointError::Text { path: PathBuf::from(path), source })
}

/// Reads a JSON file byte for byte, unless parsers would stumble over its encoding.
pub(crate) fn read_json(path: &Path) -> Result<Vec<u8>, CheckpointError> {
    let bytes = read(path)?;
    if serde_json::from_slice::<Value>(&bytes).is_ok() { Ok(bytes) } else { read_text(path).map(String::into_bytes) }
}

/// Refuses the pointer that `git clone` leaves in place of a large file where Git LFS is missing.
///
/// # Errors
/// `Folder` with the path.
pub(crate) fn refuse_pointer(path: &Path, bytes: &[u8]) -> Result<(), CheckpointError> {
    if bytes.starts_with(b"version https://git-lfs.github.com/spec/") {
        return Err(unfit(
            path,
            "a model's weights",
            "a pointer of Git LFS; fetch the file itself with `git lfs pull`",
        ));
    }
    Ok(())
}

/// Writes a file, and the folders above it. The file is written beside its place and then renamed, so that a crash
/// leaves the old or the new one.
///
/// # Errors
/// `Io` with the path.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), CheckpointError> {
    let io = |path: &PathBuf| {
        let path = path.clone();
        move |source| CheckpointError::Io { path, source }
    };
    let mut partial = path.as_os_str().to_owned();
    partial.push(".partial");
    let partial = PathBuf::from(partial);
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).map_err(io(&dir.to_owned()))?;
    }
    std::fs::write(&partial, bytes).map_err(io(&partial))?;
    starling_machine::files::rename(&partial, path).map_err(io(&path.to_owned()))
}

#[cfg(test)]
#[path = "folder_tests.rs"]
mod tests;
