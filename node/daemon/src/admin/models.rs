//! The control routes about models.

use super::export;
use super::versions::Version;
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
use starling_core::consensus::ReopenError;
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
        let leads = |node: &NodeId| core.membership().is_live(*node) && waits::lost_quorum(core, a).is_none();
        ModelEntry {
            model: a.model.clone(),
            version: a.version,
            leader: a.leader.map(|(node, _)| node).filter(leads),
            job: a.running_job,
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
    let local = ModelView::new(model.clone(), node.core.model_status(&model));
    let mut details = ModelDetails { local, at_leader: None, at_leader_error: None };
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
    let mut version = None;
    let entry = match change {
        ModelChange::Copy { version: named, name } => {
            let source = Version::named(core, &model, named.as_deref()).await?;
            source.copy(core, &name).await?;
            return Ok(ModelChanged { version: Some(source.version), model });
        }
        ModelChange::Pin { version: named, name } => {
            let pinned = Version::named(core, &model, named.as_deref()).await?;
            version = Some(pinned.version);
            pinned.pin(name).await?
        }
        ModelChange::Unpin(name) => {
            let (entry, unpinned) = Version::named(core, &model, None).await?.unpin(&name)?;
            version = Some(unpinned);
            entry
        }
        ModelChange::Drop => ControlEntry::ModelDropped,
        ModelChange::Move(to) => {
            let servers = core.membership().live_servers();
            let found = to.iter().map(|id| server(&servers, id));
            ControlEntry::ModelMoved { servers: found.collect::<Result<_, _>>()? }
        }
    };
    proposal::commit(core, &model, entry).await.map_err(|e| match e {
        LeaderError::UnknownModel(_) => AdminError::missing(e),
        LeaderError::Refused(_) => AdminError::conflict(e),
        LeaderError::NoLeader { .. } => AdminError::failed(e),
    })?;
    Ok(ModelChanged { model, version })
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
        let files = export::files(&node.core, &model, query).await?;
        let version = files.version;
        let saved = blocking(move || files.save(&out)).await.map_err(AdminError::failed)?;
        saved.map(|()| version).map_err(|e| AdminError::failed(format!("{e:#}")))
    };
    let version = save(checkpoint.clone(), out.clone()).await?;
    let base = adapter_base::add(&out, &checkpoint, version, |query, out| save(query, out).map_err(anyhow::Error::msg));
    let base = base.await.map_err(|e| AdminError::failed(format!("{e:#}")))?;
    Ok(Exported { model, version, out, base })
}
