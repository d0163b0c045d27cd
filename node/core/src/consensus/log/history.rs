//! A replica's rows of jobs, of their evaluations and of their results, one for each. The applied state is written with
//! every entry, so it is stored without them. A state of release 0.6.0 has them itself, until it is next written.

use std::collections::BTreeMap;
use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_protocol::JobId;
use starling_protocol::codec::stored::encode;
use starling_protocol::control::{JobState, ModelState};
use starling_protocol::evaluations::Evaluations;
use starling_protocol::run::RunResults;
use starling_storage::schema::{raft_meta_key, successor};
use starling_storage::{Batch, Family};

use super::disk::{Disk, failed, read};

/// Rows read in one go.
const PAGE: usize = 256;

/// The parts of a model's state that grow with its history.
#[derive(Clone, Debug, Default)]
pub(crate) struct HistoryRows {
    /// Without their evaluations.
    jobs: Vec<JobState>,
    /// Those of each job that has any.
    evaluations: BTreeMap<JobId, Evaluations>,
    results: BTreeMap<JobId, RunResults>,
}

fn jobs_of(state: &mut ModelState) -> impl Iterator<Item = &mut JobState> {
    state.jobs.iter_mut().chain(state.carried.iter_mut().flat_map(|run| &mut run.jobs))
}

impl HistoryRows {
    /// Moves them out of `state`.
    pub(super) fn take_from(state: &mut ModelState) -> Self {
        let evaluated = jobs_of(state).filter(|job| !job.evaluations.is_empty());
        let evaluations = evaluated.map(|job| (job.job, std::mem::take(&mut job.evaluations))).collect();
        Self { jobs: std::mem::take(&mut state.jobs), evaluations, results: std::mem::take(&mut state.results) }
    }

    pub(super) fn put_into(mut self, state: &mut ModelState) {
        state.jobs.append(&mut self.jobs);
        state.results.append(&mut self.results);
        for job in jobs_of(state) {
            if let Some(evaluations) = self.evaluations.get(&job.job) {
                job.evaluations = evaluations.clone();
            }
        }
    }
}

impl Disk {
    pub(super) fn history_rows(&self) -> io::Result<HistoryRows> {
        let mut evaluations = BTreeMap::<JobId, Evaluations>::new();
        for (job, evaluation) in self.rows("evaluations")? {
            evaluations.entry(job).or_default().to_mut().push(evaluation);
        }
        Ok(HistoryRows { jobs: self.rows("jobs")?, evaluations, results: self.rows("results")?.into_iter().collect() })
    }

    fn rows<T: DeserializeOwned>(&self, kind: &'static str) -> io::Result<Vec<T>> {
        // `0` is the character after the slash.
        let [mut from, to] = ['/', '0'].map(|end| raft_meta_key(self.group(), &format!("{kind}{end}")));
        let mut found = Vec::new();
        loop {
            let rows = self.log.store().scan(Family::RaftMeta, &from, Some(&to), PAGE).map_err(failed)?;
            let Some((last, _)) = rows.last() else { return Ok(found) };
            from = successor(last);
            for (_, row) in rows {
                found.push(read(kind, &row)?);
            }
        }
    }

    /// Adds to `batch` what changes the rows from `old` to `new`.
    pub(super) fn change_history_rows(&self, batch: &mut Batch, old: &HistoryRows, new: &HistoryRows) {
        for index in 0..old.jobs.len().max(new.jobs.len()) {
            if old.jobs.get(index) != new.jobs.get(index) {
                self.set_row(batch, &format!("jobs/{index:010}"), new.jobs.get(index));
            }
        }
        for run in keys_of_both(&old.results, &new.results) {
            if old.results.get(run) != new.results.get(run) {
                self.set_row(batch, &format!("results/{run}"), new.results.get_key_value(run));
            }
        }
        let none = Evaluations::default();
        for job in keys_of_both(&old.evaluations, &new.evaluations) {
            let [old, new] = [old, new].map(|rows| rows.evaluations.get(job).unwrap_or(&none));
            for index in old.common_len(new)..old.len().max(new.len()) {
                self.set_row(batch, &format!("evaluations/{job}/{index:010}"), new.get(index).map(|it| (job, it)));
            }
        }
    }

    fn set_row(&self, batch: &mut Batch, name: &str, value: Option<impl Serialize>) {
        let key = raft_meta_key(self.group(), name);
        match value {
            Some(value) => batch.put(Family::RaftMeta, key, encode(&value)),
            None => batch.delete(Family::RaftMeta, key),
        }
    }
}

fn keys_of_both<'a, T>(a: &'a BTreeMap<JobId, T>, b: &'a BTreeMap<JobId, T>) -> impl Iterator<Item = &'a JobId> {
    a.keys().chain(b.keys().filter(|key| !a.contains_key(key)))
}
