//! One group's part of the store, and the threads on which it is used.

use parking_lot::Mutex;
use starling_storage::optimizer_states;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use openraft::EntryPayload;
use serde::{Serialize, de::DeserializeOwned};
use starling_protocol::codec::stored::{decode, encode};
use starling_protocol::control::{Applied, ModelState, StepCommitted};
use starling_protocol::manifest::{DeltaManifest, Manifest};
use starling_protocol::planted::{self, Bug};
use starling_protocol::{Lineage, ModelName, NodeId, PolicyVersion, Term};
use starling_storage::schema::raft_meta_key;
use starling_storage::{
    Batch, Durability, Family, RaftLog, RaftMeta, SharedStore, StoreError, blobs, consumed, given_up, named, steps,
};

use crate::runtime::blocking;

use super::consumed::by_version;
use super::history::HistoryRows;
use super::type_config::{Entry, LogId, Seat, StoredMembership, Vote};

/// Longest value read back: a snapshot of some ten million consumed rollouts, as releases before 0.3.0 kept them.
pub(crate) const VALUE_LEN_BYTES_MAX: usize = 512 << 20;
/// Rows read in one go.
const PAGE: usize = 1024;

/// The store of one group, for one run of the group. Clones belong to the same run.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) log: RaftLog,
    /// Set once the run must write no more: the next run starts from what the store has then, and a late write of this
    /// one would change it.
    retired: Arc<Mutex<bool>>,
}

/// The state machine after the entry `last_applied`, without the consumed rollouts and its [`HistoryRows`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, serde::Deserialize)]
pub(crate) struct AppliedState {
    pub(crate) last_applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    /// Rows keep what grows with the model's history, so that a step does not rewrite it all.
    pub(crate) state: ModelState,
}

pub(crate) fn corrupt(what: &'static str, reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what}: {reason}"))
}

pub(crate) fn read<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> io::Result<T> {
    decode(what, bytes, VALUE_LEN_BYTES_MAX).map_err(|e| corrupt(what, e))
}

impl Disk {
    pub(crate) fn new(store: SharedStore, group: ModelName) -> Self {
        Self { log: RaftLog::new(store, group), retired: Arc::default() }
    }

    /// Ends the writing of this run, and waits for a write that is under way.
    pub(crate) async fn retire(&self) {
        let retired = self.run(|d| {
            *d.retired.lock() = true;
            Ok(())
        });
        if let Err(error) = retired.await {
            tracing::debug!(group = %self.group(), %error, "the node ends");
        }
    }

    /// Writes, unless the run is retired.
    pub(crate) fn write(&self, write: impl FnOnce(&RaftLog) -> Result<(), StoreError>) -> io::Result<()> {
        let retired = self.retired.lock();
        if *retired {
            return Err(io::Error::other(format!("this run of the group of {} is over", self.group())));
        }
        write(&self.log).map_err(failed)
    }

    pub(crate) fn group(&self) -> &ModelName {
        self.log.group()
    }

    /// Runs `work` where blocking is allowed.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let disk = self.clone();
        blocking(move || work(&disk)).await.map_err(io::Error::other)?
    }

    pub(crate) fn meta<T: DeserializeOwned>(&self, name: RaftMeta) -> io::Result<Option<T>> {
        let bytes = self.log.meta(name).map_err(failed)?;
        bytes.map(|b| read(name.name(), &b)).transpose()
    }

    // --- log ---

    pub(crate) fn vote(&self) -> io::Result<Option<Vote>> {
        if planted::has(Bug::ForgetVote) {
            return Ok(None);
        }
        self.meta(RaftMeta::Vote)
    }
    pub(crate) fn save_vote(&self, vote: &Vote) -> io::Result<()> {
        self.write(|log| log.put_meta(RaftMeta::Vote, &encode(vote), Durability::Synced))
    }
    pub(crate) fn committed(&self) -> io::Result<Option<LogId>> {
        self.meta::<Option<LogId>>(RaftMeta::Committed).map(Option::flatten)
    }
    pub(crate) fn save_committed(&self, committed: Option<LogId>) -> io::Result<()> {
        self.write(|log| log.put_meta(RaftMeta::Committed, &encode(&committed), Durability::Buffered))
    }
    pub(crate) fn last_purged(&self) -> io::Result<Option<LogId>> {
        self.meta(RaftMeta::LastPurged)
    }
    pub(crate) fn last_log_id(&self) -> io::Result<Option<LogId>> {
        let last = self.log.last().map_err(failed)?;
        last.map(|(_, bytes)| read::<Entry>("log entry", &bytes).map(|e| e.log_id)).transpose()
    }
    pub(crate) fn append(&self, entries: &[(u64, Vec<u8>)]) -> io::Result<()> {
        let durability = if planted::has(Bug::LoseLogTail) { Durability::Buffered } else { Durability::Synced };
        self.write(|log| log.append(entries, durability))
    }
    /// Entries `from <= index < to`; after the first, only while their bytes stay below `max_bytes`.
    pub(crate) fn entries(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let (mut next, mut bytes) = (from, 0_usize);
        // With a limit of bytes, the entries behind it would be read in vain: pages are short then.
        let page = if max_bytes == usize::MAX { PAGE } else { 16 };
        while next < to {
            let rows = self.log.read(next, to, page).map_err(failed)?;
            let Some((last, _)) = rows.last() else { break };
            next = last + 1;
            for (_, row) in rows {
                bytes = bytes.saturating_add(row.len());
                if bytes > max_bytes && !entries.is_empty() {
                    return Ok(entries);
                }
                entries.push(read::<Entry>("log entry", &row)?);
            }
        }
        Ok(entries)
    }
    pub(crate) fn truncate_from(&self, index: u64) -> io::Result<()> {
        self.write(|log| log.truncate_from(index, Durability::Synced))
    }
    /// Removes the entries up to `last_purged`.
    pub(crate) fn purge_to(&self, last_purged: LogId) -> io::Result<()> {
        self.write(|log| log.purge_to(last_purged.index, &encode(&last_purged), Durability::Buffered))
    }

    /// The node that called this one into the group, as stored.
    pub(crate) fn inviter(&self) -> io::Result<Option<NodeId>> {
        let bytes = self.log.store().get(Family::RaftMeta, &self.inviter_key()).map_err(failed)?;
        bytes.map_or(Ok(None), |b| read("inviter", &b))
    }

    /// Takes a seat in a group that this node is not in yet, and stores its inviter and its branch. Synced with the
    /// first vote or entry at the latest, which is the first thing that the branch must not forget.
    pub(crate) fn seat(&self, inviter: Option<NodeId>, lineage: &Lineage) -> io::Result<()> {
        if self.log.store().get(Family::RaftMeta, &self.inviter_key()).map_err(failed)?.is_some() {
            return Ok(());
        }
        let mut batch = Batch::new();
        batch.put(Family::RaftMeta, self.inviter_key(), encode(&inviter));
        self.put_lineage(&mut batch, lineage);
        self.write(|log| log.store().write(batch, Durability::Buffered))
    }

    fn inviter_key(&self) -> Vec<u8> {
        raft_meta_key(self.group(), "inviter")
    }

    // --- branches ---

    /// The branch that this node is in.
    pub(crate) fn lineage(&self) -> io::Result<Lineage> {
        self.meta(RaftMeta::Lineage).map(Option::unwrap_or_default)
    }

    fn put_lineage(&self, batch: &mut Batch, lineage: &Lineage) {
        self.log.put_meta_in(batch, RaftMeta::Lineage, &encode(lineage));
    }

    /// Notes an optimizer state for the collector, which deletes it once it is superseded.
    pub(crate) fn note_optimizer_state(&self, version: PolicyVersion, state: &Manifest) -> io::Result<()> {
        self.write(|log| optimizer_states::note(log.store(), log.group(), version, state))
    }

    /// Notes manifests that the model has no more use for, which the collector may never have seen in its state.
    pub(crate) fn note_released(&self, manifests: &[Manifest]) {
        if let Err(error) = named::add(self.log.store(), self.group(), manifests) {
            tracing::debug!(%error, "the collector will take files that the model has given up for uploads");
        }
    }

    /// Opens a new branch from the applied state and the log behind it, with `opener` as its only member, in one write.
    /// `known` is the greatest generation that the opener heard of. Log ids go on growing, so that whoever joins gets a
    /// snapshot.
    ///
    /// Entries that were not applied may have been committed: only the lost majority knew. They are taken over, under
    /// the new branch's numbers. Steps whose weights were lost with the majority are given up, if older weights lie
    /// here.
    pub(crate) fn open_branch(
        &self,
        (opener, seat): (NodeId, Seat),
        known: u8,
        survivors: usize,
    ) -> io::Result<Lineage> {
        let mut applied = self.applied()?;
        let from = applied.last_applied.map_or(0, |id| id.index + 1);
        let tail = self.entries(from, u64::MAX, usize::MAX)?;
        let (before, fork) = (self.lineage()?, applied.state.version);
        let mut lineage = before.opened(fork, known, survivors, opener).map_err(io::Error::other)?;
        applied.state.lineage = lineage.clone();
        let mut taken_over = Vec::new();
        for entry in tail {
            applied.last_applied = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank | EntryPayload::Membership(_) => {}
                EntryPayload::Normal(payload) => {
                    let entry_term = Term(entry.log_id.committed_leader_id().term);
                    let taken = payload.0.into_inner().taken_over(fork, &before.branch, &lineage.branch);
                    let answer = applied.state.apply(entry_term, &taken);
                    taken_over.extend(taken.into_step(entry_term).filter(|_| answer == Applied::Yes));
                }
            }
        }
        let Some(last) = applied.last_applied.filter(|_| applied.state.model.is_some()) else {
            return Err(io::Error::other("the log has no model that a new line could go on with"));
        };
        let mut batch = Batch::new();
        let given_up = self.give_up_lost_weights(&mut applied.state, &taken_over)?;
        if let Some(newest) = given_up.first() {
            tracing::warn!(
                model = %self.group(), from = %newest.version, to = %applied.state.version,
                "the weights of the newest steps are lost: the new generation goes on from the newest that are here"
            );
        }
        if applied.state.version < fork {
            let shorter = before.opened(applied.state.version, known, survivors, opener);
            lineage = shorter.map_err(io::Error::other)?;
        }
        for step in &given_up {
            self.delete_given_up(&mut batch, step);
        }
        for step in taken_over.iter().filter(|s| given_up.iter().all(|g| g.version != s.version)) {
            // I6: `apply` takes a step only in an entry of its own term.
            steps::put_step(&mut batch, self.group(), step, step.term);
            self.put_consumed(&mut batch, step.version, &step.consumed);
        }
        // Others may have a roster of the branch before with more changes: this one is the newer.
        let roster = &mut applied.state.roster;
        roster.revision = u64::from(lineage.branch.generation) << 32 | roster.revision & u64::from(u32::MAX);
        lineage.branch.steps = applied.state.version.steps();
        let term = lineage.branch.first_term().0 + 1;
        let nodes = BTreeMap::from([(opener, seat)]);
        let members = openraft::Membership::new(vec![BTreeSet::from([opener])], nodes);
        applied.membership = StoredMembership::new(Some(last), members.map_err(io::Error::other)?);
        applied.state.lineage = lineage.clone();
        self.log.delete_log_in(&mut batch);
        self.log.put_meta_in(&mut batch, RaftMeta::Vote, &encode(&Vote::new(term, opener)));
        self.log.put_meta_in(&mut batch, RaftMeta::LastPurged, &encode(&last));
        self.log.put_meta_in(&mut batch, RaftMeta::Committed, &encode(&Some(last)));
        self.put_applied(&mut batch, applied, &self.history_rows()?);
        batch.put(Family::RaftMeta, self.inviter_key(), encode(&None::<NodeId>));
        self.put_lineage(&mut batch, &lineage);
        self.write(|log| log.store().write(batch, Durability::Synced))?;
        Ok(lineage)
    }

    /// Goes back to the newest step whose weights lie here, if there is one, and returns those after it, newest first.
    /// `taken_over` are the steps that are not in the store yet.
    pub(crate) fn give_up_lost_weights(
        &self,
        state: &mut ModelState,
        taken_over: &[StepCommitted],
    ) -> io::Result<Vec<StepCommitted>> {
        if state.dropped {
            return Ok(Vec::new());
        }
        let store = self.log.store();
        let lies_here = |m: &Manifest| blobs::is_held(store, m).map_err(failed);
        let can_be_made = |d: &DeltaManifest| Ok::<_, io::Error>(lies_here(&d.base)? && lies_here(&d.patch)?);
        let step_to = |version: PolicyVersion| match taken_over.iter().find(|s| s.version == version) {
            Some(step) => Ok(Some(step.clone())),
            None => steps::step(store, self.group(), version).map_err(failed),
        };
        let mut given_up = Vec::new();
        let mut at = state.version;
        let newest_here = loop {
            // A member that came by a snapshot has no older steps, and version 0 was made by no step.
            let Some(step) = step_to(at)? else { return Ok(Vec::new()) };
            if lies_here(&step.weights)? || step.weights_delta.as_ref().map_or(Ok(false), can_be_made)? {
                break step;
            }
            at = step.parent;
            given_up.push(step);
        };
        if given_up.is_empty() {
            return Ok(given_up);
        }
        let mut optimizer = Some(newest_here.clone());
        while let Some(step) = optimizer.take_if(|s| s.optimizer_state.is_none()) {
            optimizer = step_to(step.parent)?;
        }
        state.go_back(&newest_here, &given_up, optimizer.as_ref());
        Ok(given_up)
    }

    /// Removes a step of a branch that was given up: the rollouts that it had consumed are free again, and noted for
    /// the audit.
    fn delete_given_up(&self, batch: &mut Batch, step: &StepCommitted) {
        steps::delete_step(batch, self.group(), step.version);
        if !planted::has(Bug::KeepOldMarks) {
            consumed::unmark_consumed(batch, step.consumed.iter().copied());
        }
        batch.delete(Family::RaftMeta, self.consumed_row(step.version));
        given_up::note_given_up(batch, self.group(), step);
    }

    /// Leaves the branch for `lineage`, whose leader brings the state, in one write. Log, vote and state are deleted,
    /// and those steps and consumed rollouts that the new branch does not have.
    pub(crate) fn join_branch(&self, lineage: &Lineage, inviter: NodeId) -> io::Result<()> {
        let mut batch = Batch::new();
        self.delete_all_but_consumed_in(&mut batch);
        self.each_consumed(PolicyVersion(0), |version, ids| {
            if !lineage.contains(version) {
                batch.delete(Family::RaftMeta, self.consumed_row(version));
                consumed::unmark_consumed(&mut batch, ids.into_iter().filter(|_| !planted::has(Bug::KeepOldMarks)));
            }
        })?;
        let mut from = PolicyVersion(0);
        while let Some(step) = steps::first_from(self.log.store(), self.group(), from).map_err(failed)? {
            from = PolicyVersion(step.version.0 + 1);
            if !lineage.contains(step.version) {
                self.delete_given_up(&mut batch, &step);
            }
        }
        self.log.put_meta_in(&mut batch, RaftMeta::AppliedState, &encode(&AppliedState::default()));
        batch.put(Family::RaftMeta, self.inviter_key(), encode(&Some(inviter)));
        self.put_lineage(&mut batch, lineage);
        self.write(|log| log.store().write(batch, Durability::Synced))
    }

    // --- state machine ---

    /// The state as last applied; the initial one if nothing was.
    pub(crate) fn applied(&self) -> io::Result<AppliedState> {
        let mut applied: AppliedState = self.meta(RaftMeta::AppliedState)?.unwrap_or_default();
        applied.state.consumed = self.consumed_of(&applied.state)?;
        self.history_rows()?.put_into(&mut applied.state);
        Ok(applied)
    }

    /// Adds the state to `batch`, with the change from the `stored` rows to those that it returns.
    pub(super) fn put_applied(
        &self,
        batch: &mut Batch,
        mut applied: AppliedState,
        stored: &HistoryRows,
    ) -> HistoryRows {
        applied.state.consumed = Default::default();
        let rows = HistoryRows::take_from(&mut applied.state);
        self.change_history_rows(batch, stored, &rows);
        self.log.put_meta_in(batch, RaftMeta::AppliedState, &encode(&applied));
        rows
    }

    /// Stores that the group exists, so that a restart finds it even if nothing was voted or logged yet.
    pub(crate) fn create(&self) -> io::Result<()> {
        if self.log.meta(RaftMeta::AppliedState).map_err(failed)?.is_none() {
            let empty = encode(&AppliedState::default());
            self.write(|log| log.put_meta(RaftMeta::AppliedState, &empty, Durability::Synced))?;
        }
        Ok(())
    }

    /// Writes the state together with the rows of the applied `steps`, each with its entry's term. Not synced: after a
    /// power failure the entries are in the log and are applied again. `stored` is the last call's result, if nothing
    /// else has written the state since.
    pub(super) fn save_applied(
        &self,
        applied: AppliedState,
        steps: &[(StepCommitted, Term)],
        stored: Option<HistoryRows>,
    ) -> io::Result<HistoryRows> {
        let mut batch = Batch::new();
        for (step, logged) in steps {
            self.put_step(&mut batch, step, *logged)?;
        }
        let rows = self.put_applied(&mut batch, applied, &stored.map_or_else(|| self.history_rows(), Ok)?);
        self.write(|log| log.store().write(batch, Durability::Buffered))?;
        Ok(rows)
    }

    /// Replaces the whole state by a leader's snapshot.
    pub(crate) fn install(&self, mut applied: AppliedState) -> io::Result<()> {
        let consumed = std::mem::take(&mut applied.state.consumed);
        let mut batch = Batch::new();
        for (version, ids) in by_version(consumed.to_sorted()) {
            self.put_consumed(&mut batch, version, &ids);
        }
        self.put_applied(&mut batch, applied, &self.history_rows()?);
        self.write(|log| log.store().write(batch, Durability::Synced))
    }

    /// Adds the rows of an applied step. What it consumed may have its rows already: see `upgrade.rs`.
    pub(crate) fn put_step(&self, batch: &mut Batch, step: &StepCommitted, logged: Term) -> io::Result<()> {
        steps::put_step(batch, self.group(), step, logged);
        if self.consumed_by(step.version)?.is_none() {
            self.put_consumed(batch, step.version, &step.consumed);
        }
        Ok(())
    }
}

pub(crate) fn failed(error: StoreError) -> io::Error {
    io::Error::other(error)
}

/// The number of voters and learners in a model's group, for tools on a stopped node.
///
/// # Errors
/// As [`stored_states`].
pub fn stored_member_count(store: &SharedStore, model: &ModelName) -> io::Result<usize> {
    Ok(Disk::new(store.clone(), model.clone()).applied()?.membership.membership().nodes().count())
}

/// The applied state of every group that `store` knows, without taking part in them: for tools on a stopped node.
///
/// # Errors
/// When the store cannot be read or a state not be decoded.
pub fn stored_states(store: &SharedStore) -> io::Result<Vec<(ModelName, ModelState)>> {
    let models = starling_storage::raft_log::groups(&**store).map_err(failed)?;
    models
        .into_iter()
        .map(|model| {
            let applied = Disk::new(store.clone(), model.clone()).applied()?;
            Ok((model, applied.state))
        })
        .collect()
}
