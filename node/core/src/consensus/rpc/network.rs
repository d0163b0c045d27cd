//! openraft's messages as [`Service::Raft`] calls.
//!
//! Every call is bounded, as a lost answer would stop replication. The bound follows the line: entries that never
//! arrive in time would be sent again for ever. A snapshot travels in parts, each of which fits a call.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use starling_protocol::codec::{decode, encode};
use starling_protocol::permission::Unauthorized;
use starling_protocol::planted::{self, Bug};
use starling_protocol::roster::Level;
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, Service};
use starling_protocol::{Branch, ModelName, NodeId, StoreId, Term};
use starling_transport::{CallError, SharedTransport};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::acknowledged::Acknowledged;
use super::messages::{AppendReply, RaftFrame, RaftReply, RaftRequest, SnapshotPart};
use super::outages::{Change, Outages};
use crate::access::invited::Invited;
use crate::consensus::log::type_config::{Seat, Snapshot, TypeConfig, Vote};
use crate::watch::Receiver;

/// Time of a frame's byte at 1 Mbit/s, which a home has that shares a relay with three others.
const BYTE_TIME: Duration = Duration::from_micros(8);
/// Entries may wait for this many of openraft's limits behind other transfers: 1.5 s with the default heartbeat.
const STRETCH_MAX: u32 = 8;
/// Bytes of a snapshot in one call.
const PART_LEN_BYTES: usize = 1 << 20;

/// Makes connections to the members of one group.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) transport: SharedTransport,
    pub(crate) model: ModelName,
    pub(crate) branch: Branch,
    /// The id of this node's store.
    pub(crate) store: StoreId,
    pub(crate) invited: Invited,
    pub(crate) outages: Outages,
    pub(crate) acknowledged: Acknowledged,
    pub(crate) quiet: Receiver<bool>,
    pub(crate) closed: CancellationToken,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: NodeId, seat: &Seat) -> Connection {
        let Self { transport, model, branch, store, invited, outages, acknowledged, quiet, closed } = self.clone();
        Connection {
            transport,
            model,
            branch,
            from: store,
            target,
            to: seat.store,
            stretch: 1,
            invited,
            outages,
            acknowledged,
            quiet,
            closed,
        }
    }
}

/// Sends one group's messages to one node.
pub(crate) struct Connection {
    transport: SharedTransport,
    model: ModelName,
    branch: Branch,
    from: StoreId,
    target: NodeId,
    to: StoreId,
    /// The multiple of openraft's limit that entries get: doubled after a timeout, halved after a quick answer.
    stretch: u32,
    invited: Invited,
    outages: Outages,
    acknowledged: Acknowledged,
    quiet: Receiver<bool>,
    closed: CancellationToken,
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

impl Connection {
    /// Waits for the answer for `wait`, and as long as the request takes on a thin line.
    async fn call(&self, request: RaftRequest, wait: Duration) -> RpcResult<RaftReply> {
        // Even without heartbeats, openraft offers an absent member its missing entries five times a second.
        if self.quiet.get()
            && self.closed.run_until_cancelled(self.quiet.clone().wait_for(|is_quiet| !is_quiet)).await.is_none()
        {
            // A message that has waited here would wake the members of a node that stops.
            return Err(Unreachable::new(&CallError::Closed).into());
        }
        let (kind, vote) = (request.kind(), *request.vote());
        let frame = RaftFrame { model: self.model.clone(), branch: self.branch, from: self.from, to: self.to, request };
        let body = Bytes::from(encode(&frame));
        let limit = wait + BYTE_TIME * u32::try_from(body.len()).unwrap_or(u32::MAX);
        let reply = self.transport.call(self.target, Service::Raft, body, limit).await;
        self.log_outage(reply.as_ref().err());
        let reply = match reply {
            Ok(reply) => reply,
            Err(CallError::Timeout { after, .. }) => {
                let id = self.transport.local();
                return Err(Timeout { action: kind, id, target: self.target, timeout: after }.into());
            }
            Err(error @ (CallError::NotConnected { .. } | CallError::Failed { .. } | CallError::Closed)) => {
                return Err(Unreachable::new(&error).into());
            }
            Err(error @ CallError::TooLong { .. }) => return Err(NetworkError::new(&error).into()),
        };
        let reply: RaftReply = decode("Raft reply", &reply, CALL_LEN_BYTES_MAX).map_err(|e| NetworkError::new(&e))?;
        // I13: a member that is not invited must not depose the leader. It may still agree, since some groups have no
        // quorum without it until its seat is given away.
        if reply.objects_to(&vote) && !planted::has(Bug::ServeStrangers) {
            let level = self.invited.level_for(&self.model, self.target);
            if level < Level::Invited {
                return Err(Unreachable::new(&Unauthorized::not_a_member(self.target, level)).into());
            }
        }
        Ok(reply)
    }

    fn log_outage(&self, error: Option<&CallError>) {
        let Some(change) = self.outages.note(self.target, error.is_none(), Instant::now()) else { return };
        let (model, member, error) = (&self.model, self.target.short(), error.map(tracing::field::display));
        match change {
            Change::Began => tracing::warn!(%model, %member, error, "a member of the group does not respond"),
            Change::Ended => tracing::info!(%model, %member, "a member of the group responds again"),
        }
    }

    fn unexpected<T>(&self) -> RpcResult<T> {
        let reason = format!("{} answered with another kind of reply", self.target);
        Err(NetworkError::from_string(reason).into())
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let (prev, last) = (rpc.prev_log_id, rpc.last_log_id());
        let term = Term(rpc.vote.leader_id.term);
        let gone_back = || Unreachable::new(&NetworkError::<TypeConfig>::from_string("its log has gone back")).into();
        if self.acknowledged.has_gone_back(self.target, term) {
            return Err(gone_back());
        }
        // Read before the call, since a later call may overtake this one.
        let acknowledged_len = self.acknowledged.len(self.target, term);
        let (wait, begun) = (option.soft_ttl() * self.stretch, Instant::now());
        let reply = self.call(RaftRequest::Append(rpc.into()), wait).await;
        match reply {
            Err(RPCError::Timeout(_)) => self.stretch = STRETCH_MAX.min(self.stretch * 2),
            Ok(_) if begun.elapsed() < wait / 4 => self.stretch = self.stretch.div_ceil(2),
            _ => {}
        }
        match reply? {
            // I1: it has forgotten votes too, so it counts as a member that has lost its store.
            RaftReply::Append(AppendReply::Conflict) if prev.is_some_and(|id| id.index < acknowledged_len) => {
                let (model, member) = (&self.model, self.target.short());
                tracing::warn!(%model, %member, "a member has lost entries: was its store restored from a backup?");
                self.acknowledged.note_gone_back(self.target, term);
                Err(gone_back())
            }
            RaftReply::Append(reply) => {
                if let (AppendReply::Success, Some(last)) = (&reply, last.or(prev)) {
                    self.acknowledged.note_len(self.target, term, last.index + 1);
                }
                reply.into_result(prev, last).map_or_else(|| self.unexpected(), Ok)
            }
            _ => self.unexpected(),
        }
    }
    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        match self.call(RaftRequest::Vote(rpc.into()), option.soft_ttl()).await? {
            RaftReply::Vote(reply) => Ok(reply.into()),
            _ => self.unexpected(),
        }
    }
    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        match self.call(RaftRequest::PreVote(rpc.into()), option.soft_ttl()).await? {
            RaftReply::Vote(reply) => Ok(reply.into()),
            _ => self.unexpected(),
        }
    }
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        match self.call(RaftRequest::Transfer(req.into()), option.soft_ttl()).await? {
            RaftReply::Transfer(reply) => Ok(reply.map_err(Into::into)),
            _ => self.unexpected(),
        }
    }
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut cancel = pin!(cancel);
        let total = snapshot.snapshot.len() as u64;
        let mut offset = 0_usize;
        loop {
            let end = snapshot.snapshot.len().min(offset + PART_LEN_BYTES);
            let part = SnapshotPart {
                vote,
                meta: snapshot.meta.clone(),
                offset: offset as u64,
                total,
                data: snapshot.snapshot[offset..end].to_vec(),
            };
            let reply = tokio::select! {
                biased;
                closed = &mut cancel => return Err(closed.into()),
                reply = self.call(RaftRequest::Snapshot(part), option.soft_ttl()) => reply?,
            };
            match reply {
                RaftReply::Snapshot { vote } => return Ok(SnapshotResponse::new(vote)),
                RaftReply::PartTaken if end < snapshot.snapshot.len() => offset = end,
                _ => return self.unexpected().map_err(Into::into),
            }
        }
    }
}
