//! The upload of task sets to the node, a chunk at a time while they are read.

use anyhow::Context;
use starling_api::BadInput;
use starling_api::client::AdminClient;
use starling_api::progress::Progress;
use starling_api::routes;
use starling_api::units::show_bytes;
use starling_job::job_file::ReadJob;
use starling_job::task_file::Sink;
use tokio::sync::mpsc;

/// Chunks that wait for their upload, so that reading goes on while the node stores one.
const CHUNKS_AHEAD: usize = 8;

/// Runs `read` with a sink that uploads chunks. Standard error shows the progress.
///
/// # Errors
/// [`BadInput`] for the error of `read`, or the node's refusal of a chunk.
pub(super) async fn uploading(
    client: &AdminClient,
    read: impl AsyncFnOnce(&mut Sink<'_>) -> anyhow::Result<ReadJob>,
) -> anyhow::Result<ReadJob> {
    let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
    let uploads = tokio::spawn(upload_all(client.clone(), chunks));
    let mut send = move |chunk: &[u8]| Ok(tokio::task::block_in_place(|| sender.blocking_send(chunk.to_vec()))?);
    let job = Box::pin(read(&mut send)).await;
    drop(send);
    // The file that was being read is not at fault for a failed upload.
    uploads.await?.context("uploading the tasks")?;
    job.map_err(BadInput::wrap)
}

async fn upload_all(client: AdminClient, mut chunks: mpsc::Receiver<Vec<u8>>) -> anyhow::Result<()> {
    let (mut progress, mut sent_bytes) = (Progress::default(), 0);
    while let Some(chunk) = chunks.recv().await {
        sent_bytes += chunk.len() as u64;
        client.call(routes::STORE_TASK_CHUNK, &chunk.into()).await?;
        progress.say(&format!("uploading the tasks: {} so far", show_bytes(sent_bytes)));
    }
    Ok(())
}
