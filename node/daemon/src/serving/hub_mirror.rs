//! The Hugging Face Hub as the source of base models, for a node with `--base-from-hub`.

use super::origin::StoredOrigin;
use crate::guest::traffic::{LIMIT_REACHED, TrafficMeter};
use async_trait::async_trait;
use starling_compute::SmallFiles;
use starling_core::blobs::{Mirror, MirroredFiles};
use starling_job::hub::PublicModel;
use starling_protocol::Hash;
use std::ops::Range;
use std::sync::Arc;

pub(crate) struct HubMirror(pub(crate) Arc<TrafficMeter>);

struct HubFiles {
    model: PublicModel,
    traffic: Arc<TrafficMeter>,
}

#[async_trait]
impl Mirror for HubMirror {
    async fn find(&self, mut files: SmallFiles, base: Hash) -> Result<Box<dyn MirroredFiles>, String> {
        let StoredOrigin { hub, weights } =
            StoredOrigin::take(&mut files).ok_or("the model was not imported by its name on the Hub")?;
        if weights != Some(base) {
            return Err("its weights have changed since it was imported".into());
        }
        let model = PublicModel::find(&hub.repository, &hub.revision).await.map_err(|e| format!("{e:#}"))?;
        Ok(Box::new(HubFiles { model, traffic: self.0.clone() }))
    }
}

#[async_trait]
impl MirroredFiles for HubFiles {
    async fn read(&mut self, file: &str, range: Range<u64>) -> Result<Vec<u8>, String> {
        if self.traffic.is_exhausted() {
            return Err(LIMIT_REACHED.into());
        }
        let bytes = self.model.read(file, range).await.map_err(|e| format!("{e:#}"))?;
        self.traffic.add(bytes.len() as u64);
        Ok(bytes)
    }
}
