//! The Hugging Face Hub as the source of base models, for a node with `--base-from-hub`.

use super::origin::StoredOrigin;
use async_trait::async_trait;
use starling_compute::SmallFiles;
use starling_core::blobs::{Mirror, MirroredFiles};
use starling_job::hub::PublicModel;
use starling_protocol::Hash;
use std::ops::Range;

pub(crate) struct HubMirror;

struct HubFiles(PublicModel);

#[async_trait]
impl Mirror for HubMirror {
    async fn find(&self, mut files: SmallFiles, base: Hash) -> Result<Box<dyn MirroredFiles>, String> {
        let StoredOrigin { hub, weights } =
            StoredOrigin::take(&mut files).ok_or("the model was not imported by its name on the Hub")?;
        if weights != Some(base) {
            return Err("its weights have changed since it was imported".into());
        }
        let model = PublicModel::find(&hub.repository, &hub.revision).await.map_err(|e| format!("{e:#}"))?;
        Ok(Box::new(HubFiles(model)))
    }
}

#[async_trait]
impl MirroredFiles for HubFiles {
    async fn read(&mut self, file: &str, range: Range<u64>) -> Result<Vec<u8>, String> {
        self.0.read(file, range).await.map_err(|e| format!("{e:#}"))
    }
}
