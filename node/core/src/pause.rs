//! A node that gives no compute for a while, since its operator needs the machine.
//!
//! Agents, answers and training end at once, and other nodes take them over. The node stays a member and a voter, and
//! takes, keeps and serves copies as before, so nothing that it holds has to be copied.

use crate::NodeCore;
use crate::watch;
use starling_protocol::record::Pause;

/// Refusal of a node that is paused.
pub(crate) const PAUSED: &str = "this node is paused";

impl NodeCore {
    /// Gives no compute from now on, or gives it again: `None`. It does not watch the end of a pause itself.
    pub fn pause(&self, pause: Option<Pause>) {
        let services = self.services();
        if services.pause.get() == pause {
            return;
        }
        tracing::info!(?pause, "{}", if pause.is_some() { PAUSED } else { "this node gives compute" });
        services.groups.set_paused(pause.is_some());
        services.pause.replace(pause);
        self.hosting().set_paused(pause.is_some());
        self.publish_record();
    }

    /// The pause under way.
    #[must_use]
    pub fn paused(&self) -> Option<Pause> {
        self.services().pause.get()
    }

    /// Changes with [`NodeCore::paused`].
    #[must_use]
    pub fn pauses(&self) -> watch::Receiver<Option<Pause>> {
        self.services().pause.receiver()
    }

    /// Whether a model is in memory here, or trains.
    #[must_use]
    pub fn computes(&self) -> bool {
        !self.hosting().list().is_empty() || self.hosting().is_loading() || self.is_training()
    }

    /// The reason why this node takes no episodes and no model calls, if there is one.
    #[must_use]
    pub fn refuses_work(&self) -> Option<&'static str> {
        if self.maintenance().is_draining() {
            return Some("this node is draining");
        }
        self.paused().map(|_| PAUSED)
    }
}
