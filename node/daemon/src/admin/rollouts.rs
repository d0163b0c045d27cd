//! Admin routes about the rollouts in this node's store.

use crate::admin::trained::use_of;
use crate::error::AdminError;
use crate::node::Node;
use starling_api::types::rollouts::{RolloutDetails, RolloutEntry, RolloutList, RolloutPrefix, RolloutsQuery};
use starling_core::runtime::blocking;
use starling_gateway::Backend;
use starling_protocol::RolloutId;
use starling_protocol::rollout::{Rollout, read_rollout};
use starling_protocol::timeline::fork_causes;
use starling_storage::{Store, consumed, rollouts};

/// Most ids that an error lists if the digits fit several.
const MEANT_MAX: usize = 3;

pub(crate) async fn list(node: Node, RolloutsQuery { job, limit }: RolloutsQuery) -> Result<RolloutList, AdminError> {
    let store = node.core.store().clone();
    // The store has its rollouts even while no server tells of the job's resumes.
    let submissions = super::jobs::find(&node.core, &job.to_string()).await.map_or(vec![job], |job| job.submissions);
    let read = move || -> Result<Vec<RolloutEntry>, AdminError> {
        let mut ids = Vec::new();
        for job in submissions {
            ids.extend(rollouts::list_all(&*store, job, None, limit as usize - ids.len()).map_err(AdminError::failed)?);
        }
        ids.into_iter().filter_map(|id| entry(&*store, id).transpose()).collect()
    };
    let rollouts = blocking(read).await.map_err(AdminError::failed)??;
    Ok(RolloutList { job, rollouts })
}

fn entry(store: &dyn Store, id: RolloutId) -> Result<Option<RolloutEntry>, AdminError> {
    let Some(bytes) = rollouts::get_rollout(store, id).map_err(AdminError::failed)? else { return Ok(None) };
    let rollout = read_rollout(&bytes).map_err(AdminError::failed)?;
    Ok(Some(RolloutEntry::new(id, rollout, consumed::is_consumed(store, id).map_err(AdminError::failed)?)))
}

pub(crate) async fn show(node: Node, id: RolloutPrefix) -> Result<RolloutDetails, AdminError> {
    let id = meant(&**node.core.store(), &id)?;
    let bytes = rollouts::get_rollout(&**node.core.store(), id).map_err(AdminError::failed)?;
    let bytes = bytes.ok_or_else(|| AdminError::missing(format!("rollout {id} is not in this node's store")))?;
    let rollout = read_rollout(&bytes).map_err(AdminError::failed)?;
    Ok(RolloutDetails { len_bytes: bytes.len(), ..details(&node, id, rollout).await })
}

/// The details of a rollout from any store, without the length of its stored form.
pub(crate) async fn details(node: &Node, id: RolloutId, mut rollout: Rollout) -> RolloutDetails {
    rollout.message_log.clear();
    let (trained, judged) = use_of(node, id, &rollout).await;
    let (mut texts, mut messages) = (Vec::new(), Vec::new());
    if let Ok(format) = Backend::chat_format(&*node.backend, &rollout.model).await {
        texts = rollout.timelines.iter().map(|t| format.decode(&t.tokens)).collect();
        messages = format.transcript(&rollout.timelines, &rollout.turns);
    }
    let fork_causes = fork_causes(&rollout);
    let total_reward = judged.as_ref().map_or(&rollout.reward, |judged| &judged.reward).value();
    RolloutDetails { id, len_bytes: 0, rollout, total_reward, fork_causes, texts, messages, trained, judged }
}

/// The rollout whose id begins with `digits`.
fn meant(store: &dyn Store, prefix: &RolloutPrefix) -> Result<RolloutId, AdminError> {
    let digits = &prefix.to_string();
    if let Ok(id) = digits.parse() {
        return Ok(id);
    }
    let found = rollouts::beginning_with(store, digits, MEANT_MAX).map_err(AdminError::failed)?;
    match &found[..] {
        [one] => Ok(*one),
        [] => Err(AdminError::bad(format!(
            "no rollout in this node's store has an id that begins with {digits}; \
             `starling rollout list JOB` shows those that are there"
        ))),
        several => {
            let ids: Vec<_> =
                several.iter().map(|id| id.to_string()[..(digits.len() + 8).min(64)].to_owned()).collect();
            Err(AdminError::bad(format!("rollout {digits}: expected more of the id, it may be {}", ids.join(" or "))))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::JobId;
    use starling_storage::{Durability, MemoryStore};

    #[test]
    fn the_beginning_of_an_id_is_enough_where_it_is_one_ids() {
        let store = MemoryStore::new();
        let ids = (0..40_u8).map(|n| {
            let bytes = [n];
            rollouts::put_envelopes(&store, &[(&bytes[..], JobId::default())], Durability::Buffered).unwrap()[0]
                .to_string()
        });
        let ids: Vec<String> = ids.collect();
        for id in &ids {
            assert_eq!(meant(&store, &id[..9].parse().unwrap()).unwrap().to_string(), *id);
        }
        // Two of 40 ids begin with the same of 16 hexadecimal digits.
        let several = ids.iter().find(|id| ids.iter().filter(|other| other[..1] == id[..1]).count() > 1).unwrap();
        let message = |digits: &str| meant(&store, &digits.parse().unwrap()).unwrap_err().to_string();
        assert!(message(&several[..1]).contains("expected more of the id"), "{}", message(&several[..1]));
        assert!(message("0123456789").starts_with("no rollout in this node's store"));
        for wrong in ["", "xyz", "0x12", &"0".repeat(65)] {
            assert!(
                wrong.parse::<RolloutPrefix>().unwrap_err().contains("expected the 64 hexadecimal digits"),
                "{wrong}"
            );
        }
    }
}
