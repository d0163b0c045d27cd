//! The mesh that a node belongs to: a ticket's, that of its last run, or one that it begins.

use crate::node::Node;
use anyhow::anyhow;
use starling_api::BadInput;
use starling_api::data_dir::{DataDir, MeshFile};
use starling_api::wall_clock;
use starling_bootstrap::ticket::Ticket;
use starling_protocol::roster::RosterError;
use starling_protocol::{Hash, NodeId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use tokio_util::sync::CancellationToken;

/// The mesh of `node`, which is then written into its folder.
///
/// # Errors
/// [`BadInput`] if the ticket is of no use for this folder; it stays as it is.
pub(crate) fn mesh_of(data: &DataDir, node: NodeId, ticket: Option<Ticket>) -> anyhow::Result<MeshFile> {
    let mesh = match (ticket, data.mesh()?) {
        (Some(ticket), known) => joined(node, ticket, known, wall_clock()).map_err(BadInput::wrap)?,
        (None, Some(known)) => known,
        (None, None) => begun_by(node),
    };
    data.write_mesh(&mesh)?;
    Ok(mesh)
}

/// A new mesh. Its id is the hash of its first owner's key, so that nobody else can claim to have begun it.
fn begun_by(node: NodeId) -> MeshFile {
    let trusted = Some(BTreeSet::from([node]));
    MeshFile {
        network: Hash::of(node.as_bytes()),
        nodes: Vec::new(),
        trusted,
        credential: None,
        interim: None,
        has_models: false,
    }
}

/// The mesh of `ticket`, which this folder may have `known` from an earlier run.
fn joined(node: NodeId, ticket: Ticket, known: Option<MeshFile>, now: Timestamp) -> anyhow::Result<MeshFile> {
    if ticket.is_expired(now.0) {
        return Err(anyhow!("ticket: it is no longer valid; ask for a new one with `starling ticket`"));
    }
    if let Some(known) = known.as_ref().filter(|known| known.network != ticket.network) {
        let (theirs, ours) = (ticket.network.short(), known.network.short());
        return Err(anyhow!(
            "ticket: it is for mesh {theirs}, this directory belongs to mesh {ours}: use another --data"
        ));
    }
    let expires = ticket.invite.as_ref().map(|invite| invite.grant.grant.expires);
    if let Some(expired) = expires.filter(|expires| known.is_none() && *expires < now) {
        return Err(anyhow!("ticket: {}", RosterError::Expired { expired, now }));
    }
    let named: BTreeSet<NodeId> = match ticket.trusted.is_empty() {
        true => ticket.nodes.iter().map(|(node, _)| *node).collect(),
        false => ticket.trusted.iter().copied().collect(),
    };
    let Some(mut mesh) = known else {
        let credential = ticket.invite.map(|invite| invite.for_node(node));
        return Ok(MeshFile {
            network: ticket.network,
            nodes: ticket.nodes,
            trusted: Some(named),
            credential,
            interim: None,
            has_models: false,
        });
    };
    // Services start a node by the same ticket each time, when what the last run learned counts more.
    let shown = mesh.credential.as_ref().map(|credential| credential.grant.grant.id());
    let is_news = |id| Some(id) != shown && expires >= Some(now);
    if let Some(invite) = ticket.invite.filter(|invite| is_news(invite.grant.grant.id())) {
        mesh.credential = Some(invite.for_node(node));
        mesh.trusted.get_or_insert_default().extend(named);
    }
    let mut nodes = ticket.nodes;
    for (node, addresses) in mesh.nodes {
        match nodes.iter_mut().find(|(n, _)| *n == node) {
            // A ticket may be older than the last run's knowledge of its nodes, so both are tried.
            Some((_, have)) => {
                let new: Vec<_> = addresses.into_iter().filter(|a| !have.contains(a)).collect();
                have.extend(new);
            }
            None => nodes.push((node, addresses)),
        }
    }
    Ok(MeshFile { nodes, ..mesh })
}

/// Says in the log why this node has no say for a model, whenever that changes: `starling join` shows it.
pub(crate) async fn tell_standing(node: Node, shutdown: CancellationToken) {
    let mut changes = node.core.authorization().watch();
    let mut reported = BTreeMap::new();
    loop {
        for model in node.core.models().list().into_iter().map(|a| a.model) {
            let lack = node.core.why_unauthorized(&model);
            if let Some(why) = lack.as_ref().filter(|_| reported.get(&model) != Some(&lack)) {
                tracing::warn!(%model, why, "this node is not authorized");
            }
            reported.insert(model, lack);
        }
        if !matches!(shutdown.run_until_cancelled(changes.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_bootstrap::{Identity, Invite};
    use starling_core::authorization::Invitation;

    fn id(n: u8) -> NodeId {
        Identity::from_seed([n; 32]).node_id()
    }

    fn ticket(by: u8, expires: Option<u64>) -> Ticket {
        let invite = |expires| Invite::new(&Identity::from_seed([by; 32]), 10, Timestamp(expires));
        Ticket {
            mesh: "m".into(),
            network: Hash::of(id(1).as_bytes()),
            nodes: vec![(id(by), vec![format!("/ip4/10.0.0.{by}/tcp/1")])],
            expires_ms: None,
            trusted: vec![id(1), id(by)],
            invite: expires.map(invite),
        }
    }

    fn grant(mesh: &MeshFile) -> Option<NodeId> {
        mesh.credential.as_ref().map(|credential| credential.grant.by())
    }

    #[test]
    fn a_mesh_trusts_who_began_it_and_a_newcomer_whom_its_ticket_names() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(Some(dir.path())).unwrap();
        let begun = mesh_of(&data, id(1), None).unwrap();
        assert_eq!((begun.network, begun.trusted.clone()), (Hash::of(&id(1).0), Some(BTreeSet::from([id(1)]))));
        assert_eq!(mesh_of(&data, id(1), None).unwrap(), begun, "it outlives a restart");
        assert_eq!(Invitation::from(&begun).founder, Some(id(1)));

        let invited = joined(id(9), ticket(2, Some(50)), None, Timestamp(50)).unwrap();
        assert_eq!((grant(&invited), invited.trusted.clone()), (Some(id(2)), Some(BTreeSet::from([id(1), id(2)]))));
        data.write_mesh(&invited).unwrap();
        let read = data.mesh().unwrap().unwrap();
        assert_eq!(read, invited);
        assert!(read.credential.unwrap().is_authentic(id(9), &starling_bootstrap::Ed25519Verifier));
        let stranger = joined(id(9), ticket(2, None), None, Timestamp(50)).unwrap();
        assert_eq!((grant(&stranger), stranger.trusted), (None, invited.trusted));
    }

    #[test]
    fn an_old_ticket_starts_a_member_again_and_lets_in_nobody_new() {
        let late = Timestamp(3_600_050);
        let old = ticket(2, Some(50));
        let message = joined(id(9), old.clone(), None, late).unwrap_err().to_string();
        assert_eq!(message, "ticket: the invitation ended 60 min ago: ask for a new `starling ticket`");

        let member = joined(id(9), old.clone(), None, Timestamp(1)).unwrap();
        let learned = MeshFile { trusted: Some(BTreeSet::from([id(5)])), ..member };
        let again = joined(id(9), old, Some(learned.clone()), late).unwrap();
        assert_eq!(again, learned, "what the last run learned counts more");
        let renewed = joined(id(9), ticket(3, Some(late.0)), Some(learned), late).unwrap();
        assert_eq!((grant(&renewed), renewed.trusted), (Some(id(3)), Some(BTreeSet::from([id(1), id(3), id(5)]))));
        assert_eq!(renewed.nodes.len(), 2);
    }

    #[test]
    fn in_the_folder_of_a_former_release_everybody_is_believed_at_first() {
        let text = format!("{{\"network\": \"{}\", \"nodes\": []}}", Hash::of(&id(1).0));
        let known: MeshFile = serde_json::from_str(&text).unwrap();
        assert_eq!((&known.trusted, &known.credential), (&None, &None));
        let old = Ticket { trusted: Vec::new(), ..ticket(2, None) };
        let again = joined(id(9), old.clone(), Some(known), Timestamp(1)).unwrap();
        assert_eq!((again.trusted, again.nodes.len()), (None, 1));
        let new = joined(id(9), old, None, Timestamp(1)).unwrap();
        assert_eq!(new.trusted, Some(BTreeSet::from([id(2)])), "those that a ticket of 0.1.0 leads to");
    }
}
