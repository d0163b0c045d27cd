//! The errors of a completion.

use starling_protocol::{ModelName, NodeId};
use std::time::Duration;

/// Why a completion failed, at its start or later.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GenerationError {
    /// Nobody announced the model. The caller's fault.
    #[error("model {0} is not on the mesh")]
    NoModel(ModelName),
    /// The model was dropped while the completion ran, so no server will take it again.
    #[error("model {0} was dropped")]
    Dropped(ModelName),
    /// The request was refused and would be refused again, and why. The caller's fault.
    #[error("{0}")]
    Refused(String),
    /// A server cannot follow the request's grammar, and why. The caller's fault.
    #[error("{0}")]
    Grammar(String),
    /// The mesh or the model cannot take an image, and why. It would be refused again.
    #[error("{0}")]
    Image(String),
    /// No server took the request, for as long as the client waits. The same request may succeed later.
    #[error("no server of model {model} took the request within {waited:?}: {why}")]
    NoServer {
        model: ModelName,
        /// Time since the last token, or the start.
        waited: Duration,
        /// Outcome of the last attempt.
        why: String,
    },
    /// Servers have the request and are silent. The same request may succeed later.
    #[error("model {model}: {server} was silent for {waited:?}")]
    Silent {
        model: ModelName,
        /// The server of the first attempt.
        server: NodeId,
        /// Time since the last token or report of progress, or the start.
        waited: Duration,
    },
    /// Servers report progress, and no token comes. The same request may succeed later.
    #[error("model {model}: {server} reports progress, but has sent no token for {waited:?}")]
    Overdue {
        model: ModelName,
        /// The server that reported last.
        server: NodeId,
        /// Time since the last token, or the start.
        waited: Duration,
    },
}
