//! The start of a job: two nodes hold the weights that it names, and then the log makes them the model's.

use crate::leader::Leader;
use crate::leader::errors::TermError;
use crate::leader::placing::{Placement, place_on_second};
use starling_protocol::control::{Applied, ControlEntry, JobState, ModelState};
use starling_protocol::{NodeId, Term};

pub(super) async fn start(leader: &Leader, term: Term, state: &ModelState, job: &JobState) -> Result<(), TermError> {
    let (services, model) = (&leader.context.services, &leader.model);
    let (mut restart, mut optimizer_holders) = (None, Vec::new());
    if let Some(point) = state.start_point(job)? {
        leader.doing(format!("fetching the weights from which job {} starts", job.spec.name));
        // A copy's servers need not have the version of its original yet.
        let origin = job.spec.origin.as_ref().map_or_else(|| model.original(), |origin| origin.model.clone());
        let sources: Vec<NodeId> = [model, &origin].into_iter().flat_map(|it| services.models.sources_of(it)).collect();
        restart = state.restart(&point, term, Vec::new(), (services.clock)());
        if let Some(restart) = &mut restart {
            let manifests: Vec<_> = point.weights.manifests().cloned().collect();
            for manifest in &manifests {
                services.blobs.hold(manifest, &sources).await.map_err(TermError::StartWeights)?;
            }
            let refused = |peer: NodeId, why| {
                leader.doing(format!("{} does not take the job's first weights: {why}", peer.short()))
            };
            let preferred = &services.models.servers_of(model);
            let placement = Placement { manifests, delta: None, preferred, hedge_after: None };
            restart.holders = place_on_second((services, model), placement, || Ok(()), refused).await?;
        }
        if let Some(kept) = &point.optimizer_state {
            match services.blobs.hold(kept, &sources).await {
                Ok(()) => optimizer_holders.push(services.node()),
                Err(error) => tracing::warn!(%model, %error, "the resumed job's optimizer starts without its moments"),
            }
        }
    }
    let entry = ControlEntry::JobStarted { job: job.job, restart: restart.map(Box::new), optimizer_holders };
    match services.groups.propose_as(model, term, entry).await? {
        Applied::Yes | Applied::Already => Ok(()),
        Applied::Refused(why) => Err(TermError::Refused(why)),
    }
}
