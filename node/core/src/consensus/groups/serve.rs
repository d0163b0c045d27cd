//! Serves the Raft messages that come in.

use bytes::Bytes;
use starling_protocol::NodeId;
use starling_protocol::codec::encode;
use starling_transport::InboundError;

use super::Groups;
use super::group::Group;
use crate::consensus::log::type_config::Snapshot;
use crate::consensus::rpc::messages::{AppendReply, RaftFrame, RaftReply, RaftRequest};
use crate::consensus::rules::state::Event;

impl Groups {
    /// Serves a `Service::Raft` call.
    ///
    /// # Errors
    /// [`InboundError::Malformed`] when the frame speaks in another node's name;
    /// [`InboundError::Unavailable`] when this node, or the caller, is not in the group.
    pub async fn on_raft_call(&self, from: NodeId, frame: RaftFrame) -> Result<Bytes, InboundError> {
        let group = self
            .group(&frame.model)
            .ok_or_else(|| InboundError::Unavailable(format!("this node is not in the group of {}", frame.model)))?;
        // I2: a leader of another branch has another history; its entries would mix two chains of versions in one log.
        if frame.branch != group.lineage.branch {
            self.note_branch(&frame.model, from, frame.branch);
            let (theirs, ours) = (frame.branch, group.lineage.branch);
            return Err(InboundError::Unavailable(format!("{} is in {ours} here, not in {theirs}", frame.model)));
        }
        // I1: the seat belongs to a store that this node lost, with the votes that it gave. An answer from the new
        // store could elect a second leader in one term.
        if frame.to != self.store_id {
            return Err(InboundError::Unavailable(format!(
                "this node's store is {}, the seat in the group of {} is that of {}: it must be taken in again",
                self.store_id, frame.model, frame.to
            )));
        }
        self.admit(&group, from, frame.from)?;
        group.serve(from, frame.request).await
    }
}

impl Group {
    /// Serves one request of a member, or of a node that is about to be one.
    async fn serve(&self, from: NodeId, request: RaftRequest) -> Result<Bytes, InboundError> {
        // I1: otherwise any node could speak in a leader's name.
        if request.sender() != from {
            return Err(InboundError::Malformed(format!("a Raft message of {} sent by {from}", request.sender())));
        }
        let stopped = |e: &dyn std::fmt::Display| InboundError::Unavailable(format!("the group is not running: {e}"));
        self.note_request(&request).await;
        let reply = match request {
            RaftRequest::Quiet(_) => return Ok(Bytes::new()),
            RaftRequest::Append(rpc) => {
                let reply = self.raft.append_entries(rpc.into()).await.map_err(|e| stopped(&e))?.into();
                if !matches!(reply, AppendReply::HigherVote(_)) {
                    self.notify(Event::LeaderHeard);
                }
                RaftReply::Append(reply)
            }
            RaftRequest::Vote(rpc) => {
                let reply = self.raft.vote(rpc.into_request(self.metrics().vote)).await;
                RaftReply::Vote(reply.map_err(|e| stopped(&e))?.into())
            }
            RaftRequest::PreVote(rpc) => {
                let reply = self.raft.pre_vote(rpc.into_request(self.metrics().vote)).await;
                RaftReply::Vote(reply.map_err(|e| stopped(&e))?.into())
            }
            // Every voter hears of a transfer, and forgets the leader's lease; only the node that is asked to lead may
            // refuse.
            RaftRequest::Transfer(rpc) if rpc.to == *self.raft.node_id() && !self.read(|state| state.stands) => {
                let why = self.read(|state| state.unfit.as_ref().map(ToString::to_string));
                let why = why.unwrap_or_else(|| "it leaves the mesh, or the model was moved to others".to_owned());
                return Err(InboundError::Unavailable(format!("this node does not lead: {why}")));
            }
            RaftRequest::Transfer(rpc) => {
                let reply = self.raft.handle_transfer_leader(rpc.into()).await.map_err(|e| stopped(&e))?;
                RaftReply::Transfer(reply.map_err(Into::into))
            }
            RaftRequest::Snapshot(part) => match self.incoming.take(from, &part)? {
                None => RaftReply::PartTaken,
                Some(snapshot) => {
                    let snapshot = Snapshot { meta: part.meta, snapshot };
                    let done = self.raft.install_full_snapshot(part.vote, snapshot).await.map_err(|e| stopped(&e))?;
                    self.notify(Event::LeaderHeard);
                    RaftReply::Snapshot { vote: done.vote }
                }
            },
        };
        Ok(encode(&reply).into())
    }

    /// Lets the group go quiet or wake, as a member's `request` calls for.
    async fn note_request(&self, request: &RaftRequest) {
        if let RaftRequest::Quiet(notice) = request {
            let metrics = self.metrics();
            if metrics.vote == notice.vote && metrics.last_applied == notice.last_log_id {
                self.tell(Event::LeaderWentQuiet).await;
            }
        } else if self.is_quiet() {
            let is_heartbeat = matches!(request, RaftRequest::Append(append) if append.is_heartbeat());
            self.tell(Event::MessageWhileQuiet { is_heartbeat }).await;
        }
    }
}
