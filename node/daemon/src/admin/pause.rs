//! Admin routes by which an operator takes the machine back for a while.

use crate::error::AdminError;
use crate::node::Node;
use starling_api::types::nodes::{PauseRequest, PauseStatus};
use std::time::Duration;

/// Longest pause with an end: a year.
const PAUSE_MAX_MS: u64 = 366 * 86_400_000;

/// `GET /pause`: since when and until when the node gives no compute, and what still runs.
pub(super) fn status(node: &Node) -> PauseStatus {
    PauseStatus { paused: node.core.paused(), ending: node.pauses.ending(node.runner.as_ref()) }
}

/// `POST /pause`.
pub(super) fn pause(node: &Node, request: &PauseRequest) -> Result<PauseStatus, AdminError> {
    if let Some(got) = request.for_ms.filter(|ms| !(1..=PAUSE_MAX_MS).contains(ms)) {
        return Err(AdminError::bad(format!("field `for_ms`: expected 1 to {PAUSE_MAX_MS}, got {got}")));
    }
    node.pauses.pause(request.for_ms.map(Duration::from_millis)).map_err(AdminError::failed)?;
    Ok(status(node))
}

/// `POST /resume`.
pub(super) fn resume(node: &Node) -> Result<PauseStatus, AdminError> {
    node.pauses.resume().map_err(AdminError::failed)?;
    Ok(status(node))
}
