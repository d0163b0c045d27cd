//! Services outside the mesh, which this node must reach, and judges for which a job waits.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::types::waits::Reason;
use starling_daemon::waits;
use starling_protocol::words::Quotes;
use std::time::Duration;

/// Shorter than a check's limit, so that a silent service is a fault and not a check without a result.
const PROBE_LIMIT: Duration = Duration::from_secs(3);

pub(super) async fn look(target: &Target) -> Vec<Outcome> {
    // Names and URLs are the user's, so they are quotes, which bug reports leave out.
    let outcome = |probed: Result<(), String>| match probed {
        Ok(()) => Outcome::Fine("a service of --service responds".into()),
        Err(why) => {
            let (what, effect) = ("a service cannot be used", "judges and roles that need it fail on this node");
            let remedy = "Correct its --service option, or start the service.";
            Outcome::Fault(Finding::new(Fault::Service, what, effect, remedy).saying(why))
        }
    };
    let mut outcomes: Vec<Outcome> =
        target.settings.services.probe(PROBE_LIMIT).await.into_iter().map(outcome).collect();
    let waits = target.node.iter().flat_map(waits::current).filter(|wait| wait.reason == Reason::JudgeFails);
    outcomes.extend(waits.map(|wait| {
        let (what, effect) = ("a judge of the running job gives no scores", "the job waits for it");
        let finding = Finding::new(Fault::JobJudge, what, effect, wait.reason.remedy().unwrap_or_default());
        Outcome::Fault(finding.saying(wait.text(Quotes::Shown)))
    }));
    outcomes
}
