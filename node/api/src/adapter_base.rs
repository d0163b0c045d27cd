//! The base model of an exported adapter. PEFT loads the one that the adapter names, with that model's stop tokens. So
//! unless the Hub has the right one, it is exported too.

use crate::checkpoint::CheckpointVersion;
use crate::types::models::{CheckpointQuery, ExportDtype, ExportFormat, ExportPart};
use anyhow::Context;
use serde_json::{Map, Value};
use starling_protocol::checkpoint::PEAK;
use starling_protocol::pin::BEST;
use std::path::{Path, PathBuf};

pub const ADAPTER_CONFIG: &str = "adapter_config.json";
/// The key of [`ADAPTER_CONFIG`] that names the base. The node leaves it null unless the Hub has the weights.
pub const BASE_KEY: &str = "base_model_name_or_path";
/// The node exports it with an adapter only if that of the base lacks a stop token.
pub const GENERATION_CONFIG: &str = "generation_config.json";
/// The base's directory within the adapter's.
pub const BASE_DIRECTORY: &str = "base";

/// Has `export` write the base of the adapter in `out` if that needs one, and names it in the adapter. `asked` and
/// `version` are those of the adapter's export. Returns the base's directory.
///
/// # Errors
/// When the base cannot be written. The adapter stays as the node has made it.
pub async fn add<F: Future<Output = anyhow::Result<CheckpointVersion>>>(
    out: &Path,
    asked: &CheckpointQuery,
    version: CheckpointVersion,
    export: impl Fn(CheckpointQuery, PathBuf) -> F,
) -> anyhow::Result<Option<PathBuf>> {
    if asked.part != ExportPart::Adapter {
        return Ok(None);
    }
    let (file, base) = (out.join(ADAPTER_CONFIG), out.join(BASE_DIRECTORY));
    let query = |version| CheckpointQuery {
        part: ExportPart::Base,
        version,
        dtype: Some(ExportDtype::Auto),
        format: asked.format,
        thank_volunteers: false,
    };
    // These names may mean another version by now.
    let name = asked.version.clone().filter(|name| ![BEST, PEAK].contains(&name.as_str()));
    let name = name.unwrap_or_else(|| format!("v{}", version.version));
    let failed = || format!("the adapter is in {}, but its base model could not be exported", out.display());
    if asked.format == Some(ExportFormat::Gguf) {
        return export(query(Some(name.clone())), base.clone()).await.map(|_| Some(base)).with_context(failed);
    }
    let mut config: Map<String, Value> = serde_json::from_slice(&std::fs::read(&file)?)?;
    if config.get(BASE_KEY).is_some_and(Value::is_string) && !out.join(GENERATION_CONFIG).exists() {
        return Ok(None);
    }
    let mut written = export(query(Some(name.clone())), base.clone()).await;
    if written.is_err() && asked.version.is_none() {
        // Steps of release 0.1.0 name no base, but their job does.
        written = export(query(None), base.clone()).await.ok().filter(|newest| *newest == version).map_or(written, Ok);
    }
    written.with_context(failed)?;
    config.insert(BASE_KEY.into(), base.to_string_lossy().into());
    config.shift_remove("revision");
    std::fs::write(file, format!("{:#}\n", Value::Object(config)))?;
    Ok(Some(base))
}
