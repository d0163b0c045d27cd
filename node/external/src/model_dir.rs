//! A model as a directory that an engine loads. Its files come from peers, so only data may get in.

mod keys;

pub use keys::check_architecture;

use crate::Python;
use safetensors::SafeTensors;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_checkpoint::tensor_files::{INDEX_FILE, SINGLE_FILE, TensorFiles};
use starling_checkpoint::{CheckpointError, ModelShape, int4, processor};
use starling_protocol::Hash;
use starling_protocol::files::NamedFiles;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

const CONFIG: &str = "config.json";
const GENERATION_CONFIG: &str = "generation_config.json";
const TOKENIZER: &str = "tokenizer.json";
const TOKENIZER_CONFIG: &str = "tokenizer_config.json";
/// The kinds of small files that a model may have, whether or not an engine gets them.
const DATA_ENDINGS: [&str; 7] = [".json", ".jinja", ".txt", ".model", ".md", "LICENSE", "NOTICE"];
const PROCESSOR_TOKENS: [&str; 9] =
    ["image", "boi", "eoi", "audio", "boa", "eoa", "video", "fake_image", "global_image"];
const NAME_LEN_BYTES_MAX: usize = 128;
const CONVERT: &str = "save the weights as safetensors with `save_pretrained`";

/// The small files of a model by name, such as `config.json` and `tokenizer.json`.
pub type ModelFiles = BTreeMap<String, Vec<u8>>;

/// A model must not reach an engine, or its directory cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum ModelDirError {
    /// The same files will be refused again.
    #[error("{file}: expected {expected}, got {got}")]
    Refused { file: String, expected: String, got: String },
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error("cannot write the model's directory for the engine: {0}")]
    Io(#[from] io::Error),
}

/// The directory is deleted when this value is dropped.
#[derive(Debug)]
pub struct ModelDir {
    directory: tempfile::TempDir,
    shape: ModelShape,
    image_token: Option<u32>,
    weights: NamedFiles,
}

/// Refuses a `config.json` that selects code, files or repositories of a hub. It needs no weights.
///
/// # Errors
/// `Refused` with the key; `Checkpoint` if the file does not describe a language model.
pub fn check_config(json: &[u8]) -> Result<ModelShape, ModelDirError> {
    keys::checked(CONFIG, json)?;
    // Remote code explains best why the usual keys are missing.
    ModelShape::from_json(json).or_else(|error| check_architecture(json, &[]).and(Err(error.into())))
}

impl ModelDir {
    /// Checks the files, and puts into a new directory what an engine needs of them: the weights, `config.json`, the
    /// processor and the tokenizer, without its chat template. Weights are linked where they lie on the same disk.
    ///
    /// # Errors
    /// [`ModelDirError`].
    pub fn create(python: &Python, files: &ModelFiles, weights: &NamedFiles) -> Result<Arc<Self>, ModelDirError> {
        files.keys().try_for_each(|name| check_name(name, &DATA_ENDINGS))?;
        let config = files.get(CONFIG).ok_or_else(|| refused(CONFIG, "the model's configuration", "no such file"))?;
        let image_token = processor::image_token(config, files.keys());
        let (mut config, shape) = (keys::checked(CONFIG, config)?, ModelShape::from_json(config)?);
        let about = files.get(TOKENIZER_CONFIG).map(|json| keys::checked(TOKENIZER_CONFIG, json)).transpose()?;
        check_weights(weights)?;
        if shape.is_int4 {
            let tensors = TensorFiles::open(weights)?;
            let unquantized = tensors.iter().filter(|tensor| !tensor.is_int4());
            config[int4::KEY] =
                int4::section(unquantized.map(|tensor| (tensor.name.as_str(), tensor.shape.as_slice())));
        }

        let directory = named_after(&config, &python.scratch())?;
        let place = |name: &str| directory.path().join(name);
        std::fs::write(place(CONFIG), config.to_string())?;
        if let Some(tokenizer) = files.get(TOKENIZER) {
            let generation = files.get(GENERATION_CONFIG).and_then(|json| serde_json::from_slice(json).ok());
            let configs = [&generation.unwrap_or_default(), &config, &config["text_config"]];
            let about = tokenizer_config(tokenizer, &about.unwrap_or_default(), configs)?;
            std::fs::write(place(TOKENIZER), tokenizer)?;
            std::fs::write(place(TOKENIZER_CONFIG), about.to_string())?;
        }
        for (name, json) in processor::FILES.iter().filter_map(|name| image_token.and(files.get_key_value(*name))) {
            std::fs::write(place(name), keys::checked(name, json)?.to_string())?;
        }
        for (name, file) in weights {
            if file.path().is_none_or(|path| std::fs::hard_link(path, place(name)).is_err()) {
                std::fs::write(place(name), file.bytes())?;
            }
            file.check()?;
        }
        Ok(Arc::new(Self { directory, shape, image_token, weights: weights.clone() }))
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    #[must_use]
    pub fn shape(&self) -> &ModelShape {
        &self.shape
    }

    /// The placeholder of an image, if the directory has a processor for them.
    #[must_use]
    pub fn image_token(&self) -> Option<u32> {
        self.image_token
    }

    /// The safetensors files and their index, as they are in the directory.
    #[must_use]
    pub fn weights(&self) -> &NamedFiles {
        &self.weights
    }
}

/// The path is a part of the key of vLLM's compile cache, so the first directory for a configuration always gets the same.
fn named_after(config: &Value, parent: &Path) -> io::Result<tempfile::TempDir> {
    let (hash, mut number) = (Hash::of(config.to_string().as_bytes()).short(), 0);
    loop {
        match tempfile::Builder::new().prefix(&format!("model-{hash}-{number}")).rand_bytes(0).tempdir_in(parent) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            created => return created,
        }
    }
}

/// A peer's text is quoted only in part, as it may be of any length.
fn quoted(text: &str) -> String {
    let end = text.floor_char_boundary(NAME_LEN_BYTES_MAX);
    let printable = text[..end].replace(char::is_control, "\u{fffd}");
    if end < text.len() { printable + "…" } else { printable }
}

fn refused(file: &str, expected: impl Into<String>, got: impl Into<String>) -> ModelDirError {
    ModelDirError::Refused { file: quoted(file), expected: expected.into(), got: got.into() }
}

/// Whether `name` can be neither a path, a pattern, an option nor a repository of a hub.
fn is_plain(name: &str) -> bool {
    name.len() <= NAME_LEN_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

fn check_name(name: &str, endings: &[&str]) -> Result<(), ModelDirError> {
    if !is_plain(name) {
        let expected =
            format!("a name of at most {NAME_LEN_BYTES_MAX} letters, digits, `.`, `_` and `-` without a directory");
        return Err(refused(name, expected, "another name; rename the file"));
    }
    if endings.iter().any(|ending| name.ends_with(ending)) {
        return Ok(());
    }
    let got = match name.rsplit('.').next() {
        Some("bin" | "pt" | "pth" | "pkl" | "pickle" | "ckpt") => format!("a pickle, which can run code; {CONVERT}"),
        Some("py" | "pyc") => "Python code, which engines never run; remove the file".into(),
        _ => "another kind of file; remove it".into(),
    };
    Err(refused(name, format!("a name that ends in {}", endings.join(" or ")), got))
}

fn check_weights(weights: &NamedFiles) -> Result<(), ModelDirError> {
    let is_shard = |name: &str| name != INDEX_FILE && weights.contains_key(name);
    for (name, file) in weights.iter().filter(|(name, _)| is_shard(name)) {
        check_name(name, &[".safetensors"])?;
        let header = SafeTensors::read_metadata(file.bytes());
        // A file that changed while it was read is no fault of the model.
        file.check()?;
        header.map_err(|error| {
            let got = format!("a file in another format or a damaged one ({}); {CONVERT}", quoted(&error.to_string()));
            refused(name, "safetensors", got)
        })?;
    }
    if !weights.keys().any(|name| is_shard(name)) {
        return Err(refused(SINGLE_FILE, "weights in safetensors", format!("no such file; {CONVERT}")));
    }
    let Some(file) = weights.get(INDEX_FILE) else { return Ok(()) };
    let index = serde_json::from_slice::<Index>(file.bytes());
    file.check()?;
    let expected = "a `weight_map` from tensors to the names of the model's safetensors files";
    let wrong = |got: &str| refused(INDEX_FILE, expected, format!("{}; save the model again", quoted(got)));
    let places = index.map_err(|error| wrong(&error.to_string()))?.weight_map;
    let stray = places.iter().find(|(_, place)| !is_shard(place));
    stray.map_or(Ok(()), |(tensor, place)| Err(wrong(&format!("{place:?} for `{tensor}`"))))
}

#[derive(Deserialize)]
struct Index {
    weight_map: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Tokenizer {
    #[serde(default)]
    added_tokens: Vec<AddedToken>,
}

#[derive(Deserialize)]
struct AddedToken {
    id: u64,
    content: String,
}

/// A `tokenizer_config.json` with a fixed class and only the special tokens of `about`. vLLM loads a tokenizer for
/// wrappers. If `about` names no `eos_token`, the first of `configs` with an id does.
fn tokenizer_config(tokenizer: &[u8], about: &Value, configs: [&Value; 3]) -> Result<Value, ModelDirError> {
    let Tokenizer { added_tokens } = serde_json::from_slice(tokenizer)
        .map_err(|error| refused(TOKENIZER, "a tokenizer of the `tokenizers` library", quoted(&error.to_string())))?;
    let eos = configs.into_iter().map(|config| &config["eos_token_id"]).find(|ids| !ids.is_null());
    let eos = eos.and_then(|ids| ids.get(0).unwrap_or(ids).as_u64());
    let mut config = json!({ "tokenizer_class": "PreTrainedTokenizerFast" });
    for key in ["bos_token", "eos_token", "pad_token", "unk_token"] {
        // transformers would give a token that the tokenizer lacks an id that the model lacks.
        let text = about[key].get("content").unwrap_or(&about[key]);
        let named = added_tokens.iter().find(|token| *text == token.content);
        if let Some(token) = named.or_else(|| added_tokens.iter().find(|t| key == "eos_token" && Some(t.id) == eos)) {
            config[key] = token.content.as_str().into();
        }
    }
    // Processors find their tokens by names such as `image_token`.
    let tables = [about, &about["extra_special_tokens"], &about["model_specific_special_tokens"]];
    for (key, text) in tables.into_iter().filter_map(Value::as_object).flatten() {
        if PROCESSOR_TOKENS.iter().any(|name| key.strip_suffix("_token") == Some(name))
            && added_tokens.iter().any(|token| *text == token.content)
        {
            config["extra_special_tokens"][key] = text.clone();
        }
    }
    Ok(config)
}
