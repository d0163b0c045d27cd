//! The Hub repository that a model came from. It travels as one of the model's small files, and so reaches its copies.

use serde::{Deserialize, Serialize};
use starling_api::types::jobs::HubOrigin;
use starling_protocol::Hash;
use std::collections::BTreeMap;

const FILE: &str = "starling_origin.json";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredOrigin {
    pub(crate) hub: HubOrigin,
    /// The hash of the repository's own weights in the mesh; none if they were quantized, or got an adapter.
    pub(crate) weights: Option<Hash>,
}

impl StoredOrigin {
    pub(crate) fn add_to(&self, files: &mut BTreeMap<String, Vec<u8>>) {
        files.insert(FILE.into(), serde_json::to_vec(self).unwrap_or_default());
    }

    /// Takes it out of a model's files.
    pub(crate) fn take(files: &mut BTreeMap<String, Vec<u8>>) -> Option<Self> {
        serde_json::from_slice(&files.remove(FILE)?).ok()
    }
}
