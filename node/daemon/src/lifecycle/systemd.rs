//! What systemd is told of the node. Started by anything else, which sets no `NOTIFY_SOCKET`, the node tells nothing and
//! ends at once.

use starling_core::NodeCore;
use starling_machine::shutdown::{ServiceState, notify};
use starling_protocol::ModelName;
use starling_protocol::record::Role;
use std::sync::Arc;
use std::time::Duration;

/// Time for handing leadership over, which waits for the step under way. `TimeoutStopSec` in
/// `packaging/debian/starling.service` is longer than this and what the node's parts need to end.
const HANDOVER_LIMIT: Duration = Duration::from_secs(30);
/// How often it is looked whether another node leads.
const HANDOVER_BEAT: Duration = Duration::from_millis(100);

/// The node listens.
pub(crate) fn ready() {
    notify(ServiceState::Ready);
}

/// The node is asked to end. It first hands over what it leads, so that no step is lost and no model waits for an
/// election. Its copies and votes stay: a service is mostly stopped to be started again, and one that leaves for good is
/// told so with `starling node drain`.
pub(crate) async fn stopping(core: &Arc<NodeCore>) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    notify(ServiceState::Stopping);
    let models = led(core);
    if models.is_empty() {
        return;
    }
    let names = models.iter().map(ModelName::to_string).collect::<Vec<_>>().join(", ");
    notify(ServiceState::Status(&format!("waits for another server to lead {names}")));
    core.groups().set_draining();
    let handed_over = async {
        while !led(core).is_empty() {
            tokio::time::sleep(HANDOVER_BEAT).await;
        }
    };
    tokio::select! {
        () = handed_over => tracing::info!("another server leads {names}"),
        _ = core.store_lost() => {}
        () = tokio::time::sleep(HANDOVER_LIMIT) => {
            tracing::info!("no other server took over {names} within {HANDOVER_LIMIT:?}");
        }
    }
}

/// The models that this node leads and another live server could lead.
fn led(core: &NodeCore) -> Vec<ModelName> {
    let (groups, servers) = (core.groups(), core.membership().live_with(Role::Server));
    let is_led = |model: &ModelName| groups.leadership(model).is_some_and(|leader| leader.borrow().is_self);
    let has_heir = |model: &ModelName| groups.voters(model).iter().any(|n| *n != core.node() && servers.contains(n));
    groups.models().into_iter().filter(|model| is_led(model) && has_heir(model)).collect()
}
