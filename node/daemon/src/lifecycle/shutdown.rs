//! The end of a node: a signal starts it, and it is over before the caller kills the process.

use super::systemd;
use futures::future::OptionFuture;
use starling_agents::RunError;
use starling_core::NodeCore;
use starling_gateway::Gateway;
use starling_mesh::Mesh;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

// `docker stop` kills after 10 s. The limits of those parts that may hang add up to 9 s, with the second that the
// runtime has in `main`: 5 for agents and running calls, 1 for the groups, 2 for the connections.

/// Limit for the last notifications. It adds to the others only if a target hangs or fails.
const NOTIFICATIONS_LIMIT: Duration = Duration::from_secs(3);
/// How long a leader's running step may delay a stop, before these limits begin. systemd is patient, and a person or
/// Docker is not.
const STEP_LIMIT: Duration = Duration::from_secs(2);
const STEP_LIMIT_OF_SERVICE: Duration = Duration::from_secs(20);

/// Limit for agents: they have 2 s from SIGTERM to SIGKILL, and running ends 3 s.
const AGENTS_LIMIT: Duration = Duration::from_secs(5);
/// Limit for answers to other nodes.
const ANSWERS_LIMIT: Duration = Duration::from_secs(2);
/// Streams that have not ended after this time get an error, which must be written within [`ANSWERS_LIMIT`].
const STREAMS_LIMIT: Duration = Duration::from_secs(1);
/// Limit for telling the peers that this node leaves, and does not just vanish.
const GOODBYES_LIMIT: Duration = Duration::from_secs(2);
/// Limit for the Raft groups, which write nothing at their end.
const GROUPS_LIMIT: Duration = Duration::from_secs(1);
/// Limit for closing connections: a peer that does not answer is not waited for.
const CONNECTIONS_LIMIT: Duration = Duration::from_secs(2);

/// The parts of a node that have to end, in this order.
pub(crate) struct Parts {
    /// The watch of the jobs with the token that ends it, if it sends notifications. Its last look needs the peers.
    pub(crate) notifications: Option<(CancellationToken, JoinHandle<()>)>,
    /// Ends every task that waits for it. The membership is first and tells the peers.
    pub(crate) shutdown: CancellationToken,
    pub(crate) agents: Option<JoinHandle<Result<(), RunError>>>,
    /// The HTTP ports.
    pub(crate) served: JoinHandle<()>,
    pub(crate) gateway: Gateway,
    /// The watch of the machine, which saves the traffic at its end.
    pub(crate) machine: JoinHandle<()>,
    pub(crate) core: Arc<NodeCore>,
    pub(crate) mesh: Arc<Mesh>,
}

impl Parts {
    /// Lets other servers take over, so that training goes on without this node.
    pub(crate) async fn hand_over(&self) {
        systemd::stopping(&self.core);
        let step_limit = if systemd::is_service() { STEP_LIMIT_OF_SERVICE } else { STEP_LIMIT };
        tokio::select! {
            () = self.core.prepare_to_stop(step_limit) => {}
            _ = self.core.store_lost() => {}
        }
    }

    /// Ends all parts, also those that hang.
    pub(crate) async fn end(self) {
        if let Some((last_look, watch)) = self.notifications {
            last_look.cancel();
            within("sending notifications", NOTIFICATIONS_LIMIT, watch).await;
        }
        self.shutdown.cancel();
        tokio::spawn(async move {
            tokio::time::sleep(STREAMS_LIMIT).await;
            self.gateway.end_streams();
        });
        tokio::join!(
            within("agents", AGENTS_LIMIT, OptionFuture::from(self.agents)),
            within("HTTP responses", ANSWERS_LIMIT, self.served),
            within("saving the traffic", ANSWERS_LIMIT, self.machine),
            within("goodbyes", GOODBYES_LIMIT, self.core.membership().left()),
        );
        within("groups", GROUPS_LIMIT, self.core.groups().stop()).await;
        within("connections", CONNECTIONS_LIMIT, self.mesh.shutdown()).await;
    }
}

async fn within<T>(what: &str, limit: Duration, end: impl Future<Output = T>) {
    if timeout(limit, end).await.is_err() {
        tracing::info!("{what} had not ended after {limit:?}");
    }
}
