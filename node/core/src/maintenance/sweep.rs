//! A sweep goes once over everything that must lie on several nodes: rollouts page by page, then manifests one by one.

use super::Maintenance;
use starling_protocol::repair::Holders;
use starling_protocol::{Hash, JobId, RolloutId};

/// The place of a sweep.
#[derive(Clone, Copy, Debug)]
enum At {
    /// After this row of the index; `None` for its beginning.
    Rollouts(Option<(JobId, RolloutId)>),
    /// After this manifest; `None` before the first.
    Manifests(Option<Hash>),
}

/// A piece of a sweep, done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Piece<C> {
    /// The row or manifest behind which the next piece begins; `None` when this part of the sweep is complete.
    pub(super) next: Option<C>,
    /// Copies sent, and stored there.
    pub(super) restored: u64,
    /// Rollouts and manifests that may lie on too few nodes.
    pub(super) uncertain: u64,
    /// Rollouts that lay on too few nodes.
    pub(super) short: u64,
}

/// The sweep under way.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sweep {
    at: At,
    urgent: bool,
    /// Rollouts and manifests of this sweep that may lie on too few nodes.
    uncertain: u64,
    /// Rollouts of this sweep that lay on too few nodes.
    short: u64,
    /// Whether this node was leaving during all of the sweep so far.
    leaving: bool,
}

impl Default for Sweep {
    fn default() -> Self {
        Self { at: At::Rollouts(None), urgent: false, uncertain: 0, short: 0, leaving: true }
    }
}

impl Sweep {
    /// Starts over, at the fast beat: the set of possible holders changed.
    pub(super) fn hurry(&mut self) {
        *self = Self { urgent: true, ..Self::default() };
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.urgent
    }

    pub(super) async fn step(&mut self, m: &Maintenance, holders: &Holders, leaving: bool) {
        self.leaving &= leaving;
        match self.at {
            At::Rollouts(after) => {
                m.services.rollouts.maintain_images().await;
                let (piece, checked) = m.sweep_rollouts(after, holders, leaving).await;
                self.uncertain += piece.uncertain;
                self.short += piece.short;
                self.at = piece.next.map_or(At::Manifests(None), |at| At::Rollouts(Some(at)));
                let mut status = m.status.lock();
                status.checked += checked;
                status.rollouts_restored += piece.restored;
            }
            At::Manifests(after) => {
                let piece = m.sweep_manifest(after, holders, leaving).await;
                self.uncertain += piece.uncertain;
                m.status.lock().manifests_restored += piece.restored;
                match piece.next {
                    Some(at) => self.at = At::Manifests(Some(at)),
                    None => self.complete(m),
                }
            }
        }
    }

    fn complete(&mut self, m: &Maintenance) {
        {
            let mut status = m.status.lock();
            status.sweeps += 1;
            status.rollouts_short = self.short;
            status.checked = 0;
            if self.uncertain == 0 {
                status.trouble = None;
            }
        }
        m.handle_swept(self.leaving, self.uncertain);
        // Uncertain copies are checked again at the slow beat: a node that did not answer is either about to be known
        // as dead, which hurries the sweep, or busy.
        *self = Self::default();
    }
}
