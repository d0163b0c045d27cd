//! Exports as GGUF files, for llama.cpp and the programs that build on it.

use super::export::{CARD, add_tools};
use super::model_card::BASE_CARD;
use super::versions::Version;
use crate::error::AdminError;
use crate::serving::origin::StoredOrigin;
use starling_api::adapter_base::BASE_DIRECTORY;
use starling_api::checkpoint::{CheckpointFiles, write_file};
use starling_api::types::models::{ExportDtype, ExportPart};
use starling_checkpoint::gguf_export::{GgufFamily, GgufFile, GgufPrecision};
use starling_core::runtime::blocking;
use starling_protocol::files::FileSink;

/// One GGUF file with the model's card, its licence and Ollama's `Modelfile`.
/// `is_named` says whether the request has named the version.
pub(super) async fn files(
    export: &Version,
    part: ExportPart,
    is_named: bool,
    dtype: Option<ExportDtype>,
    thanks: &str,
) -> Result<CheckpointFiles, AdminError> {
    let refused = |error| AdminError::bad(format!("format: {error}"));
    let described = export.describe();
    let (version, mut small) = (export.numbers(), export.small_files().await?);
    let family = GgufFamily::of(small.get("config.json").map_or(&[], Vec::as_slice)).map_err(refused)?;
    let weights = if part == ExportPart::Base { export.open_base(is_named).await? } else { export.open().await? };
    let precision = match dtype {
        Some(ExportDtype::F32) => GgufPrecision::F32,
        Some(ExportDtype::Bf16) => GgufPrecision::Bf16,
        Some(ExportDtype::Auto) | None => GgufPrecision::Own,
    };
    let origin = StoredOrigin::take(&mut small);
    if part != ExportPart::Base {
        let card = export.card(&small, origin.as_ref(), (part == ExportPart::Adapter).then_some(false), "gguf", thanks);
        let base_card = small.insert(CARD.into(), card);
        small.extend(base_card.map(|card| (BASE_CARD.to_owned(), card)));
    }
    let prepare = move || {
        let format = add_tools(&mut small);
        let (name, file) = match (part, weights.adapters.as_deref()) {
            (ExportPart::Adapter, Some(adapters)) => {
                ("adapter.gguf", GgufFile::of_adapters(&family, &weights.base.files, adapters))
            }
            (ExportPart::Adapter, None) => {
                let expected = "expected adapters (a job with `trainer.lora`)";
                return Err(AdminError::failed(format!("{expected} in {described}, got none")));
            }
            (ExportPart::Model | ExportPart::Base, adapters) => {
                let stop_ids = format.as_ref().map(|format| format.stop_ids().to_vec()).unwrap_or_default();
                let model = GgufFile::of_model(&family, &weights.base.files, adapters, precision);
                ("model.gguf", model.and_then(|model| model.with_tokenizer(&family, &small, &stop_ids)))
            }
        };
        let file = file.map_err(refused)?;
        small.retain(|name, _| {
            name.starts_with("LICENSE") || name.starts_with("NOTICE") || name == CARD || name == BASE_CARD
        });
        let sources = match part {
            ExportPart::Adapter => format!("FROM ./{BASE_DIRECTORY}/model.gguf\nADAPTER ./{name}"),
            ExportPart::Model | ExportPart::Base => format!("FROM ./{name}"),
        };
        small.extend(
            format.map(|format| ("Modelfile".into(), starling_gateway::modelfile(&format, &sources).into_bytes())),
        );
        let lens_bytes = small.values().map(|content| content.len() as u64).chain([file.len_bytes()]).collect();
        let write = move |sink: &mut dyn FileSink| {
            // The collector leaves the weights alone while they are open.
            let _open = weights;
            small.iter().try_for_each(|(name, content)| write_file(sink, name, content))?;
            Ok(file.write(sink.create(name, file.len_bytes())?)?)
        };
        Ok(CheckpointFiles { version, lens_bytes, write: Box::new(write) })
    };
    blocking(prepare).await.map_err(AdminError::failed)?
}
