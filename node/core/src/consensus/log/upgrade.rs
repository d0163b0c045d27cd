//! Migrates the consensus data of a former release's store, before Raft starts.
//!
//! Each migration is a pure function of the stored values, and keeps every index, term and vote, so replicas stay equal.
//! One that is cut off leaves a store that works, and goes on at the next start.

use std::io;

use openraft::EntryPayload;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use starling_protocol::codec::{
    self,
    stored::{decode, encode, is_plain},
};
use starling_protocol::control::{Applied, ControlEntry, ModelState};
use starling_protocol::signed::Verifier;
use starling_protocol::{Lineage, NodeId, PolicyVersion, RolloutId, Term};
use starling_storage::schema::{PLAIN_VALUES_KEY, raft_meta_key, successor};
use starling_storage::steps::StoredStep;
use starling_storage::{Batch, Durability, Family, KeyValue, RaftMeta, SharedStore, Store, raft_log};

use super::disk::{AppliedState, Disk, VALUE_LEN_BYTES_MAX, corrupt, failed};
use super::type_config::{Entry, LogId, StoredMembership, Vote};

/// Values in a batch: a step's may have some megabytes.
pub const UPGRADE_ROWS: usize = 64;

/// Rewrites the values of a former format, at most `rows` in a batch, and returns their number. `wrote` hears after each
/// batch how many are done, and of how many. Nothing else may use the store meanwhile.
///
/// # Errors
/// When the store cannot be read or written, or a value not be decoded; what was rewritten stays so.
pub fn upgrade(
    store: &SharedStore,
    verifier: &dyn Verifier,
    rows: usize,
    mut wrote: impl FnMut(usize, usize),
) -> io::Result<usize> {
    let mut rewritten = rewrite_plain_values(&**store, rows, &mut wrote)?;
    for model in raft_log::groups(&**store).map_err(failed)? {
        let disk = Disk::new(store.clone(), model);
        if let Some(complete) = disk.meta(RaftMeta::Complete)? {
            disk.apply_again(complete, verifier)?;
            rewritten += 1;
            wrote(rewritten, rewritten);
        }
    }
    Ok(rewritten)
}

/// A replica before release 0.7.0 went on past entries that it did not know. It kept this state from before the first of
/// them, and the log from there on.
#[derive(Deserialize)]
struct Complete {
    _revision: u32,
    last_applied: Option<LogId>,
    _membership: StoredMembership,
    /// The encoded [`ModelState`].
    #[serde(with = "serde_bytes")]
    state: Vec<u8>,
}

impl Disk {
    /// Replaces the applied state by the one that the same entries make of `complete`, in one write.
    fn apply_again(&self, complete: Complete, verifier: &dyn Verifier) -> io::Result<()> {
        let mut state: ModelState =
            codec::decode("state", &complete.state, VALUE_LEN_BYTES_MAX).map_err(|e| corrupt("state", e))?;
        state.consumed = self.consumed_of(&state)?;
        let applied = self.applied()?;
        let [from, to] = [complete.last_applied, applied.last_applied].map(|last| last.map_or(0, |id| id.index + 1));
        let mut batch = Batch::new();
        for entry in self.entries(from, to, usize::MAX)? {
            let EntryPayload::Normal(payload) = entry.payload else { continue };
            let term = Term(entry.log_id.committed_leader_id().term);
            let is_applied =
                payload.0.check_signature(verifier).is_ok() && state.apply(term, &payload.0) == Applied::Yes;
            if let (true, ControlEntry::StepCommitted(step)) = (is_applied, payload.0.into_inner()) {
                self.put_step(&mut batch, &step, term)?;
            }
        }
        self.put_applied(&mut batch, AppliedState { state, ..applied }, &self.history_rows()?);
        batch.delete(Family::RaftMeta, raft_meta_key(self.group(), RaftMeta::Complete.name()));
        self.write(|log| log.store().write(batch, Durability::Synced))
    }
}

/// The values of store format 6 are plain postcard, which cannot grow. Both forms are read.
fn rewrite_plain_values(store: &dyn Store, rows: usize, mut wrote: impl FnMut(usize, usize)) -> io::Result<usize> {
    if store.get(Family::Meta, PLAIN_VALUES_KEY).map_err(failed)?.is_none() {
        return Ok(0);
    }
    let mut of = 0;
    each_page(store, rows, |_, page| {
        of += page.iter().filter(|(_, value)| is_plain(value)).count();
        Ok(())
    })?;
    let mut rewritten = 0;
    each_page(store, rows, |family, page| {
        let mut batch = Batch::new();
        let mut in_batch = 0;
        for (key, value) in page.iter().filter(|(_, value)| is_plain(value)) {
            batch.put(family, key.as_slice(), in_todays_form(family, key, value)?);
            in_batch += 1;
        }
        if in_batch > 0 {
            store.write(batch, Durability::Synced).map_err(failed)?;
            rewritten += in_batch;
            wrote(rewritten, of);
        }
        Ok(())
    })?;
    let mut batch = Batch::new();
    batch.delete(Family::Meta, PLAIN_VALUES_KEY);
    store.write(batch, Durability::Synced).map_err(failed)?;
    wrote(rewritten, of);
    Ok(rewritten)
}

/// Calls `look` with all values that may have a former form, `rows` at a time.
fn each_page(
    store: &dyn Store,
    rows: usize,
    mut look: impl FnMut(Family, &[KeyValue]) -> io::Result<()>,
) -> io::Result<()> {
    for family in [Family::Models, Family::RaftLog, Family::RaftMeta] {
        let mut from = Vec::new();
        loop {
            let page = store.scan(family, &from, None, rows).map_err(failed)?;
            let Some((last, _)) = page.last() else { break };
            from = successor(last);
            look(family, &page)?;
        }
    }
    Ok(())
}

fn in_todays_form(family: Family, key: &[u8], value: &[u8]) -> io::Result<Vec<u8>> {
    match family {
        Family::Models => again::<StoredStep>(value),
        Family::RaftLog => again::<Entry>(value),
        _ => {
            // The name's length, the model's name, and the value's.
            let name = key.split_first().and_then(|(len, rest)| rest.get(usize::from(*len)..)).unwrap_or_default();
            let is = |meta: RaftMeta| name == meta.name().as_bytes();
            match name {
                _ if is(RaftMeta::Vote) => again::<Vote>(value),
                _ if is(RaftMeta::Committed) => again::<Option<LogId>>(value),
                _ if is(RaftMeta::LastPurged) => again::<LogId>(value),
                _ if is(RaftMeta::AppliedState) => again::<AppliedState>(value),
                _ if is(RaftMeta::Lineage) => again::<Lineage>(value),
                b"inviter" => again::<Option<NodeId>>(value),
                _ if name.starts_with(b"consumed/") => again::<(PolicyVersion, Vec<RolloutId>)>(value),
                _ => Err(corrupt("group", format!("no value is called {:?}", String::from_utf8_lossy(name)))),
            }
        }
    }
}

fn again<T: Serialize + DeserializeOwned>(value: &[u8]) -> io::Result<Vec<u8>> {
    let what = std::any::type_name::<T>();
    let read: T = decode(what, value, VALUE_LEN_BYTES_MAX).map_err(|e| corrupt(what, e))?;
    Ok(encode(&read))
}

#[cfg(test)]
#[path = "upgrade_tests.rs"]
mod tests;
