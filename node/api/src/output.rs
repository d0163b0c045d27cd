//! The kinds of responses that routes have: JSON, or the files of a checkpoint.

use crate::checkpoint::CheckpointFiles;

/// The body of a route's response.
#[derive(Debug)]
pub enum ResponseBody {
    Json(serde_json::Value),
    Checkpoint(CheckpointFiles),
}

/// A type that a route may respond with.
pub trait Output {
    /// Encodes the value.
    ///
    /// # Errors
    /// When the value cannot be encoded.
    fn into_body(self) -> serde_json::Result<ResponseBody>;
}

impl<T: serde::Serialize> Output for T {
    fn into_body(self) -> serde_json::Result<ResponseBody> {
        serde_json::to_value(self).map(ResponseBody::Json)
    }
}

impl Output for CheckpointFiles {
    fn into_body(self) -> serde_json::Result<ResponseBody> {
        Ok(ResponseBody::Checkpoint(self))
    }
}
