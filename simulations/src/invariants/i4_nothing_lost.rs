use super::{Conflict, End, Invariant};
use crate::event::Event;
use crate::oracle::{Oracle, RolloutFacts};
use starling_protocol::consumed::CONSUMED_STEPS_KEPT;
use starling_protocol::{ModelName, RolloutId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Name of the property, for this checker and for the audit of all disks.
pub(super) const NAME: &str = "I4 no acknowledged rollout is lost";

/// I4: no acknowledged rollout is lost while fewer of its copies are gone than its client was promised. The
/// promise is broken if the rollout is not durable on a holder that its client was told, or is durable on no disk
/// before a committed step has consumed it, it is far too stale, or its job has made all of its steps.
#[derive(Debug)]
pub(super) struct NothingLost {
    /// Number of steps that the job of each model makes.
    pub(super) steps: BTreeMap<ModelName, u64>,
}

/// Time within which the holders that are left replace a lost copy.
const RESTORED: Duration = Duration::from_secs(30);

/// Whether the rollout may be lost: as many copies as its client was promised (one, if it was promised none) were lost
/// before the first of them could be replaced.
pub(super) fn may_be_lost(facts: &RolloutFacts) -> bool {
    let is_missing = |lost: &Option<Duration>, now: Duration| lost.is_none_or(|at| at <= now && now < at + RESTORED);
    let missing = |now: Duration| facts.destroyed.values().filter(|lost| is_missing(lost, now)).count();
    let times = facts.destroyed.values().map(|lost| lost.unwrap_or_default());
    times.map(missing).max().unwrap_or_default() >= facts.promised.max(1) as usize
}

impl NothingLost {
    fn check(&self, id: RolloutId, facts: &RolloutFacts, oracle: &Oracle) -> Result<(), Conflict> {
        let safe = facts.acknowledged.is_none() || !facts.consumed_by.is_empty() || !facts.durable.is_empty();
        let is_left_over = || {
            let Some(model) = facts.model.as_ref().filter(|_| facts.deleted) else { return false };
            let stale_at = facts.oldest.map(|oldest| oldest.steps() + CONSUMED_STEPS_KEPT + 1);
            self.steps.get(model).copied().into_iter().chain(stale_at).any(|steps| oracle.has_made(model, steps))
        };
        if safe || may_be_lost(facts) || is_left_over() {
            return Ok(());
        }
        let destroyed = facts.destroyed.len();
        Err(format!(
            "rollout {} was acknowledged at {:?} on {} disks and lies on none; {destroyed} of the disks that held it were lost",
            id.short(),
            facts.acknowledged.unwrap_or_default(),
            facts.promised,
        ))
    }
}

impl Invariant for NothingLost {
    fn name(&self) -> &'static str {
        NAME
    }
    fn on_event(&mut self, _at: Duration, event: &Event, oracle: &Oracle) -> Result<(), Conflict> {
        match event {
            Event::Acknowledged { node, rollout, holders, promised } => {
                let facts = oracle.rollouts.get(rollout).cloned().unwrap_or_default();
                // A disk may be lost between its node's answer and the client's.
                if let Some(h) = holders.iter().find(|h| !facts.durable.contains(h) && !facts.destroyed.contains_key(h))
                {
                    return Err(format!(
                        "node {} was told that rollout {} lies durably on node {}, and it does not",
                        node.0,
                        rollout.short(),
                        h.0
                    ));
                }
                if holders.len() < *promised as usize {
                    return Err(format!(
                        "rollout {} was acknowledged with {} holders, {promised} were promised",
                        rollout.short(),
                        holders.len()
                    ));
                }
                Ok(())
            }
            Event::Deleted { rollout, .. } => {
                oracle.rollouts.get(rollout).map_or(Ok(()), |facts| self.check(*rollout, facts, oracle))
            }
            Event::Crashed { power_loss: true, .. } | Event::Crashed { disk_lost: true, .. } => {
                oracle.rollouts.iter().try_for_each(|(id, facts)| self.check(*id, facts, oracle))
            }
            _ => Ok(()),
        }
    }
    fn at_end(&mut self, _end: &End<'_>, oracle: &Oracle) -> Result<(), Conflict> {
        oracle.rollouts.iter().try_for_each(|(id, facts)| self.check(*id, facts, oracle))
    }
}
