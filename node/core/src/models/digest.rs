//! Quiet models are announced only once. Their voters repeat one digest of all of them instead, and a node that has
//! missed something asks for the list.

use super::{Models, UNHEARD};
use starling_protocol::codec::encode;
use starling_protocol::wire::{Gossip, ModelAnnouncement, Topic};
use starling_protocol::{Hash, NodeId};
use starling_transport::Verdict;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The shortest time between two digests of one node.
const PUBLISH_EVERY: Duration = Duration::from_millis(1500);
/// The shortest time between two questions. Digests also differ while an announcement is on its way.
const ASK_EVERY: Duration = Duration::from_secs(10);
/// The same for a digest whose list this node has fetched already.
const ASK_AGAIN: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Digests {
    /// This node's digest, and when it was computed.
    own: Option<(Hash, Instant)>,
    /// When a digest or a list last came, or this node published its own.
    pub(super) heard: Option<Instant>,
    /// The digests that led to a question within [`ASK_AGAIN`], the newest last.
    asked: Vec<(Hash, Instant)>,
}

impl Digests {
    pub(super) fn are_unheard(&self) -> bool {
        self.heard.is_none_or(|at| at.elapsed() >= UNHEARD)
    }
}

impl Models {
    /// Computes the digest of the `quiet` models, and publishes it if this node votes for one of them.
    pub(crate) fn publish_digest(&self, quiet: &[ModelAnnouncement]) {
        if quiet.is_empty() || self.digests.lock().own.is_some_and(|(_, at)| at.elapsed() < PUBLISH_EVERY) {
            return;
        }
        let summary = |a: &ModelAnnouncement| {
            // Only another announcement makes a node ask again for a roster that it failed to fetch.
            let has_roster = a.dropped || self.authorization.roster(&a.model).is_some_and(|it| it.revision >= a.roster);
            (a.model.clone(), a.branch.mark(), a.log_len, has_roster)
        };
        let digest = Hash::of(&encode(&quiet.iter().map(summary).collect::<Vec<_>>()));
        self.digests.lock().own = Some((digest, Instant::now()));
        if quiet.iter().any(|a| a.voters.contains(&self.transport.local())) {
            self.digests.lock().heard = Some(Instant::now());
            self.transport.publish(Topic::Models, encode(&Gossip::QuietModels(digest)));
        }
    }

    /// Takes the digest of `from`, and asks for its models if they differ from those that are known here.
    pub(crate) fn on_digest(self: &Arc<Self>, from: NodeId, digest: Hash) -> Verdict {
        if !self.authorization.has(from) {
            return Verdict::Ignore;
        }
        let mut digests = self.digests.lock();
        digests.heard = Some(Instant::now());
        digests.asked.retain(|(_, at)| at.elapsed() < ASK_AGAIN);
        let differs = digests.own.is_none_or(|(own, _)| own != digest);
        let may_ask = digests.asked.iter().all(|(asked, at)| *asked != digest && at.elapsed() >= ASK_EVERY);
        if differs && may_ask && self.ask_for_list(from) {
            digests.asked.push((digest, Instant::now()));
        }
        Verdict::Accept
    }
}
