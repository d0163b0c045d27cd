//! A replica's rows of consumed rollouts, one for each step, and the marks that follow from them.
//!
//! The state has the rollouts of the newest steps only. The rows of older steps stay, since a branch may go back to them.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use starling_protocol::codec::{self, stored::encode};
use starling_protocol::control::{Consumed, ModelState};
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, ModelsCall, ModelsReply, Service};
use starling_protocol::{ModelName, PolicyVersion, RolloutId};
use starling_storage::schema::{model_prefix, prefix_end, raft_meta_key, successor};
use starling_storage::{Batch, Durability, Family, consumed};

use super::disk::{Disk, failed, read};
use super::groups::Groups;

/// Rows read in one go: 128 KiB each with 4,096 episodes a step.
const PAGE: usize = 64;
/// Limit for the leader's answer about the rollouts of older steps.
const ASK_LIMIT: Duration = Duration::from_secs(5);

impl Disk {
    /// The consumed rollouts that belong into `state`.
    pub(super) fn consumed_of(&self, state: &ModelState) -> io::Result<Consumed> {
        let mut all = Vec::new();
        let after = state.consumed_window.map(|window| window.after).unwrap_or_default();
        self.each_consumed(after, |version, ids| {
            all.extend(ids.into_iter().filter(|_| version <= state.version).map(|id| (id, version)));
        })?;
        Ok(all.into_iter().collect())
    }

    /// Calls `look` with the row of each step after the version `after`.
    pub(super) fn each_consumed(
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
    pub(super) fn consumed_by(&self, version: PolicyVersion) -> io::Result<Option<Vec<RolloutId>>> {
        let row = self.log.store().get(Family::RaftMeta, &self.consumed_row(version)).map_err(failed)?;
        row.map(|row| read("consumed rollouts", &row).map(|(_, ids): (PolicyVersion, _)| ids)).transpose()
    }

    pub(super) fn put_consumed(&self, batch: &mut Batch, version: PolicyVersion, ids: &[RolloutId]) {
        consumed::mark_consumed(batch, ids.iter().copied(), version);
        batch.put(Family::RaftMeta, self.consumed_row(version), encode(&(version, ids)));
    }

    /// Adds the deletion of the group's log and of all its other values to `batch`, but not that of these rows.
    pub(super) fn delete_all_but_consumed_in(&self, batch: &mut Batch) {
        let (prefix, (first, end)) = (model_prefix(self.group()), self.consumed_range());
        self.log.delete_log_in(batch);
        // A name is text, so no prefix is all 0xff.
        batch.delete_range(Family::RaftMeta, end, prefix_end(&prefix).unwrap_or_default());
        batch.delete_range(Family::RaftMeta, prefix, first);
    }

    pub(super) fn consumed_row(&self, version: PolicyVersion) -> Vec<u8> {
        raft_meta_key(self.group(), &format!("consumed/{:020}", version.0))
    }

    fn consumed_range(&self) -> (Vec<u8>, Vec<u8>) {
        // `0` is the character after the slash.
        (raft_meta_key(self.group(), "consumed/"), raft_meta_key(self.group(), "consumed0"))
    }
}

/// The rollouts of each version.
pub(super) fn by_version(
    consumed: impl IntoIterator<Item = (RolloutId, PolicyVersion)>,
) -> BTreeMap<PolicyVersion, Vec<RolloutId>> {
    let mut by_version = BTreeMap::<_, Vec<_>>::new();
    for (id, version) in consumed {
        by_version.entry(version).or_default().push(id);
    }
    by_version
}

impl Groups {
    /// Marks those of `rollouts` as consumed that the leader of `model` knows from steps which have left the state. A
    /// replica that came by a snapshot never applied these steps, and would keep and copy the rollouts until their job
    /// ends. Returns their number.
    ///
    /// # Errors
    /// When the leader does not answer, or the store fails.
    pub async fn mark_consumed_earlier(&self, model: &ModelName, rollouts: Vec<RolloutId>) -> io::Result<usize> {
        let Some(group) = self.group(model) else { return Ok(0) };
        let (state, leader) = (group.state.get(), group.leadership.get().leader.filter(|leader| *leader != self.node));
        let Some((window, leader)) = state.consumed_window.zip(leader) else { return Ok(0) };
        // I4: only the leader's word counts, as it does for the snapshot.
        let question = codec::encode(&ModelsCall::Trained(rollouts.clone())).into();
        let answer =
            self.transport.call(leader, Service::Models, question, ASK_LIMIT).await.map_err(io::Error::other)?;
        let answer: ModelsReply =
            codec::decode("models reply", &answer, CALL_LEN_BYTES_MAX).map_err(io::Error::other)?;
        let is_earlier = |version: &PolicyVersion| *version <= window.after && state.lineage.contains(*version);
        let known = rollouts.into_iter().zip(answer.trained);
        let earlier = by_version(known.filter_map(|(id, by)| Some((id, by.filter(is_earlier)?))));
        let count = earlier.values().map(Vec::len).sum();
        let mark = move |disk: &Disk| {
            let mut batch = Batch::new();
            for (version, mut ids) in earlier {
                ids.extend(disk.consumed_by(version)?.unwrap_or_default());
                ids.sort_unstable();
                ids.dedup();
                disk.put_consumed(&mut batch, version, &ids);
            }
            disk.write(|log| log.store().write(batch, Durability::Buffered))
        };
        if count > 0 {
            group.disk.run(mark).await?;
        }
        Ok(count)
    }
}
