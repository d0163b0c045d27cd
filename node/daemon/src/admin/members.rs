//! Admin routes about people: who may do what, and owners' decisions.

use crate::error::AdminError;
use crate::node::Node;
use crate::proposal;
use futures::future::join_all;
use starling_api::types::members::{
    MemberChange, MemberList, MembersChangeResult, MembersChanged, MembersQuery, MembersRequest, ModelMembers,
};
use starling_api::types::nodes::{NodeEntry, NodeList};
use starling_api::types::status::RefusedRequest;
use starling_bootstrap::Identity;
use starling_core::access::members::DecideError;
use starling_core::models::LeaderError;
use starling_protocol::roster::{Change, Level, MEMBERS_MAX, Roster, RosterError, Whom};
use starling_protocol::signed::Signer;
use starling_protocol::{GrantId, ModelName, NodeId, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Most strangers that an answer names.
const STRANGERS_NAMED: usize = 64;

/// `GET /members`: who may do what, for each model.
pub(super) fn list(node: &Node, query: MembersQuery) -> Result<MemberList, AdminError> {
    let authorization = node.core.authorization();
    let of = |model: ModelName| {
        let (level, roster) = (authorization.level_for(&model, node.core.node()), authorization.roster(&model));
        ModelMembers { model, level, roster: roster.as_deref().cloned() }
    };
    let models: Vec<ModelMembers> = models(node, query.model)?.into_iter().map(of).collect();
    let live = node.core.membership().live();
    let strangers: Vec<NodeId> = live.into_iter().filter(|n| !authorization.has(*n)).take(STRANGERS_NAMED).collect();
    let trusted = node
        .core
        .models()
        .with_private()
        .is_empty()
        .then(|| authorization.trusted(MEMBERS_MAX))
        .flatten()
        .map(Vec::from_iter);
    let interim = authorization.interim().map(|interim| interim.roster().clone());
    Ok(MemberList { node: node.core.node(), models, strangers, trusted, interim })
}

/// `list` as this node shows it: if it came with a public ticket, without private models and invitations.
pub(super) fn without_private(node: &Node, mut list: NodeList) -> NodeList {
    let (core, is_invited) = (&node.core, node.core.invited().has(node.core.node()));
    for NodeEntry { record, .. } in &mut list.nodes {
        record.models.retain(|hosted| !core.models().is_private(&hosted.model));
        record.unserved.retain(|unserved| !core.models().is_private(&unserved.model));
        record.credential.take_if(|_| !is_invited && record.node != core.node());
    }
    list
}

/// The model that was asked for, or all.
fn models(node: &Node, asked: Option<ModelName>) -> Result<Vec<ModelName>, AdminError> {
    let known: Vec<ModelName> = node.core.models().list().into_iter().map(|a| a.model).collect();
    match asked {
        Some(model) if known.contains(&model) => Ok(vec![model]),
        Some(model) => Err(AdminError::missing(LeaderError::UnknownModel(model))),
        None => Ok(known),
    }
}

/// `POST /members`: decides for each model, and reports the models for which that failed.
pub(super) async fn change(node: Node, asked: MembersRequest) -> Result<MembersChanged, AdminError> {
    let node = &node;
    let (core, authorization) = (&node.core, node.core.authorization());
    let mut models = models(node, asked.model)?;
    let (is_interim, before) = (models.is_empty(), rosters(node));
    let (mut signer, mut spare): (&dyn Signer, _) = (&**core.signer(), None);
    let change = match asked.change {
        MemberChange::Invite(id) => Change::Invite { node: known_node(node, &id)? },
        MemberChange::Revoke { whom, given_by, since } => revoked(node, &whom, given_by, since)?,
        MemberChange::Own(node) => Change::Own { node },
        MemberChange::TakeOver(key) => {
            let key = Identity::of_text(key.as_bytes()).map_err(|got| {
                AdminError::bad(format!("key: expected one that `starling owner export` wrote, {got}"))
            })?;
            let key = spare.insert(key);
            models.retain(|model| authorization.level_for(model, key.node_id()) == Level::Owner);
            if models.is_empty() && (!is_interim || authorization.level(key.node_id()) != Level::Owner) {
                let why = format!("key {} is no owner of a model that is known here", key.node_id().short());
                return Err(AdminError::conflict(why));
            }
            signer = &*key;
            Change::Own { node: core.node() }
        }
    };
    if is_interim {
        core.decide_interim(change.clone(), signer).await.map_err(|why| match why {
            RosterError::OtherRoster => AdminError::failed(
                "the mesh has a model that this node has not heard of yet: try again once it reaches a server",
            ),
            why => AdminError::conflict(why),
        })?;
    }
    let outs = |model: &ModelName| -> BTreeSet<NodeId> {
        authorization.roster(model).map(|roster| roster.shut_out.keys().copied().collect()).unwrap_or_default()
    };
    let mut decisions = Vec::new();
    for model in &models {
        let before = outs(model);
        let decision = proposal::decide(core, model, &change, signer);
        decisions.push(async move {
            let result = decision.await;
            let shut_out: Vec<NodeId> = outs(model).difference(&before).copied().collect();
            (model, result, shut_out)
        });
    }
    // A model that waits for a leader must not delay a ban for the other models.
    let decided = join_all(decisions).await;
    if let Some((_, Err(why), _)) = decided.first().filter(|_| decided.iter().all(|(_, result, _)| result.is_err())) {
        return Err(refused(why));
    }
    let result = |(model, result, shut_out): (&ModelName, Result<bool, DecideError>, Vec<NodeId>)| {
        let (changed, error) = (matches!(result, Ok(true)), result.err().map(|e| e.to_string()));
        MembersChangeResult { model: model.clone(), changed, shut_out, error }
    };
    let (banned, open_invitations) = banned_since(node, &before);
    let joined: Vec<_> = match change {
        Change::ShutOut { whom: Whom::Grant(id), .. } => {
            rosters(node).iter().flat_map(|it| it.joined_with(id)).collect()
        }
        _ => Vec::new(),
    };
    let first_joined = joined.iter().map(|(_, member)| member.since).min();
    let still_invited = joined.into_iter().map(|(node, _)| node).collect::<BTreeSet<_>>().into_iter().collect();
    let models = decided.into_iter().map(result).collect();
    Ok(MembersChanged { change, models, banned, open_invitations, still_invited, first_joined })
}

/// The rosters of all models, or the interim one.
fn rosters(node: &Node) -> Vec<Arc<Roster>> {
    let authorization = node.core.authorization();
    let interim = authorization.interim().map(|interim| Arc::new(interim.roster().clone()));
    authorization.rosters().into_values().chain(interim).collect()
}

/// The nodes that were banned since the rosters were `before`, and the open invitations with which they had joined.
fn banned_since(node: &Node, before: &[Arc<Roster>]) -> (Vec<NodeId>, Vec<GrantId>) {
    let (now, mut banned, mut open) = ((node.core.clock())(), BTreeSet::new(), BTreeSet::new());
    for roster in rosters(node) {
        let Some(before) = before.iter().find(|before| before.id == roster.id) else { continue };
        for node in roster.shut_out.keys().filter(|node| !before.shut_out.contains_key(node)) {
            banned.insert(*node);
            let is_open =
                |id: &GrantId| roster.grants.get(id).is_some_and(|g| !g.ended && now <= g.expires && roster.has(g.by));
            open.extend(before.members.get(node).and_then(|member| member.grant).filter(is_open));
        }
    }
    (banned.into_iter().collect(), open.into_iter().collect())
}

fn refused(why: &DecideError) -> AdminError {
    match why {
        DecideError::Roster(RosterError::Outdated { .. } | RosterError::OtherRoster)
        | DecideError::NotHeard(_)
        | DecideError::NotShown(_) => AdminError::failed(why),
        DecideError::Leader(LeaderError::NoLeader { .. }) => AdminError::failed(why),
        DecideError::Leader(_) | DecideError::Roster(_) => AdminError::conflict(why),
    }
}

/// What `starling revoke` means: an invitation that a ticket or its id names, or a node.
fn revoked(node: &Node, whom: &str, given_by: Option<NodeId>, since: Option<Timestamp>) -> Result<Change, AdminError> {
    let rosters = rosters(node);
    let grant: Option<GrantId> = whom.parse().ok();
    let giver = |id: &GrantId| rosters.iter().find_map(|roster| Some(roster.grants.get(id)?.by));
    let known = grant.and_then(|id| Some((id, given_by.or_else(|| giver(&id))?)));
    let (whom, given_by) = match (known, grant, known_node(node, whom)) {
        (Some((id, by)), ..) => (Whom::Grant(id), by),
        (None, _, Ok(found)) => (Whom::Node(found), found),
        // Nobody came by it yet, so no log knows who gave it. It is ended in this node's name.
        (None, Some(id), Err(_)) => (Whom::Grant(id), node.core.node()),
        (None, None, Err(why)) => return Err(why),
    };
    Ok(Change::ShutOut { whom, given_by, since })
}

/// The node whose id begins with `id`, among those that this node knows; a whole id may be that of any node.
fn known_node(node: &Node, id: &str) -> Result<NodeId, AdminError> {
    if let Ok(whole) = id.parse() {
        return Ok(whole);
    }
    let rosters = rosters(node);
    let of_rosters = rosters.iter().flat_map(|r| r.owners.iter().chain(r.members.keys()).chain(r.shut_out.keys()));
    let membership = node.core.membership();
    // A newcomer is live, and so in the member list, before its record arrives.
    let of_mesh = membership.live().into_iter().chain(membership.records().into_keys());
    let known: BTreeSet<NodeId> = of_rosters.copied().chain(of_mesh).collect();
    let mut fitting = known.into_iter().filter(|node| !id.is_empty() && node.to_string().starts_with(id));
    match (fitting.next(), fitting.next()) {
        (Some(node), None) => Ok(node),
        (None, _) => Err(AdminError::bad(format!(
            "node: expected an id from `starling member list`, or a prefix of one, got {id:?}, which matches no node"
        ))),
        (Some(_), Some(_)) => Err(AdminError::bad(format!("node: expected more of the id, {id:?} fits several"))),
    }
}

/// What was refused to others, the newest last.
pub(crate) fn refusals(node: &Node) -> Vec<RefusedRequest> {
    let refusals = node.core.authorization().refusals().into_iter();
    refusals.map(|r| RefusedRequest { from: r.from, what: r.what, why: r.why, times: r.times, at: r.at }).collect()
}
