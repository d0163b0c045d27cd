//! Responses for the tests of this crate and of the crates that read them.

use crate::types::jobs::Job;
use starling_protocol::step::{StepMetrics, StepSummary};
use starling_protocol::{Hash, JobId, ModelName, PolicyVersion, Term, Timestamp};

/// A running job of the model `m`, at step 3 of 9, whose id repeats the byte `id`.
#[must_use]
pub fn job(id: u8, name: &str) -> Job {
    Job {
        best: None,
        warm_start: None,
        straggler_timeout_s: None,
        groups_per_step: None,
        has_kl_penalty: false,
        script: None,
        shortage: None,
        resumes: None,
        submitted_by: None,
        stopped_by: None,
        dropped: false,
        formulas: Vec::new(),
        submissions: vec![JobId([id; 16])],
        resumed: Timestamp(0),
        first_step: 0,
        version: None,
        best_step: None,
        comparable_evaluations: 0,
        origin: None,
        kept: Vec::new(),
        size_bytes: 0,
        job: JobId([id; 16]),
        name: name.into(),
        model: ModelName::new("m").expect("a letter is a name"),
        steps: 3,
        of: 9,
        end: None,
        failure: None,
        evaluation_metrics: Vec::new(),
        awaits_evaluation: false,
        evaluations: Vec::new(),
        submitted: Timestamp(0),
        group_size: None,
    }
}

/// A step of that job in term 1, without metrics.
#[must_use]
pub fn step(job: u8, version: u64) -> StepSummary {
    StepSummary {
        step: version,
        job: JobId([job; 16]),
        parent: PolicyVersion(version.saturating_sub(1)),
        version: PolicyVersion(version),
        term: Term(1),
        at: Timestamp(0),
        consumed: 0,
        holders: Vec::new(),
        weights: Hash::default(),
        metrics: StepMetrics::default(),
    }
}
