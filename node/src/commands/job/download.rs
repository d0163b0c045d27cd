//! The download of a job's models from the Hugging Face Hub.

use starling_api::client::AdminClient;
use starling_api::terminal::plain;
use starling_api::types::fit::Fit;
use starling_api::types::models::ModelQuery;
use starling_api::{BadInput, routes};
use starling_job::job_file::ReadJob;
use starling_job::model_source::PendingWeights;

/// Downloads the models that the mesh lacks, and has the submission name their directories. The node checks the job
/// by their small files first, so that a refusal comes before the weights.
///
/// # Errors
/// [`BadInput`] for a name that the Hub does not give out, or the node's refusal.
pub(super) async fn download_models(client: &AdminClient, job: &mut ReadJob, show_check: bool) -> anyhow::Result<()> {
    let mut pending = download_small_files(client, job, false).await?;
    if pending.is_none() && !show_check && job.model_on_hub.is_empty() && job.teacher_on_hub.is_empty() {
        return Ok(());
    }
    let checked = client.call_long(routes::CHECK_JOB, &job.submission, || "it checks the job's models".into()).await?;
    if show_check {
        eprintln!("{}", serde_json::json!({ "checked": checked }));
    } else if let Fit::TooLarge { shortage, .. } = &checked.fit {
        eprintln!("warning: this server cannot train the job: {}", plain(&shortage.text));
    }
    if checked.imports_again {
        pending.take().unwrap_or_default().download().await?;
        pending = download_small_files(client, job, true).await?;
    }
    pending.unwrap_or_default().download().await
}

/// Downloads all but the models' weights. `None` if nothing is needed of the Hub, as for a model that the mesh has,
/// unless it is imported `again`.
pub(super) async fn download_small_files(
    client: &AdminClient,
    job: &mut ReadJob,
    again: bool,
) -> anyhow::Result<Option<PendingWeights>> {
    let (mut pending, mut is_needed) = (PendingWeights::default(), false);
    let model = ("model", &mut job.model_on_hub, Some(&mut job.submission.model));
    for (field, parts, source) in [model, ("teacher.model", &mut job.teacher_on_hub, job.submission.teacher.as_mut())] {
        let Some(source) = source.filter(|_| !parts.is_empty()) else { continue };
        let known = client.call(routes::MODEL.at(&source.name), &ModelQuery { at_leader: false }).await?;
        if again || known.dropped || known.local.version.is_none() {
            let described = std::mem::take(parts).describe(source, &mut pending).await;
            described.map_err(|error| BadInput::wrap(error.context(field)))?;
            is_needed = true;
        }
    }
    Ok(is_needed.then_some(pending))
}
