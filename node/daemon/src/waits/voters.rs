//! Whether the live voters of each model are a majority, and whether they would stay one after a failure.

use super::DetectedWait;
use starling_api::types::waits::Reason;
use starling_core::NodeCore;
use starling_core::consensus::majority;
use starling_protocol::NodeId;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::words::count;
use std::collections::BTreeSet;

/// The advice to add a witness, if a model has two voters: a majority of two is both.
#[must_use]
pub fn witness_advice(core: &NodeCore) -> Option<String> {
    let is_fragile = |known: &ModelAnnouncement| known.voters.len() == 2 && lost_quorum(core, known).is_none();
    let models = subject(&core.models().list().into_iter().filter(is_fragile).collect::<Vec<_>>())?;
    Some(format!(
        "{models} two voters, so training stops if either of them fails. Add a witness on a third machine: `starling \
         join TICKET --role witness`"
    ))
}

/// Running jobs whose models have lost their quorum, for nodes outside their groups: members know it first-hand.
pub(super) fn quorums(core: &NodeCore) -> Vec<DetectedWait> {
    let mut models = core.models().running();
    models.retain(|known| core.groups().leadership(&known.model).is_none());
    let lost = |known: &ModelAnnouncement| {
        let gone: Vec<String> = lost_quorum(core, known)?.into_iter().map(|voter| label(core, voter)).collect();
        let (model, voters) = (&known.model, count(known.voters.len(), "voter"));
        let message =
            format!("model {model} has {voters}, and cannot elect a leader while these are down: {}", gone.join(", "));
        Some(DetectedWait::new(Reason::NoLeader, model, message))
    };
    models.iter().filter_map(lost).collect()
}

/// The voters of a model that are gone, if the others are no majority. An announcement names the last leader that there
/// was, also when nobody can lead any more.
#[must_use]
pub fn lost_quorum(core: &NodeCore, announced: &ModelAnnouncement) -> Option<Vec<NodeId>> {
    let gone = gone_voters(core, announced);
    (!gone.is_empty() && announced.voters.len() - gone.len() < majority(announced.voters.len())).then_some(gone)
}

/// Names the voters that are down, if a model still has its quorum and would lose it with one more.
#[must_use]
pub fn missing_voters(core: &NodeCore) -> Option<String> {
    let mut models = core.models().list();
    models.retain(|known| is_one_loss_from_stopping(core, known));
    let gone: BTreeSet<String> =
        models.iter().flat_map(|known| gone_voters(core, known)).map(|voter| label(core, voter)).collect();
    let gone = Vec::from_iter(gone).join(", ");
    Some(format!("{} no voter to spare while these are down: {gone}. One more loss stops training", subject(&models)?))
}

pub(crate) fn is_one_loss_from_stopping(core: &NodeCore, known: &ModelAnnouncement) -> bool {
    let (voters, gone) = (known.voters.len(), gone_voters(core, known).len());
    gone > 0 && voters - gone == majority(voters)
}

fn gone_voters(core: &NodeCore, known: &ModelAnnouncement) -> Vec<NodeId> {
    known.voters.iter().copied().filter(|voter| !core.membership().is_live(*voter)).collect()
}

fn label(core: &NodeCore, node: NodeId) -> String {
    let name = core.membership().of_record(node, |record| record.name.clone()).flatten();
    name.map_or_else(|| node.short(), |name| format!("{} ({name})", node.short()))
}

/// The beginning of a sentence that says what `models` have.
fn subject(models: &[ModelAnnouncement]) -> Option<String> {
    let (first, others) = models.split_first()?;
    Some(match others.len() {
        0 => format!("model {} has", first.model),
        n => format!("model {} and {} have", first.model, count(n, "other model")),
    })
}
