//! The calls that a gateway has recorded, from their answer to the step that trains on them.
//!
//! They have a store of their own, so that they neither fill the node's store nor are found by the tools that read it.
//! Memory does not grow with their number.

mod row;
mod table;
#[cfg(test)]
mod tests;

pub use row::Seal;

use crate::error::StoreError;
use crate::memory::MemoryStore;
use crate::store::{Durability, Family, SharedStore};
use row::{Index, Row, Stage};
use starling_protocol::codec::stored::encode;
use starling_protocol::feedback::{
    ApplicationCounts, CallState, CallTokens, DropCause, Forgotten, Rater, Rating, RatingError, Recording, RecordingId,
};
use starling_protocol::promotion::LISTED_MAX;
use starling_protocol::rollout::SealedRollout;
use starling_protocol::{Hash, ModelName, PolicyVersion, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use table::{Change, Table};

const PAGE: usize = 256;
const EVER: Timestamp = Timestamp(u64::MAX);

/// A call whose reward is final.
#[derive(Debug)]
pub struct DueCall {
    /// Its id.
    pub id: RecordingId,
    /// The version of the served model that answered.
    pub version: PolicyVersion,
    /// Its rating, or the reward of `feedback.unrated`.
    pub rating: Rating,
    /// Its conversation and its answer.
    pub tokens: CallTokens,
    /// The time at which its rollout is to be deleted.
    pub expires: Timestamp,
}

/// A gateway's recordings. All functions block, and return the errors of [`Store`](crate::Store), after which nothing has
/// changed.
#[derive(Debug)]
pub struct Recordings {
    table: Table,
    /// The quota of each application.
    share_bytes: u64,
    /// No call that waits was answered or rated after this time.
    latest: Timestamp,
}

#[expect(clippy::missing_errors_doc, reason = "the type's comment says it for all")]
impl Recordings {
    /// The recordings of a gateway that has never made any.
    #[must_use]
    pub fn none() -> Self {
        Self { table: Table::empty(Arc::new(MemoryStore::new())), share_bytes: u64::MAX, latest: EVER }
    }

    /// The recordings in `store`, in which each application has `share_bytes`.
    pub fn open(store: SharedStore, share_bytes: u64) -> Result<Self, StoreError> {
        Ok(Self { table: Table::open(store)?, share_bytes, latest: EVER })
    }

    /// The store, for syncs and reclaims, which need not hold up other calls.
    #[must_use]
    pub fn store(&self) -> &SharedStore {
        &self.table.store
    }

    /// Stores a call without a sync, and evicts older ones of its application that it leaves no room for.
    pub fn add(&mut self, recording: Recording) -> Result<(), StoreError> {
        let Recording { id, application, users, settings, version, tokens } = recording;
        let (body, answered) = (encode(&tokens), tokens.ended);
        let body_len_bytes = body.len() as u64;
        self.latest = self.latest.max(answered);
        let row = Row {
            id,
            application,
            users,
            settings,
            version,
            answered,
            body_len_bytes,
            rating: None,
            stage: Stage::Open,
        };
        self.evict(&row.application, row.len_bytes())?;
        let mut change = Change::default();
        change.put_body(id, body);
        self.table.replace(&mut change, None, Some(&row));
        let counts = self.table.counts(&mut change, &row);
        counts.calls += 1;
        counts.versions.entry(version).or_default().calls += 1;
        if counts.versions.len() > LISTED_MAX {
            counts.versions.pop_first();
        }
        self.table.commit(change, Durability::Buffered)
    }

    fn evict(&mut self, application: &str, room_bytes: u64) -> Result<(), StoreError> {
        while self
            .table
            .accounts
            .get(application)
            .is_some_and(|it| it.counts.size_bytes + room_bytes > self.share_bytes)
            && let Some(row) = self.table.rows(Index::Evictable(application), EVER, 1)?.pop()
        {
            let mut change = Change::default();
            self.table.replace(&mut change, Some(&row), None);
            self.table.counts(&mut change, &row).evicted += u64::from(row.stage == Stage::Open);
            let account = self.table.account(&mut change, application);
            account.evicted_until = account.evicted_until.max(row.id.expires());
            self.table.commit(change, Durability::Buffered)?;
        }
        Ok(())
    }

    /// Counts calls that were not recorded. On a full disk the count is stored with a later write.
    pub fn count_not_recorded(&mut self, application: &str, model: ModelName, calls: u64) {
        let account = self.table.accounts.entry(application.to_owned()).or_default();
        account.counts.models.entry(model).or_default().not_recorded += calls;
        let mut change = Change::default();
        self.table.account(&mut change, application);
        if let Err(error) = self.table.commit(change, Durability::Buffered) {
            tracing::debug!(%error, "the number of calls that were not recorded is only in memory");
        }
    }

    /// The applications whose share is nearly taken by calls that cannot be evicted. The last tenth is for calls that are
    /// being answered or wait for a rating.
    #[must_use]
    pub fn full_applications(&self) -> BTreeSet<String> {
        let full = self.table.accounts.iter().filter(|(_, it)| it.pinned_bytes >= self.share_bytes / 10 * 9);
        full.map(|(application, _)| application.clone()).collect()
    }

    /// The row of a call that `rater` reaches. A call of another application gets the same answer as one that never was.
    fn find(
        &self,
        rater: &Rater,
        (index, id): (usize, RecordingId),
        now: Timestamp,
    ) -> Result<Result<Row, RatingError>, StoreError> {
        let was_evicted =
            |(name, it): (&String, &table::Account)| rater.reaches(name) && id.expires() <= it.evicted_until;
        Ok(match self.table.row(id)?.filter(|row| rater.reaches(&row.application)) {
            Some(row) if row.stage != Stage::Open || now < id.expires() => Ok(row),
            _ if id.expires() <= now => Err(RatingError::Expired { index }),
            _ if self.table.accounts.iter().any(was_evicted) => Err(RatingError::Evicted { index }),
            _ => Err(RatingError::Unknown { index }),
        })
    }

    /// A call's state and reward.
    pub fn state(
        &self,
        rater: &Rater,
        id: RecordingId,
        now: Timestamp,
    ) -> Result<Result<(CallState, Option<f32>), RatingError>, StoreError> {
        Ok(self.find(rater, (0, id), now)?.map(|row| (row.state(), row.reward())))
    }

    /// Gives `rating` to all of `ids` or to none, without a sync. Without `applies`, only a refusal has an effect, which is
    /// that it is counted.
    pub fn rate(
        &mut self,
        (rater, ids, rating): (&Rater, &[RecordingId], &Rating),
        applies: bool,
        now: Timestamp,
    ) -> Result<Result<(), RatingError>, StoreError> {
        self.latest = self.latest.max(now);
        let mut rows = BTreeMap::new();
        for (index, id) in ids.iter().copied().enumerate() {
            match self.find(rater, (index, id), now)? {
                Ok(row) if row.stage == Stage::Open => drop(rows.insert(id, row)),
                Ok(row) if row.reward().is_some_and(|reward| reward.total_cmp(&rating.reward).is_eq()) => {}
                Ok(_) => return self.refuse(rater, RatingError::Sealed { index }),
                Err(refusal) => return self.refuse(rater, refusal),
            }
        }
        let mut change = Change::default();
        for old in rows.values().filter(|_| applies) {
            let first_rated = old.rating.as_ref().map_or(now, |(at, _)| *at);
            let new = Row { rating: Some((first_rated, rating.clone())), ..old.clone() };
            self.table.replace(&mut change, Some(old), Some(&new));
            self.count_reward(&mut change, old, rating.reward);
            if old.rating.is_none() {
                let counts = self.table.counts(&mut change, old);
                counts.ratings += 1;
                counts.rating_age_ms += now.0.saturating_sub(old.answered.0);
            }
        }
        self.table.commit(change, Durability::Buffered).map(Ok)
    }

    fn refuse(&mut self, rater: &Rater, why: RatingError) -> Result<Result<(), RatingError>, StoreError> {
        let mut change = Change::default();
        let application = match rater {
            Rater::Application(application) => application,
            Rater::Operator => starling_protocol::feedback::DEFAULT_APPLICATION,
        };
        let refused = &mut self.table.account(&mut change, application).counts.refused;
        match why {
            RatingError::Expired { .. } => refused.expired += 1,
            RatingError::Evicted { .. } => refused.evicted += 1,
            RatingError::Sealed { .. } => refused.sealed += 1,
            _ => return Ok(Err(why)),
        }
        self.table.commit(change, Durability::Buffered).map(|()| Err(why))
    }

    /// Puts `reward` in the place of the row's own in the mean of its version.
    fn count_reward(&self, change: &mut Change, row: &Row, reward: f32) {
        if let Some(of_version) = self.table.counts(change, row).versions.get_mut(&row.version) {
            of_version.ratings += u64::from(row.rating.is_none());
            of_version.reward_sum += f64::from(reward) - f64::from(row.reward().unwrap_or_default());
        }
    }

    /// If the clock was set back, the calls that seem to come from the future wait as if they had just been answered or
    /// rated. They would otherwise be late by as much as the clock was wrong.
    pub fn follow_clock(&mut self, now: Timestamp) -> Result<(), StoreError> {
        if now < self.latest {
            let restart = |row: &Row| {
                let rating = row.rating.clone().map(|(at, rating)| (at.min(now), rating));
                Row { answered: row.answered.min(now), rating, ..row.clone() }
            };
            for (application, account) in self.table.accounts.clone() {
                for model in account.counts.models.keys() {
                    self.table.update_after((Index::Due(&application, model), now), PAGE, restart)?;
                }
            }
        }
        self.latest = now;
        Ok(())
    }

    /// For each application with calls to `model` whose rewards are final, the served versions of its next `limit` ones.
    pub fn due(
        &mut self,
        model: &ModelName,
        now: Timestamp,
        limit: usize,
    ) -> Result<Vec<(String, Vec<PolicyVersion>)>, StoreError> {
        let mut due = Vec::new();
        for application in self.table.accounts.keys().cloned().collect::<Vec<_>>() {
            let rows = self.table.rows(Index::Due(&application, model), now, limit)?;
            due.extend((!rows.is_empty()).then(|| (application, rows.iter().map(|row| row.version).collect())));
        }
        Ok(due)
    }

    /// Has `seal` make rollouts of up to `limit` due calls, and stores each envelope in the place of its tokens. That is
    /// synced before any envelope leaves the node, so no call is ever sealed twice.
    pub fn seal(
        &mut self,
        (application, model): (&str, &ModelName),
        (now, limit): (Timestamp, usize),
        mut seal: impl FnMut(DueCall) -> Option<(Seal, Vec<u8>)>,
    ) -> Result<(), StoreError> {
        let mut change = Change::default();
        for old in self.table.rows(Index::Due(application, model), now, limit)? {
            let default = || (now, Rating { reward: old.settings.unrated.unwrap_or_default(), ..Rating::default() });
            let (first_rated, rating) = old.rating.clone().unwrap_or_else(default);
            if old.rating.is_none() {
                self.count_reward(&mut change, &old, rating.reward);
                self.table.counts(&mut change, &old).defaulted += 1;
            }
            let mut new = Row { rating: Some((first_rated, rating.clone())), body_len_bytes: 0, ..old.clone() };
            let tokens = self.table.body(old.id)?.and_then(|body| table::read(Family::Rollouts, &[], &body).ok());
            let (id, version, expires) = (old.id, old.version, now + old.settings.keep());
            if let Some((sealed, envelope)) =
                tokens.and_then(|tokens| seal(DueCall { id, version, rating, tokens, expires }))
            {
                (new.stage, new.body_len_bytes) = (Stage::Sealed(sealed), envelope.len() as u64);
                change.put_body(id, envelope);
            } else {
                new.stage = Stage::Done { outcome: Err(DropCause::Invalid), until: id.expires() };
                self.count_dropped(&mut change, &old, DropCause::Invalid);
            }
            self.table.replace(&mut change, Some(&old), Some(&new));
        }
        self.table.commit(change, Durability::Synced)
    }

    fn count_dropped(&self, change: &mut Change, row: &Row, cause: DropCause) {
        *self.table.counts(change, row).dropped.entry(cause).or_default() += 1;
    }

    /// Up to `limit` rollouts that too few nodes hold yet.
    pub fn unreplicated(&mut self, limit: usize) -> Result<Vec<(RecordingId, Seal, SealedRollout)>, StoreError> {
        let mut found = Vec::new();
        for row in self.table.rows(Index::Unreplicated, EVER, limit)? {
            if let (Stage::Sealed(seal), Some(bytes)) = (row.stage, self.table.body(row.id)?) {
                let sealed = SealedRollout { id: seal.rollout, bytes, images: BTreeSet::new() };
                found.push((row.id, seal, sealed));
            }
        }
        Ok(found)
    }

    /// Deletes the envelopes of calls whose rollouts enough nodes hold.
    pub fn note_replicated(&mut self, ids: &[RecordingId]) -> Result<(), StoreError> {
        let mut change = Change::default();
        for id in ids {
            if let Some(old) = self.table.row(*id)? {
                self.table.replace(&mut change, Some(&old), Some(&Row { body_len_bytes: 0, ..old.clone() }));
            }
        }
        self.table.commit(change, Durability::Buffered)
    }

    /// The calls whose rollouts wait for a step. The leaders' leases bound their number.
    pub fn sealed(&mut self) -> Result<Vec<(RecordingId, Seal)>, StoreError> {
        let rows = self.table.rows(Index::Sealed, EVER, usize::MAX)?.into_iter();
        Ok(rows
            .filter_map(|row| if let Stage::Sealed(seal) = row.stage { Some((row.id, seal)) } else { None })
            .collect())
    }

    /// Notes for sealed calls which version's step has consumed them, or why none ever will.
    pub fn finish(&mut self, outcomes: &[(RecordingId, Result<PolicyVersion, DropCause>)]) -> Result<(), StoreError> {
        let mut change = Change::default();
        for &(id, outcome) in outcomes {
            let Some(old) = self.table.row(id)? else { continue };
            let Stage::Sealed(Seal { expires: until, .. }) = old.stage else { continue };
            let new = Row { stage: Stage::Done { outcome, until }, body_len_bytes: 0, ..old.clone() };
            self.table.replace(&mut change, Some(&old), Some(&new));
            match outcome {
                Ok(_) => self.table.counts(&mut change, &old).trained += 1,
                Err(cause) => self.count_dropped(&mut change, &old, cause),
            }
        }
        self.table.commit(change, Durability::Buffered)
    }

    /// Deletes a call. A sealed one keeps a row without its user, so that its outcome is still counted.
    fn delete(&mut self, change: &mut Change, row: &Row, cause: DropCause) {
        let rest =
            (row.state() == CallState::Sealed).then(|| Row { users: Vec::new(), body_len_bytes: 0, ..row.clone() });
        self.table.replace(change, Some(row), rest.as_ref());
        if row.state() == CallState::Rated {
            self.count_dropped(change, row, cause);
        }
    }

    /// Deletes a page of the calls that have expired, and returns whether there may be more.
    pub fn expire(&mut self, now: Timestamp) -> Result<bool, StoreError> {
        let (rows, mut change) = (self.table.rows(Index::Expiring, now, PAGE)?, Change::default());
        rows.iter().for_each(|row| self.delete(&mut change, row, DropCause::Expired));
        self.table.commit(change, Durability::Buffered).map(|()| rows.len() == PAGE)
    }

    /// Deletes the calls of a user that `rater` reaches, durably.
    pub fn forget(&mut self, rater: &Rater, user: Hash) -> Result<Forgotten, StoreError> {
        let (mut forgotten, mut change) = (Forgotten::default(), Change::default());
        for (_, id) in self.table.ids(Index::OfUser(user), EVER, usize::MAX)? {
            let Some(row) = self.table.row(id)?.filter(|row| rater.reaches(&row.application)) else { continue };
            *if row.stage == Stage::Open { &mut forgotten.deleted } else { &mut forgotten.sealed } += 1;
            self.delete(&mut change, &row, DropCause::Forgotten);
        }
        self.table.commit(change, Durability::Synced).map(|()| forgotten)
    }

    /// The size of what was deleted since the last call, and is still in the store's files until a reclaim.
    pub fn take_unreclaimed_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.table.unreclaimed_bytes)
    }

    /// The counts by application.
    pub fn counts(&mut self, now: Timestamp) -> Result<BTreeMap<String, ApplicationCounts>, StoreError> {
        let mut all: BTreeMap<_, _> =
            self.table.accounts.iter().map(|(name, it)| (name.clone(), it.counts.clone())).collect();
        for (application, counts) in &mut all {
            for (model, counts) in &mut counts.models {
                counts.due_since = self.table.ids(Index::Due(application, model), now, 1)?.pop().map(|(due, _)| due);
            }
        }
        Ok(all)
    }
}
