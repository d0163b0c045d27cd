//! A page of this node's rollouts: the search for their other holders, and copies for those on too few nodes.

use super::Maintenance;
use super::episodes::{ended, is_useless, jobs_gone};
use super::sweep::Piece;
use crate::runtime::blocking;
use starling_protocol::control::ModelState;
use starling_protocol::planted::{self, Bug};
use starling_protocol::repair::Holders;
use starling_protocol::rollout::SealedRollout;
use starling_protocol::{JobId, ModelName, NodeId, RolloutId};
use starling_storage::{StoreError, history, rollouts};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Rows of the index in a page: 24 KiB, and a question of at most 16 KiB to each node of a window.
const PAGE_ROWS: usize = 512;
/// Bytes of rollouts sent in one piece of work. In memory once, whatever the number of holders.
const SENT_BYTES_MAX: usize = 16 << 20;
/// Copies of a rollout whose job this node does not know: the default of a job.
const REPLICATION_DEFAULT: usize = 2;

type Cursor = (JobId, RolloutId);

/// A rollout that lies on too few nodes.
struct Short {
    job: JobId,
    id: RolloutId,
    targets: Vec<NodeId>,
}

impl Maintenance {
    /// Checks the page after `after`; returns it with the number of rollouts looked at.
    pub(super) async fn sweep_rollouts(
        &self,
        after: Option<Cursor>,
        holders: &Holders,
        leaving: bool,
    ) -> (Piece<Cursor>, u64) {
        let store = self.services.store.clone();
        let models = self.states();
        let read = move || {
            // Each node deletes the history by its own quota, and a repair would bring back what it has deleted.
            let history::Page { mut rows, next } = history::others_after(&*store, after, PAGE_ROWS)?;
            let gone = jobs_gone(&models);
            rows.retain(|(job, ..)| !gone.contains(job));
            let mut useless = BTreeSet::new();
            for (job, id, _) in rows.iter().filter(|(_, _, by)| by.is_none()) {
                useless.extend(is_useless(&*store, &models, *job, *id)?.then_some(*id));
            }
            Ok::<_, StoreError>((rows, next, useless))
        };
        let (rows, end, useless) = match blocking(read).await {
            Ok(Ok(read)) => read,
            Ok(Err(e)) => {
                tracing::error!(error = %e, "cannot read the index of rollouts");
                self.report_trouble(Some(format!("reading the index of rollouts: {e}")));
                return (Piece { uncertain: 1, ..Piece::default() }, 0);
            }
            Err(_stopped) => return (Piece::default(), 0),
        };
        let unconsumed: Vec<Cursor> =
            rows.into_iter().filter(|(_, _, by)| by.is_none()).map(|(job, id, _)| (job, id)).collect();
        let checked = unconsumed.len() as u64;
        let (short, lacking, uncertain) = self.find_short(unconsumed, &useless, holders, leaving).await;
        let mut piece = self.send_copies(short, useless).await;
        piece.uncertain += uncertain;
        piece.short = lacking;
        // Cut at the limit of bytes: the rest of the page comes next time.
        piece.next = piece.next.or(end);
        (piece, checked)
    }

    /// The rows that this node must send, with their receivers; the number of rollouts that lie on too few nodes; and
    /// that of rollouts that may be unsafe even then: a possible holder did not answer, or no store has room.
    async fn find_short(
        &self,
        rows: Vec<Cursor>,
        useless: &BTreeSet<RolloutId>,
        holders: &Holders,
        leaving: bool,
    ) -> (Vec<Short>, u64, u64) {
        let local = self.services.node();
        let states = self.states();
        let replication: BTreeMap<JobId, usize> = states
            .iter()
            .flat_map(|(_, s)| s.jobs.iter().map(|j| (j.job, usize::from(j.spec.replication))).collect::<Vec<_>>())
            .collect();
        let jobs: BTreeSet<JobId> = rows.iter().map(|(job, _)| *job).collect();
        let holders: BTreeMap<JobId, Holders> =
            jobs.into_iter().map(|job| (job, self.holders_of(job, &states, holders))).collect();
        let mut windows = Vec::with_capacity(rows.len());
        let mut questions: BTreeMap<NodeId, Vec<RolloutId>> = BTreeMap::new();
        for (job, id) in rows {
            let copies = replication.get(&job).copied().unwrap_or(REPLICATION_DEFAULT);
            let holders = &holders[&job];
            let window = holders.window(id, copies);
            for node in window.iter().filter(|n| **n != local && !holders.away.contains(n)) {
                questions.entry(*node).or_default().push(id);
            }
            windows.push((job, id, copies, window));
        }
        let asked = questions.into_iter().map(|(node, ids)| async move {
            let message = self.services.rollouts.have(node, ids.clone()).await;
            (node, ids, message)
        });
        let mut have: BTreeMap<RolloutId, BTreeSet<NodeId>> = BTreeMap::new();
        let (mut consumed, mut silent) = (BTreeSet::new(), BTreeSet::new());
        for (node, ids, message) in futures::future::join_all(asked).await {
            let held = match message {
                Ok((held, used)) => {
                    consumed.extend(used);
                    held
                }
                // A node that lives and does not answer may have the rollouts. If it is dead, that will be known soon.
                Err(why) => {
                    self.report_trouble(Some(format!("{} does not say which rollouts it has: {why}", node.short())));
                    silent.extend(ids.iter().copied());
                    ids
                }
            };
            for id in held {
                have.entry(id).or_default().insert(node);
            }
        }
        for (model, state) in self.states() {
            let is_running = |job: &JobId| state.running_job().is_some_and(|running| running.job == *job);
            let told = windows.iter().filter(|(job, id, ..)| is_running(job) && consumed.contains(id));
            let told: Vec<RolloutId> = told.map(|(_, id, ..)| *id).collect();
            if !told.is_empty()
                && let Err(error) = self.services.groups.mark_consumed_earlier(&model, told).await
            {
                tracing::debug!(%model, %error, "the leader does not say which rollouts older steps consumed");
            }
        }
        let nobody = BTreeSet::new();
        let (mut short, mut lacking, mut unplaced) = (Vec::new(), 0, 0);
        for (job, id, copies, window) in windows {
            // I4: of a job that runs, this node's own log says what was consumed, if it has that.
            let is_logged = replication.contains_key(&job) && !useless.contains(&id);
            if consumed.contains(&id) && (!is_logged || planted::has(Bug::TrustEverybody)) {
                continue;
            }
            let repair = holders[&job].repair(local, &window, have.get(&id).unwrap_or(&nobody), copies, leaving);
            unplaced += u64::from(repair.unplaced > 0);
            lacking += u64::from(repair.unplaced > 0 || !repair.targets.is_empty());
            if !repair.targets.is_empty() {
                short.push(Short { job, id, targets: repair.targets });
            }
        }
        if unplaced > 0 {
            self.report_trouble(Some(format!(
                "{unplaced} rollouts lie on too few nodes, and no other one has room for them"
            )));
        }
        (short, lacking, silent.len() as u64 + unplaced)
    }

    /// Those of `holders` that may have the rollouts of `job`.
    fn holders_of(&self, job: JobId, states: &[(ModelName, Arc<ModelState>)], holders: &Holders) -> Holders {
        let of_log = states.iter().find(|(_, state)| state.jobs.iter().any(|j| j.job == job));
        let model = of_log.map(|(model, _)| model.clone()).or_else(|| self.services.models.model_of(job));
        holders.among(|node| self.services.invited.has_for_any(model.as_ref(), node))
    }

    /// Sends copies until the limit of bytes; then [`Piece::next`] is the last rollout dealt with.
    /// Rollouts that are `useless` and may be deleted are not copied.
    async fn send_copies(&self, short: Vec<Short>, useless: BTreeSet<RolloutId>) -> Piece<Cursor> {
        if short.is_empty() {
            return Piece::default();
        }
        let store = self.services.store.clone();
        let (now, kept) = ((self.services.clock)(), self.config.repaired_for());
        let read = blocking(move || {
            let (mut loaded, mut corrupt, mut bytes, mut unread) = (Vec::new(), Vec::new(), 0, 0);
            let mut next = None;
            for s in short {
                match rollouts::get_rollout(&*store, s.id) {
                    Ok(Some(body))
                        if useless.contains(&s.id) && ended(&body, now).is_some_and(|at| at + kept <= now) => {}
                    Ok(Some(body)) => {
                        let sealed = SealedRollout::of_stored(s.id, body);
                        bytes += sealed.len_bytes_with_images();
                        loaded.push((Arc::new(sealed), s.targets));
                    }
                    Ok(None) => {}
                    Err(StoreError::Corrupt { reason, .. }) => corrupt.push((s.id, reason)),
                    Err(e) => {
                        tracing::warn!(rollout = %s.id.short(), error = %e, "cannot read a rollout");
                        unread += 1;
                    }
                }
                if bytes >= SENT_BYTES_MAX {
                    next = Some((s.job, s.id));
                    break;
                }
            }
            (loaded, corrupt, next, unread)
        });
        let Ok((loaded, corrupt, next, unread)) = read.await else { return Piece::default() };
        let mut piece = Piece { next, uncertain: corrupt.len() as u64 + unread, ..Piece::default() };
        for (id, reason) in corrupt {
            self.services.rollouts.set_aside_and_repair(id, &reason);
        }
        let puts = loaded.into_iter().flat_map(|(sealed, targets)| {
            targets.into_iter().map(move |target| {
                let sealed = sealed.clone();
                async move { (target, self.services.rollouts.put(target, vec![sealed]).await) }
            })
        });
        for (target, message) in futures::future::join_all(puts).await {
            match message {
                Ok(()) => piece.restored += 1,
                Err(why) => {
                    piece.uncertain += 1;
                    self.report_trouble(Some(format!("{} does not take a copy of a rollout: {why}", target.short())));
                }
            }
        }
        if piece.restored > 0 {
            tracing::info!(copies = piece.restored, failed = piece.uncertain, "rollouts on too few nodes were copied");
        }
        piece
    }
}
