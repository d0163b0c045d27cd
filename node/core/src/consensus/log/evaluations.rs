//! A replica's rows of evaluations, one for each. The applied state is written with every entry, so it is stored without
//! them. A state of release 0.6.0 has them itself, until it is next written.

use std::collections::BTreeMap;
use std::io;

use starling_protocol::JobId;
use starling_protocol::codec::stored::encode;
use starling_protocol::control::{JobState, ModelState};
use starling_protocol::evaluations::Evaluations;
use starling_storage::schema::{raft_meta_key, successor};
use starling_storage::{Batch, Family};

use super::disk::{Disk, failed, read};

/// Rows read in one go.
const PAGE: usize = 256;

/// The evaluations of each job that has any.
#[derive(Clone, Debug, Default)]
pub(crate) struct EvaluationRows(BTreeMap<JobId, Evaluations>);

fn jobs_of(state: &mut ModelState) -> impl Iterator<Item = &mut JobState> {
    state.jobs.iter_mut().chain(state.carried.iter_mut().flat_map(|run| &mut run.jobs))
}

impl EvaluationRows {
    /// Moves the evaluations out of `state`.
    pub(super) fn take_from(state: &mut ModelState) -> Self {
        let evaluated = jobs_of(state).filter(|job| !job.evaluations.is_empty());
        Self(evaluated.map(|job| (job.job, std::mem::take(&mut job.evaluations))).collect())
    }

    pub(super) fn put_into(&self, state: &mut ModelState) {
        for job in jobs_of(state) {
            if let Some(evaluations) = self.0.get(&job.job) {
                job.evaluations = evaluations.clone();
            }
        }
    }
}

impl Disk {
    pub(super) fn evaluation_rows(&self) -> io::Result<EvaluationRows> {
        // `0` is the character after the slash.
        let [mut from, to] = ["evaluations/", "evaluations0"].map(|name| raft_meta_key(self.group(), name));
        let mut found = EvaluationRows::default();
        loop {
            let rows = self.log.store().scan(Family::RaftMeta, &from, Some(&to), PAGE).map_err(failed)?;
            let Some((last, _)) = rows.last() else { return Ok(found) };
            from = successor(last);
            for (_, row) in rows {
                let (job, evaluation) = read("evaluation", &row)?;
                found.0.entry(job).or_default().to_mut().push(evaluation);
            }
        }
    }

    /// Adds to `batch` what changes the rows from `old` to `new`.
    pub(super) fn change_evaluation_rows(&self, batch: &mut Batch, old: &EvaluationRows, new: &EvaluationRows) {
        let key = |job: &JobId, index: usize| raft_meta_key(self.group(), &format!("evaluations/{job}/{index:010}"));
        for (job, evaluations) in &old.0 {
            let kept = new.0.get(job).map_or(0, |it| it.len());
            (kept..evaluations.len()).for_each(|index| {
                batch.delete(Family::RaftMeta, key(job, index));
            });
        }
        for (job, evaluations) in &new.0 {
            let unchanged = old.0.get(job).map_or(0, |it| it.common_len(evaluations));
            for (index, evaluation) in evaluations.iter().enumerate().skip(unchanged) {
                batch.put(Family::RaftMeta, key(job, index), encode(&(job, evaluation)));
            }
        }
    }
}
