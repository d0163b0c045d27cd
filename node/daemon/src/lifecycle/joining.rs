//! The mesh that a node belongs to: a ticket's, that of its last run, or one that it begins.

use super::clocks::Clocks;
use crate::config::settings::RunSettings;
use crate::guest::preview::TicketPreview;
use crate::node::Node;
use anyhow::anyhow;
use starling_api::data_dir::{DataDir, MeshFile};
use starling_api::units::harmless;
use starling_api::{BadInput, wall_clock};
use starling_bootstrap::ticket::Ticket;
use starling_compute::Compute;
use starling_core::access::authorization::Invitation;
use starling_machine::remedy::SET_CLOCK;
use starling_mesh::Mesh;
use starling_protocol::roster::RosterError;
use starling_protocol::{Hash, NodeId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Limit for the inviting node to tell its time when the ticket seems to have expired: a refusal comes within 5 s.
const ASK_BEFORE_REFUSAL: Duration = Duration::from_secs(4);
/// The same limit for a ticket that seems valid, where a silent node only delays the start.
const ASK_BEFORE_START: Duration = Duration::from_secs(1);
/// Time after the start within which a newcomer is admitted, or learns that its clock is too far off. Until then, a
/// clock that is ahead makes its invitation seem to have ended.
const STANDING_SETTLES: Duration = Duration::from_secs(3);

/// A node on its way into a mesh. Its network has to run before its ticket can be judged.
pub(crate) struct Joining {
    node: NodeId,
    ticket: Option<Ticket>,
    /// The mesh of the last run.
    known: Option<MeshFile>,
}

impl Joining {
    /// # Errors
    /// When the data directory cannot be read.
    pub(crate) fn new(data: &DataDir, node: NodeId, ticket: Option<Ticket>) -> anyhow::Result<Self> {
        Ok(Self { node, ticket, known: data.mesh()? })
    }

    /// The ticket, unless this node has been in its mesh before.
    pub(crate) fn first_ticket(&self) -> Option<Ticket> {
        self.ticket.clone().filter(|_| self.known.is_none())
    }

    /// The mesh, supposing that the ticket has not expired.
    ///
    /// # Errors
    /// [`BadInput`] if the ticket is for another mesh than the data directory's.
    pub(crate) fn planned(&self) -> anyhow::Result<MeshFile> {
        self.mesh_at(Clocks::local(Timestamp(0)))
    }

    /// Judges the ticket by the inviting node's clock, and writes the mesh into the data directory.
    ///
    /// # Errors
    /// [`BadInput`] if the ticket has expired; then nothing is written.
    pub(crate) async fn finish(self, data: &DataDir, mesh: &Mesh) -> anyhow::Result<MeshFile> {
        let mut clocks = Clocks::local(wall_clock());
        if let Some((ticket, end)) = self.ticket.as_ref().zip(self.deadline()) {
            let limit = if end < clocks.here { ASK_BEFORE_REFUSAL } else { ASK_BEFORE_START };
            clocks = Clocks::read(mesh, ticket, limit).await;
        }
        let joined = self.mesh_at(clocks)?;
        if let Some(difference) = clocks.difference() {
            tracing::warn!("{difference}; nodes whose clocks are more than a day apart ignore each other. {SET_CLOCK}");
        }
        data.write_mesh(&joined)?;
        Ok(joined)
    }

    /// The ticket's first end that still matters: that of an invitation which this node already has does not.
    fn deadline(&self) -> Option<Timestamp> {
        let ticket = self.ticket.as_ref()?;
        let shown = self.known.as_ref().and_then(|mesh| Some(mesh.credential.as_ref()?.grant.grant.id()));
        let new = ticket.invite.as_ref().map(|invite| &invite.grant.grant).filter(|grant| Some(grant.id()) != shown);
        new.map(|grant| grant.expires).into_iter().chain(ticket.expires_ms.map(Timestamp)).min()
    }

    fn mesh_at(&self, clocks: Clocks) -> anyhow::Result<MeshFile> {
        match (self.ticket.clone(), self.known.clone()) {
            (Some(ticket), known) => joined(self.node, ticket, known, clocks).map_err(BadInput::wrap),
            (None, known) => Ok(known.unwrap_or_else(|| begun_by(self.node))),
        }
    }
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
fn joined(node: NodeId, ticket: Ticket, known: Option<MeshFile>, clocks: Clocks) -> anyhow::Result<MeshFile> {
    let now = clocks.now();
    if ticket.is_expired(now.0) {
        return Err(anyhow!(
            "ticket: it is no longer valid; ask for a new one with `starling ticket`{}",
            clocks.caveat()
        ));
    }
    if let Some(known) = known.as_ref().filter(|known| known.network != ticket.network) {
        let (theirs, ours) = (ticket.network.short(), known.network.short());
        return Err(anyhow!(
            "ticket: it is for mesh {theirs}, this directory belongs to mesh {ours}: use another --data"
        ));
    }
    let expires = ticket.invite.as_ref().map(|invite| invite.grant.grant.expires);
    if let Some(expired) = expires.filter(|expires| known.is_none() && *expires < now) {
        return Err(anyhow!("ticket: {}{}", RosterError::Expired { expired, now }, clocks.caveat()));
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

/// Enough for a handshake between continents. A mesh that is out of reach delays the first start by this time.
const PREVIEW_WAIT_MAX: Duration = Duration::from_secs(3);

/// Says in the log what a server is about to do for the mesh of `ticket`.
pub(super) async fn log_preview(mesh: &Mesh, ticket: &Ticket, settings: &RunSettings, compute: &dyn Compute) {
    let Some(mut preview) = TicketPreview::read(mesh, ticket, settings, PREVIEW_WAIT_MAX).await else {
        return tracing::info!("the mesh has not responded yet; `starling status` will show its models");
    };
    preview.check_fit(compute);
    preview.lines().iter().for_each(|line| tracing::info!("{}", harmless(line)));
}

/// Says in the log why this node has no say for a model, whenever that changes: `starling join` shows it.
pub(crate) async fn tell_standing(node: Node, shutdown: CancellationToken) {
    if shutdown.run_until_cancelled(tokio::time::sleep(STANDING_SETTLES)).await.is_none() {
        return;
    }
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

/// What a node knows of its mesh when it starts.
pub(super) fn invitation(mesh: &MeshFile) -> Invitation {
    let began = |node: &&NodeId| Hash::of(node.as_bytes()) == mesh.network;
    let founder = mesh.trusted.iter().flatten().find(began).copied();
    Invitation {
        trusted: mesh.trusted.clone(),
        credential: mesh.credential.clone(),
        founder,
        interim: mesh.interim.clone(),
        had_models: mesh.has_models,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_bootstrap::{Identity, Invite};
    use starling_mesh::MeshConfig;
    use starling_protocol::codec::encode;
    use starling_protocol::wire::{ModelsReply, Service, Topic};
    use starling_transport::{FrameStream, Inbound, InboundError, Transport, Verdict};
    use std::sync::Arc;

    const HOUR_MS: i64 = 3_600_000;

    /// [`super::joined`] where both clocks show `now`.
    fn joined(node: NodeId, ticket: Ticket, known: Option<MeshFile>, now: Timestamp) -> anyhow::Result<MeshFile> {
        super::joined(node, ticket, known, Clocks { here: now, inviter: Some((id(2), now)) })
    }

    /// A node whose clock shows this time.
    struct Inviter(Timestamp);

    #[async_trait::async_trait]
    impl Inbound for Inviter {
        async fn on_call(&self, _: NodeId, _: Service, _: bytes::Bytes) -> Result<bytes::Bytes, InboundError> {
            Ok(encode(&ModelsReply { now: self.0, ..ModelsReply::default() }).into())
        }
        async fn on_generate(&self, _: NodeId, _: FrameStream) {}
        fn on_gossip(&self, _: NodeId, _: &Topic, _: &[u8]) -> Verdict {
            Verdict::Ignore
        }
        fn on_connection(&self, _: NodeId, _: bool) {}
    }

    /// Joins on a machine whose clock is `ahead_hours` ahead of the inviting node's, by which the ticket has
    /// `left_hours` left. Returns how the clocks differ, or the refusal.
    async fn join(ahead_hours: i64, left_hours: i64, is_inviter_up: bool) -> Result<Option<String>, String> {
        let there = Timestamp(wall_clock().0.strict_add_signed(-ahead_hours * HOUR_MS));
        let mut ticket = ticket(2, Some(there.0.strict_add_signed(left_hours * HOUR_MS)));
        let config = |seed| MeshConfig::new(Identity::from_seed([seed; 32]), ticket.network);
        let (inviter, mesh) = (Mesh::start(config(2)).await.unwrap(), Mesh::start(config(9)).await.unwrap());
        inviter.serve(Arc::new(Inviter(there)));
        ticket.nodes = vec![(id(2), inviter.addresses())];
        mesh.add_addresses(id(2), &inviter.addresses());
        if !is_inviter_up {
            inviter.shutdown().await;
        }
        // It also connects the two, which on a busy machine may take longer than a start waits.
        let difference = Clocks::read(&mesh, &ticket, Duration::from_secs(60)).await.difference();
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(Some(dir.path())).unwrap();
        let finished = Joining::new(&data, id(9), Some(ticket)).unwrap().finish(&data, &mesh).await;
        assert_eq!(data.mesh().unwrap().and_then(|mesh| grant(&mesh)), finished.is_ok().then(|| id(2)));
        finished.map(|_| difference).map_err(|e| format!("{e:#}"))
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_inviting_nodes_clock_decides_and_a_difference_is_named() {
        assert_eq!(join(0, 24, true).await, Ok(None));
        assert_eq!(join(0, 24, false).await, Ok(None));
        let ahead = join(72, 24, true).await.unwrap().unwrap();
        assert!(
            ahead.contains(&format!("is 72 hours ahead of that of the inviting node {}", id(2).short())),
            "{ahead}"
        );
        assert!(join(-1, 24, true).await.unwrap().unwrap().contains("is 60 minutes behind"));

        let ended = "ticket: the invitation ended 3 h ago: ask for a new `starling ticket`";
        assert_eq!(join(0, -3, true).await, Err(ended.into()));
        let behind = join(-10, -3, true).await.unwrap_err();
        assert!(behind.starts_with(ended) && behind.contains("is 10 hours behind"), "{behind}");
        let unasked = join(72, 24, false).await.unwrap_err();
        assert!(unasked.contains("ended 48 h ago") && unasked.contains("this machine's clock decided"), "{unasked}");
    }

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
        let mesh_of = |node| Joining::new(&data, node, None).unwrap().planned().unwrap();
        let begun = mesh_of(id(1));
        data.write_mesh(&begun).unwrap();
        assert_eq!((begun.network, begun.trusted.clone()), (Hash::of(&id(1).0), Some(BTreeSet::from([id(1)]))));
        assert_eq!(mesh_of(id(2)), begun, "it outlives a restart");
        assert_eq!(invitation(&begun).founder, Some(id(1)));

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
