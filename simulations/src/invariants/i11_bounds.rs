use super::{Conflict, Invariant};
use crate::event::{Event, Gauge, NodeIx};
use crate::oracle::Oracle;
use std::collections::BTreeSet;
use std::time::Duration;

/// I11: memory is bounded. The promise is broken if a queue, a cache or the admission quota exceeds its limit, or if a
/// stranger gets room or answers without a lease, of which there would be no end. What strangers give each other is
/// their own affair.
#[derive(Debug)]
pub(super) struct Bounds {
    pub(super) strangers: BTreeSet<NodeIx>,
}

impl Invariant for Bounds {
    fn name(&self) -> &'static str {
        "I11 queues, caches and the quota stay under their limits"
    }
    fn on_event(&mut self, _at: Duration, event: &Event, _oracle: &Oracle) -> Result<(), Conflict> {
        match event {
            Event::Gauge { node, gauge: Gauge::Unleased, .. } if self.strangers.contains(node) => Ok(()),
            Event::Gauge { gauge: Gauge::Unpermitted, .. } => Ok(()), // I13 reports it
            Event::Gauge { node, gauge, value, limit } if value > limit => {
                Err(format!("node {}: {gauge:?} is {value}, the limit is {limit}", node.0))
            }
            _ => Ok(()),
        }
    }
}
