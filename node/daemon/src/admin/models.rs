//! The control routes about models.

use super::versions::Version;
use super::{export, promotion};
use crate::error::AdminError;
use crate::node::Node;
use crate::proposal;
use crate::waits;
use futures::TryFutureExt;
use starling_api::adapter_base;
use starling_api::checkpoint::check_empty;
use starling_api::types::models::{
    ExportRequest, Exported, LeaderReport, ModelChange, ModelChanged, ModelDetails, ModelEntry, ModelList, ModelQuery,
    ModelView, Reopened, SetAsideVersion,
};
use starling_core::NodeCore;
use starling_core::consensus::ReopenError;
use starling_core::maintenance::SPACE_FREED_WITHIN;
use starling_core::models::LeaderError;
use starling_core::runtime::blocking;
use starling_protocol::control::ControlEntry;
use starling_protocol::status::ModelStatus;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::words::Quotes;
use starling_protocol::{ModelName, NodeId};
use std::path::PathBuf;

pub(super) fn list(node: &Node) -> ModelList {
    let core = &node.core;
    let entry = |a: &ModelAnnouncement| {
        let lost_quorum = waits::lost_quorum(core, a).is_some();
        let leads = |node: &NodeId| core.membership().is_live(*node) && !lost_quorum;
        ModelEntry {
            model: a.model.clone(),
            version: a.version,
            leader: a.leader.map(|(node, _)| node).filter(leads),
            lost_quorum,
            job: a.running_run,
            served_by: core.models().servers_of(&a.model),
            moved_to: core.groups().state(&a.model).map(|state| state.borrow().servers.iter().copied().collect()),
        }
    };
    ModelList { models: core.models().list().iter().map(entry).collect() }
}

/// A model's status, with or without the text of agents and judges in its sentences.
pub(crate) fn view(model: ModelName, mut status: ModelStatus, quotes: Quotes) -> ModelView {
    if quotes == Quotes::Hidden {
        status.activity.doing.clone_from(&status.activity.redacted);
        status.agents.redact();
    }
    ModelView::new(model, status)
}

/// This node's status of a model, and its leader's.
pub(super) async fn details(node: &Node, model: ModelName, query: &ModelQuery) -> ModelDetails {
    let local = ModelView::new(model.clone(), node.core.model_status_with_evaluations(&model));
    let dropped = node.core.models().is_dropped(&model);
    let mut details = ModelDetails { local, at_leader: None, at_leader_error: None, dropped };
    if query.at_leader {
        match node.core.status_at_leader(&model).await {
            Ok(ModelStatus { activity, ledger, volunteers, set_aside, .. }) => {
                let set_aside = SetAsideVersion::list(&set_aside);
                details.at_leader = Some(LeaderReport { activity, ledger, volunteers, set_aside });
            }
            Err(error) => details.at_leader_error = Some(error.to_string()),
        }
    }
    details
}

pub(super) async fn change(node: Node, model: ModelName, change: ModelChange) -> Result<ModelChanged, AdminError> {
    let core = &node.core;
    let changed = |it: &Version| ModelChanged {
        model: it.model.clone(),
        version: Some(it.version()),
        step: it.found.named.step.clone(),
        space_freed_within_s: None,
    };
    let space_freed_within_s = matches!(change, ModelChange::Drop).then_some(SPACE_FREED_WITHIN.as_secs());
    let mut reply = ModelChanged { model: model.clone(), version: None, step: None, space_freed_within_s };
    let entry = match change {
        ModelChange::Copy { version, name } => {
            let source = Version::named(core, &model, version.as_deref(), true).await?;
            source.copy(&name).await?;
            return Ok(changed(&source));
        }
        ModelChange::Use { version } => {
            let version = Version::named(core, &model, version.as_deref(), false).await?;
            crate::submission::serve(&version.model, &version).await?;
            return Ok(changed(&version));
        }
        ModelChange::Promote { version, to } => {
            return promotion::promote(&Version::named(core, &model, version.as_deref(), false).await?, to).await;
        }
        ModelChange::Rollback => return promotion::roll_back(core, &model).await,
        ModelChange::Pin { version, name } => {
            let pinned = Version::named(core, &model, version.as_deref(), false).await?;
            reply = changed(&pinned);
            pinned.pin(name).await?
        }
        ModelChange::Unpin(name) => {
            let pinned = Version::named(core, &model, Some(&name), false).await?;
            reply = changed(&pinned);
            pinned.unpin(name)?
        }
        ModelChange::Drop => ControlEntry::ModelDropped,
        ModelChange::Move(to) => {
            let servers = core.membership().live_servers();
            let found = to.iter().map(|id| server(&servers, id));
            ControlEntry::ModelMoved { servers: found.collect::<Result<_, _>>()? }
        }
    };
    let is_dropped = entry == ControlEntry::ModelDropped;
    commit(core, &reply.model, entry).await?;
    // Its evaluations keep nothing that is of use without the model.
    let is_its_copy = |other: &ModelName| is_dropped && other.is_evaluation_copy() && other.original() == model;
    for copy in super::jobs::family(core, &model).into_iter().filter(is_its_copy) {
        if let Err(error) = proposal::commit(core, &copy, ControlEntry::ModelDropped).await {
            tracing::warn!(%copy, %error, "the copy for evaluations is not dropped with its model");
        }
    }
    Ok(reply)
}

pub(super) async fn commit(core: &NodeCore, model: &ModelName, entry: ControlEntry) -> Result<(), AdminError> {
    proposal::commit(core, model, entry).await.map_err(|e| match e {
        LeaderError::UnknownModel(_) => AdminError::missing(e),
        LeaderError::Refused(_) => AdminError::conflict(e),
        LeaderError::NoLeader { .. } => AdminError::failed(e),
    })
}

/// The server whose id begins with `id`.
fn server(servers: &[NodeId], id: &str) -> Result<NodeId, AdminError> {
    let mut fitting = servers.iter().filter(|node| !id.is_empty() && node.to_string().starts_with(id));
    match (fitting.next(), fitting.next()) {
        (Some(node), None) => Ok(*node),
        (None, _) => Err(AdminError::bad(format!("servers: expected the id of a live server, got {id:?}"))),
        (Some(_), Some(_)) => Err(AdminError::bad(format!("servers: expected more of the id, {id:?} fits several"))),
    }
}

/// Opens a new generation of a model whose group has lost its quorum for good.
pub(super) async fn reopen(node: Node, model: ModelName) -> Result<Reopened, AdminError> {
    let line = node.core.groups().reopen_branch(&model).await.map_err(|e| match e {
        ReopenError::NoGroup(_) => AdminError::missing(e),
        ReopenError::Refused { .. } => AdminError::conflict(e),
        ReopenError::Group(_) => AdminError::failed(e),
    })?;
    Ok(Reopened { model, line })
}

pub(super) async fn export(node: Node, model: ModelName, request: ExportRequest) -> Result<Exported, AdminError> {
    let ExportRequest { out, checkpoint } = request;
    check_empty(&out).map_err(AdminError::failed)?;
    let save = async |query, out: PathBuf| {
        let files = Box::pin(export::files(&node.core, &model, query)).await?;
        let version = files.version;
        let saved = blocking(move || files.save(&out)).await.map_err(AdminError::failed)?;
        saved.map(|()| version).map_err(|e| AdminError::failed(format!("{e:#}")))
    };
    let version = save(checkpoint.clone(), out.clone()).await?;
    let base = adapter_base::add(&out, &checkpoint, version, |query, out| save(query, out).map_err(anyhow::Error::msg));
    let base = base.await.map_err(|e| AdminError::failed(format!("{e:#}")))?;
    Ok(Exported { model, version: version.version, step: version.step, out, base })
}
