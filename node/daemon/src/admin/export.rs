//! Exports of trained models as folders that other programs read.

use crate::serving::model_files;
use anyhow::{Context, bail};
use starling_core::NodeCore;
use starling_engine::{Checkpoint, Device, LlamaConfig, SaveDtype, Weights, lora};
use starling_protocol::{ModelName, PolicyVersion};
use std::path::Path;
use std::sync::Arc;

fn check_empty(out: &Path) -> anyhow::Result<()> {
    if std::fs::read_dir(out).is_ok_and(|mut d| d.next().is_some()) {
        bail!("{} is not empty", out.display());
    }
    Ok(())
}

/// Writes the adapters of the newest step, as PEFT loads them.
///
/// # Errors
/// When the folder is not empty, the model is not trained by adapters, or their state cannot be had.
pub(crate) async fn adapter(core: &Arc<NodeCore>, model: &ModelName, out: &Path) -> anyhow::Result<PolicyVersion> {
    check_empty(out)?;
    let newest = newest(core, model)?;
    let (version, bytes) = match model_files::adapters(core, model).await.map_err(anyhow::Error::msg)? {
        Some(adapters) => (newest, adapters),
        // Steps of former releases have their adapters in the optimizer's state.
        None => {
            let found = model_files::optimizer_state(core, model).await.map_err(anyhow::Error::msg)?;
            let (version, manifest) = found.with_context(|| format!("model {model} has no adapters"))?;
            (version, core.blobs().fetch(&manifest, &core.models().sources_of(model)).await?)
        }
    };
    let (out, base) = (out.to_owned(), model.to_string());
    tokio::task::spawn_blocking(move || -> anyhow::Result<()> {
        let adapter = lora::peft_adapter(&bytes, &base)?;
        let adapter = adapter.with_context(|| {
            format!("model {base}: expected adapters in its last step (a job with `trainer.lora`), got none")
        })?;
        Ok(adapter.save(&out)?)
    })
    .await??;
    Ok(version)
}

/// The newest committed version of `model` that this node knows of.
fn newest(core: &NodeCore, model: &ModelName) -> anyhow::Result<PolicyVersion> {
    Ok(match core.groups().state(model) {
        Some(s) => s.borrow().version,
        None => core.models().get(model).with_context(|| format!("model {model} is not known on this mesh"))?.version,
    })
}

/// Writes the newest committed version of `model` as a Hugging Face folder.
///
/// # Errors
/// When the folder is not empty, or weights or files cannot be had.
pub(crate) async fn model(core: &Arc<NodeCore>, model: &ModelName, out: &Path) -> anyhow::Result<PolicyVersion> {
    check_empty(out)?;
    let version = newest(core, model)?;
    let weights = model_files::weights(core, model).await.map_err(anyhow::Error::msg)?;
    write(core, model, weights, out).await?;
    Ok(version)
}

/// Writes the weights that the newest job of `model` started from, on which its adapters lie, as a Hugging Face folder;
/// returns the newest version.
///
/// # Errors
/// When the folder is not empty, the mesh does not keep them, or weights or files cannot be had.
pub(crate) async fn base(core: &Arc<NodeCore>, model: &ModelName, out: &Path) -> anyhow::Result<PolicyVersion> {
    check_empty(out)?;
    let version = newest(core, model)?;
    let found = model_files::reference(core, model).await.map_err(anyhow::Error::msg)?;
    let weights = found.with_context(|| {
        format!("model {model}: the weights before a job are kept for adapters or a KL, and its last step had neither")
    })?;
    let bytes = core.blobs().fetch(&weights, &core.models().sources_of(model)).await?;
    write(core, model, bytes, out).await?;
    Ok(version)
}

async fn write(core: &Arc<NodeCore>, model: &ModelName, bytes: Vec<u8>, out: &Path) -> anyhow::Result<()> {
    let mut files = model_files::fetch(core, model).await.map_err(anyhow::Error::msg)?;
    let config = files.remove("config.json").context("the model has no config.json")?;
    let config = LlamaConfig::from_json(&config)?;
    let out = out.to_owned();
    tokio::task::spawn_blocking(move || -> anyhow::Result<()> {
        let weights = Weights::from_safetensors(&config, &bytes, &Device::Cpu)?;
        Ok(Checkpoint { config, weights, files }.save(&out, SaveDtype::F32)?)
    })
    .await?
}
