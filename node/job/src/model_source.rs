//! `model` of a job file: a name in the mesh, files on this machine, or repositories of the Hugging Face Hub.

use crate::gguf_choice;
use crate::hub::{HubName, RepositoryKind, Snapshot};
use crate::text_or_table::text_or_table;
use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Deserializer};
use starling_api::adapter_base::{ADAPTER_CONFIG, BASE_DIRECTORY};
use starling_api::types::jobs::{HubOrigin, ModelOrigin, ModelSource, Quantization, SourcePart};
use starling_machine::files::canonicalize;
use starling_protocol::ModelName;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const CONFIG: &str = "config.json";
const WEIGHTS: &str = "model.safetensors";
const INDEX: &str = "model.safetensors.index.json";
const ADAPTER_WEIGHTS: &str = "adapter_model.safetensors";
/// Largest file beside the weights that is downloaded; a node reads no larger one.
const SMALL_LEN_BYTES_MAX: u64 = 64 << 20;

/// `model = "…"`, or a table.
#[derive(Debug, Clone)]
pub struct ModelChoice(ModelTable);

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct ModelTable {
    name: ModelName,
    version: Option<VersionName>,
    path: Option<PathBuf>,
    from: Option<ModelOrigin>,
    adapter: Option<PathBuf>,
    quantize: Option<Quantization>,
    #[serde(default)]
    image_processor: serde_json::Map<String, serde_json::Value>,
}

/// A step's number, or a word such as `best`.
#[derive(Debug, Clone, Deserialize)]
#[serde(untagged, expecting = "a step's number, or a name such as \"best\"")]
enum VersionName {
    Step(u64),
    Word(String),
}

impl<'de> Deserialize<'de> for ModelChoice {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let expected = "a model's name in the mesh or on the Hugging Face Hub, or a table with `name` and `path`";
        text_or_table(d, expected, |text| Self::of_text(text).map(|choice| choice.0)).map(Self)
    }
}

/// The parts of a model that are still on the Hub.
#[derive(Debug, Default)]
pub struct HubParts {
    weights: Option<HubName>,
    adapter: Option<HubName>,
}

impl ModelChoice {
    /// A name on the Hub, which is also the name in the mesh, or a model or job of the mesh, perhaps with `@VERSION`.
    pub(crate) fn of_text(text: &str) -> Result<Self, String> {
        let mut version = None;
        let (name, path) = match HubName::of_model(text) {
            Some(hub) => (hub.repository(), Some(text.into())),
            None if text.contains('/') => {
                return Err(format!("expected a name, got the path {text:?}: write {{ name = …, path = {text:?} }}"));
            }
            None => {
                version = text.split_once('@').map(|(_, version)| VersionName::Word(version.into()));
                (text.split('@').next().unwrap_or(text).to_owned(), None)
            }
        };
        let name = ModelName::new(name).map_err(|e| e.to_string())?;
        Ok(Self(ModelTable {
            name,
            version,
            path,
            from: None,
            adapter: None,
            quantize: None,
            image_processor: serde_json::Map::new(),
        }))
    }

    pub(crate) fn name(&self) -> &ModelName {
        &self.0.name
    }

    /// Finds the model's files, relative to `base`. `field` is the key that named it.
    pub(crate) fn locate(self, base: &Path, field: &str) -> anyhow::Result<(ModelSource, HubParts)> {
        let ModelTable { name, version, path, from, adapter, quantize, image_processor } = self.0;
        let version = version.map(|version| match version {
            VersionName::Step(step) => step.to_string(),
            VersionName::Word(word) => word,
        });
        let is_of_mesh = path.is_none() && adapter.is_none() && from != Some(ModelOrigin::Embedded);
        ensure!(
            version.is_none() || is_of_mesh,
            "{field}.version: expected none, as only the mesh's models have versions"
        );
        let from = from.or(version.as_ref().map(|_| ModelOrigin::Mesh));
        let (mut source, mut hub) =
            (ModelSource { version, from, quantize, image_processor, ..ModelSource::named(name) }, HubParts::default());
        let place = |key: &str, path: &Path, base: &Path| -> anyhow::Result<_> {
            Ok(match HubName::of_model_in_path(path, base).with_context(|| format!("{field}.{key}"))? {
                Some(name) => (None, Some(name)),
                None => {
                    let found = canonicalize(base.join(path));
                    (Some(found.with_context(|| format!("{field}.{key} {}", path.display()))?), None)
                }
            })
        };
        if let Some(adapter) = &adapter {
            (source.adapter, hub.adapter) = place("adapter", adapter, base)?;
            let is_file = source.adapter.as_ref().is_some_and(|path| gguf_choice::file_in_directory(path).is_file());
            ensure!(
                !is_file && hub.adapter.as_ref().is_none_or(|name| name.gguf.is_none()),
                "{field}.adapter: expected a PEFT directory with {ADAPTER_CONFIG}, got {}; adapters in GGUF cannot be imported",
                adapter.display()
            );
        }
        if let Some(path) = &path {
            ensure!(
                from.is_none(),
                "{field}.from: expected nothing, as `{field}.path` specifies where the model comes from"
            );
            (source.path, hub.weights) = place("path", path, base)?;
        } else if from.is_none() && adapter.is_none() {
            hub.weights = HubName::parse(source.name.as_str());
        }
        let is_adapter = |dir: &mut PathBuf| dir.join(ADAPTER_CONFIG).is_file() && !dir.join(CONFIG).is_file();
        if adapter.is_none() {
            source.adapter = source.path.take_if(is_adapter);
        }
        if let (Some(adapter), None, None) = (&source.adapter, &source.path, &hub.weights) {
            // An export that has been moved still names its own base by the old path.
            let own = adapter.join(BASE_DIRECTORY);
            let named = base_of(adapter).map(PathBuf::from);
            let named = named.map(|named| if named.ends_with(BASE_DIRECTORY) && own.is_dir() { own } else { named });
            let named = named.and_then(|named| place("path", &named, base));
            (source.path, hub.weights) = named.with_context(|| {
                format!(
                    "the base model of the adapter {}, which `{field}.path` can name beside `{field}.adapter`",
                    adapter.display()
                )
            })?;
        }
        source.path = source.path.as_deref().map(gguf_choice::file_in_directory);
        if let Some(path) = source.path.as_ref().filter(|path| !path.is_file() && !path.join(CONFIG).is_file()) {
            bail!(
                "{field}.path {}: expected a Hugging Face directory with config.json, or a GGUF file",
                path.display()
            );
        }
        Ok((source, hub))
    }
}

/// The directory of the model at `path`, or on the Hub under that name, from where it is downloaded.
///
/// # Errors
/// Why there is none, after the name of the `option` that gave it.
pub async fn directory(path: &Path, option: &str) -> anyhow::Result<PathBuf> {
    let found = async {
        let Some(name) = HubName::of_model_in_path(path, Path::new("."))? else { return Ok(canonicalize(path)?) };
        let (mut source, mut pending) =
            (ModelSource::named(ModelName::new(name.repository())?), PendingWeights::default());
        HubParts { weights: Some(name), adapter: None }.describe(&mut source, &mut pending).await?;
        pending.download().await?;
        source.path.filter(|_| source.adapter.is_none()).context("expected a whole model, got an adapter")
    };
    found.await.with_context(|| format!("{option} {}", path.display()))
}

/// The base model that the PEFT adapter in `dir` names, with its revision if it names that.
fn base_of(dir: &Path) -> anyhow::Result<String> {
    #[derive(Deserialize)]
    struct AdapterConfig {
        base_model_name_or_path: Option<String>,
        revision: Option<String>,
    }
    let text = starling_protocol::text_file::read(std::fs::read(dir.join(ADAPTER_CONFIG)).context(ADAPTER_CONFIG)?)?;
    let config: AdapterConfig = serde_json::from_str(&text).context(ADAPTER_CONFIG)?;
    let name = config.base_model_name_or_path.filter(|name| !name.is_empty());
    let name = name.context("expected `base_model_name_or_path` in adapter_config.json, got none")?;
    Ok(config.revision.filter(|_| HubName::parse(&name).is_some()).map_or(name.clone(), |at| format!("{name}@{at}")))
}

/// Weights that are to be downloaded once the node has accepted all else.
#[derive(Debug, Default)]
pub struct PendingWeights(Vec<(Snapshot, Vec<String>)>);

impl PendingWeights {
    /// Downloads them. Standard error shows the progress.
    ///
    /// # Errors
    /// With the repository and the file.
    pub async fn download(self) -> anyhow::Result<()> {
        for (snapshot, files) in self.0 {
            snapshot.download(&files).await?;
        }
        Ok(())
    }
}

impl HubParts {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.weights.is_none() && self.adapter.is_none()
    }

    /// The weights and the adapter that the job names, here or in `source`.
    pub(crate) fn named(&self, source: &ModelSource) -> Vec<SourcePart> {
        let part = |(hub, path): (&Option<HubName>, &Option<PathBuf>)| {
            hub.as_ref().map(|name| SourcePart::Hub(name.to_string())).or_else(|| path.clone().map(SourcePart::Path))
        };
        [(&self.weights, &source.path), (&self.adapter, &source.adapter)].into_iter().filter_map(part).collect()
    }

    /// Downloads all but the model's weights, which are added to `pending`, and has `source` name the directories.
    ///
    /// # Errors
    /// For a repository that is missing or gated, or is no model in safetensors.
    pub async fn describe(self, source: &mut ModelSource, pending: &mut PendingWeights) -> anyhow::Result<()> {
        let (mut model, mut adapter) = (None, None);
        for (name, snapshot) in [(&self.weights, &mut model), (&self.adapter, &mut adapter)] {
            if let Some(name) = name {
                *snapshot = Some(Snapshot::of(RepositoryKind::Model, name).await?);
            }
        }
        let has_weights = |it: &Snapshot| it.files.contains_key(WEIGHTS) || it.files.contains_key(INDEX);
        if adapter.is_none() && source.adapter.is_none() {
            adapter = model.take_if(|it| it.files.contains_key(ADAPTER_CONFIG) && !has_weights(it));
        }
        if let Some(adapter) = &adapter {
            adapter.download(&[ADAPTER_CONFIG.into(), ADAPTER_WEIGHTS.into()]).await?;
            adapter.download(&small_files(adapter)).await?;
            source.adapter = Some(adapter.dir.clone());
            if model.is_none() && source.path.is_none() {
                // A stranger's file must not name a directory of this machine.
                let named = base_of(&adapter.dir)?;
                let base = HubName::parse(&named).with_context(|| {
                    format!("{}: expected a base model on the Hub, got {named:?}: name one in `path`", adapter.name)
                })?;
                model = Some(Snapshot::of(RepositoryKind::Model, &base).await?);
            }
        }
        let Some(model) = model else { return Ok(()) };
        let names = || model.files.keys().map(String::as_str);
        let weights = if model.name.gguf.is_some() || !has_weights(&model) && names().any(gguf_choice::is_model) {
            let file =
                gguf_choice::choose(names(), model.name.gguf.as_deref()).with_context(|| model.name.repository())?;
            // The node checks a model by its configuration and tokenizer, which are in this file.
            model.download(&[file.to_owned()]).await?;
            source.path = Some(model.dir.join(file));
            vec![file.to_owned()]
        } else {
            ensure!(
                model.files.contains_key(CONFIG) && has_weights(&model),
                "{}: expected {CONFIG} and weights in safetensors, got {:?}",
                model.name,
                names().filter(|file| !file.starts_with('.')).take(8).collect::<Vec<_>>()
            );
            model.download(&small_files(&model)).await?;
            source.path = Some(model.dir.clone());
            weights_of(&model)?
        };
        source.hub = Some(HubOrigin {
            repository: model.name.repository(),
            revision: model.commit.clone(),
            gated: model.is_gated || adapter.is_some_and(|adapter| adapter.is_gated),
            len_bytes: weights.iter().filter_map(|file| model.files.get(file)).map(|file| file.len_bytes).sum(),
        });
        pending.0.push((model, weights));
        Ok(())
    }
}

fn small_files(repository: &Snapshot) -> Vec<String> {
    let small = repository.files.iter().filter(|(name, file)| is_small(name) && file.len_bytes <= SMALL_LEN_BYTES_MAX);
    small.map(|(name, _)| name.clone()).collect()
}

/// Whether a file may be a configuration, a tokenizer, a template or a licence.
fn is_small(file: &str) -> bool {
    let file = file.strip_prefix("additional_chat_templates/").unwrap_or(file);
    let is_text = [".json", ".jinja", ".txt", ".md", "LICENSE", "NOTICE"].iter().any(|ending| file.ends_with(ending));
    is_text && !file.contains('/') && file != ADAPTER_CONFIG && (file == INDEX || !file.ends_with(".index.json"))
}

/// The files that transformers would load. Repositories often have the same weights in other files too.
fn weights_of(model: &Snapshot) -> anyhow::Result<Vec<String>> {
    #[derive(Deserialize)]
    struct Index {
        weight_map: BTreeMap<String, String>,
    }
    if !model.files.contains_key(INDEX) {
        return Ok(vec![WEIGHTS.into()]);
    }
    let index: Index = serde_json::from_slice(&std::fs::read(model.dir.join(INDEX))?).context(INDEX)?;
    Ok(index.weight_map.into_values().collect::<BTreeSet<_>>().into_iter().collect())
}
