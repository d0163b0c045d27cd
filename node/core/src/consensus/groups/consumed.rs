//! Learns from the leader which rollouts were consumed by steps that this replica never applied.

use std::io;
use std::time::Duration;

use starling_protocol::codec;
use starling_protocol::wire::{CALL_LEN_BYTES_MAX, ModelsCall, ModelsReply, Service};
use starling_protocol::{ModelName, PolicyVersion, RolloutId};
use starling_storage::{Batch, Durability};

use super::Groups;
use crate::consensus::log::consumed::by_version;
use crate::consensus::log::disk::Disk;

/// Limit for the leader's answer about the rollouts of older steps.
const ASK_LIMIT: Duration = Duration::from_secs(5);

impl Groups {
    /// Marks those of `rollouts` as consumed that the leader of `model` knows from steps which have left the state. A
    /// replica that came by a snapshot never applied these steps, and would keep and copy the rollouts until their job
    /// ends. Returns their number.
    ///
    /// # Errors
    /// When the leader does not answer, or the store fails.
    pub async fn mark_consumed_earlier(&self, model: &ModelName, rollouts: Vec<RolloutId>) -> io::Result<usize> {
        let Some(group) = self.group(model) else { return Ok(0) };
        let (state, leader) = (group.state.get(), group.leadership.get().leader.filter(|leader| *leader != self.node));
        let Some((window, leader)) = state.consumed_window.zip(leader) else { return Ok(0) };
        // I4: only the leader's word counts, as it does for the snapshot.
        let question = codec::encode(&ModelsCall::Trained(rollouts.clone())).into();
        let answer =
            self.transport.call(leader, Service::Models, question, ASK_LIMIT).await.map_err(io::Error::other)?;
        let answer: ModelsReply =
            codec::decode("models reply", &answer, CALL_LEN_BYTES_MAX).map_err(io::Error::other)?;
        let is_earlier = |version: &PolicyVersion| *version <= window.after && state.lineage.contains(*version);
        let known = rollouts.into_iter().zip(answer.trained);
        let earlier = by_version(known.filter_map(|(id, by)| Some((id, by.filter(is_earlier)?))));
        let count = earlier.values().map(Vec::len).sum();
        let mark = move |disk: &Disk| {
            let mut batch = Batch::new();
            for (version, mut ids) in earlier {
                ids.extend(disk.consumed_by(version)?.unwrap_or_default());
                ids.sort_unstable();
                ids.dedup();
                disk.put_consumed(&mut batch, version, &ids);
            }
            disk.write(|log| log.store().write(batch, Durability::Buffered))
        };
        if count > 0 {
            group.disk.run(mark).await?;
        }
        Ok(count)
    }
}
