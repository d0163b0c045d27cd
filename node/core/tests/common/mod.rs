//! Helpers of several test files.

pub(crate) use starling_fixtures::{TestKey, record};

use starling_core::authorization::Invitation;
use starling_fixtures::{OWNER, invited, job, task_set};
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::Manifest;
use starling_protocol::{ModelName, NodeId};

/// What each node of a test brings.
pub(crate) fn invitation(node: NodeId) -> Invitation {
    Invitation { trusted: Some([OWNER.0].into()), credential: Some(invited(node)), ..Invitation::default() }
}

pub(crate) fn id(n: u8) -> NodeId {
    NodeId([n; 32])
}

pub(crate) fn model() -> ModelName {
    ModelName::new("tiny").unwrap()
}

/// A thousand steps of one group of two.
pub(crate) fn job_spec(train: Manifest) -> JobSpec {
    JobSpec { tasks: vec![task_set("sums", train)], ..job(model()) }
}
