//! Admin routes about what the node holds: its store, and leaving in order.

use crate::error::AdminError;
use crate::node::Node;
use starling_api::types::status::StoreStatus;
use starling_core::runtime::blocking;
use starling_protocol::node_status::DrainReport;
use starling_storage::stat::{StoreStat, stat};

/// `GET /store`: the numbers of `starling store stat`, which cannot open a running node's store itself.
pub(super) async fn count(node: Node) -> Result<StoreStat, AdminError> {
    let store = node.core.store().clone();
    let counted = blocking(move || stat(&*store)).await.map_err(AdminError::failed)?;
    counted.map_err(AdminError::failed)
}

/// `POST /drain`: starts the drain.
pub(super) fn drain(node: &Node) -> Result<DrainReport, AdminError> {
    node.core.drain().map_err(AdminError::conflict)?;
    Ok(node.drain_status())
}

/// For `GET /status`: whether the node accepts values, and what its maintenance does.
pub(super) fn status(node: &Node) -> StoreStatus {
    let maintenance = node.core.maintenance();
    StoreStatus {
        intake: maintenance.intake(),
        size_bytes: node.core.store().size_bytes().unwrap_or(0),
        headroom_bytes: maintenance.headroom_bytes(),
        maintenance: maintenance.status(),
    }
}
