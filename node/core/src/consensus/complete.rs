//! A replica whose release does not know all of the log.
//!
//! It goes on past what it does not know: it votes and serves, and does not lead. It keeps the state before the first
//! such entry, and the log from there on. Once the node runs a release that knows more, it applies those again.

use std::io;

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use starling_protocol::codec::{self, stored};
use starling_protocol::control::{Applied, ControlEntry, ModelState};
use starling_protocol::signed::Verifier;
use starling_protocol::{Term, wire};
use starling_storage::schema::raft_meta_key;
use starling_storage::{Batch, Durability, Family, RaftMeta};

use super::disk::{AppliedState, Disk, VALUE_LEN_BYTES_MAX, corrupt, failed};
use super::type_config::{LogId, StoredMembership};

/// The newest state of which this node knew everything, or that a newer release wrote.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Complete {
    /// [`wire::revision`] of the release that does not know all of what followed.
    revision: u32,
    pub(super) last_applied: Option<LogId>,
    membership: StoredMembership,
    /// The encoded [`ModelState`], without `consumed`, which has rows of its own.
    #[serde(with = "serde_bytes")]
    state: Vec<u8>,
}

/// [`AppliedState`] with the state as it was written.
#[derive(Deserialize)]
struct AppliedVerbatim {
    last_applied: Option<LogId>,
    membership: StoredMembership,
    #[serde(with = "serde_bytes")]
    state: Vec<u8>,
}

impl Complete {
    pub(super) fn new(last_applied: Option<LogId>, membership: StoredMembership, state: Vec<u8>) -> Self {
        Self { revision: wire::revision(), last_applied, membership, state }
    }
}

impl Disk {
    /// The state to begin again from, if the applied one lacks something.
    pub(super) fn complete(&self) -> io::Result<Option<Complete>> {
        self.meta(RaftMeta::Complete)
    }

    pub(super) fn put_complete_in(&self, batch: &mut Batch, complete: &Complete) {
        self.log.put_meta_in(batch, RaftMeta::Complete, &stored::encode(complete));
    }

    /// Notes that the entries behind `applied` have something that this release does not know.
    pub(super) fn keep_complete(&self, applied: AppliedState) -> io::Result<()> {
        let complete = Complete::new(applied.last_applied, applied.membership, without_consumed(&applied.state));
        let mut batch = Batch::new();
        self.put_complete_in(&mut batch, &complete);
        self.write(|log| log.store().write(batch, Durability::Buffered))
    }

    /// Applies the log behind the complete state again if this release may know what an older one did not. Returns
    /// whether the state still lacks something.
    pub(super) fn read_again(&self, verifier: &dyn Verifier) -> io::Result<bool> {
        let Some(complete) = self.complete()? else { return self.note_newer_state() };
        if complete.revision >= wire::revision() {
            return Ok(true);
        }
        let before = self.applied()?;
        let (mut state, mut knows_all): (ModelState, bool) =
            codec::decode_known("state", &complete.state, VALUE_LEN_BYTES_MAX).map_err(|e| corrupt("state", e))?;
        state.consumed = self.consumed_of(&state)?;
        let from = complete.last_applied.map_or(0, |id| id.index + 1);
        let to = before.last_applied.map_or(0, |id| id.index + 1);
        let mut complete = Complete { revision: wire::revision(), ..complete };
        let (mut last_applied, mut membership) = (complete.last_applied, complete.membership.clone());
        let mut batch = Batch::new();
        for entry in self.entries(from, to, usize::MAX)? {
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Membership(m) => membership = StoredMembership::new(Some(entry.log_id), m),
                EntryPayload::Normal(payload) => {
                    if knows_all && !payload.0.is_known() {
                        knows_all = false;
                        complete = Complete::new(last_applied, membership.clone(), without_consumed(&state));
                    }
                    let term = Term(entry.log_id.committed_leader_id().term);
                    let is_applied =
                        payload.0.check_signature(verifier).is_ok() && state.apply(term, &payload.0) == Applied::Yes;
                    if let (true, ControlEntry::StepCommitted(step)) = (is_applied, payload.0.into_inner()) {
                        self.put_step(&mut batch, &step, term)?;
                    }
                }
            }
            last_applied = Some(entry.log_id);
        }
        tracing::info!(
            model = %self.group(), entries = to.saturating_sub(from), knows_all,
            "the log was read again, as this release may know what the former one did not"
        );
        if knows_all {
            batch.delete(Family::RaftMeta, raft_meta_key(self.group(), RaftMeta::Complete.name()));
        } else {
            self.put_complete_in(&mut batch, &complete);
        }
        state.consumed = Default::default();
        let applied = AppliedState { last_applied, membership, state };
        self.log.put_meta_in(&mut batch, RaftMeta::AppliedState, &stored::encode(&applied));
        self.write(|log| log.store().write(batch, Durability::Synced))?;
        Ok(!knows_all)
    }

    /// After a return to an older release: keeps the state that the newer one wrote, if it has something that this one
    /// does not know.
    fn note_newer_state(&self) -> io::Result<bool> {
        let Some(bytes) = self.log.meta(RaftMeta::AppliedState).map_err(failed)? else { return Ok(false) };
        let what = RaftMeta::AppliedState.name();
        let read = stored::decode_known::<AppliedState>(what, &bytes, VALUE_LEN_BYTES_MAX);
        if read.map_err(|e| corrupt(what, e))?.1 {
            return Ok(false);
        }
        let written: AppliedVerbatim =
            stored::decode(what, &bytes, VALUE_LEN_BYTES_MAX).map_err(|e| corrupt(what, e))?;
        let mut batch = Batch::new();
        let AppliedVerbatim { last_applied, membership, state } = written;
        self.put_complete_in(&mut batch, &Complete::new(last_applied, membership, state));
        self.write(|log| log.store().write(batch, Durability::Synced))?;
        Ok(true)
    }
}

fn without_consumed(state: &ModelState) -> Vec<u8> {
    codec::encode_for(&ModelState { consumed: Default::default(), ..state.clone() }, 0)
}
