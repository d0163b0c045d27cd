//! A replica's rows of consumed rollouts, one for each step, and the marks that follow from them.
//!
//! The state has the rollouts of the newest steps only. The rows of older steps stay, since a branch may go back to them.

use std::collections::BTreeMap;
use std::io;

use starling_protocol::codec::stored::encode;
use starling_protocol::control::{Consumed, ModelState};
use starling_protocol::{PolicyVersion, RolloutId};
use starling_storage::schema::{model_prefix, prefix_end, raft_meta_key, successor};
use starling_storage::{Batch, Family, consumed};

use super::disk::{Disk, failed, read};

/// Rows read in one go: 128 KiB each with 4,096 episodes a step.
const PAGE: usize = 64;

impl Disk {
    /// The consumed rollouts that belong into `state`.
    pub(crate) fn consumed_of(&self, state: &ModelState) -> io::Result<Consumed> {
        let mut all = Vec::new();
        let after = state.consumed_window.map(|window| window.after).unwrap_or_default();
        self.each_consumed(after, |version, ids| {
            all.extend(ids.into_iter().filter(|_| version <= state.version).map(|id| (id, version)));
        })?;
        Ok(all.into_iter().collect())
    }

    /// Calls `look` with the row of each step after the version `after`.
    pub(crate) fn each_consumed(
        &self,
        after: PolicyVersion,
        mut look: impl FnMut(PolicyVersion, Vec<RolloutId>),
    ) -> io::Result<()> {
        let (mut from, to) = (successor(&self.consumed_row(after)), self.consumed_range().1);
        loop {
            let rows = self.log.store().scan(Family::RaftMeta, &from, Some(&to), PAGE).map_err(failed)?;
            let Some((last, _)) = rows.last() else { return Ok(()) };
            from = successor(last);
            for (_, row) in rows {
                let (version, ids) = read("consumed rollouts", &row)?;
                look(version, ids);
            }
        }
    }

    /// The rollouts in the row of `version`, if it has one.
    pub(crate) fn consumed_by(&self, version: PolicyVersion) -> io::Result<Option<Vec<RolloutId>>> {
        let row = self.log.store().get(Family::RaftMeta, &self.consumed_row(version)).map_err(failed)?;
        row.map(|row| read("consumed rollouts", &row).map(|(_, ids): (PolicyVersion, _)| ids)).transpose()
    }

    pub(crate) fn put_consumed(&self, batch: &mut Batch, version: PolicyVersion, ids: &[RolloutId]) {
        consumed::mark_consumed(batch, ids.iter().copied(), version);
        batch.put(Family::RaftMeta, self.consumed_row(version), encode(&(version, ids)));
    }

    /// Adds the deletion of the group's log and of all its other values to `batch`, but not that of these rows.
    pub(crate) fn delete_all_but_consumed_in(&self, batch: &mut Batch) {
        let (prefix, (first, end)) = (model_prefix(self.group()), self.consumed_range());
        self.log.delete_log_in(batch);
        // A name is text, so no prefix is all 0xff.
        batch.delete_range(Family::RaftMeta, end, prefix_end(&prefix).unwrap_or_default());
        batch.delete_range(Family::RaftMeta, prefix, first);
    }

    pub(crate) fn consumed_row(&self, version: PolicyVersion) -> Vec<u8> {
        raft_meta_key(self.group(), &format!("consumed/{:020}", version.0))
    }

    fn consumed_range(&self) -> (Vec<u8>, Vec<u8>) {
        // `0` is the character after the slash.
        (raft_meta_key(self.group(), "consumed/"), raft_meta_key(self.group(), "consumed0"))
    }
}

/// The rollouts of each version.
pub(crate) fn by_version(
    consumed: impl IntoIterator<Item = (RolloutId, PolicyVersion)>,
) -> BTreeMap<PolicyVersion, Vec<RolloutId>> {
    let mut by_version = BTreeMap::<_, Vec<_>>::new();
    for (id, version) in consumed {
        by_version.entry(version).or_default().push(id);
    }
    by_version
}
