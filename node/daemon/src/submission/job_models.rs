//! The models of a submission: what can be known of them before their weights are read, and their creation.

use super::architecture::Architecture;
use super::{Remarks, capacity, with_leader};
use crate::error::AdminError;
use crate::nearest::nearest;
use crate::node::Node;
use crate::serving::model_import::{ImportError, NewModel};
use crate::serving::origin::StoredOrigin;
use crate::serving::source::{Likeness, StoredSource};
use crate::serving::{embedded, model_files};
use starling_api::EMBEDDED_MODEL;
use starling_api::types::jobs::{ModelOrigin, ModelSource, SourcePart, Submission};
use starling_checkpoint::processor;
use starling_checkpoint::{Import, companions, int4, lora};
use starling_core::NodeCore;
use starling_core::runtime::blocking;
use starling_protocol::ModelName;
use starling_protocol::job::WeightDtype;
use starling_protocol::manifest::Manifest;
use starling_protocol::run::Start;
use std::collections::BTreeMap;
use std::time::Duration;

/// A node that has just joined hears of the mesh's models within this time: one announcement of their leaders, and one
/// more.
const HEARS_WITHIN: Duration = Duration::from_secs(4);
/// Most models that an error names.
const NAMED_MAX: usize = 8;

/// Other weights can take the place of a model's own if these files are the same.
pub(crate) const DEFINING_FILES: [&str; 2] = ["config.json", "tokenizer.json"];

pub(super) type SmallFiles = BTreeMap<String, Vec<u8>>;

/// A model that a submission names.
#[derive(Clone, Copy)]
pub(super) struct JobModel<'a> {
    source: &'a ModelSource,
    parts: &'a [SourcePart],
    name: &'a ModelName,
    /// Its key in the job file.
    field: &'static str,
    is_source: bool,
}

impl<'a> JobModel<'a> {
    pub(super) fn trained(s: &'a Submission) -> Self {
        let is_source = Self::names_source(&s.model, &s.model_parts);
        Self { source: &s.model, parts: &s.model_parts, name: &s.spec.model, field: "model", is_source }
    }

    pub(super) fn teacher(s: &'a Submission) -> Option<Self> {
        let (source, spec) = (s.teacher.as_ref().unwrap_or(&s.model), s.spec.teacher.as_ref()?);
        let is_source = s.teacher.is_some() && Self::names_source(source, &s.teacher_parts);
        Some(Self { source, parts: &s.teacher_parts, name: &spec.model, field: "teacher.model", is_source })
    }

    /// Whether `source` names weights outside the mesh, as opposed to a model or a job of the mesh.
    pub(super) fn names_source(source: &ModelSource, parts: &[SourcePart]) -> bool {
        let has_files = source.path.is_some() || source.adapter.is_some() || !parts.is_empty();
        source.from.map_or(has_files || source.name.as_str() == EMBEDDED_MODEL, |from| from == ModelOrigin::Embedded)
    }

    pub(super) fn is_source(self) -> bool {
        self.is_source
    }

    pub(super) fn name(self) -> &'a ModelName {
        self.name
    }

    /// Whether the mesh has the model; an error if it must.
    pub(super) async fn exists(self, node: &Node) -> Result<bool, AdminError> {
        node.arrivals.wait(self.name).await;
        let core = &node.core;
        if is_known(core, self.name) || (!self.is_source && is_heard_of(core, self.name).await) {
            return Ok(true);
        }
        if self.is_source && (self.source.path.is_some() || self.parts.is_empty()) {
            return Ok(false);
        }
        if core.models().is_dropped(self.name) {
            return Err(AdminError::missing(format!("{}.name: the model {} was dropped", self.field, self.name)));
        }
        let known = core.models().list().into_iter().map(|a| a.model).chain(node.arrivals.models()).collect::<Vec<_>>();
        Err(AdminError::missing(missing(self.field, self.name, &known)))
    }

    /// Whether only its name says that the embedded model is meant, while somebody has imported another under that name.
    pub(super) async fn hides_embedded(self, node: &Node) -> Result<bool, AdminError> {
        if !self.is_source || self.source.from.is_some() || !self.parts().is_empty() || !self.exists(node).await? {
            return Ok(false);
        }
        Ok(StoredSource::take(&mut with_leader(|| model_files::fetch(&node.core, self.name)).await?).is_some())
    }

    /// The weights from which the mesh's model was imported, if it keeps them and they are those that the job names.
    pub(super) async fn kept_source(self, node: &Node) -> Result<Option<Manifest>, AdminError> {
        if self.parts().is_empty() || !self.check_source(node).await? {
            return Ok(None);
        }
        Ok(with_leader(|| model_files::status(&node.core, self.name)).await?.source)
    }

    /// Whether the mesh has the model, but needs the files of the job's weights from the Hub.
    pub(super) async fn imports_again(self, node: &Node) -> Result<bool, AdminError> {
        let is_on_hub = self.parts.iter().any(|part| matches!(part, SourcePart::Hub(_)));
        Ok(self.is_source && is_on_hub && self.exists(node).await? && self.kept_source(node).await?.is_none())
    }

    /// The weights that the job names by their source, and whether the model was created from them. They are read from their
    /// path or from the embedded model, unless the mesh keeps them. An adapter is merged into weights of the type `merged`.
    pub(super) async fn import(
        self,
        node: &Node,
        merged: WeightDtype,
        remarks: &mut Remarks,
    ) -> Result<(bool, Start), AdminError> {
        let (core, Self { field, name, .. }) = (&node.core, self);
        if !self.exists(node).await? {
            let new = self.read(node, merged, self.parts(), remarks).await?;
            return Ok((true, Start::Source(new.create(core, name).await.map_err(AdminError::failed)?)));
        }
        remarks.warnings.extend(self.check_quantization(node).await?);
        if let Some(source) = self.kept_source(node).await? {
            return Ok((false, Start::Source(source)));
        }
        if self.source.path.is_none() && !self.parts.is_empty() {
            return Err(AdminError::conflict(format!(
                "{field}: the mesh's {name} no longer has its first weights; name their directory"
            )));
        }
        let new = self.read(node, merged, Vec::new(), remarks).await?;
        let (weights, files) = new.store(core).await.map_err(AdminError::failed)?;
        let of_mesh = with_leader(|| model_files::fetch(core, name)).await?;
        if let Some(file) = DEFINING_FILES.iter().find(|file| files.get(**file) != of_mesh.get(**file)) {
            return Err(AdminError::conflict(format!(
                "{field}: the mesh's {name} has another {file} than the model that this job names; give that another \
                 `{field}.name`, or use the mesh's model with `{field}.from = \"mesh\"`"
            )));
        }
        core.place_on_second(name, weights.hash, vec![weights.clone()]).await.map_err(AdminError::failed)?;
        let is_own_source = !self.parts().is_empty() && self.check_source(node).await?;
        Ok((false, if is_own_source { Start::Source(weights) } else { Start::Weights(weights.into()) }))
    }

    /// The model records `parts` as its source.
    async fn read(
        self,
        node: &Node,
        merged: WeightDtype,
        parts: Vec<SourcePart>,
        remarks: &mut Remarks,
    ) -> Result<NewModel, AdminError> {
        let (core, field, adapter) = (&node.core, self.field, self.adapter(merged).await?);
        let source = StoredSource::of(parts, self.source.hub.clone());
        let new = match &self.source.path {
            Some(path) => {
                super::paths::check_visible(&format!("{field}.path"), path)?;
                let _told = node.arrivals.begin(self.name, path);
                NewModel::read(core, &node.arrivals, self.name, path, self.source.quantize, source).await
            }
            None if self.source.quantize.is_some() => {
                return Err(AdminError::bad(format!(
                    "{field}.quantize: expected a `{field}.path` to quantize, got none"
                )));
            }
            None => {
                let source = source.await;
                NewModel::embedded(core).await.map(|new| new.with_source(source))
            }
        };
        let refused = |key: &str, e| match e {
            ImportError::Refused(e) => AdminError::bad(format!("{field}.{key}: {e:#}")),
            ImportError::Failed(e) => AdminError::failed(format!("{e:#}")),
        };
        let is_gguf = self.source.path.as_ref().is_some_and(|path| path.is_file());
        let mut new = new.map_err(|e| refused("path", e))?.with_origin(self.source.hub.clone(), is_gguf);
        remarks.notes.extend(new.quantization.iter().map(|error| format!("{field}: {error}")));
        if let Some((adapter, dir)) = adapter.zip(self.source.adapter.as_ref()) {
            new = new.with_files_of(dir).await.map_err(|e| refused("adapter", e))?;
            new = new.merged(core, adapter).await.map_err(|e| refused("adapter", e))?;
        }
        self.configure_processor(&mut new.small_files)?;
        Ok(new)
    }

    fn configure_processor(self, files: &mut SmallFiles) -> Result<bool, AdminError> {
        processor::configure(files, &self.source.image_processor)
            .map_err(|e| AdminError::bad(format!("{}: {e}", self.field)))
    }

    /// Refuses a job that wants 4-bit weights while the mesh's model is unquantized, and the opposite. Returns a warning if
    /// the job's files are not here to tell whether they have 4 bits themselves.
    async fn check_quantization(self, node: &Node) -> Result<Option<String>, AdminError> {
        let (Self { field, name, .. }, is_asked) = (self, self.source.quantize.is_some());
        if !is_asked && self.parts().is_empty() {
            return Ok(None);
        }
        let config = with_leader(|| model_files::fetch_one(&node.core, name, "config.json")).await?;
        match (is_asked, super::int4::is_declared(&config)) {
            (true, false) => Err(AdminError::conflict(format!(
                "{field}.quantize: the mesh's {name} is not quantized; give the 4-bit model another `{field}.name`"
            ))),
            (false, true) => match &self.source.path {
                Some(path) if super::int4::is_in(path).await => Ok(None),
                Some(_) => Err(AdminError::conflict(format!(
                    "{field}: the mesh's {name} has a 4-bit base; set `{field}.quantize` to \"int4\", or give the unquantized \
                     model another `{field}.name`"
                ))),
                None => Ok(Some(format!("{field}: the job uses the mesh's {name}, which has a 4-bit base"))),
            },
            _ => Ok(None),
        }
    }

    fn parts(self) -> Vec<SourcePart> {
        let paths = self.source.path.iter().chain(&self.source.adapter).cloned().map(SourcePart::Path);
        if self.parts.is_empty() && self.source.name == *self.name { paths.collect() } else { self.parts.to_vec() }
    }

    /// Refuses a job that names other weights than those from which the mesh's model was imported. Returns whether they
    /// are known to be the same.
    pub(super) async fn check_source(self, node: &Node) -> Result<bool, AdminError> {
        let (Self { field, name, .. }, parts) = (self, self.parts());
        // Whoever has brought a model under a name of the Hub has said that it is that one.
        let is_own_name = parts == [SourcePart::Hub(name.to_string())];
        if parts.is_empty() {
            return Ok(false);
        }
        let stored = StoredSource::take(&mut with_leader(|| model_files::fetch(&node.core, name)).await?);
        let Some((stored, asked)) = stored.zip(StoredSource::of(parts, None).await) else { return Ok(is_own_name) };
        match stored.compare(&asked) {
            Likeness::Different => Err(AdminError::conflict(format!(
                "{field}: the mesh's {name} was imported from {stored}, and this job names {asked}: to import that, give it \
                 another `{field}.name`; to use the mesh's model, name it without a path or an adapter"
            ))),
            likeness => Ok(likeness == Likeness::Same || is_own_name && !stored.is_of_hub()),
        }
    }

    async fn adapter(self, merged: WeightDtype) -> Result<Option<Vec<u8>>, AdminError> {
        let (Some(dir), field) = (self.source.adapter.clone(), format!("{}.adapter", self.field)) else {
            return Ok(None);
        };
        super::paths::check_visible(&field, &dir)?;
        let read = blocking(move || lora::read_peft(&dir, merged)).await.map_err(AdminError::failed)?;
        read.map(Some).map_err(|e| AdminError::bad(format!("{field}: {e}")))
    }

    /// The model's files but for its weights, as the mesh has them or will have them.
    pub(super) async fn small_files(self, node: &Node) -> Result<SmallFiles, AdminError> {
        if self.exists(node).await? {
            return with_leader(|| model_files::fetch(&node.core, self.name)).await;
        }
        let (ModelSource { path, adapter, .. }, field) = (self.source.clone(), self.field);
        let read = move || {
            let mut files = embedded::small_files();
            if let Some(path) = path {
                super::paths::check_visible(&format!("{field}.path"), &path)?;
                files = Import::read_small_files(&path).map_err(|e| AdminError::bad(format!("{field}.path: {e}")))?;
            }
            if let Some(dir) = adapter {
                companions::apply_adapter(&mut files, &dir)
                    .map_err(|e| AdminError::bad(format!("{field}.adapter: {e}")))?;
            }
            Ok(files)
        };
        blocking(read).await.map_err(AdminError::failed)?
    }

    /// The `config.json` of a model that the mesh lacks, and the length of its weights, as they will be after its import.
    pub(super) async fn future_size(self, node: &Node) -> Option<(Vec<u8>, u64)> {
        let len_bytes = match (&self.source.hub, &self.source.path) {
            // A GGUF file is converted, so its length says nothing.
            (_, Some(path)) if path.is_file() => return None,
            (Some(hub), _) => hub.len_bytes,
            (None, Some(path)) => {
                let files = std::fs::read_dir(path).ok()?.flatten().map(|entry| entry.path());
                let weights = files.filter(|file| file.extension().is_some_and(|ending| ending == "safetensors"));
                weights.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
            }
            (None, None) => embedded::WEIGHTS.len() as u64,
        };
        let config = self.small_files(node).await.ok()?.remove("config.json")?;
        if self.source.quantize.is_some() { int4::estimate(&config, len_bytes).ok() } else { Some((config, len_bytes)) }
    }

    /// The model's small files, and whether it is gated. A model of the Hub is checked as far as these tell.
    async fn describe(self, node: &Node) -> Result<(SmallFiles, bool), AdminError> {
        let (core, field, mut files) = (&node.core, format!("{}.path", self.field), self.small_files(node).await?);
        if self.source.name == *self.name && self.configure_processor(&mut files)? && is_known(core, self.name) {
            let Self { field, name, .. } = self;
            return Err(AdminError::conflict(format!(
                "{field}.image_processor: the mesh's {name} has other settings; give this model another `{field}.name`"
            )));
        }
        if is_known(core, self.name) {
            let is_gated = StoredOrigin::take(&mut files).is_some_and(|origin| origin.hub.gated);
            return Ok((files, is_gated));
        }
        let Some(hub) = &self.source.hub else { return Ok((files, false)) };
        core.creating_server(None).map_err(AdminError::failed)?;
        let refused = |why: String| AdminError::bad(format!("{field}: {}: {why}", hub.repository));
        let (mut config, mut len_bytes) = (files.get("config.json").cloned().unwrap_or_default(), hub.len_bytes);
        if self.source.quantize.is_some() {
            (config, len_bytes) = int4::estimate(&config, len_bytes).map_err(|e| refused(e.to_string()))?;
        }
        let config = &config;
        let is_builtin = matches!(Architecture::of(self.name, config)?, Architecture::Builtin(_));
        if capacity::must_serve(core, self.name, is_builtin) {
            capacity::choose_torch(node, config).await?;
            let fits = core.hosting().check_fit(self.name, config, len_bytes);
            fits.map_err(|e| refused(format!("this server cannot serve the model: {e}")))?;
        }
        core.blobs().check_room(len_bytes).await.map_err(|e| refused(e.to_string()))?;
        if !files.contains_key("tokenizer.json") {
            return Err(refused("expected a tokenizer.json, got none".into()));
        }
        self.adapter(WeightDtype::F32).await?;
        Ok((files, hub.gated))
    }
}

/// Refuses a submission by its models' small files, so before any weights are downloaded or read, and fills in the end
/// tokens of its teacher. Returns warnings.
pub(super) async fn check(node: &Node, s: &mut Submission) -> Result<Vec<String>, AdminError> {
    let (teacher, is_shared) = (JobModel::teacher(s), s.spec.strangers.may_serve());
    if teacher.is_none() && !is_shared && s.model.hub.is_none() && s.model.image_processor.is_empty() {
        return Ok(Vec::new());
    }
    let (files, is_gated) = JobModel::trained(s).describe(node).await?;
    if is_gated && is_shared && !s.share_gated_weights {
        return Err(AdminError::bad(format!(
            "strangers: {} has gated or private weights, which untrusted servers would get: if its licence allows that, \
             confirm it with `share_gated_weights = true`",
            s.spec.model
        )));
    }
    let Some(teacher) = teacher else { return Ok(Vec::new()) };
    let (of_teacher, _) = teacher.describe(node).await?;
    let names = (s.spec.model.clone(), teacher.name.clone());
    let compare = move || super::teacher::check((&names.0, &files), (&names.1, &of_teacher));
    let found = blocking(compare).await.map_err(AdminError::failed)??;
    if let Some(spec) = &mut s.spec.teacher {
        (spec.student_ends, spec.teacher_ends) = (found.student_ends, found.teacher_ends);
    }
    Ok(found.warnings)
}

/// Whether the node knows the model. Just after its start it may have models in its store that it has not announced
/// yet.
pub(crate) fn is_known(core: &NodeCore, model: &ModelName) -> bool {
    // The announcement of a drop may arrive before this node's replica has applied it.
    let has_replica =
        core.groups().has_replica(model) && core.groups().state(model).is_some_and(|it| !it.get().dropped);
    core.models().get(model).is_some() || has_replica && !core.models().is_dropped(model)
}

/// Waits for the first announcement of a model that has to exist.
async fn is_heard_of(core: &NodeCore, model: &ModelName) -> bool {
    let heard = async {
        while !is_known(core, model) && core.membership().live().len() > 1 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    drop(tokio::time::timeout(HEARS_WITHIN, heard).await);
    is_known(core, model)
}

/// The error for a missing model that has to exist, with the way to create it.
fn missing(field: &str, model: &ModelName, known: &[ModelName]) -> String {
    let there = match nearest(model, known) {
        Some(meant) => format!("; did you mean \"{meant}\"?"),
        None if known.is_empty() => ", which has none yet.".into(),
        None => {
            let names: Vec<&str> = known.iter().map(ModelName::as_str).take(NAMED_MAX).collect();
            let more = if known.len() > NAMED_MAX { ", …" } else { "" };
            format!(", which has {}{more}.", names.join(", "))
        }
    };
    format!(
        "{field}.name: no model \"{model}\" is on the mesh{there} Name a Hugging Face directory or a GGUF file in \
         `{field}.path`, or copy the embedded model with `{field}.from = \"embedded\"`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(name: &str) -> ModelName {
        ModelName::new(name).unwrap()
    }

    #[test]
    fn a_model_that_is_missing_is_told_with_what_there_is() {
        let near = missing("model", &name("smolm2"), &[name("smollm2")]);
        assert!(near.starts_with("model.name: no model \"smolm2\" is on the mesh; did you mean \"smollm2\"? Name"));
        let none = missing("model", &name("smollm2"), &[]);
        assert!(none.contains("which has none yet") && none.contains("`model.from = \"embedded\"`"), "{none}");
        let many: Vec<_> = (0..20).map(|i| name(&format!("run-{i}"))).collect();
        let many = missing("model", &name("smollm2"), &many);
        assert!(many.contains("which has run-0, run-1, ") && many.contains("run-7, …."), "{many}");
    }
}
