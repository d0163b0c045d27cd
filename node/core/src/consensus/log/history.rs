//! A replica's rows of jobs, of their evaluations and of their results, one for each. The applied state is written with
//! every entry, so it is stored without them. A state of release 0.6.0 has them itself, until it is next written.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_protocol::JobId;
use starling_protocol::codec::stored::encode;
use starling_protocol::control::{JobState, ModelState};
use starling_protocol::evaluations::Evaluations;
use starling_protocol::jobs::Jobs;
use starling_protocol::run::RunResults;
use starling_storage::schema::{raft_meta_key, successor};
use starling_storage::{Batch, Family};

use super::disk::{Disk, failed, read};

/// Rows read in one go.
const PAGE: usize = 256;

/// The parts of a model's state that grow with its history.
#[derive(Clone, Debug, Default)]
pub(crate) struct HistoryRows {
    jobs: Jobs,
    /// The evaluations of the jobs of carried runs, which themselves stay in the state.
    carried: BTreeMap<JobId, Evaluations>,
    results: Arc<BTreeMap<JobId, RunResults>>,
}

fn carried_jobs(state: &mut ModelState) -> impl Iterator<Item = &mut JobState> {
    state.carried.iter_mut().flat_map(|run| &mut run.jobs)
}

impl HistoryRows {
    /// Moves them out of `state`.
    pub(super) fn take_from(state: &mut ModelState) -> Self {
        let carried = carried_jobs(state).map(|job| (job.job, std::mem::take(&mut job.evaluations))).collect();
        Self { jobs: std::mem::take(&mut state.jobs), carried, results: std::mem::take(&mut state.results) }
    }

    pub(super) fn put_into(self, state: &mut ModelState) {
        self.jobs.iter().for_each(|job| state.jobs.push(job.clone()));
        Arc::make_mut(&mut state.results).extend(Arc::unwrap_or_clone(self.results));
        for job in carried_jobs(state) {
            job.evaluations = self.carried.get(&job.job).cloned().unwrap_or_default();
        }
    }

    /// The evaluations of the carried jobs, and of the other jobs at `indexes`.
    fn evaluations(&self, indexes: &[usize]) -> BTreeMap<JobId, Evaluations> {
        let jobs = indexes.iter().filter_map(|index| self.jobs.get(*index));
        self.carried.clone().into_iter().chain(jobs.map(|job| (job.job, job.evaluations.clone()))).collect()
    }

    /// The row of the job at `index`.
    fn job(&self, index: usize) -> Option<JobState> {
        Some(JobState { evaluations: Evaluations::default(), ..self.jobs.get(index)?.clone() })
    }
}

impl Disk {
    pub(super) fn history_rows(&self) -> io::Result<HistoryRows> {
        let mut evaluations = BTreeMap::<JobId, Evaluations>::new();
        for (job, evaluation) in self.rows("evaluations")? {
            evaluations.entry(job).or_default().to_mut().push(evaluation);
        }
        let evaluated =
            |job: JobState| JobState { evaluations: evaluations.remove(&job.job).unwrap_or_default(), ..job };
        let jobs = self.rows("jobs")?.into_iter().map(evaluated).collect();
        Ok(HistoryRows { jobs, carried: evaluations, results: Arc::new(self.rows("results")?.into_iter().collect()) })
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
        let changed: Vec<_> = old.jobs.unshared_with(&new.jobs).collect();
        for (index, job) in changed.iter().map(|index| (*index, new.job(*index))) {
            if old.job(index) != job {
                self.set_row(batch, &format!("jobs/{index:010}"), job);
            }
        }
        if !Arc::ptr_eq(&old.results, &new.results) {
            for run in keys_of_both(&old.results, &new.results) {
                if old.results.get(run) != new.results.get(run) {
                    self.set_row(batch, &format!("results/{run}"), new.results.get_key_value(run));
                }
            }
        }
        let (none, old, new) = (Evaluations::default(), old.evaluations(&changed), new.evaluations(&changed));
        for job in keys_of_both(&old, &new) {
            let [old, new] = [&old, &new].map(|of_jobs| of_jobs.get(job).unwrap_or(&none));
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
