//! Helpers of several test files.

pub(crate) use starling_fixtures::{TestKey, record};

use starling_core::access::authorization::Invitation;
use starling_core::node::{CreateModelError, NodeCore};
use starling_fixtures::{OWNER, invited, job, task_set};
use starling_protocol::ModelName;
use starling_protocol::NodeId;
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::Layout;
use starling_protocol::manifest::Manifest;
use std::collections::BTreeMap;
use std::sync::Arc;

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

/// Stores `bytes` at `core` as the one file of a model's weights.
pub(crate) async fn put_weights(core: &NodeCore, bytes: &[u8], layout: Layout) -> Manifest {
    let mut writer = core.blobs().writer();
    writer.begin("model.safetensors", bytes.len() as u64).unwrap();
    writer.append(bytes).unwrap();
    match layout {
        Layout::Files => core.blobs().finish(writer).await.unwrap(),
        Layout::SingleFile => writer.finish_unlisted().unwrap().files.pop_first().unwrap().1,
    }
}

/// Creates a model whose weights are `bytes`.
pub(crate) async fn create_model(
    core: &Arc<NodeCore>,
    model: &ModelName,
    bytes: Vec<u8>,
    files: BTreeMap<String, Vec<u8>>,
) -> Result<(), CreateModelError> {
    core.create_model(model, put_weights(core, &bytes, Layout::Files).await, files).await
}
