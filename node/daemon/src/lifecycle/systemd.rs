//! What systemd is told of the node. Started by anything else, which sets no `NOTIFY_SOCKET`, the node tells nothing.

use starling_core::NodeCore;
use starling_machine::shutdown::{ServiceState, notify};
use starling_protocol::ModelName;

pub(crate) fn is_service() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// The node listens.
pub(crate) fn ready() {
    notify(ServiceState::Ready);
}

/// The node is asked to end.
pub(crate) fn stopping(core: &NodeCore) {
    notify(ServiceState::Stopping);
    let models: Vec<String> = core.models_to_hand_over().iter().map(ModelName::to_string).collect();
    if !models.is_empty() {
        notify(ServiceState::Status(&format!("waits for another server to lead {}", models.join(", "))));
    }
}
