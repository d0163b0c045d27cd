//! What joining with a ticket will do to this machine. It is found out without downloading weights.

use crate::config::settings::RunSettings;
use futures::future::{join_all, select_ok};
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_api::units::show_bytes;
use starling_bootstrap::ticket::Ticket;
use starling_compute::{Compute, ModelSize};
use starling_mesh::{Mesh, Relaying};
use starling_protocol::codec::{decode, encode};
use starling_protocol::manifest::Content;
use starling_protocol::status::ModelStatus;
use starling_protocol::wire::{
    Ask, BlobCall, BlobReply, CALL_LEN_BYTES_MAX, LeaderCall, LeaderReply, ModelAnnouncement, ModelsCall, ModelsReply,
    Service,
};
use starling_protocol::{ModelName, NodeId, Timestamp};
use starling_transport::Transport;
use std::time::Duration;

/// The limit of a call to a node that has already responded.
const CALL_LIMIT: Duration = Duration::from_secs(5);
const DAY_MS: u64 = 86_400_000;

/// What a server does for the mesh of a ticket.
#[derive(Clone, Debug, Serialize)]
pub struct TicketPreview {
    pub models: Vec<ModelPreview>,
    /// Whether the node may relay connections for others.
    pub relays: bool,
    /// Whether the node asks the router to forward a port.
    pub maps_port: bool,
    pub traffic_limit_bytes: Option<u64>,
    /// Whether the node also serves models that are added later.
    pub takes_later_models: bool,
    /// Whether the ticket has an invitation.
    pub invites: bool,
}

#[derive(Clone, Debug, Serialize)]
pub struct ModelPreview {
    pub model: ModelName,
    /// Whether `--serve-models` allows the model.
    pub is_wanted: bool,
    /// Whether a job that takes volunteers is running. The sizes of other models are told only to members.
    pub is_open: bool,
    pub sizes: Option<ModelSizes>,
    /// Why this machine cannot serve the model.
    pub does_not_fit: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ModelSizes {
    /// The weights and small files that a new server downloads.
    pub download_bytes: u64,
    /// The download after the newest step; `None` before the job's first step.
    pub step_bytes: Option<u64>,
    /// The downloads of a day, at the job's pace so far.
    pub day_bytes: Option<u64>,
    #[serde(skip)]
    base_bytes: u64,
    #[serde(skip)]
    config: Vec<u8>,
}

async fn call<T: DeserializeOwned>(
    mesh: &Mesh,
    peer: NodeId,
    service: Service,
    request: Vec<u8>,
    limit: Duration,
) -> Option<T> {
    let reply = mesh.call(peer, service, request.into(), limit).await.ok()?;
    decode("reply", &reply, CALL_LEN_BYTES_MAX).ok()
}

impl ModelSizes {
    async fn read(mesh: &Mesh, peer: NodeId, announced: &ModelAnnouncement, now: Timestamp) -> Option<Self> {
        let request = encode(&LeaderCall { model: announced.model.clone(), id: announced.id, ask: Ask::Status });
        let LeaderReply::Status(status) = call(mesh, peer, Service::Leader, request, CALL_LIMIT).await? else {
            return None;
        };
        let request = encode(&BlobCall::Get(*status.files.get("config.json")?.chunks.first()?));
        let BlobReply::Chunk(config) = call(mesh, peer, Service::Blobs, request, CALL_LIMIT).await? else {
            return None;
        };
        Self::of(&status, config.into_vec(), now)
    }

    fn of(status: &ModelStatus, config: Vec<u8>, now: Timestamp) -> Option<Self> {
        let weights = status.weights.as_ref()?;
        let delta = status.weights_delta.as_ref();
        let adapters = delta.filter(|_| weights.content == Content::Adapted);
        let base = adapters.map_or(weights, |adapters| &adapters.base);
        let parts = status.files.values().chain([base]).chain(adapters.map(|adapters| &adapters.patch));
        let job = status.jobs.iter().find(|job| job.end.is_none()).filter(|job| job.steps > job.resumed_step);
        let step_bytes = delta.map_or(weights.len_bytes, |delta| delta.patch.len_bytes);
        let step_ms = job.map(|job| (now.0.saturating_sub(job.resumed_at.0) / (job.steps - job.resumed_step)).max(1));
        Some(Self {
            download_bytes: parts.fold(0, |sum, part| sum.saturating_add(part.len_bytes)),
            step_bytes: job.map(|_| step_bytes),
            day_bytes: step_ms.map(|step_ms| step_bytes.saturating_mul(DAY_MS) / step_ms),
            base_bytes: base.len_bytes,
            config,
        })
    }
}

impl TicketPreview {
    /// Asks the nodes of `ticket`, whose addresses `mesh` must know. `None` if none responds within `limit`.
    pub async fn read(mesh: &Mesh, ticket: &Ticket, settings: &RunSettings, limit: Duration) -> Option<Self> {
        let list = |peer: NodeId| {
            Box::pin(async move {
                let reply = call::<ModelsReply>(mesh, peer, Service::Models, encode(&ModelsCall::List), limit).await;
                reply.map(|reply| (peer, reply)).ok_or(())
            })
        };
        let calls: Vec<_> = ticket.nodes.iter().map(|(peer, _)| list(*peer)).collect();
        if calls.is_empty() {
            return None;
        }
        let ((responder, reply), _) = select_ok(calls).await.ok()?;
        let served = &settings.guest.served_models;
        let now = reply.now;
        let preview = |announced: ModelAnnouncement| async move {
            let is_open = announced.strangers().may_serve();
            let mut sizes = None;
            for peer in [responder].into_iter().chain(announced.leader.map(|(leader, _)| leader)) {
                if is_open && sizes.is_none() {
                    sizes = ModelSizes::read(mesh, peer, &announced, now).await;
                }
            }
            let is_wanted = served.is_empty() || announced.model.is_among(served);
            ModelPreview { model: announced.model, is_wanted, is_open, sizes, does_not_fit: None }
        };
        let is_shown = |it: &ModelAnnouncement| !it.dropped && (ticket.invite.is_some() || it.strangers().may_serve());
        let models: Vec<_> = reply.models.into_iter().filter(is_shown).map(preview).collect();
        Some(Self {
            models: join_all(models).await,
            relays: settings.relay != Relaying::Off,
            maps_port: settings.port_mapping,
            traffic_limit_bytes: settings.guest.traffic_limit_bytes,
            takes_later_models: served.is_empty(),
            invites: ticket.invite.is_some(),
        })
    }

    /// Asks the node's engines whether each model fits alone. Others make room for it when it is needed.
    pub fn check_fit(&mut self, compute: &dyn Compute) {
        for model in self.models.iter_mut().filter(|model| model.is_wanted) {
            let Some(sizes) = &model.sizes else { continue };
            let size = ModelSize { config: &sizes.config, weights_len_bytes: sizes.base_bytes, others_bytes: 0 };
            model.does_not_fit = compute.check_fit(size, None).err().map(|why| why.to_string());
        }
    }

    /// Sentences for people.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.models.iter().map(ModelPreview::describe).collect();
        let facts = [
            (self.models.is_empty() && self.invites, "The mesh has no model yet."),
            (self.models.is_empty() && !self.invites, "No job takes volunteers at present."),
            (self.takes_later_models, "The node also serves models that are added later; --serve-models limits that."),
            (self.traffic_limit_bytes.is_none(), "Its traffic is not limited; --traffic sets a limit for 30 days."),
            (
                self.relays,
                "If it is reachable from the internet, it relays for other nodes; --relay off prevents that.",
            ),
            (self.maps_port, "It asks your router to forward a port; --no-port-mapping prevents that."),
        ];
        lines.extend(facts.into_iter().filter(|(holds, _)| *holds).map(|(_, fact)| fact.to_owned()));
        lines.extend(
            self.traffic_limit_bytes
                .map(|limit| format!("It pauses after {} of traffic in 30 days.", show_bytes(limit))),
        );
        lines
    }
}

impl ModelPreview {
    fn describe(&self) -> String {
        let model = &self.model;
        match (&self.sizes, &self.does_not_fit) {
            _ if !self.is_wanted => {
                format!("Model {model} will not be served, because --serve-models does not list it.")
            }
            (_, Some(why)) => format!("Model {model} will not be served on this machine: {why}"),
            (None, _) if self.is_open => format!("Model {model} takes volunteers, but no node has reported its size."),
            (None, _) => format!("Model {model} will be served if it fits; only members can see its size."),
            (Some(sizes), None) => {
                let steps = match sizes.step_bytes.zip(sizes.day_bytes) {
                    Some((step, day)) => format!(
                        "Each training step downloads {} more, about {} a day, and the node may upload as much to others.",
                        show_bytes(step),
                        show_bytes(day)
                    ),
                    None => "The download for each training step is known after the job's first step.".into(),
                };
                format!(
                    "Model {model} fits this machine, and its first download is {}. {steps}",
                    show_bytes(sizes.download_bytes)
                )
            }
        }
    }
}
