//! Whether the running jobs commit steps, and whether notifications arrive.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::types::status::JobProgress;

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let Some(node) = &target.node else { return vec![Outcome::NotMeasured(super::NO_NODE.into())] };
    let mut outcomes: Vec<Outcome> = node.progress.lock().iter().map(judge).collect();
    if outcomes.is_empty() {
        outcomes.push(Outcome::Fine("no job is training".into()));
    }
    outcomes.extend(node.notifier.failures().into_iter().map(|failure| {
        let remedy = "Try the URL or the command by hand, and restart the node if the option must change.";
        Outcome::Fault(Finding::new(Fault::NotifyFails, failure, "its notifications do not arrive", remedy))
    }));
    outcomes
}

fn judge(job: &JobProgress) -> Outcome {
    let what = format!("model {}: {}", job.model, job.text);
    if !job.stalled {
        return Outcome::Fine(what);
    }
    let remedy = "Run `starling status` here and on the model's leader to see what they wait for.";
    Outcome::Fault(Finding::new(Fault::Stalled, what, "the model learns nothing", remedy))
}
