//! The voters of each model: whether a majority of them is alive and would survive a failure, and whether other voters
//! have a model of the same name.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::types::waits::Reason;
use starling_daemon::waits::{lost_quorum, missing_voters, witness_advice};
use starling_protocol::NodeId;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::words::count;

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let Some(node) = &target.node else { return vec![Outcome::NotMeasured(super::NO_NODE.into())] };
    let lost = |known: &ModelAnnouncement| Some(Outcome::Fault(fault(known, &lost_quorum(&node.core, known)?)));
    let mut outcomes: Vec<Outcome> = node.core.models().list().iter().filter_map(lost).collect();
    outcomes.extend(missing_voters(&node.core).map(|found| {
        let remedy = Reason::VoterMissing.remedy().unwrap_or_default();
        Outcome::Fault(Finding::new(Fault::VoterMissing, found, "the mesh survives no further failure", remedy))
    }));
    if outcomes.is_empty() {
        outcomes.push(Outcome::Fine("no model has lost its quorum".into()));
    }
    outcomes.extend(node.core.models().conflicts().iter().map(|conflict| {
        let (effect, remedy) = ("nodes mean different models by that name", Reason::NameConflict.remedy());
        Outcome::Fault(Finding::new(Fault::NameConflict, conflict.to_string(), effect, remedy.unwrap_or_default()))
    }));
    outcomes.extend(witness_advice(&node.core).map(Outcome::Advice));
    outcomes
}

fn fault(known: &ModelAnnouncement, gone: &[NodeId]) -> Finding {
    let (model, voters) = (&known.model, count(known.voters.len(), "voter"));
    let gone = gone.iter().map(NodeId::short).collect::<Vec<_>>().join(", ");
    let effect = if known.running_job.is_some() { "training has stopped" } else { "no job can start" };
    let mut remedy = format!(
        "Start the missing voters again. If they are gone for good, `starling group reopen {model}` continues without \
         them."
    );
    if known.voters.len() == 2 {
        remedy += " With a third node that has `--role witness`, training survives the loss of one voter.";
    }
    Finding::new(
        Fault::QuorumLost,
        format!("model {model} has {voters}, and no majority without {gone}"),
        effect,
        remedy,
    )
}
