//! The models of a submission: what can be known of them before their weights are read, and their creation.

use super::architecture::Architecture;
use super::with_leader;
use crate::error::AdminError;
use crate::nearest::nearest;
use crate::node::Node;
use crate::serving::model_import::{ImportError, NewModel};
use crate::serving::origin::StoredOrigin;
use crate::serving::{embedded, model_files};
use serde_json::Value;
use starling_api::EMBEDDED_MODEL;
use starling_api::types::jobs::{ModelOrigin, ModelSource, Submission};
use starling_checkpoint::{Import, lora};
use starling_core::NodeCore;
use starling_core::node::CreateModelError;
use starling_core::runtime::blocking;
use starling_protocol::ModelName;
use starling_protocol::job::WeightDtype;
use starling_protocol::record::Role;
use std::collections::BTreeMap;
use std::time::Duration;

/// A node that has just joined hears of the mesh's models within this time: one announcement of their leaders, and one
/// more.
const HEARS_WITHIN: Duration = Duration::from_secs(4);
/// Most models that an error names.
const NAMED_MAX: usize = 8;

type SmallFiles = BTreeMap<String, Vec<u8>>;

/// A model that a submission names.
#[derive(Clone, Copy)]
pub(super) struct JobModel<'a> {
    source: &'a ModelSource,
    name: &'a ModelName,
    /// Its key in the job file.
    field: &'static str,
    only_existing: bool,
}

impl<'a> JobModel<'a> {
    pub(super) fn trained(s: &'a Submission) -> Self {
        Self { source: &s.model, name: &s.spec.model, field: "model", only_existing: s.only_existing }
    }

    /// A mistyped name must not make the embedded model a teacher.
    pub(super) fn teacher(s: &'a Submission) -> Option<Self> {
        let (source, spec) = (s.teacher.as_ref().unwrap_or(&s.model), s.spec.teacher.as_ref()?);
        let is_brought = s.teacher.is_some() && (source.path.is_some() || source.from == Some(ModelOrigin::Embedded));
        Some(Self { source, name: &spec.model, field: "teacher.model", only_existing: !is_brought })
    }

    /// Whether the mesh has the model; an error if it must.
    async fn exists(self, node: &Node) -> Result<bool, AdminError> {
        // Otherwise the embedded model could take the name of a model that this node is still reading.
        node.arrivals.wait(self.name).await;
        let core = &node.core;
        if is_known(core, self.name) || (self.only_existing && is_heard_of(core, self.name).await) {
            return Ok(true);
        }
        let known = core.models().list().into_iter().map(|a| a.model).chain(node.arrivals.models()).collect::<Vec<_>>();
        let is_unsaid = self.source.path.is_none() && self.source.from != Some(ModelOrigin::Embedded);
        // A name as the Hub has them never stands for the embedded model.
        if self.only_existing || (is_unsaid && self.name.as_str().contains('/')) {
            return Err(AdminError::missing(missing(self.field, self.name, &known)));
        }
        mistyped(self.name, known).filter(|_| is_unsaid).map_or(Ok(false), |meant| Err(AdminError::bad(meant)))
    }

    /// Creates the model, from its path or from the embedded one, unless the mesh has it. Returns whether it is new.
    /// An adapter is merged into weights of the type `merged`.
    pub(super) async fn create(self, node: &Node, merged: WeightDtype) -> Result<bool, AdminError> {
        if self.exists(node).await? {
            return Ok(false);
        }
        let (core, field, adapter) = (&node.core, self.field, self.adapter(merged).await?);
        let new = match &self.source.path {
            Some(path) => {
                super::paths::check_visible(&format!("{field}.path"), path)?;
                let _told = node.arrivals.begin(self.name, path);
                NewModel::read(core, &node.arrivals, self.name, path).await
            }
            None => NewModel::embedded(core).await,
        };
        let refused = |key: &str, e| match e {
            ImportError::Refused(e) => AdminError::bad(format!("{field}.{key}: {e:#}")),
            ImportError::Failed(e) => AdminError::failed(format!("{e:#}")),
        };
        let mut new = new.map_err(|e| refused("path", e))?.with_origin(self.source.hub.clone());
        if let Some(adapter) = adapter {
            new = new.merged(core, adapter).await.map_err(|e| refused("adapter", e))?;
        }
        new.create(core, self.name).await.map(|()| true).map_err(AdminError::failed)
    }

    async fn adapter(self, merged: WeightDtype) -> Result<Option<Vec<u8>>, AdminError> {
        let (Some(dir), field) = (self.source.adapter.clone(), format!("{}.adapter", self.field)) else {
            return Ok(None);
        };
        super::paths::check_visible(&field, &dir)?;
        let read = blocking(move || lora::read_peft(&dir, merged)).await.map_err(AdminError::failed)?;
        read.map(Some).map_err(|e| AdminError::bad(format!("{field}: {e}")))
    }

    /// The model's files but for its weights, and whether it is gated. A model of the Hub is checked as far as these tell.
    async fn describe(self, node: &Node) -> Result<(SmallFiles, bool), AdminError> {
        let (core, field) = (&node.core, format!("{}.path", self.field));
        if self.exists(node).await? {
            let mut files = with_leader(|| model_files::fetch(core, self.name)).await?;
            let is_gated = StoredOrigin::take(&mut files).is_some_and(|origin| origin.hub.gated);
            return Ok((files, is_gated));
        }
        let Some(path) = self.source.path.clone() else { return Ok((embedded::small_files(), false)) };
        super::paths::check_visible(&field, &path)?;
        let files = blocking(move || Import::read_small_files(&path)).await.map_err(AdminError::failed)?;
        let files = files.map_err(|e| AdminError::bad(format!("{field}: {e}")))?;
        let Some(hub) = &self.source.hub else { return Ok((files, false)) };
        if !core.has(Role::Server) {
            return Err(AdminError::failed(CreateModelError::NotAServer));
        }
        let refused = |why: String| AdminError::bad(format!("{field}: {}: {why}", hub.repository));
        let config = files.get("config.json").map_or(&[][..], Vec::as_slice);
        if matches!(Architecture::of(self.name, config)?, Architecture::Builtin(_))
            || core.hosting().capabilities().takes_other_architectures
        {
            let fits = core.hosting().check_fit(self.name, config, hub.len_bytes);
            fits.map_err(|e| refused(format!("this server cannot serve the model: {e}")))?;
        }
        core.blobs().check_room(hub.len_bytes).await.map_err(|e| refused(e.to_string()))?;
        if !files.contains_key("tokenizer.json") {
            return Err(refused("expected a tokenizer.json, got none".into()));
        }
        self.adapter(WeightDtype::F32).await?;
        Ok((files, hub.gated))
    }
}

/// Refuses a submission by its models' small files, so before any weights are downloaded or read.
pub(super) async fn check(node: &Node, s: &Submission) -> Result<(), AdminError> {
    let (teacher, is_shared) = (JobModel::teacher(s), s.spec.strangers.may_serve());
    if teacher.is_none() && !is_shared && s.model.hub.is_none() {
        return Ok(());
    }
    let (files, is_gated) = JobModel::trained(s).describe(node).await?;
    if is_gated && is_shared && !s.share_gated_weights {
        return Err(AdminError::bad(format!(
            "strangers: {} has gated or private weights, which untrusted servers would get: if its licence allows that, \
             confirm it with `share_gated_weights = true`",
            s.spec.model
        )));
    }
    let Some(teacher) = teacher else { return Ok(()) };
    let (of_teacher, _) = teacher.describe(node).await?;
    let differs = blocking(move || first_difference(&files, &of_teacher)).await.map_err(AdminError::failed)?;
    differs.map_or(Ok(()), |(id, own, other)| {
        Err(AdminError::bad(format!(
            "teacher.model: expected the tokenizer of {}, in which token {id} is {own}, got that of {}, in which it is \
             {other}; such a model can teach through its transcripts",
            s.spec.model, teacher.name
        )))
    })
}

/// The first id that two models' tokenizers give to different tokens, with these. The teacher may have more tokens.
fn first_difference(own: &SmallFiles, teacher: &SmallFiles) -> Option<(u64, String, String)> {
    let (own, teacher) = (vocabulary(own), vocabulary(teacher));
    let (id, token) = own.into_iter().find(|(id, token)| teacher.get(id) != Some(token))?;
    Some((id, format!("{token:?}"), teacher.get(&id).map_or("missing".into(), |token| format!("{token:?}"))))
}

fn vocabulary(files: &SmallFiles) -> BTreeMap<u64, String> {
    let tokenizer: Value =
        files.get("tokenizer.json").and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default();
    let vocab = &tokenizer["model"]["vocab"];
    let by_name =
        vocab.as_object().into_iter().flatten().filter_map(|(token, id)| Some((id.as_u64()?, token.as_str())));
    // Unigram models list their tokens with scores.
    let listed = (0..).zip(vocab.as_array().into_iter().flatten()).filter_map(|(id, it)| Some((id, it[0].as_str()?)));
    let added = tokenizer["added_tokens"].as_array().into_iter().flatten();
    let added = added.filter_map(|token| Some((token["id"].as_u64()?, token["content"].as_str()?)));
    by_name.chain(listed).chain(added).map(|(id, token)| (id, token.to_owned())).collect()
}

/// Whether the node knows the model. Just after its start it may have models in its store that it has not announced
/// yet.
fn is_known(core: &NodeCore, model: &ModelName) -> bool {
    core.models().get(model).is_some() || core.groups().state(model).is_some_and(|state| !state.get().dropped)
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

/// The error if a new name looks mistyped. The embedded model's own name never does, as people choose it on purpose.
fn mistyped(model: &ModelName, mut known: Vec<ModelName>) -> Option<String> {
    let embedded: ModelName = EMBEDDED_MODEL.parse().ok()?;
    if *model == embedded {
        return None;
    }
    known.push(embedded);
    let meant = nearest(model, &known)?;
    Some(format!(
        "model.name: no model \"{model}\" is on the mesh; did you mean \"{meant}\"? A new model of that name, made from the \
         embedded one, takes `model.from = \"embedded\"`"
    ))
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
        "{field}.name: no model \"{model}\" is on the mesh{there} A server brings it from a Hugging Face directory or a \
         GGUF file: `starling node run --role server --model {model}=PATH`"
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
        assert!(near.starts_with("model.name: no model \"smolm2\" is on the mesh; did you mean \"smollm2\"? A server"));
        let none = missing("model", &name("smollm2"), &[]);
        assert!(none.contains("which has none yet") && none.contains("--model smollm2=PATH"), "{none}");
        let many: Vec<_> = (0..20).map(|i| name(&format!("run-{i}"))).collect();
        let many = missing("model", &name("smollm2"), &many);
        assert!(many.contains("which has run-0, run-1, ") && many.contains("run-7, …."), "{many}");
        let typed = |typed: &str| mistyped(&name(typed), vec![name("smollm2"), name("starling-bytes")]);
        let slip = typed("smolm2").unwrap();
        assert!(
            slip.starts_with("model.name: no model \"smolm2\" is on the mesh; did you mean \"smollm2\"?"),
            "{slip}"
        );
        assert!(typed("starlingbyte").unwrap().contains("mean \"starling-byte\"?"));
        assert_eq!((typed("starling-byte"), typed("solver")), (None, None));
    }
}
