//! A group's first run after its store was [salvaged](starling_storage::salvage): the seat is the former store's, and
//! the end of the log is lost.

use std::io;

use starling_protocol::NodeId;
use starling_protocol::codec::stored::encode;
use starling_storage::{Batch, Durability, Family, RaftMeta, salvage};

use super::disk::{Disk, failed};
use super::type_config::{Seat, Vote};

impl Disk {
    /// Does nothing unless the group has the mark of a salvage.
    ///
    /// A sole voter opens a new generation, since nobody could give it another seat, and the lost steps' numbers must not
    /// be given again (I2). Any other member keeps its applied state and waits to be taken in again.
    pub(crate) fn settle_salvage(&self, (node, seat): (NodeId, Seat)) -> io::Result<()> {
        let mark = salvage::mark_key(self.group());
        if self.log.store().get(Family::Meta, &mark).map_err(failed)?.is_none() {
            return Ok(());
        }
        let applied = self.applied()?;
        let mut batch = Batch::new();
        match applied.last_applied.filter(|_| applied.state.model.is_some()) {
            None => self.log.delete_all_in(&mut batch),
            Some(_) if applied.membership.membership().voter_ids().eq([node]) => {
                let branch = self.open_branch((node, seat), 0, 1)?.branch;
                tracing::warn!(model = %self.group(), line = %branch, "a salvaged store goes on in a new generation");
            }
            Some(last) => {
                // I1: a former leader must not resume its term with a shorter log.
                let voted = self.vote()?.map_or(0, |vote| vote.leader_id.term);
                let vote = Vote::new(voted.max(last.committed_leader_id().term) + 1, node);
                self.log.delete_log_in(&mut batch);
                self.log.put_meta_in(&mut batch, RaftMeta::Vote, &encode(&vote));
                self.log.put_meta_in(&mut batch, RaftMeta::LastPurged, &encode(&last));
                self.log.put_meta_in(&mut batch, RaftMeta::Committed, &encode(&Some(last)));
            }
        }
        batch.delete(Family::Meta, mark);
        self.write(|log| log.store().write(batch, Durability::Synced))
    }
}
