//! Admin routes about deployed agents.

use crate::error::AdminError;
use crate::nearest::hint;
use crate::node::Node;
use crate::proposal;
use axum::body::Bytes;
use futures::future::join_all;
use starling_agents::Program;
use starling_agents::archive::{Contents, pack, read_archive};
use starling_api::types::agents::{AgentsChange, AgentsQuery, AgentsReport};
use starling_core::NodeCore;
use starling_core::models::LeaderError;
use starling_core::runtime::blocking;
use starling_protocol::ModelName;
use starling_protocol::control::ControlEntry;
use starling_protocol::deployment::{Bundle, Change, DeploymentsReport, Order, SignedOrder};
use starling_protocol::manifest::Manifest;
use starling_protocol::wire::{Ask, LeaderReply};
use std::path::Path;
use std::time::Duration;

/// Number of requests to a new leader before the node gives up, with pauses in between: 5 s in all.
const LEADER_TRIES: usize = 20;
const LEADER_PAUSE: Duration = Duration::from_millis(250);

/// Most model names that an error lists.
const OFFERED_MAX: usize = 8;

/// `GET /agents`.
pub(crate) async fn list(node: Node, query: AgentsQuery) -> Result<AgentsReport, AdminError> {
    let model = which(&node.core, query.model)?;
    let deployments = report(&node.core, &model).await?;
    Ok(AgentsReport { model, deployments })
}

/// `POST /bundles`: stores an archive on this node, to be named in a [`Change::Deploy`].
pub(crate) async fn store(node: Node, body: Bytes) -> Result<Manifest, AdminError> {
    let of_node = node.secrets.clone();
    let check = move || {
        let Contents { files, secrets, .. } = read_archive(&body, &of_node).map_err(AdminError::bad)?;
        // The command has left out what it can recognize, but only the node knows the secrets of its own options.
        if !secrets.is_empty() {
            let files: Vec<_> = secrets.iter().map(|(path, secret)| format!("{path} ({secret})")).collect();
            return Err(AdminError::bad(format!(
                "every client gets the bundle, so move these out of it: {}",
                files.join(", ")
            )));
        }
        Program::read(&files, Path::new("")).map_err(AdminError::bad)?;
        pack(&files).map_err(AdminError::bad)
    };
    let bytes = blocking(check).await.map_err(AdminError::failed)??;
    node.core.blobs().put(bytes).await.map_err(AdminError::failed)
}

/// `POST /agents`: signs a change as this node and puts it into the model's log.
pub(crate) async fn change(node: Node, request: AgentsChange) -> Result<AgentsReport, AdminError> {
    let core = &node.core;
    let model = which(core, request.model)?;
    if let Change::Deploy { bundle, .. } = &request.change {
        spread(core, &model, bundle).await?;
    }
    let mut tried: Option<(u64, String)> = None;
    loop {
        let now = report(core, &model).await?;
        // Another change at the same time makes this order outdated, so it is made again.
        if let Some((_, why)) = tried.take_if(|(revision, _)| *revision == now.revision) {
            return Err(AdminError::conflict(why));
        }
        // That change may be this order itself, whose response was lost. A new order would go back twice.
        if tried.is_some() && matches!(request.change, Change::Rollback { to: None }) {
            return Err(AdminError::conflict(
                "the deployed agents changed during the rollback, so it may already have taken effect: check `starling \
                 agent list` before you repeat it",
            ));
        }
        let (revision, change) = (now.revision, request.change.clone());
        let order = Order { model: model.clone(), revision, at: (core.clock())(), change };
        let entry = ControlEntry::AgentOrdered(Box::new(SignedOrder::seal(order, &**core.signer())));
        match proposal::commit(core, &model, entry).await {
            Ok(()) => break,
            Err(LeaderError::Refused(why)) => tried = Some((revision, why)),
            Err(e) => return Err(AdminError::failed(e)),
        }
    }
    let deployments = report(core, &model).await?;
    Ok(AgentsReport { model, deployments })
}

fn which(core: &NodeCore, asked: Option<ModelName>) -> Result<ModelName, AdminError> {
    let all = core.models().list();
    let training: Vec<_> = all.iter().filter(|a| a.running_job.is_some()).map(|a| a.model.clone()).collect();
    let known: Vec<_> = all.into_iter().map(|a| a.model).collect();
    match (asked, &known[..], &training[..]) {
        (Some(model), known, _) if known.contains(&model) => Ok(model),
        (Some(model), known, _) => {
            Err(AdminError::missing(format!("model {model} is not known on this mesh{}", hint(&model, known))))
        }
        (None, [one], _) | (None, _, [one]) => Ok(one.clone()),
        (None, [], _) => Err(AdminError::missing("no model is known on this mesh yet: submit a job")),
        (None, all, []) | (None, _, all) => Err(AdminError::bad(which_of(all))),
    }
}

/// An error that lists the models, as the request has to name one of several.
fn which_of(models: &[ModelName]) -> String {
    let options: Vec<_> = models.iter().take(OFFERED_MAX).map(|model| format!("--model {model}")).collect();
    format!("several models are on the mesh: specify {}", options.join(", or "))
}

/// Puts the archive where clients look for it, before the log names it.
async fn spread(core: &NodeCore, model: &ModelName, bundle: &Bundle) -> Result<(), AdminError> {
    // A volunteer's copy does not count, and it may not read the archive before the log names it.
    let mut others = core.models().sources_of(model);
    others.retain(|node| *node != core.node() && core.invited().has_for(model, *node));
    let archive = || vec![bundle.archive.clone()];
    if others.is_empty() {
        // The other servers may only seem to be gone.
        return core.place_on_second(model, bundle.archive.hash, archive()).await.map(drop).map_err(AdminError::failed);
    }
    let placed = join_all(others.iter().copied().map(|peer| core.blobs().place(peer, archive(), None))).await;
    let refused: Vec<String> =
        others.iter().zip(&placed).filter_map(|(n, r)| Some(format!("{}: {}", n.short(), r.as_ref().err()?))).collect();
    if refused.len() == others.len() {
        return Err(AdminError::failed(format!("no server of {model} takes the agent: {}", refused.join("; "))));
    }
    Ok(())
}

/// The model's deployments, as its leader reports them.
async fn report(core: &NodeCore, model: &ModelName) -> Result<DeploymentsReport, AdminError> {
    let mut message = String::new();
    for _ in 0..LEADER_TRIES {
        match core.ask_leader(model, Ask::Status).await {
            Ok(LeaderReply::Status(status)) if status.is_leader => return Ok(status.agents),
            Ok(LeaderReply::Status(_)) => "the node that was asked is no longer the leader".clone_into(&mut message),
            Ok(other) => message = format!("unexpected response {other:?}"),
            Err(e) => message = e.to_string(),
        }
        tokio::time::sleep(LEADER_PAUSE).await;
    }
    Err(AdminError::failed(format!("the leader of {model} does not report what is deployed: {message}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_to_choose_a_model_is_told_what_to_type() {
        let models: Vec<_> = (0..20).map(|i| ModelName::new(format!("model-{i}")).unwrap()).collect();
        let message = "several models are on the mesh: specify --model model-0, or --model model-1";
        assert_eq!(which_of(&models[..2]), message);
        assert_eq!(which_of(&models).matches("--model").count(), OFFERED_MAX);
    }
}
