//! Ends a job that no server could train, so that nobody waits for it.

use crate::leader::Leader;
use crate::leader::errors::TermError;
use starling_protocol::control::{Applied, ControlEntry};
use starling_protocol::{JobId, Term};

/// The cause may quote names from the model's files, and stays in every replica's state.
const CAUSE_CHARS_MAX: usize = 500;

/// Stops `job` if `error` would recur on every server, and otherwise returns `error`.
pub(super) async fn end_if_hopeless(
    leader: &Leader,
    term: Term,
    job: JobId,
    error: TermError,
) -> Result<(), TermError> {
    let cause = match &error {
        TermError::TrainerStart(cause) | TermError::TrainerFails(cause) if cause.is_defect_of_model() => {
            format!("the model's files cannot be used: {cause}")
        }
        TermError::FullTrainingOfInt4 | TermError::Formula(_) | TermError::Start(_) => error.to_string(),
        _ => return Err(error),
    };
    let cause: String = cause.chars().take(CAUSE_CHARS_MAX).collect();
    tracing::error!(model = %leader.model, job = %job.short(), "the job is stopped, because {cause}");
    *leader.open.lock() = None;
    let groups = &leader.context.services.groups;
    let proposed = groups.propose_as(&leader.model, term, ControlEntry::JobFailed { job, cause }).await;
    match proposed? {
        Applied::Yes | Applied::Already => Ok(()),
        Applied::Refused(why) => Err(TermError::Refused(why)),
    }
}
