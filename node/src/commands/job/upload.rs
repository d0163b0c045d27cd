//! The upload of task sets to the node, a chunk at a time while they are read.

use starling_api::BadInput;
use starling_api::client::AdminClient;
use starling_api::progress::Progress;
use starling_api::routes;
use starling_api::units::show_bytes;
use starling_job::job_file::ReadJob;
use starling_job::task_file::Sink;
use tokio::runtime::Handle;

/// Runs `read` with a sink that uploads chunks. Standard error shows the progress.
///
/// # Errors
/// [`BadInput`] for the error of `read`, or the node's refusal of a chunk.
pub(super) async fn uploading(
    client: &AdminClient,
    read: impl AsyncFnOnce(&mut Sink<'_>) -> anyhow::Result<ReadJob>,
) -> anyhow::Result<ReadJob> {
    let (mut progress, mut sent_bytes, mut failure) = (Progress::default(), 0, None);
    let mut upload = |chunk: &[u8]| {
        let body = chunk.to_vec().into();
        let sent = client.call(routes::STORE_TASK_CHUNK, &body);
        if let Err(error) = tokio::task::block_in_place(|| Handle::current().block_on(sent)) {
            failure = Some(error);
            anyhow::bail!("the upload failed");
        }
        sent_bytes += chunk.len() as u64;
        progress.say(&format!("uploading the tasks: {} so far", show_bytes(sent_bytes)));
        Ok(())
    };
    let job = read(&mut upload).await;
    // The file that was being read is not at fault for a failed upload.
    job.map_err(|error| failure.map_or_else(|| BadInput::wrap(error), |failure| failure.context("uploading the tasks")))
}
