//! Recognizes a command that is sent again because its response was lost, so that it cannot undo a later one.
//!
//! A command is identified by its entry and by the log's length when it began. An id within the entry would need
//! state of its own in every replica.

use openraft::EntryPayload;
use starling_protocol::control::{Applied, ControlEntry};
use starling_protocol::{ModelName, Term};

use super::Groups;

/// A command is repeated for seconds, in which the log grows by far less.
const SEARCHED_LEN_BYTES_MAX: usize = 16 << 20;

impl Groups {
    /// The number of entries that this node's log of `model` has had.
    pub(crate) fn log_len(&self, model: &ModelName) -> u64 {
        self.group(model).and_then(|group| group.metrics().last_log_index).map_or(0, |index| index + 1)
    }

    /// Whether this node leads `model`, and has applied `command` at the index `since` or later.
    pub(crate) async fn has_applied(&self, model: &ModelName, command: &ControlEntry, since: u64) -> bool {
        let Some(group) = self.group(model).filter(|_| since > 0) else { return false };
        let end = self.log_len(model);
        // The former leader may have logged the command without committing it.
        if self.linearizable_barrier(model).await.is_err() {
            return false;
        }
        let entries = group.disk.run(move |disk| disk.entries(since, end, SEARCHED_LEN_BYTES_MAX)).await;
        let entries = entries.unwrap_or_default().into_iter().filter_map(|entry| match entry.payload {
            EntryPayload::Normal(payload) => Some(payload.0.into_inner()),
            _ => None,
        });
        let mut later = entries.skip_while(|entry| entry != command);
        // A command that was refused is proposed again, so that its sender gets the reason.
        let is_in_force = || (*group.state.get()).clone().apply(Term::default(), command) == Applied::Already;
        later.next().is_some() && (later.any(|entry| entry.sets_same_as(command)) || is_in_force())
    }
}
