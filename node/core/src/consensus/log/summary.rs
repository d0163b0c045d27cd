//! The summary of the stored history, by which branches are compared.

use std::io;

use openraft::EntryPayload;
use starling_protocol::Term;
use starling_protocol::control::Applied;
use starling_protocol::manifest::Manifest;
use starling_protocol::meeting::BranchSummary;
use starling_storage::blobs;

use super::disk::{Disk, failed};

impl Disk {
    pub(crate) fn stores_all<'a>(&self, manifests: impl Iterator<Item = &'a Manifest>) -> io::Result<bool> {
        for manifest in manifests {
            if !blobs::is_held(self.log.store(), manifest).map_err(failed)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The history from which [`Disk::open_branch`] would go on; `None` while the log has no model.
    pub(crate) fn summary(&self) -> io::Result<Option<BranchSummary>> {
        let applied = self.applied()?;
        let mut state = applied.state;
        let mut unapplied_steps = Vec::new();
        let first_unapplied = applied.last_applied.map_or(0, |id| id.index + 1);
        for entry in self.entries(first_unapplied, u64::MAX, usize::MAX)? {
            let EntryPayload::Normal(payload) = entry.payload else { continue };
            let term = Term(entry.log_id.committed_leader_id().term);
            let outcome = state.apply(term, &payload.0);
            unapplied_steps.extend(payload.0.into_inner().into_step(term).filter(|_| outcome == Applied::Yes));
        }
        if state.model.is_none() {
            return Ok(None);
        }
        let mut summary = BranchSummary::of(&state);
        for (name, pin) in &summary.pins {
            if !self.stores_all(pin.manifests())? {
                summary.pins_elsewhere.insert(name.clone());
            }
        }
        if !self.stores_all(state.served_manifests())? {
            self.give_up_lost_weights(&mut state, &unapplied_steps)?;
            let is_stored = self.stores_all(state.served_manifests())?;
            summary.stored = state.current_version().filter(|_| is_stored);
        }
        Ok(Some(summary))
    }
}
