//! Who cannot reach whom, as this node and others say it: those are asked while somebody looks, and never else.

use super::Page;
use futures::future::join_all;
use serde_json::{Value, json};
use starling_protocol::NodeId;

/// Most nodes that are asked at once: each answers with some hundred bytes.
const ASKED_MAX: usize = 16;

impl Page {
    /// What each node says, this one first.
    pub(super) async fn reach(&self) -> Value {
        let core = &self.node.core;
        let (holders, connected) = (core.membership().live_holders(), core.transport().connected());
        let others = connected.into_iter().filter(|peer| core.membership().is_live(*peer));
        // Servers hold what all wait for.
        let (servers, clients): (Vec<NodeId>, Vec<_>) = others.partition(|peer| holders.contains(peer));
        let asked: Vec<NodeId> = servers.into_iter().chain(clients).take(ASKED_MAX).collect();
        let message = join_all(asked.iter().map(|peer| core.unreached_by(*peer))).await;
        let own = json!({ "by": core.node(), "unreached": core.missed(), "error": null });
        let others = asked.iter().zip(message).map(|(by, message)| match message {
            Ok(unreached) => json!({ "by": by, "unreached": unreached, "error": null }),
            Err(why) => json!({ "by": by, "unreached": [], "error": why.to_string() }),
        });
        let views: Vec<Value> = std::iter::once(own).chain(others).collect();
        json!({ "views": views })
    }
}
