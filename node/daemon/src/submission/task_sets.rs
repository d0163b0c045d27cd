//! The task sets of a submission: their chunks, their check, and their indexes.

use crate::error::AdminError;
use crate::node::Node;
use axum::body::Bytes;
use starling_api::types::jobs::StoredChunk;
use starling_core::NodeCore;
use starling_core::blobs::BlobError;
use starling_core::runtime::blocking;
use starling_core::task_sets::{TaskReadError, TaskReader};
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::{CHUNK_LEN_BYTES, Manifest};
use starling_protocol::task::TaskIndex;
use starling_protocol::{Hash, ModelName};
use starling_storage::blobs::put_blob;
use starling_storage::{Batch, Durability};
use std::collections::BTreeMap;

/// The indexes of sets that a submission has read already, by the sets' hashes.
pub(crate) type Indexes = BTreeMap<Hash, TaskIndex>;

/// `POST /tasks/chunks`. The collector deletes a chunk that no job comes to name.
pub(crate) async fn store_chunk(node: Node, chunk: Bytes) -> Result<StoredChunk, AdminError> {
    if !(1..=CHUNK_LEN_BYTES).contains(&chunk.len()) {
        return Err(AdminError::bad(format!("expected a chunk of 1 to {CHUNK_LEN_BYTES} bytes, got {}", chunk.len())));
    }
    let store = node.core.store().clone();
    let stored = blocking(move || put_blob(&*store, &chunk, Durability::Buffered)).await.map_err(AdminError::failed)?;
    Ok(StoredChunk { hash: stored.map_err(AdminError::failed)? })
}

/// Reads the `uploaded` indexes of those `sets` that have one, and checks that these sets are here.
pub(super) async fn uploaded_indexes(
    core: &NodeCore,
    sets: &[Manifest],
    uploaded: &BTreeMap<Hash, Manifest>,
) -> Result<Indexes, AdminError> {
    let (reader, mut indexes) = (TaskReader::new(core.blobs().clone()), Indexes::new());
    for (set, index) in sets.iter().filter_map(|set| Some((set, uploaded.get(&set.hash)?))) {
        let read = async {
            core.blobs().hold(set, &[]).await?;
            reader.index(set, Some(index), &[]).await
        };
        let wrong = |error| {
            let upload = format!("the task set with hash {} or its index", set.hash);
            AdminError::bad(format!("field `indexes`: cannot read {upload} ({error}); submit the job again"))
        };
        indexes.insert(set.hash, read.await.map_err(wrong)?);
    }
    Ok(indexes)
}

/// Checks that every set of `spec` is here and is a task set, and adds the indexes that large sets need.
/// Returns the manifests of all these, whose chunks are durable.
pub(crate) async fn take(core: &NodeCore, spec: &mut JobSpec, read: &mut Indexes) -> Result<Vec<Manifest>, AdminError> {
    let mut checked: Vec<(Manifest, Option<Manifest>)> = Vec::new();
    for (i, set) in spec.tasks.iter_mut().enumerate() {
        let files = [
            ("train", Some(&set.train), &mut set.train_index),
            ("heldout", set.heldout.as_ref(), &mut set.heldout_index),
        ];
        for (field, file, index) in files {
            *index = None;
            let Some(file) = file else { continue };
            *index = match checked.iter().find(|(known, _)| known == file) {
                Some((_, index)) => index.clone(),
                None => {
                    let index = match read.remove(&file.hash) {
                        Some(index) => index,
                        None => check(core, file, &format!("tasks[{i}].{field}")).await?,
                    };
                    store_if_needed(core, file, index).await?
                }
            };
            checked.push((file.clone(), index.clone()));
        }
    }
    // Uploaded chunks were not synced one by one.
    let store = core.store().clone();
    let synced = blocking(move || store.write(Batch::new(), Durability::Synced)).await.map_err(AdminError::failed)?;
    synced.map_err(AdminError::failed)?;
    let all = spec.tasks.iter().flat_map(|set| set.manifests()).map(|file| (file.hash, file.clone()));
    Ok(all.collect::<BTreeMap<_, _>>().into_values().collect())
}

/// Has this node hold the sets that `spec` inherits from a job of `model`.
pub(super) async fn fetch(core: &NodeCore, model: &ModelName, spec: &JobSpec) -> Result<(), AdminError> {
    let sources = core.models().sources_of(model);
    for set in &spec.tasks {
        for file in std::iter::once(&set.train).chain(&set.heldout) {
            core.blobs().hold(file, &sources).await.map_err(|error| {
                AdminError::missing(format!(
                    "tasks: the set {:?} is no longer stored, so name it again ({error})",
                    set.name
                ))
            })?;
        }
    }
    Ok(())
}

/// Reads all of `file`.
async fn check(core: &NodeCore, file: &Manifest, field: &str) -> Result<TaskIndex, AdminError> {
    TaskReader::new(core.blobs().clone()).index(file, None, &[]).await.map_err(|error| match error {
        TaskReadError::Blob(BlobError::Unavailable { .. }) => AdminError::bad(format!(
            "field `files`: the file with hash {} is not among them, and the node lacks some of its chunks",
            file.hash
        )),
        TaskReadError::Blob(BlobError::Manifest(_)) | TaskReadError::Set(_) | TaskReadError::OtherBytes => {
            AdminError::bad(format!("field `{field}`: {error}"))
        }
        TaskReadError::Blob(_) | TaskReadError::Stopped(_) => AdminError::failed(error),
    })
}

async fn store_if_needed(core: &NodeCore, file: &Manifest, index: TaskIndex) -> Result<Option<Manifest>, AdminError> {
    if !index.is_needed_for(file) {
        return Ok(None);
    }
    let bytes = blocking(move || index.to_bytes()).await.map_err(AdminError::failed)?;
    core.blobs().put(bytes).await.map(Some).map_err(AdminError::failed)
}
