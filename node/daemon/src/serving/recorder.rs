//! The gateway's way to the node's recordings.

use crate::config::settings::RunSettings;
use async_trait::async_trait;
use starling_api::data_dir::DataDir;
use starling_core::feedback::{Feedback, FeedbackConfig};
use starling_gateway::{OpenRecording, Recorder};
use starling_protocol::feedback::{CallState, Forgotten, Rater, Rating, RatingError, RecordingId};
use starling_protocol::{EpisodeId, ModelName};
use starling_storage::{RocksOptions, RocksStore, SharedStore};
use std::sync::Arc;

/// Write buffers and cache. Calls are written once and read once, so more would gain little.
const STORE_MEMORY_BYTES: usize = 8 << 20;

pub(crate) fn config(settings: &RunSettings, data: &DataDir) -> FeedbackConfig {
    let (folder, usual) = (data.recordings(), RocksOptions::within(STORE_MEMORY_BYTES));
    // Recording stops well before the node's own store runs out of space.
    let options = RocksOptions { disk_reserve_bytes: 2 * usual.disk_reserve_bytes, ..usual };
    FeedbackConfig {
        has_store: folder.exists(),
        open_store: Box::new(move || Ok(Arc::new(RocksStore::open(&folder, &options)?) as SharedStore)),
        quota_bytes: settings.feedback_quota_bytes,
        applications: settings.http.keys.len() as u64 + 1,
    }
}

pub(crate) struct NodeRecorder(pub(crate) Arc<Feedback>);

#[async_trait]
impl Recorder for NodeRecorder {
    fn begin(&self, application: &str, model: &ModelName) -> Result<OpenRecording, String> {
        let pending = self.0.begin(application, model, EpisodeId(rand::random())).map_err(|why| why.to_string())?;
        Ok(OpenRecording {
            id: pending.id,
            settings: pending.settings.clone(),
            store: Box::new(|make| pending.store(make)),
        })
    }

    async fn rate(&self, rater: Rater, ids: Vec<RecordingId>, rating: Rating) -> Result<(), RatingError> {
        self.0.rate(&rater, &ids, &rating).await
    }

    async fn state(&self, rater: Rater, id: RecordingId) -> Result<(CallState, Option<f32>), RatingError> {
        self.0.state(rater, id).await
    }

    async fn forget(&self, rater: Rater, user: String, skipped: Vec<String>) -> Result<Forgotten, RatingError> {
        self.0.forget(rater, &user, &skipped).await
    }
}
