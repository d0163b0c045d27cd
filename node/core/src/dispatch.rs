//! Incoming messages: each is decoded, checked for its [permission](crate::access::permissions), and passed to its service.

use crate::NodeCore;
use crate::access::permissions::{Action, Denied, Request};
use crate::blobs::{Traders, is_traded_apart};
use async_trait::async_trait;
use bytes::Bytes;
use starling_protocol::codec::{decode, encode};
use starling_protocol::job::REPLICATION_MAX;
use starling_protocol::manifest::Manifest;
use starling_protocol::planted::{self, Bug};
use starling_protocol::record::Role;
use starling_protocol::roster::Level;
use starling_protocol::signed::{Domain, Signature};
use starling_protocol::wire::{
    ANNOUNCED_MAX, Ask, BlobCall, BlobReply, FRAME_LEN_BYTES_MAX, GOSSIP_LEN_BYTES_MAX, Generate, GenerateFrame,
    Gossip, JobAsk, LeaderCall, LeaderReply, RolloutAnnouncement, RolloutReply, ScoringReply, Service, Topic,
};
use starling_protocol::{Hash, Lineage, ModelId, ModelName, NodeId};
use starling_transport::{FrameStream, Inbound, InboundError, Verdict};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Longest wait of [`Ask::NextVersion`], below the 5 s that its caller waits.
const NEXT_VERSION_WAIT: Duration = Duration::from_secs(3);
/// A node that has just joined reads a model's status and files at once. These requests wait for its record, which
/// shows its invitation: so many times, and so long each time.
const RECORD_WAITS: (u32, Duration) = (20, Duration::from_millis(50));

/// The [`Inbound`] of a core: the transport calls it.
#[derive(Debug)]
pub struct Dispatch(pub Arc<NodeCore>);

#[async_trait]
impl Inbound for Dispatch {
    async fn on_call(&self, from: NodeId, service: Service, body: Bytes) -> Result<Bytes, InboundError> {
        let (core, services) = (&self.0, self.0.services());
        let request = Request::decode(service, &body)?;
        if let Request::Leader(call) = &request
            && ModelId::differ(call.id, services.groups.model_id(&call.model))
        {
            return Ok(encode(&LeaderReply::OtherModel).into());
        }
        if let Request::Leader(LeaderCall { model, ask: Ask::Propose { .. } | Ask::Job(_), .. }) = &request {
            services.groups.wake_for(from, model).await;
        }
        core.note_work(from, &request);
        if let Some(leader) = core.redirect(&request) {
            return Ok(encode(&leader).into());
        }
        let (action, model) = request.action();
        if let Err(denied) = core.permit(from, action, model).await {
            return core.refusal(request, &denied);
        }
        match request {
            Request::Membership(frame) => services.membership.on_packet(from, &frame).await,
            Request::Raft(frame) => services.groups.on_raft_call(from, *frame).await,
            Request::Rollouts(call) => services.rollouts.on_call(from, call).await,
            Request::Blobs(BlobCall::Get(chunk)) if !core.may_read_chunk(from, chunk) => {
                Ok(encode(&BlobReply::Missing(chunk)).into())
            }
            Request::Blobs(BlobCall::Offer { mut wanted, count, only_new }) => {
                wanted.truncate(starling_protocol::wire::OFFER_WANTED_MAX);
                wanted.retain(|chunk| core.may_read_chunk(from, *chunk));
                let reply = services.blobs.offer(core.traders_of(from), wanted, count, only_new).await;
                Ok(encode(&reply).into())
            }
            Request::Blobs(call) => services.blobs.on_call(call).await,
            Request::Leader(call) => core.on_leader_call(from, call).await.map(|reply| encode(&reply).into()),
            Request::Models(call) => core.on_question(from, call).await,
            Request::Parts(call) => match core.leader(&call.model).filter(|_| core.refuses_work().is_none()) {
                Some(leader) => Ok(encode(&leader.on_parts(from, *call).await).into()),
                None => Err(InboundError::Unavailable("it is paused, drains, or is not in the model's group".into())),
            },
            Request::Scoring(call) => {
                Ok(encode(&core.hosting().on_score(from, call, core.refuses_work()).await).into())
            }
        }
    }

    fn is_of_new_step(&self, service: Service, request: &[u8]) -> bool {
        service == Service::Blobs && self.0.blobs().asks_for_preferred(request)
    }

    async fn on_generate(&self, from: NodeId, stream: FrameStream) {
        let FrameStream { mut send, mut recv } = stream;
        let failed = |retryable, reason: &dyn ToString| GenerateFrame::Failed { retryable, reason: reason.to_string() };
        let core = &self.0;
        let served = async {
            if let Some(why) = core.refuses_work() {
                return Err(failed(true, &why));
            }
            let Ok(Some(first)) = recv.recv().await else { return Ok(()) };
            let request: Generate =
                decode("generate request", &first, FRAME_LEN_BYTES_MAX).map_err(|e| failed(false, &e))?;
            let permitted = core.groups().permit(from, Action::Generate, Some(&request.model));
            permitted.map_err(|denied| failed(denied.is_pending, &denied))?;
            core.hosting().generate(from, request, (&mut *send, &mut *recv)).await
        };
        if let Err(failed) = served.await {
            let _ = send.send(encode(&failed).into()).await;
        }
    }

    fn on_gossip(&self, from: NodeId, topic: &Topic, body: &[u8]) -> Verdict {
        let core = &self.0;
        match (topic, decode::<Gossip>("gossip", body, GOSSIP_LEN_BYTES_MAX)) {
            (Topic::Nodes, Ok(Gossip::Node(signed))) => core.membership().on_record(&signed, &**core.verifier()),
            // Announcements also come in replies, so the directory checks their permission itself.
            (Topic::Models, Ok(Gossip::Model(a))) => {
                let verdict = core.models().on_announcement(from, a.clone());
                if !ModelId::differ(a.id, core.services().model_id(&a.model)) {
                    core.groups().note_branch(&a.model, from, a.branch);
                    if verdict == Verdict::Accept && !a.dropped {
                        core.groups().on_announcement(&a);
                    }
                }
                verdict
            }
            (Topic::Models, Ok(Gossip::QuietModels(digest))) => core.models().on_digest(from, digest),
            (_, Ok(_)) => Verdict::Reject, // a valid message on the wrong topic
            (_, Err(e)) => {
                tracing::warn!(topic = %topic.name(), error = %e, "gossip refused");
                Verdict::Reject
            }
        }
    }

    fn on_connection(&self, peer: NodeId, connected: bool) {
        self.0.membership().on_connection(peer, connected);
        self.0.note_connection();
    }
}

impl NodeCore {
    /// A call for chunks names no model, so any running job with adapters counts.
    fn traders_of(&self, peer: NodeId) -> Traders {
        let has_adapters =
            |model: &ModelName| self.groups().state(model).is_some_and(|state| is_traded_apart(&state.get()));
        let is_apart = !self.invited().has(peer) && self.models().running().iter().any(|it| has_adapters(&it.model));
        if is_apart { Traders::Volunteers } else { Traders::Servers }
    }

    /// Tells a group without a leader that `request` needs one, since an idle group opens no new branch.
    fn note_work(&self, from: NodeId, request: &Request) {
        let Request::Leader(LeaderCall { model, ask, .. }) = request else { return };
        let groups = self.groups();
        let is_leaderless = || groups.leadership(model).is_some_and(|view| view.borrow().leader.is_none());
        let Some(state) = groups.state(model).filter(|_| ask.is_work() && is_leaderless()) else { return };
        let state = state.get();
        let level = groups.level_for(model, from);
        let counts = match ask {
            Ask::Job(_) => {
                state.running_job().is_some() && Action::RunEpisodes.permission().is_granted(level, state.strangers())
            }
            _ => level >= Level::Invited,
        };
        if counts {
            groups.note_work(model);
        }
    }

    /// Names the leader for a request that only the leader serves, whose roster is the newest.
    fn redirect(&self, request: &Request) -> Option<LeaderReply> {
        let Request::Leader(LeaderCall { model, ask, .. }) = request else { return None };
        let view = self.groups().leadership(model).map(|view| view.get());
        let other = view.as_ref().and_then(|view| view.leader).filter(|leader| *leader != self.node());
        let is_elsewhere = match ask {
            Ask::Job(_) => !view.is_some_and(|view| view.is_self),
            // Every voter heeds an owner's decision.
            Ask::Propose { .. } => view.is_none() || other.is_some() && request.action().0 != Action::Decide,
            Ask::Status | Ask::NextVersion { .. } | Ask::LeaseClock | Ask::Evaluations { .. } => view.is_none(),
            Ask::Join { .. } | Ask::Survey | Ask::Meet { .. } | Ask::StepsOfRun(_) | Ask::Resign => false,
        };
        is_elsewhere.then_some(LeaderReply::NotLeader(other))
    }

    async fn permit(&self, from: NodeId, action: Action, model: Option<&ModelName>) -> Result<(), Denied> {
        let mut waits = if matches!(action, Action::ReadStatus | Action::ReadChunks) { RECORD_WAITS.0 } else { 0 };
        loop {
            match self.groups().permit(from, action, model) {
                Err(denied) if denied.is_pending && waits > 0 => waits -= 1,
                decided => return decided,
            }
            sleep(RECORD_WAITS.1).await;
        }
    }

    /// The denial in the form that the request's sender reads.
    fn refusal(&self, request: Request, denied: &Denied) -> Result<Bytes, InboundError> {
        let why = denied.to_string();
        let reply = match request {
            Request::Rollouts(_) => encode(&RolloutReply::Refused(why)),
            Request::Blobs(_) => encode(&BlobReply::Refused(why)),
            Request::Scoring(_) => {
                encode(&ScoringReply::Refused { retryable: denied.is_pending, reason: why, is_full: false })
            }
            Request::Leader(LeaderCall { model, ask: Ask::Job(ask), .. }) => match self.leader(&model) {
                Some(leader) => encode(&leader.on_denied(ask, denied)),
                None => encode(&LeaderReply::NotLeader(None)),
            },
            Request::Leader(_) if !denied.is_pending => encode(&LeaderReply::Refused(why)),
            Request::Leader(_) | Request::Membership(_) | Request::Raft(_) | Request::Models(_) | Request::Parts(_) => {
                return Err(InboundError::Unavailable(why));
            }
        };
        Ok(reply.into())
    }

    /// Whether `chunk` belongs to a model for which `from` may read it.
    fn may_read_chunk(&self, from: NodeId, chunk: Hash) -> bool {
        let (invited, groups) = (self.invited(), self.groups());
        let may_work = |model: &ModelName| invited.level_for(model, from) > Level::ShutOut;
        let has_it = |manifest: &Manifest| self.blobs().names_chunk(manifest, chunk);
        if from == self.node()
            || invited.has_for_any(None, from)
            || groups.published().has_manifest(has_it, may_work)
            || planted::has(Bug::ServeStrangers)
        {
            return true;
        }
        let names_it = |model: &ModelName| {
            let state = groups.state(model).map(|state| state.get()).unwrap_or_default();
            let patch = state.weights_delta.iter().map(|delta| &delta.patch);
            state.needed_manifests().chain(patch).any(has_it)
        };
        let models: Vec<ModelName> = groups.models().into_iter().filter(names_it).collect();
        // Chunks are placed before a log names them, and only those whom they are placed on know their hashes.
        if models.is_empty() { invited.has(from) } else { models.iter().any(|model| invited.has_for(model, from)) }
    }

    async fn on_leader_call(self: &Arc<Self>, from: NodeId, call: LeaderCall) -> Result<LeaderReply, InboundError> {
        let (groups, LeaderCall { model, id, ask }) = (self.groups(), call);
        let no_leader = || LeaderReply::NotLeader(None);
        match ask {
            Ask::Join { lineage } => self.on_join(from, (&model, id), &lineage).await,
            Ask::Survey => Ok(LeaderReply::MemberState(groups.on_survey(from, &model).await)),
            Ask::Meet { branch, pause } => Ok(groups.on_meet(from, &model, branch, pause).await),
            Ask::StepsOfRun(job) => Ok(self.on_steps_of_run(&model, job).await),
            Ask::Resign => Ok(groups.on_resign(from, &model).await),
            Ask::Propose { entry, .. } if entry.author().is_some_and(|author| author != from) => {
                Ok(LeaderReply::Refused("the entry names another node as its author".into()))
            }
            Ask::Propose { entry, since } if groups.has_applied(&model, &entry, since).await => Ok(LeaderReply::Done),
            Ask::Propose { entry, .. } => Ok(groups.on_propose(from, &model, *entry).await),
            Ask::LeaseClock => Ok(self.leader(&model).map_or_else(no_leader, |l| LeaderReply::LeaseClock(l.now()))),
            Ask::Evaluations { job, skipped } => {
                Ok(LeaderReply::Evaluations(self.evaluations_for(from, &model, job, skipped)))
            }
            Ask::Status => Ok(self.status_for(from, &model)),
            Ask::NextVersion { known } => {
                let Some(mut state) = groups.state(&model) else { return Ok(no_leader()) };
                let _same = timeout(NEXT_VERSION_WAIT, state.wait_for(|state| Some(state.version) != known)).await;
                // A job that trusts no untrusted node may have begun meanwhile.
                Ok(match groups.permit(from, Action::ReadStatus, Some(&model)) {
                    Ok(()) => self.status_for(from, &model),
                    Err(denied) => LeaderReply::Refused(denied.to_string()),
                })
            }
            Ask::Job(ask) => {
                if let JobAsk::Announce { rollouts } = &ask {
                    check_announced(rollouts)?;
                }
                let Some(leader) = self.leader(&model) else { return Ok(no_leader()) };
                let mut reply = leader.on_ask(from, ask).await;
                if let Some(LeaderReply::Assigned { assignments, .. }) = &mut reply {
                    for a in assignments {
                        a.signature = Some(Signature::new(&**self.signer(), Domain::Lease, &a.lease(from).body()));
                    }
                }
                Ok(reply.unwrap_or_else(no_leader))
            }
        }
    }

    /// Takes part in a model's group, as `from` asks.
    async fn on_join(
        self: &Arc<Self>,
        from: NodeId,
        (model, id): (&ModelName, Option<ModelId>),
        lineage: &Lineage,
    ) -> Result<LeaderReply, InboundError> {
        if !self.has(Role::Server) && !self.has(Role::Witness) {
            return Ok(LeaderReply::Refused("this node is neither server nor witness".into()));
        }
        match self.groups().on_join(from, (model, id), lineage).await {
            Ok(()) => {
                self.adopt_group(model);
                Ok(LeaderReply::Joined { store: self.groups().store_id() })
            }
            Err(e) if e.is_retryable() => Err(InboundError::Unavailable(e.to_string())),
            Err(e) => Ok(LeaderReply::Refused(e.to_string())),
        }
    }
}

/// Checks the lengths of announcements. They wait in a queue whose bound counts rollouts: none may be larger than a job
/// can make it.
fn check_announced(rollouts: &[RolloutAnnouncement]) -> Result<(), InboundError> {
    let malformed =
        |field, max, got| Err(InboundError::Malformed(format!("field `{field}`: expected at most {max}, got {got}")));
    if rollouts.len() > ANNOUNCED_MAX {
        return malformed("rollouts", ANNOUNCED_MAX, rollouts.len());
    }
    match rollouts.iter().map(|a| a.holders.len()).max() {
        Some(most) if most > REPLICATION_MAX => malformed("holders", REPLICATION_MAX, most),
        _ => Ok(()),
    }
}
