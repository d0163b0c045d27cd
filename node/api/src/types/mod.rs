//! The requests and responses of the control routes. Their field names are released: add fields, and rename none.

pub mod agents;
pub mod dashboard;
pub mod doctor;
pub mod episode_export;
pub mod feedback;
pub mod fit;
pub mod jobs;
pub mod machine;
pub mod members;
pub mod models;
pub mod nodes;
pub mod preview;
pub mod rollouts;
pub mod status;
pub mod waits;

use serde::{Deserialize, Serialize};

/// The body of a response that is not a success.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ErrorResponse {
    pub error: ErrorMessage,
}

/// The reason for a failure.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ErrorMessage {
    pub message: String,
}

#[cfg(test)]
mod tests {
    use super::jobs::{Job, JobEntry, JobList};
    use super::models::{ModelDetails, ModelView};
    use crate::examples::job;
    use serde_json::{Value, json};
    use starling_protocol::assignment::EvalPhase;
    use starling_protocol::control::{EvalScore, EvaluationCompleted};
    use starling_protocol::status::{JobStatus, ModelStatus};
    use starling_protocol::{JobId, PolicyVersion};

    /// An evaluation with `pass_at`, whose integer keys serde's buffering readers refuse.
    fn evaluated() -> Job {
        let scores = [("sums".to_owned(), EvalScore { pass_at: [(4, 0.5)].into(), ..EvalScore::default() })].into();
        let evaluation = EvaluationCompleted {
            job: JobId([1; 16]),
            phase: EvalPhase::End,
            version: PolicyVersion(3),
            scores,
            step: 3,
        };
        Job { evaluations: vec![evaluation], ..job(1, "sums") }
    }

    fn read_back<T: serde::Serialize + serde::de::DeserializeOwned>(written: &Value) -> T {
        let read: T = serde_json::from_str(&written.to_string()).unwrap();
        assert_eq!(serde_json::to_value(&read).unwrap(), *written);
        read
    }

    #[test]
    fn a_list_of_jobs_has_known_jobs_and_placeholders() {
        let silent = json!({ "model": "n", "job": null, "version": 7, "member": false, "error": "no leader" });
        let list: JobList = read_back(&json!({ "jobs": [evaluated(), silent] }));
        assert!(matches!(list.jobs[..], [JobEntry::Known(_), JobEntry::Unavailable(_)]), "{list:?}");
        assert_eq!(list.running().len(), 1);
    }

    #[test]
    fn only_a_member_reports_a_replica_and_a_broken_one_is_an_error() {
        let Job { job, name, steps, of, end, evaluations, submitted: at, .. } = evaluated();
        let jobs = vec![JobStatus { job, name, steps, of, end, evaluations, at, ..JobStatus::default() }];
        let written = |member| {
            let local = ModelView::new(
                "m".parse().unwrap(),
                ModelStatus { member, jobs: jobs.clone(), ..ModelStatus::default() },
            );
            json!(ModelDetails { local, at_leader: None, at_leader_error: None, dropped: false })
        };
        assert_eq!(read_back::<ModelDetails>(&written(true)).local.jobs(), jobs);
        assert!(read_back::<ModelDetails>(&written(false)).local.replica.is_none());
        assert!(written(false).get("jobs").is_none());
        let mut broken = written(true);
        broken["consumed"] = "many".into();
        serde_json::from_value::<ModelDetails>(broken).unwrap_err();
    }
}
