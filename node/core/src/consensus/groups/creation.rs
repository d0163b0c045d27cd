//! Creates a model's group, and calls nodes into one.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::errors::{InitializeError, RaftError};
use starling_protocol::codec::Verbatim;
use starling_protocol::control::{Applied, ControlEntry};
use starling_protocol::wire::{Ask, LeaderReply};
use starling_protocol::{Lineage, ModelName, NodeId};
use tokio::time::{Instant, sleep};

use super::Groups;
use super::group::Group;
use crate::consensus::errors::{CreateError, MemberError, ProposeError};
use crate::consensus::log::type_config::Seat;
use crate::consensus::rules::state::Event;

impl Groups {
    /// Creates the model's group with these voters, this node among them, and logs its first entry. Trying again
    /// after an error is safe.
    ///
    /// # Errors
    /// [`CreateError`]
    pub async fn create(
        self: &Arc<Self>,
        model: &ModelName,
        voters: &[NodeId],
        first: ControlEntry,
    ) -> Result<(), CreateError> {
        let deadline = Instant::now() + self.config.create_timeout;
        if !voters.contains(&self.node) {
            return Err(CreateError::NotAVoter);
        }
        let group = self.open(model, None, &Lineage::default()).await?;
        let id = if let ControlEntry::ModelCreated { roster, .. } = &first { roster.model_id() } else { None };
        {
            let _one_at_a_time = self.reserving.lock().await;
            if group.inviter().is_some() && self.reservation(&group).is_some() {
                return Err(CreateError::Reserved(model.clone()));
            }
            group.tell(Event::Reserved(id)).await;
        }
        let mut seats = BTreeMap::from([(self.node, Seat { store: self.store_id })]);
        for voter in voters.iter().filter(|v| **v != self.node) {
            let seat = self
                .ask_to_join(&group, *voter, deadline)
                .await
                .map_err(|reason| CreateError::Voter { node: *voter, reason })?;
            seats.insert(*voter, seat);
        }
        let initialized = {
            let _one_at_a_time = self.reserving.lock().await;
            if group.read(|state| state.reserved.is_some_and(|(reserved, _)| reserved != id)) {
                return Err(CreateError::Reserved(model.clone()));
            }
            group.raft.initialize(seats).await
        };
        match initialized {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(CreateError::Initialize { model: model.clone(), reason: error.to_string() }),
        }
        self.propose_anywhere(&group, &Verbatim::new(first), deadline).await
    }

    /// Calls `node` into the group, and says what its seat is.
    pub(super) async fn ask_to_join(
        &self,
        group: &Group,
        node: NodeId,
        deadline: Instant,
    ) -> Result<Seat, MemberError> {
        loop {
            let reason = match self.ask_member(group, node, Ask::Join { lineage: group.lineage.clone() }).await {
                Ok(LeaderReply::Joined { store }) => return Ok(Seat { store }),
                Err(refused @ (MemberError::Refused { .. } | MemberError::OtherModel)) => return Err(refused),
                Ok(other) => return Err(MemberError::UnexpectedReply(Box::new(other))),
                Err(reason) => reason,
            };
            if Instant::now() >= deadline {
                return Err(reason);
            }
            sleep(self.config.heartbeat).await;
        }
    }

    /// Logs a model's first entry through whoever leads.
    async fn propose_anywhere(
        &self,
        group: &Group,
        entry: &Verbatim<ControlEntry>,
        deadline: Instant,
    ) -> Result<(), CreateError> {
        loop {
            let error = match self.write(group, entry.clone()).await {
                Ok(Applied::Yes | Applied::Already) => return Ok(()),
                Ok(Applied::Refused(why)) => return Err(CreateError::Refused(why.to_string())),
                Err(ProposeError::NotLeader(Some(leader))) if leader != self.node => {
                    let ask = Ask::Propose { entry: Box::new(entry.clone()), since: 0 };
                    match self.ask_member(group, leader, ask).await {
                        Ok(LeaderReply::Done) => return Ok(()),
                        Err(MemberError::Refused { peer_text }) => return Err(CreateError::Refused(peer_text)),
                        Ok(_) | Err(_) => ProposeError::NotLeader(None),
                    }
                }
                Err(error) => error,
            };
            if Instant::now() >= deadline || matches!(error, ProposeError::TooLong { .. }) {
                return Err(CreateError::Propose(error));
            }
            sleep(self.config.heartbeat / 2).await;
        }
    }
}
